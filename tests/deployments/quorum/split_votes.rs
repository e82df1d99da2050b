//! Hosts that request a free lock from a quorum at the same time, causing a split vote (P13).

use std::future::pending;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlease::{Builder, Error, Lock, LockGuard, Locker};
use testkit::{DEADLINE, Proxy, Servers, eventually, unique_key, until_released};
use tokio::sync::SemaphorePermit;
use tokio::task::JoinSet;

use super::lenient_builder;
use crate::common::descriptors::reserve_descriptors;

const ROUNDS: usize = 10;
const ONE_WAY: Duration = Duration::from_millis(10);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The value of a call that started after all others, and has crashed.
const LATEST_CALL: &str = "ffffffff-ffff-7fff-bfff-ffffffffffff:another host";

/// A host that is next to one server, and [`ONE_WAY`] away from the others.
struct Host {
    locker: Locker,
    links: Vec<Proxy>,
}

impl Host {
    async fn new(servers: &Servers, near: usize, builder: Builder) -> Self {
        let links = servers.links_from(near, ONE_WAY);
        let builder = builder.flush_timeout(Duration::ZERO);
        let locker = builder.quorum(links.iter().map(Proxy::url)).await.unwrap();
        Self { locker, links }
    }

    /// Creates a host whose requests wait for as long as a test holds them back.
    async fn with_long_timeouts(servers: &Servers, near: usize) -> Self {
        let builder = Locker::builder().ttl(DAY).command_timeout(2 * DEADLINE);
        Self::new(servers, near, builder.outage_limit(2 * DEADLINE)).await
    }

    /// Makes the timestamp in `value` appear to be in the future, as it would if this host's clock
    /// were behind.
    fn set_clock_before(&self, value: &str) {
        Proxy::rewrite_replies_of(&self.links, &value[..8], "ffffffff");
    }
}

/// Starts `count` servers, and reserves the file descriptors for as many hosts. Each link between a
/// host and a server uses about ten.
async fn start(count: usize) -> (SemaphorePermit<'static>, Servers) {
    let descriptors = reserve_descriptors(10 * count * count).await;
    (descriptors, Servers::start(count))
}

/// Returns one host next to each server.
async fn hosts(servers: &Servers) -> Vec<Host> {
    let mut hosts = Vec::new();
    for near in 0..servers.0.len() {
        hosts.push(Host::new(servers, near, lenient_builder()).await);
    }
    hosts
}

/// Calls `acquire` on all hosts concurrently, and returns the guards that they get.
async fn race<F>(hosts: &[Host], key: &str, acquire: impl Fn(Lock) -> F) -> Vec<LockGuard>
where
    F: Future<Output = Option<LockGuard>> + Send + 'static,
{
    let mut calls = JoinSet::new();
    for host in hosts {
        calls.spawn(acquire(host.locker.mutex(key).ttl(DAY)));
    }
    calls.join_all().await.into_iter().flatten().collect()
}

async fn try_lock(lock: Lock) -> Option<LockGuard> {
    lock.try_lock().await.unwrap()
}

async fn assert_one_winner(hosts: &[Host]) {
    for round in 0..ROUNDS {
        let guards = race(hosts, &unique_key(), try_lock).await;
        assert_eq!(guards.len(), 1, "round {round} must have one winner");
    }
}

#[tokio::test]
async fn p13_one_try_wins_on_three_servers() {
    let (_descriptors, servers) = start(3).await;
    assert_one_winner(&hosts(&servers).await).await;
}

#[tokio::test]
async fn p13_one_try_wins_on_five_servers() {
    let (_descriptors, servers) = start(5).await;
    assert_one_winner(&hosts(&servers).await).await;
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p13_one_try_wins_while_a_server_is_down() {
    for count in [3, 5] {
        let (_descriptors, mut servers) = start(count).await;
        let hosts = hosts(&servers).await;
        servers.0[0].kill();
        assert_one_winner(&hosts).await;
    }
}

#[tokio::test]
async fn p13_one_try_wins_while_a_server_is_silent() {
    // Reconnecting to the silent server takes more descriptors than `start` reserves.
    let _descriptors = reserve_descriptors(170).await;
    let servers = Servers::start(3);
    // After a stall, a call may wait for the silent server until its request times out. That has
    // to happen before the winner gives up, which it does after 2 s.
    let builder = || lenient_builder().command_timeout(Duration::from_secs(1));
    let hosts = join_all((0..3).map(|near| Host::new(&servers, near, builder()))).await;
    servers.0[0].freeze();
    assert_one_winner(&hosts).await;
}

#[tokio::test]
async fn p13_one_try_wins_while_a_server_has_a_stale_key() {
    let (_descriptors, servers) = start(3).await;
    let hosts = hosts(&servers).await;
    let earlier = hosts[0].locker.mutex(unique_key()).lock().await.unwrap();
    for value in [earlier.value(), "the value of another library"] {
        for round in 0..ROUNDS {
            let key = unique_key();
            let () = servers.0[0].command(&["SET", &key, value, "EX", "86400"]);
            let guards = race(&hosts, &key, try_lock).await;
            assert_eq!(guards.len(), 1, "round {round} must have one winner");
        }
    }
}

#[tokio::test]
async fn p13_one_caller_wins_with_a_wait_limit_of_zero() {
    let (_descriptors, servers) = start(3).await;
    let hosts = hosts(&servers).await;
    let acquire = async |lock: Lock| match lock.wait_limit(Duration::ZERO).lock().await {
        Err(Error::Taken { .. }) => None,
        outcome => Some(outcome.unwrap()),
    };
    for round in 0..ROUNDS {
        let guards = race(&hosts, &unique_key(), acquire).await;
        assert_eq!(guards.len(), 1, "round {round} must have one winner");
    }
}

/// The limits expire during the first attempt, while its votes are released, and in the queue.
#[tokio::test]
async fn p13_one_caller_wins_with_a_short_limit() {
    let (_descriptors, mut servers) = start(3).await;
    let hosts = hosts(&servers).await;
    for is_one_down in [false, true] {
        if is_one_down {
            servers.0[0].kill();
        }
        for millis in [1, 10, 19, 21, 23, 25, 30, 45, 60] {
            let limit = Duration::from_millis(millis);
            // A request has little time to finish once the limit has expired, so a busy machine can
            // cause an error.
            let mut calls = JoinSet::new();
            let key = unique_key();
            for host in &hosts {
                let lock = host.locker.mutex(&key).ttl(DAY);
                calls.spawn(async move { lock.try_lock_for(limit).await });
            }
            let outcomes = calls.join_all().await;
            let is_taken = |outcome: &Result<_, _>| matches!(outcome, Ok(None));
            let is_all_refused = outcomes.iter().all(is_taken);
            assert!(
                !is_all_refused,
                "every call with a limit of {limit:?} was refused"
            );
        }
    }
}

#[tokio::test]
async fn p10_the_losers_of_a_split_vote_leave_no_key() {
    let (_descriptors, servers) = start(3).await;
    let hosts = hosts(&servers).await;
    let key = unique_key();
    for guard in race(&hosts, &key, try_lock).await {
        guard.unlock().await.unwrap();
    }
    until_released(&servers.0, [&key]).await;
}

#[tokio::test]
async fn a_held_lock_is_refused_with_one_request_to_each_server() {
    let (_descriptors, servers) = start(3).await;
    let hosts = hosts(&servers).await;
    let key = unique_key();
    let holder = hosts[0].locker.mutex(&key).ttl(DAY);
    let _guard = holder.lock().await.unwrap();
    eventually("each server has the key", || servers.with_key(&key) == 3).await;
    let attempts = || servers.0.iter().map(|server| server.calls("set"));
    let before: Vec<_> = attempts().collect();
    assert!(race(&hosts[1..2], &key, try_lock).await.is_empty());
    for (before, after) in before.into_iter().zip(attempts()) {
        assert!(
            after - before <= 1,
            "a server got {} attempts",
            after - before
        );
    }
}

/// The ways to acquire a lock that never yield to a `try_lock`.
#[derive(Clone, Copy, Debug)]
enum Waiter {
    Lock,
    LongLimit,
    Campaign,
}

impl Waiter {
    const ALL: [Self; 3] = [Self::Lock, Self::LongLimit, Self::Campaign];

    /// Acquires the lock, and holds it until the future is dropped.
    async fn hold(self, lock: Lock) {
        let lock = match self {
            Self::Lock => lock,
            Self::LongLimit => lock.wait_limit(DAY),
            Self::Campaign => {
                let _campaign = lock.campaign();
                return pending().await;
            }
        };
        let _guard = lock.lock().await.unwrap();
        pending().await
    }
}

/// Checks that `host` is refused without keeping the last server's vote and asking the first again.
async fn assert_yields(host: &Host, servers: &Servers, key: &str, waiter: Waiter) {
    let before = servers.0[0].calls("set");
    assert!(try_lock(host.locker.mutex(key)).await.is_none());
    let attempts = servers.0[0].calls("set") - before;
    assert_eq!(
        attempts, 1,
        "try_lock must not wait for {waiter:?} to yield"
    );
}

#[tokio::test]
async fn p13_a_try_does_not_wait_for_a_later_waiter_while_a_server_is_down() {
    for waiter in Waiter::ALL {
        let (_descriptors, mut servers) = start(3).await;
        let (waiting, trying) = (
            Host::with_long_timeouts(&servers, 0).await,
            Host::with_long_timeouts(&servers, 2).await,
        );
        let key = unique_key();
        servers.0[1].kill();
        waiting.links[2].hold();
        let call = tokio::spawn(waiter.hold(waiting.locker.mutex(&key)));
        eventually("the waiter has one vote", || {
            servers.0[0].get(&key).is_some()
        })
        .await;
        let value = servers.0[0].get(&key);
        trying.set_clock_before(value.as_ref().unwrap());

        assert_yields(&trying, &servers, &key, waiter).await;
        waiting.links[2].pass();
        eventually("the waiter has a majority", || {
            servers.0[2].get(&key) == value
        })
        .await;
        call.abort();
    }
}

#[tokio::test]
async fn p13_a_poller_whose_clock_is_behind_does_not_block_a_repair() {
    for waiter in Waiter::ALL {
        let (_descriptors, mut servers) = start(3).await;
        let (holding, polling) = (
            Host::with_long_timeouts(&servers, 0).await,
            Host::with_long_timeouts(&servers, 2).await,
        );
        let key = unique_key();
        let lock = holding.locker.mutex(&key).renew_every(ONE_WAY * 10);
        let holder = tokio::spawn(waiter.hold(lock));
        eventually("each server has the key", || servers.with_key(&key) == 3).await;
        let value = servers.0[0].get(&key);
        polling.set_clock_before(value.as_ref().unwrap());
        holding.links[2].hold();
        let () = servers.0[2].command(&["FLUSHALL"]);
        servers.0[1].kill();

        assert_yields(&polling, &servers, &key, waiter).await;
        let lock = polling.locker.mutex(&key);
        let poller = tokio::spawn(async move { while try_lock(lock.clone()).await.is_none() {} });
        holding.links[2].pass();
        eventually("the holder restores its key", || {
            servers.0[2].get(&key) == value
        })
        .await;
        assert!(!poller.is_finished(), "the poller must not get the lock");
        poller.abort();
        holder.abort();
    }
}

#[tokio::test]
async fn a_try_that_yields_releases_its_votes_and_then_pauses() {
    // Long enough that a busy machine cannot be mistaken for the pause.
    const SLOW: Duration = Duration::from_millis(150);
    let (_descriptors, servers) = start(3).await;
    let links = servers.links_from(0, SLOW);
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.quorum(links.iter().map(Proxy::url)).await.unwrap();
    let lock = || locker.mutex(unique_key()).ttl(DAY);
    // Load the scripts, which takes extra round trips.
    lock().lock().await.unwrap().unlock().await.unwrap();
    let lock = lock();
    for (server, digit) in servers.0[1..].iter().zip(1..) {
        let earlier = format!("00000000-0000-7000-8000-00000000000{digit}:another host");
        let () = server.command(&["SET", lock.key(), &earlier]);
    }
    let start = Instant::now();
    assert!(lock.try_lock().await.unwrap().is_none());
    assert!(
        start.elapsed() >= 4 * SLOW,
        "the call must pause for a round trip"
    );
    assert_eq!(servers.0[0].get(lock.key()), None);
}

#[tokio::test]
async fn p2_a_vote_that_force_release_deleted_does_not_count() {
    let (_descriptors, servers) = start(3).await;
    let (trying, other) = (
        Host::with_long_timeouts(&servers, 0).await,
        Host::with_long_timeouts(&servers, 0).await,
    );
    let operator = lenient_builder().quorum(servers.urls()).await.unwrap();
    let key = unique_key();
    trying.links[2].refuse();
    other.links[1].refuse();
    let () = servers.0[1].command(&["SET", &key, LATEST_CALL]);
    let before = servers.0[1].calls("set");
    let call = tokio::spawn(try_lock(trying.locker.mutex(&key)));
    eventually("the call asks again", || {
        servers.0[1].calls("set") > before + 2
    })
    .await;

    trying.links[1].hold();
    operator.mutex(&key).force_release().await.unwrap();
    until_released(&servers.0, [&key]).await;
    let _guard = other.locker.mutex(&key).lock().await.unwrap();
    trying.links[1].pass();
    assert!(
        call.await.unwrap().is_none(),
        "P2: the lock must not have a second holder"
    );
}
