//! If Redis loses the weight of a writer or of a holder of several permits, others can acquire the
//! lock alongside it. Its lease must therefore be reported as lost.

use std::assert_matches;
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Error, Lock, LockGuard, Locker, LostReason};
use testkit::*;

use crate::common::waiters::*;

/// Longer than any test takes, so that no lease expires.
const LONG: Duration = Duration::from_secs(600);

/// Returns locks that hold more than one permit and leave no room for another holder.
fn heavy_locks(locker: &Locker) -> [Lock; 2] {
    let permits = locker.permits(unique_key(), 3, 3);
    [locker.writer(unique_key()), permits].map(|lock| lock.ttl(LONG))
}

fn weights(key: &str) -> String {
    format!("{{{key}}}:lock-weights")
}

fn evict_weights(server: &Server, key: &str) {
    assert_eq!(server.command::<u64>(&["DEL", &weights(key)]), 1);
}

/// Asserts that `call` reports the loss, and that the holder no longer blocks the lock afterwards.
async fn assert_reports_loss(call: impl AsyncFn(LockGuard) -> Result<(), Error>) {
    let server = Server::start();
    for lock in heavy_locks(&connect(&server).await) {
        let guard = lock.lock().await.unwrap();
        let key = guard.key().to_owned();
        evict_weights(&server, &key);
        let outcome = call(guard).await;
        assert_matches!(outcome, Err(Error::Lost(_)));
        until_released([&server], [&key]).await;
        assert!(!server.exists("data"));
    }
}

#[tokio::test]
async fn p1_renew_reports_a_lost_weight() {
    assert_reports_loss(async |guard| guard.renew().await).await;
}

#[tokio::test]
async fn p1_commit_writes_nothing_without_the_weight() {
    let pipeline = redis::pipe().set("data", 1).ignore().clone();
    assert_reports_loss(async |guard| guard.commit(&pipeline).await).await;
}

#[tokio::test]
async fn p1_unlock_reports_a_lost_weight() {
    assert_reports_loss(async |guard| guard.unlock().await).await;
}

#[tokio::test]
async fn p1_unlock_after_reports_a_lost_weight() {
    assert_reports_loss(async |guard| guard.unlock_after(Duration::from_secs(1)).await).await;
}

#[tokio::test]
async fn p1_into_lease_reports_a_lost_weight() {
    assert_reports_loss(async |guard| guard.into_lease().await.map(drop)).await;
}

#[tokio::test]
async fn p1_a_lease_without_its_weight_is_not_adopted() {
    let server = Server::start();
    let locker = connect(&server).await;
    for lock in heavy_locks(&locker) {
        let guard = lock.lock().await.unwrap();
        let key = guard.key().to_owned();
        let lease = guard.into_lease().await.unwrap();
        evict_weights(&server, &key);
        let adopted = locker.adopt(&lease).await;
        assert_matches!(adopted, Err(Error::Lost(_)));
        assert!(!server.exists(&key));
    }
}

#[tokio::test]
async fn p1_downgrade_reports_a_lost_weight() {
    let server = Server::start();
    let [writer, _] = heavy_locks(&connect(&server).await);
    let guard = writer.lock().await.unwrap();
    evict_weights(&server, guard.key());
    let outcome = guard.downgrade().await;
    assert_matches!(outcome, Err(Error::Lost(_)));
}

#[tokio::test]
async fn p4_the_watchdog_finds_the_lost_weight_among_other_locks() {
    let server = Server::start();
    let locker = connect(&server).await;
    let locks = [heavy_locks(&locker), heavy_locks(&locker)].concat();
    let locks = locks.into_iter().map(|lock| async move {
        let lock = lock.renew_every(Duration::from_millis(100));
        lock.lock().await.unwrap()
    });
    let guards = join_all(locks).await;
    let (evicted, spared) = guards.split_at(2);
    for guard in evicted {
        evict_weights(&server, guard.key());
        within(
            DEADLINE,
            "the guard reports that its lease is lost",
            guard.lost().cancelled_owned(),
        )
        .await;
        assert_eq!(guard.lost_reason(), Some(LostReason::Removed));
    }
    assert!(!spared.iter().any(LockGuard::is_lost));
}

#[tokio::test]
async fn p1_a_writer_without_its_weight_is_not_kept_for_another_handover_window() {
    let server = Server::start();
    let locker = connect(&server).await;
    let [writer, _] = heavy_locks(&locker);
    let writer = writer.handover_for(Duration::from_nanos(1));
    let guard = writer.lock().await.unwrap();
    let key = guard.key().to_owned();
    let mut next = Box::pin(writer.lock());
    poll_pending(&mut next);
    evict_weights(&server, &key);
    let outcome = guard.unlock().await;
    assert_matches!(outcome, Err(Error::Lost(_)));
    let _next = within(DEADLINE, "the next writer gets the lock", next)
        .await
        .unwrap();
    assert!(server.exists(&weights(&key)));
}

#[tokio::test]
async fn p1_a_grant_whose_weight_is_gone_is_not_accepted() {
    let server = Server::start();
    // Without pushes, a waiter finds out about its grant from a heartbeat.
    let locker = Locker::connect(format!("{}?protocol=resp2", bare(server.url()))).await;
    for lock in heavy_locks(&locker.unwrap()) {
        let first = lock.lock().await.unwrap();
        let key = first.key().to_owned();
        let _lease = first.into_lease().await.unwrap();
        let waiter = wait_for(&lock);
        until_queued(&server, &key, 1).await;
        // Simulate a release that granted the lock to the waiter, followed by an eviction of the
        // weights.
        let grant = "redis.call('DEL', KEYS[1], KEYS[3]) \
                     redis.call('ZADD', KEYS[1], '9000000000000', redis.call('ZPOPMIN', KEYS[2])[1])";
        let queue = format!("{{{key}}}:lock-queue");
        let granted: Vec<String> = server.command(&["ZRANGE", &queue, "0", "-1"]);
        server.command::<()>(&["EVAL", grant, "3", &key, &queue, &weights(&key)]);
        let _guard = done(waiter).await;
        assert!(server.exists(&weights(&key)));
        // The waiter must use a new value, because a delayed release of the first one must not free
        // this lock.
        let holders: Vec<String> = server.command(&["ZRANGE", &key, "0", "-1"]);
        assert!(!holders.contains(&granted[0]), "{holders:?}");
    }
}

/// Without the watchdog, a waiter renews its grant itself. If the grant is gone by then, the waiter
/// retries with the same value.
#[tokio::test]
async fn p1_a_waiter_whose_grant_is_gone_keeps_its_next_grant() {
    let server = Server::start();
    for lock in heavy_locks(&connect(&server).await) {
        let first = lock.lock().await.unwrap();
        let key = first.key().to_owned();
        let _lease = first.into_lease().await.unwrap();
        let waiter = wait_for(&lock.auto_renew(false));
        until_queued(&server, &key, 1).await;
        // Simulate a release followed by a `force_release`: the lock is free, but a grant has been
        // published.
        let grant = "local value = redis.call('ZPOPMIN', KEYS[2])[1] \
                     local stamp, channel = string.match(redis.call('HGET', KEYS[3], value), \
                       '^%d+ %d+ %d+ %d+ (%d+) %d+ %d+ (%S+)$') \
                     redis.call('DEL', unpack(KEYS)) \
                     redis.call('PUBLISH', channel, \
                       table.concat({'1', '1', stamp, '3000', value, KEYS[1]}, '\\n'))";
        let queue = format!("{{{key}}}:lock-queue");
        let waiters = format!("{{{key}}}:lock-waiters");
        server.command::<()>(&["EVAL", grant, "4", &key, &queue, &waiters, &weights(&key)]);
        done(waiter).await.renew().await.unwrap();
    }
}

#[tokio::test]
async fn p1_a_writer_with_missing_weights_still_blocks_conflicting_acquires() {
    let server = Server::start();
    let (ours, theirs) = (connect(&server).await, connect(&server).await);
    let [writer, _] = heavy_locks(&ours);
    let guard = writer.lock().await.unwrap();
    let key = guard.key();
    // Delete only the sum of the weights.
    server.command::<u64>(&["HDEL", &weights(key), ""]);
    assert!(theirs.reader(key).try_lock().await.unwrap().is_none());
    evict_weights(&server, key);
    assert!(theirs.writer(key).try_lock().await.unwrap().is_none());
}

#[tokio::test]
async fn p13_a_request_that_runs_after_a_downgrade_reports_no_loss() {
    let server = Server::start();
    let locker = connect(&server).await;
    let pipeline = redis::pipe().set("data", 1).ignore().clone();
    for _ in 0..20 {
        let [writer, _] = heavy_locks(&locker);
        let writer = writer.renew_every(Duration::from_millis(10));
        let guard = writer.lock().await.unwrap();
        let use_it = async {
            for _ in 0..4 {
                guard.renew().await.unwrap();
                guard.commit::<()>(&pipeline).await.unwrap();
            }
        };
        let (one, other, ()) = tokio::join!(guard.downgrade(), guard.downgrade(), use_it);
        one.and(other).unwrap();
        guard.unlock().await.unwrap();
    }
}
