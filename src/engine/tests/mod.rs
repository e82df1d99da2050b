mod ended;
mod loss;
mod overload;
mod patient;
mod release;
mod renewal;
mod unpolled;

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use tokio::runtime;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::*;
use crate::backend::tests::faulty::{Faulty, InjectedFault};
use crate::backend::{Attempt, Claim, Fences, Grant, PushListener};
use crate::config::safety::Safety;
use crate::config::tls::Certificates;
use crate::engine::watchdog::CloseOnExit;
use crate::error::Cause;
use crate::table::{Arrival, Entry, GrantedClaim, Group, KeyState, LocalUser, NextStep};
use crate::types::holder::Holder;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::options::{COUNTER_TTL, CheckedOptions, Options};
use crate::types::value::Owner;
use crate::util::dns::Resolver;

const TTL: Duration = Duration::from_millis(900);
const RENEW_EVERY: Duration = Duration::from_millis(300);
/// Tokio timers fire up to a millisecond late.
const TICK: Duration = Duration::from_millis(2);
/// When the watchdog checks a lease for the first time.
const FIRST_CHECK: Duration = Duration::from_millis(50);

/// A watchdog that runs as a task of the test's runtime, whose clock is paused.
pub(super) struct Fixture {
    pub(super) store: Arc<Faulty>,
    pub(super) core: Arc<LockerCore>,
    task: JoinHandle<()>,
}

impl Fixture {
    pub(super) fn new() -> Self {
        Self::with(|core| async move { core.0.run().await })
    }

    /// The holder of the lock in the store.
    pub(super) async fn holder(&self, key: &Arc<Key>) -> Option<Holder> {
        let holders = self.store.holders(key, Kind::Mutex, 1000, TTL).await;
        holders.unwrap().holders.into_iter().next()
    }

    /// Returns a fixture whose watchdog never runs, as in a suspended process.
    pub(super) fn stopped() -> Self {
        Self::with(|core| async move {
            let _watchdog = core;
            std::future::pending().await
        })
    }

    fn with<R: Future<Output = ()> + Send + 'static>(task: impl FnOnce(CloseOnExit) -> R) -> Self {
        let clock = Clock::paused_or_system();
        let keys = Arc::new(LockTable::new(clock.clone()));
        let store = Faulty::new(clock.clone());
        let settings = Settings {
            owner: Owner::of_this_process(),
            prefix: String::new(),
            command_timeout: Duration::from_secs(1),
            flush_timeout: Duration::from_secs(2),
            credentials: None,
            certificates: Certificates::default(),
            address_map: None,
            resolver: Resolver::default(),
            counter_ttl: COUNTER_TTL,
            safety: Safety::default(),
            options: Options::default(),
        };
        let core = LockerCore::new(Handle::current(), store.clone(), keys, clock, settings);
        let task = tokio::spawn(task(CloseOnExit(Arc::clone(&core))));
        Self { store, core, task }
    }

    pub(super) fn user(&self, key: &str) -> User {
        self.user_with(key, Options::default())
    }

    fn user_with(&self, key: &str, options: Options) -> User {
        self.enter(key, &checked(options))
    }

    fn enter(&self, key: &str, options: &CheckedOptions) -> User {
        let key = key_of(key);
        match self.core.table.enter(&key, options, Entry::Wait) {
            Arrival::Turn(waiter) | Arrival::Behind(waiter) => User {
                core: Arc::clone(&self.core),
                state: Arc::clone(&waiter.key_state),
                waiter,
                is_done: false,
            },
            other => panic!("{other:?}"),
        }
    }

    /// Acquires the lock of a key.
    async fn hold(&self, key: &str) -> OwnedLock {
        self.win(self.user(key)).await
    }

    /// Acquires `keys` as members of `group`, without giving them a common lease.
    async fn hold_in_group(&self, group: &Arc<Group>, keys: &[&str]) -> OwnedLock {
        let mut all = OwnedLock::for_group(&self.core, group);
        for key in keys {
            let mut lock = self.hold(key).await;
            self.core.table.enter_group(group, lock.first());
            all.leases.append(&mut lock.leases);
        }
        all
    }

    pub(super) async fn win(&self, mut user: User) -> OwnedLock {
        let key = Arc::clone(&user.state.key);
        let value = format!("value of {}", key.name());
        let ttl = user.waiter.options.ttl;
        let claim = Arc::new(Claim::new(key, value.into(), Kind::Mutex, ttl));
        let fences = Fences::floor(1_000);
        let grant = self.store.acquire(&claim, fences, TTL).await.unwrap();
        let Attempt::Granted { fences, deadline } = grant else {
            panic!("{grant:?}");
        };
        let won = GrantedClaim {
            claim,
            fences,
            deadline,
        };
        user.is_done = true;
        let held = self.core.table.grant(&user.waiter, won);
        OwnedLock::new(&self.core, held)
    }

    /// Returns `true` if a caller that refuses to wait gets the key's turn.
    fn is_free(&self, key: &str) -> bool {
        match self
            .core
            .table
            .enter(&key_of(key), &checked(Options::default()), Entry::Try)
        {
            Arrival::Turn(waiter) => {
                assert!(self.core.table.leave(&waiter).is_none());
                true
            }
            Arrival::Behind(waiter) => {
                assert!(self.core.table.leave(&waiter).is_none());
                false
            }
            Arrival::Taken(_) => false,
            Arrival::Closed => panic!("the table should still be open"),
        }
    }
}

fn key_of(key: &str) -> Arc<Key> {
    Arc::new(Key::new("", key.to_owned()))
}

fn checked(options: Options) -> CheckedOptions {
    let options = Options {
        ttl: TTL,
        renew_every: Some(RENEW_EVERY),
        ..options
    };
    options.check(None, Kind::Mutex).unwrap()
}

/// A caller that waits or contends, and leaves when it is dropped.
pub(super) struct User {
    core: Arc<LockerCore>,
    pub(super) state: Arc<KeyState>,
    pub(super) waiter: Arc<LocalUser>,
    is_done: bool,
}

impl User {
    pub(super) fn poll(&self) -> Poll<Option<NextStep>> {
        let mut context = Context::from_waker(Waker::noop());
        self.waiter.poll_called(&mut context)
    }

    pub(super) fn is_called_to_contend(&self) -> bool {
        matches!(self.poll(), Poll::Ready(Some(NextStep::Contend { .. })))
    }

    /// Takes the lease that was handed to this user.
    pub(super) fn expect_handover(&mut self) -> OwnedLock {
        let Poll::Ready(Some(NextStep::Hold(held))) = self.poll() else {
            panic!("K4: the lease should have been handed over to this waiter");
        };
        self.is_done = true;
        OwnedLock::new(&self.core, held)
    }
}

impl Drop for User {
    fn drop(&mut self) {
        if !self.is_done
            && let Some(held) = self.core.table.leave(&self.waiter)
        {
            self.core.release_in_background(&held);
        }
    }
}
