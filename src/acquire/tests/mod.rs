mod closing;
mod in_doubt;
mod inherited_vote;
mod multi_key;
mod outage;
mod quorum_loss;
mod quorum_outage;
mod quorum_queue;
mod simultaneous_tries;
mod slow_grants;
mod stale_grants;
mod undecided;

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use tokio::runtime::Handle;

use super::*;
use crate::backend::Backend;
use crate::backend::quorum::{Member, Quorum, QuorumPushListener};
use crate::backend::tests::faulty::{Faulty, InjectedFault};
use crate::config::safety::Safety;
use crate::config::tls::Certificates;
use crate::engine::{CoreHandle, Settings};
use crate::table::LockTable;
use crate::types::kind::Kind;
use crate::types::options::{COUNTER_TTL, Options};
use crate::types::value::Owner;
use crate::util::clock::Clock;
use crate::util::dns::Resolver;

const TIMEOUT: Duration = Duration::from_secs(1);
const OUTAGE_LIMIT: Duration = Duration::from_secs(5);

fn settings() -> Settings {
    Settings {
        owner: Owner::of_this_process(),
        prefix: String::new(),
        command_timeout: TIMEOUT,
        flush_timeout: 2 * TIMEOUT,
        credentials: None,
        certificates: Certificates::default(),
        address_map: None,
        resolver: Resolver::default(),
        counter_ttl: COUNTER_TTL,
        safety: Safety::default(),
        options: Options::default(),
    }
}

/// Creates a separate locker on the store, to simulate another process.
fn process(store: &Arc<Faulty>, clock: Clock) -> CoreHandle {
    let table = Arc::new(LockTable::new(clock.clone()));
    let backend: Arc<dyn Backend> = store.clone();
    CoreHandle(LockerCore::start(backend, table, clock, settings()).unwrap())
}

/// Creates a locker on a quorum. Its watchdog runs on the test's runtime, whose clock must be paused.
async fn quorum_process(servers: &[Arc<Faulty>]) -> CoreHandle {
    quorum_process_and_listener(servers).await.0
}

/// Like [`quorum_process`], but also returns the listener through which the locker can get pushes.
async fn quorum_process_and_listener(
    servers: &[Arc<Faulty>],
) -> (CoreHandle, Arc<QuorumPushListener>) {
    let clock = Clock::paused_or_system();
    let table = Arc::new(LockTable::new(clock.clone()));
    let members = servers.iter().map(|it| Arc::clone(it) as Arc<dyn Member>);
    let listener = QuorumPushListener::new(Arc::clone(&table) as _);
    let quorum = Arc::new(Quorum::new(
        members.collect(),
        &listener,
        Arc::clone(&table) as _,
    ));
    let core = LockerCore::start_on(&Handle::current(), quorum, table, clock, settings());
    core.connect(TIMEOUT).await.unwrap();
    core.wait_until_usable(TIMEOUT).await.unwrap();
    (CoreHandle(core), listener)
}

fn quorum_servers(count: usize) -> Vec<Arc<Faulty>> {
    let clock = Clock::paused_or_system();
    (0..count).map(|_| Faulty::new(clock.clone())).collect()
}

struct Fixture {
    store: Arc<Faulty>,
    core: CoreHandle,
    clock: Clock,
    key: Arc<Key>,
    options: CheckedOptions,
}

impl Fixture {
    fn new() -> Self {
        Self::with(process)
    }

    /// Returns a fixture that gets pushes, and whose watchdog runs on the test's runtime.
    fn on_this_runtime() -> Self {
        Self::with(|store, clock| {
            let table = Arc::new(LockTable::new(clock.clone()));
            store.memory.add_locker(Arc::downgrade(&table) as _);
            let runtime = Handle::current();
            let core = LockerCore::start_on(&runtime, store.clone(), table, clock, settings());
            CoreHandle(core)
        })
    }

    fn with(process: impl FnOnce(&Arc<Faulty>, Clock) -> CoreHandle) -> Self {
        let clock = Clock::paused_or_system();
        let store = Faulty::new(clock.clone());
        let options = Options {
            ttl: Duration::from_secs(600),
            outage_limit: OUTAGE_LIMIT,
            ..Options::default()
        };
        Self {
            core: process(&store, clock.clone()),
            store,
            clock,
            key: Arc::new(Key::new("", "k".to_owned())),
            options: options.check(None, Kind::Mutex).unwrap(),
        }
    }

    /// Simulates another process that uses the same store.
    fn other_process(&self) -> Self {
        Self {
            store: Arc::clone(&self.store),
            core: process(&self.store, self.clock.clone()),
            clock: self.clock.clone(),
            key: Arc::clone(&self.key),
            options: self.options.clone(),
        }
    }

    async fn acquire(&self, wait: Wait) -> Result<Option<OwnedLock>, Error> {
        acquire(&self.core, &self.key, &self.options, wait).await
    }

    /// Waits until the watchdog has nothing left to do.
    async fn settled(&self) {
        self.core.releases.wait_async().await;
    }

    async fn is_free(&self) -> bool {
        self.settled().await;
        self.store
            .holders(&self.key, Kind::Mutex, 1000, TIMEOUT)
            .await
            .unwrap()
            .holders
            .is_empty()
    }

    async fn assert_nothing_left(&self, what: &str) {
        assert!(self.is_free().await, "P10: no key may be left {what}");
        assert_eq!(
            self.store.in_doubt(),
            0,
            "no request may remain in doubt {what}"
        );
        self.store.always(None);
        let next = self.acquire(Wait::TryOnce).await.unwrap();
        assert!(next.is_some(), "a new acquire should get the lock {what}");
    }
}

/// Polls a future each time it is woken, up to `times` times, and then drops it.
async fn poll_times<F: Future>(future: F, times: usize) -> Option<F::Output> {
    let mut future = pin!(future);
    let mut polled = 0;
    poll_fn(|context| {
        if polled == times {
            return Poll::Ready(None);
        }
        polled += 1;
        match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if polled == times => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn a_release_succeeds_on_retry_if_its_reply_was_lost() {
    let f = Fixture::new();
    let lock = f
        .acquire(Wait::TryOnce)
        .await
        .unwrap()
        .expect("the acquire should get the lock");
    f.store.next([InjectedFault::LoseReply]);
    lock.release().await.unwrap();
    assert_eq!(f.store.releases(), 2);
}

/// This can happen with an outdated password, for example.
#[tokio::test(start_paused = true)]
async fn p9_a_background_release_is_retried_after_a_temporary_refusal() {
    let f = Fixture::new();
    let lock = f
        .acquire(Wait::TryOnce)
        .await
        .unwrap()
        .expect("the acquire should get the lock");
    f.store.next([InjectedFault::Refuse, InjectedFault::Refuse]);
    drop(lock);
    assert!(f.is_free().await);
    assert_eq!(f.store.releases(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_key_is_removed_from_the_table_after_its_last_release() {
    let f = Fixture::new();
    for _ in 0..3 {
        let (released, ()) = tokio::join!(
            async {
                let lock = f.acquire(Wait::Unbounded).await.unwrap();
                lock.expect("the acquire should get the lock")
                    .release()
                    .await
            },
            async {
                let lock = f.acquire(Wait::Unbounded).await.unwrap();
                drop(lock.expect("the acquire should get the lock"));
            },
        );
        released.unwrap();
        f.settled().await;
        assert_eq!(
            f.core.table.len(),
            0,
            "K1: an unused key must be removed from the table"
        );
    }
}
