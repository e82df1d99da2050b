//! Sentinels that hang, crash or disagree, and failover notifications that are missed.

use std::time::{Duration, Instant};

use redlease::{Builder, LockGuard, Locker, LostReason};
use testkit::{DEADLINE, MASTER, Proxy, Sentinels, Server, eventually, unique_key};
use tokio::time::{sleep, timeout};

use crate::sentinel::stale::sentinel_of;

const SECOND: Duration = Duration::from_secs(1);
/// Longer than any failover takes.
const TTL: Duration = Duration::from_secs(180);
/// Much longer than switching masters takes.
pub(crate) const PROMPTLY: Duration = Duration::from_secs(5);

/// Returns a builder that tolerates a busy machine.
pub(crate) fn builder() -> Builder {
    let builder = Locker::builder().command_timeout(4 * SECOND);
    builder.outage_limit(TTL)
}

pub(crate) async fn locker_of(set: &Sentinels) -> Locker {
    let locker = builder().sentinel(set.urls(), MASTER).await;
    locker.expect("connecting should succeed")
}

pub(crate) async fn lock(locker: &Locker, key: &str) -> LockGuard {
    lock_for(locker, key, TTL).await
}

pub(crate) async fn lock_for(locker: &Locker, key: &str, ttl: Duration) -> LockGuard {
    let lock = locker.mutex(key).ttl(ttl);
    let guard = timeout(TTL, lock.lock())
        .await
        .expect("the acquire should finish before the deadline");
    guard.unwrap()
}

/// Waits until the guard is notified that its lease is lost.
pub(crate) async fn until_lost(guard: &LockGuard) -> Instant {
    // Read the clock in another task, because the caller's blocks while it queries the servers.
    let lost = guard.lost();
    let told = tokio::spawn(async move {
        lost.cancelled().await;
        Instant::now()
    });
    let told = timeout(TTL, told).await;
    told.expect("the guard's `lost` token should fire after the failover")
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hung_first_sentinel_delays_nothing() {
    let mut set = Sentinels::start();
    set.sentinels[0].freeze();
    // A locker that waited for the frozen sentinel would take this long.
    let builder = builder().command_timeout(3 * PROMPTLY);
    let began = Instant::now();
    let locker = builder.sentinel(set.urls(), MASTER).await.unwrap();
    let connected = began.elapsed();
    assert!(
        connected < PROMPTLY,
        "a hung sentinel must not delay connecting, which took {connected:?}"
    );
    drop(lock(&locker, &unique_key()).await);

    let lost = lock(&locker, &unique_key()).await;
    set.lose_on_replicas(lost.key()).await;
    set.servers[0].kill();
    let acquired = async {
        drop(lock(&locker, &unique_key()).await);
        Instant::now()
    };
    let (switch, told, acquired) = tokio::join!(set.switched(0), until_lost(&lost), acquired);
    let after = |at: Instant| at.saturating_duration_since(switch.at);
    println!(
        "with a hung sentinel: connected in {connected:?}; told {:?}, first acquire {:?} after the \
         new master was named",
        after(told),
        after(acquired)
    );
    assert!(after(told) < PROMPTLY && after(acquired) < PROMPTLY);
}

#[tokio::test]
async fn the_highest_epoch_wins_if_sentinels_disagree() {
    let (old, new) = (Server::start(), Server::start());
    for place in 0..3 {
        let mut sentinels: Vec<_> = [&old, &old].map(|server| sentinel_of(server, 5)).into();
        sentinels.insert(place, sentinel_of(&new, 6));
        let urls: Vec<_> = sentinels.iter().map(Server::url).collect();
        let locker = builder().sentinel(urls, MASTER).await.unwrap();
        let guard = lock(&locker, &unique_key()).await;
        assert!(new.exists(guard.key()) && !old.exists(guard.key()));
    }
}

#[tokio::test]
async fn a_slow_sentinel_with_a_higher_epoch_is_followed() {
    let (old, new) = (Server::start(), Server::start());
    let (near, far) = (sentinel_of(&old, 5), sentinel_of(&new, 6));
    let far = Proxy::in_front_of(far.port);
    far.answer("SUBSCRIBE", "NOPERM no permissions");
    far.hold();
    let locker = builder().sentinel([near.url(), far.url()], MASTER).await;
    let locker = locker.unwrap();
    let began = Instant::now();
    loop {
        drop(lock(&locker, &unique_key()).await);
        far.pass();
        sleep(SECOND / 10).await;
        if uses_master(&locker, &new) {
            break;
        }
        // The machine was too slow, so try again.
        assert!(began.elapsed() < DEADLINE);
        far.hold();
        for kind in ["normal", "pubsub"] {
            old.command::<i64>(&["CLIENT", "KILL", "TYPE", kind]);
        }
    }
    // The locker now waits for the far sentinel, because it has seen a higher epoch than the near
    // one reports.
    far.hold();
    let before = far.accepted();
    for kind in ["normal", "pubsub"] {
        new.command::<i64>(&["CLIENT", "KILL", "TYPE", kind]);
    }
    let key = unique_key();
    let (guard, ()) = tokio::join!(lock(&locker, &key), async {
        eventually("the locker connects to the slow sentinel", || {
            far.accepted() > before
        })
        .await;
        // The locker must not act on the near sentinel's reply during this time.
        sleep(SECOND / 10).await;
        far.pass();
    });
    assert!(new.exists(guard.key()) && !old.exists(guard.key()));
}

/// Returns the number of clients subscribed to a sentinel.
fn listeners(sentinel: &Server) -> usize {
    let list: String = sentinel
        .query(&["CLIENT", "LIST", "TYPE", "PUBSUB"])
        .unwrap_or_default();
    list.lines().count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_work_without_sentinels_and_failovers_are_noticed_once_they_return() {
    let mut set = Sentinels::start();
    let locker = locker_of(&set).await;
    let held = lock(&locker, &unique_key()).await;
    eventually("the locker has subscribed to every sentinel", || {
        set.sentinels
            .iter()
            .all(|sentinel| listeners(sentinel) == 1)
    })
    .await;
    for sentinel in &mut set.sentinels {
        sentinel.kill();
    }
    for _ in 0..10 {
        let guard = lock(&locker, &unique_key()).await;
        guard.unlock().await.unwrap();
    }
    held.renew()
        .await
        .expect("a renewal should succeed while only the sentinels are down");

    for sentinel in &mut set.sentinels {
        sentinel.restart();
    }
    eventually(
        "the locker has subscribed to the restarted sentinels",
        || {
            set.sentinels
                .iter()
                .all(|sentinel| listeners(sentinel) == 1)
        },
    )
    .await;
    set.settled().await;
    set.failover_without(held.key(), set.master()).await;
    until_lost(&held).await;
    assert_eq!(held.lost_reason(), Some(LostReason::Removed));

    drop(held);
    drop(locker);
    eventually(
        "the dropped locker has unsubscribed from every sentinel",
        || {
            set.sentinels
                .iter()
                .all(|sentinel| listeners(sentinel) == 0)
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missed_failover_is_detected_after_resubscribing() {
    let set = Sentinels::start();
    let ports = set.sentinels.iter().map(|sentinel| sentinel.port);
    let proxies: Vec<_> = ports.map(Proxy::in_front_of).collect();
    let urls = proxies.iter().map(Proxy::url);
    let locker = builder().sentinel(urls, MASTER).await.unwrap();
    let held = lock(&locker, &unique_key()).await;
    eventually("the locker has subscribed to every sentinel", || {
        set.sentinels
            .iter()
            .all(|sentinel| listeners(sentinel) == 1)
    })
    .await;
    set.lose_on_replicas(held.key()).await;
    // The locker can neither receive notifications nor resubscribe during the failover.
    proxies.iter().for_each(Proxy::refuse);
    // Cut off the old master so that it is not demoted either, which would reveal the failover.
    set.cut_off(0);
    let new = &set.servers[set.switched(0).await.master];
    // The leader names the new master before it publishes `+switch-master`.
    let address = format!("address=127.0.0.1:{},", new.port);
    eventually("every sentinel has announced the new master", || {
        set.sentinels.iter().all(|sentinel| {
            let master = sentinel.info(&["INFO", "sentinel"], "master0");
            master.is_some_and(|master| master.contains(&address))
        })
    })
    .await;
    proxies.iter().for_each(Proxy::pass);
    until_lost(&held).await;
    assert_eq!(held.lost_reason(), Some(LostReason::Removed));
}

/// Returns whether the locker considers `server` the master.
pub(crate) fn uses_master(locker: &Locker, server: &Server) -> bool {
    format!("{locker:?}").contains(&format!("{MASTER} at 127.0.0.1:{}\"", server.port))
}
