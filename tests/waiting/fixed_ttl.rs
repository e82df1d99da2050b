//! Without automatic renewal, a waiter gets the TTL that it asked for, although its grant only
//! lasts a few seconds and the request to extend it can fail.

use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use redis::Script;
use redlease::{Error, InMemory, Lock, LockGuard, Locker, LostReason};
use testkit::*;
use tokio::time::{Instant, sleep, sleep_until};

use crate::common::lua;
use crate::common::waiters::*;

const SECOND: Duration = Duration::from_secs(1);
const LONG_TTL: Duration = Duration::from_secs(600);

type NewLock = fn(&Locker, &str) -> Lock;
/// The lock that is held first, and the lock that waits for it.
type Pair = (NewLock, NewLock);
/// Sets further options on the lock that waits.
type Configure = fn(Lock) -> Lock;

const MUTEX: Pair = (|l, key| l.mutex(key), |l, key| l.mutex(key));
const READER: Pair = (|l, key| l.writer(key), |l, key| l.reader(key));
const WRITER: Pair = (|l, key| l.reader(key), |l, key| l.writer(key));
const PERMITS: Pair = (|l, key| l.permits(key, 2, 3), |l, key| l.permits(key, 2, 3));
/// The waiter already has its first key while it waits for the second.
const SEVERAL_KEYS: Pair = (
    |l, key| l.mutex(format!("{key}:last")),
    |l, key| l.all([key.to_owned(), format!("{key}:last")]),
);
const SINGLE_KEYS: [Pair; 4] = [MUTEX, READER, WRITER, PERMITS];
const ALL_KINDS: [Pair; 5] = [MUTEX, READER, WRITER, PERMITS, SEVERAL_KEYS];

/// A call that is in the queue behind a holder. It is only polled when the test says so.
struct Waiting {
    holder: LockGuard,
    call: Call,
}

type Call = BoxFuture<'static, Result<LockGuard, Error>>;

impl Waiting {
    async fn new(pair: Pair, first: &Locker, second: &Locker, set: Configure) -> Self {
        let key = unique_key();
        let held = pair.0(first, &key).ttl(LONG_TTL);
        let holder = held.lock().await.unwrap();
        let lock = set(pair.1(second, &key).ttl(LONG_TTL).auto_renew(false));
        let mut call: Call = Box::pin(async move { lock.lock().await });
        tokio::select! {
            outcome = &mut call => panic!("the call should wait, but returned {outcome:?}"),
            () = until_one_waits(&held) => {}
        }
        Self { holder, call }
    }

    async fn in_memory(pair: Pair, store: &InMemory, set: Configure) -> Self {
        Self::new(pair, &store.locker(), &store.locker(), set).await
    }

    /// Releases the lock, and returns the call that has not yet seen its grant.
    async fn grant(self) -> Call {
        self.holder.unlock().await.unwrap();
        self.call
    }
}

/// Returns how long a lease lasts, which is its TTL less the safety margin (P3).
fn lease_time(ttl: Duration) -> Duration {
    ttl - ttl / 100 - Duration::from_millis(2)
}

/// Waits until the lease lasts for [`LONG_TTL`] from `granted`.
async fn until_extended(guard: &LockGuard, granted: Instant) {
    eventually("the lease has its full TTL", || {
        assert!(!guard.is_lost(), "{guard:?}: {:?}", guard.lost_reason());
        guard.remaining() + granted.elapsed() >= lease_time(LONG_TTL)
    })
    .await;
}

/// Returns a guard whose first extension has failed, with the store still unavailable.
async fn granted_in_outage(pair: Pair, store: &InMemory, set: Configure) -> LockGuard {
    let call = Waiting::in_memory(pair, store, set).await.grant().await;
    store.set_available(false);
    let began = Instant::now();
    let guard = call.await.unwrap();
    assert_eq!(began.elapsed(), Duration::ZERO, "the call must not wait");
    guard
}

#[tokio::test(start_paused = true)]
async fn p13_in_memory_a_failed_request_does_not_shorten_the_lease() {
    for fail_next in [InMemory::fail_next, InMemory::hang_next] {
        for pair in ALL_KINDS {
            let store = InMemory::new();
            let waiting = Waiting::in_memory(pair, &store, |lock| lock).await;
            let (call, granted) = (waiting.grant().await, Instant::now());
            fail_next(&store, 1);
            let guard = call.await.unwrap();
            sleep_until(granted + lease_time(LONG_TTL) - SECOND).await;
            assert!(!guard.is_lost(), "{guard:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_was_extended_late_ends_one_ttl_after_it_began() {
    let ttls: [(Duration, Configure); 3] = [
        (2 * SECOND, |lock| lock.ttl(2 * SECOND)),
        (10 * SECOND, |lock| lock.ttl(10 * SECOND)),
        (LONG_TTL, |lock| lock),
    ];
    for (ttl, set) in ttls {
        for pair in SINGLE_KEYS {
            let store = InMemory::new();
            let guard = granted_in_outage(pair, &store, set).await;
            let began = Instant::now();
            sleep(SECOND).await;
            store.set_available(true);
            sleep_until(began + lease_time(ttl)).await;
            assert!(!guard.is_lost(), "{ttl:?}: {guard:?}");
            sleep_until(began + ttl).await;
            assert_eq!(guard.lost_reason(), Some(LostReason::Expired));
            sleep(Duration::from_millis(2)).await;
            let next = pair.0(&store.locker(), guard.key());
            assert!(next.try_lock().await.unwrap().is_some(), "{ttl:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn p5_an_outage_that_outlasts_the_grant_ends_the_lease_for_good() {
    for pair in SINGLE_KEYS {
        let store = InMemory::new();
        let guard = granted_in_outage(pair, &store, |lock| lock).await;
        sleep(3 * SECOND).await;
        store.set_available(true);
        sleep(SECOND).await;
        assert_eq!(guard.lost_reason(), Some(LostReason::Expired));
        let next = pair.0(&store.locker(), guard.key());
        assert!(next.try_lock().await.unwrap().is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn the_holder_of_a_lease_that_was_extended_late_still_gets_what_it_asks_for() {
    let store = InMemory::new();
    let extended_late = async |set: Configure| {
        let guard = granted_in_outage(WRITER, &store, set).await;
        store.set_available(true);
        sleep(LONG_TTL / 2).await;
        guard
    };

    let guard = extended_late(|lock| lock).await;
    guard.renew().await.unwrap();
    assert_eq!(guard.remaining(), lease_time(LONG_TTL));

    let guard = extended_late(|lock| lock).await;
    guard.extend(2 * LONG_TTL).await.unwrap();
    assert_eq!(guard.remaining(), lease_time(2 * LONG_TTL));

    let guard = extended_late(|lock| lock).await;
    guard.downgrade().await.unwrap();
    assert_eq!(guard.remaining(), lease_time(LONG_TTL));

    let guard = extended_late(|lock| lock).await;
    let lease = guard.into_lease().await.unwrap();
    sleep(LONG_TTL - SECOND).await;
    drop(store.locker().adopt(&lease).await.unwrap());

    let guard = extended_late(|lock| lock.max_hold(LONG_TTL / 2 + SECOND)).await;
    assert_eq!(guard.remaining(), SECOND);
}

#[tokio::test(start_paused = true)]
async fn p9_a_guard_that_is_dropped_before_its_extension_frees_the_lock() {
    for pair in SINGLE_KEYS {
        let store = InMemory::new();
        let guard = granted_in_outage(pair, &store, |lock| lock).await;
        let next = pair.0(&store.locker(), guard.key());
        drop(guard);
        store.set_available(true);
        drop(
            within(SECOND, "the lock is free", next.lock())
                .await
                .unwrap(),
        );
    }
}

fn is_renewal(words: &[&str]) -> bool {
    static DIGESTS: LazyLock<[String; 3]> = LazyLock::new(|| {
        let digest = |name| Script::new(&lua::source(name)).get_hash().to_owned();
        ["renew", "renew_many", "shared_renew"].map(digest)
    });
    words[0] == "EVALSHA" && DIGESTS.iter().any(|digest| digest == words[1])
}

fn proxies(servers: &Servers) -> Vec<Proxy> {
    servers.links_from(0, Duration::ZERO)
}

/// Connects to a single server, or to a quorum if there are several.
async fn connect_to(urls: Vec<String>) -> Locker {
    match &urls[..] {
        [url] => Locker::connect(url).await.unwrap(),
        urls => Locker::builder().quorum(urls.to_vec()).await.unwrap(),
    }
}

/// Refuses every renewal until the call has returned, and checks that the lease is extended
/// afterwards.
async fn assert_refused_extension_is_repeated(server_count: usize, pair: Pair) {
    let servers = Servers::start(server_count);
    let proxies = proxies(&servers);
    let first = connect_to(servers.urls()).await;
    let second = connect_to(proxies.iter().map(Proxy::url).collect()).await;
    let waiting = Waiting::new(pair, &first, &second, |lock| lock).await;
    for proxy in &proxies {
        proxy.set_filter(|words| is_renewal(words).then(|| "LOADING the dataset".to_owned()));
    }
    let granted = Instant::now();
    let guard = waiting.grant().await.await.unwrap();
    for proxy in &proxies {
        proxy.set_filter(|_| None);
    }
    until_extended(&guard, granted).await;
}

#[tokio::test]
async fn p13_a_refused_extension_of_a_mutex_is_repeated() {
    assert_refused_extension_is_repeated(1, MUTEX).await;
}

#[tokio::test]
async fn p13_a_refused_extension_of_a_reader_is_repeated() {
    assert_refused_extension_is_repeated(1, READER).await;
}

#[tokio::test]
async fn p13_a_refused_extension_of_a_writer_is_repeated() {
    assert_refused_extension_is_repeated(1, WRITER).await;
}

#[tokio::test]
async fn p13_a_refused_extension_of_permits_is_repeated() {
    assert_refused_extension_is_repeated(1, PERMITS).await;
}

#[tokio::test]
async fn p13_a_refused_extension_of_several_keys_is_repeated() {
    assert_refused_extension_is_repeated(1, SEVERAL_KEYS).await;
}

#[tokio::test]
async fn p13_a_refused_extension_of_several_keys_on_a_quorum_is_repeated() {
    assert_refused_extension_is_repeated(3, SEVERAL_KEYS).await;
}

/// The request still runs after its timeout, so the key would outlive the lease by minutes.
#[tokio::test]
async fn p13_an_extension_that_times_out_is_repeated() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let first = connect(&server).await;
    let builder = Locker::builder().command_timeout(SECOND / 4);
    let second = builder.connect(proxy.url()).await.unwrap();
    for pair in SINGLE_KEYS {
        let waiting = Waiting::new(pair, &first, &second, |lock| lock).await;
        proxy.set(Mode::Hold, Mode::Pass);
        let granted = Instant::now();
        let guard = waiting.grant().await.await.unwrap();
        proxy.pass();
        until_extended(&guard, granted).await;
    }
}

/// The first key of each renewal that has passed a proxy with [`record_renewal`] as its filter.
static RENEWED: Mutex<Vec<String>> = Mutex::new(Vec::new());

fn record_renewal(words: &[&str]) -> Option<String> {
    if is_renewal(words) {
        RENEWED.lock().unwrap().push(words[3].to_owned());
    }
    None
}

/// Checks that the call returns a guard if it sees its grant after `delay`, and that no server gets
/// more than one request to extend it.
async fn assert_one_extension(server_count: usize, pair: Pair, delay: Duration, set: Configure) {
    let servers = Servers::start(server_count);
    let proxies = proxies(&servers);
    let first = connect_to(servers.urls()).await;
    let second = connect_to(proxies.iter().map(Proxy::url).collect()).await;
    let waiting = Waiting::new(pair, &first, &second, set).await;
    for proxy in &proxies {
        proxy.set_filter(record_renewal);
    }
    let call = waiting.grant().await;
    sleep(delay).await;
    let guard = call.await.unwrap();
    // Leave the watchdog time to send a request that it should not send.
    sleep(SECOND / 4).await;
    let renewed = RENEWED.lock().unwrap();
    let count = renewed.iter().filter(|key| *key == guard.key()).count();
    assert!(count <= server_count, "{count} renewals of {guard:?}");
}

#[tokio::test]
async fn a_healthy_server_gets_one_extension() {
    for pair in ALL_KINDS {
        assert_one_extension(1, pair, Duration::ZERO, |lock| lock).await;
    }
}

#[tokio::test]
async fn a_healthy_quorum_gets_one_extension_for_several_keys() {
    assert_one_extension(3, SEVERAL_KEYS, Duration::ZERO, |lock| lock).await;
}

#[tokio::test]
async fn a_grant_with_a_short_ttl_gets_one_extension() {
    for pair in SINGLE_KEYS {
        assert_one_extension(1, pair, Duration::ZERO, |lock| lock.ttl(SECOND / 5)).await;
    }
}

#[tokio::test]
async fn a_grant_that_is_only_seen_after_the_wait_limit_gets_one_extension() {
    const LIMIT: Duration = Duration::from_millis(1500);
    assert_one_extension(1, MUTEX, LIMIT, |lock| lock.wait_limit(LIMIT)).await;
}

#[tokio::test(start_paused = true)]
async fn a_grant_just_before_the_wait_limit_gets_its_full_ttl() {
    for pair in ALL_KINDS {
        let store = InMemory::new();
        let limit = Instant::now() + SECOND;
        let waiting = Waiting::in_memory(pair, &store, |lock| lock.wait_limit(SECOND)).await;
        sleep_until(limit - Duration::from_millis(1)).await;
        let guard = waiting.grant().await.await.unwrap();
        assert_eq!(guard.remaining(), lease_time(LONG_TTL));
    }
}
