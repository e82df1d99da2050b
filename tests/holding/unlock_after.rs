//! Tests for `unlock_after`, which leaves the lock taken for a while. The behavior that is common
//! to every backend and kind of lock is tested in `tests/conformance/cases/`.

use std::time::{Duration, Instant};

use redlease::{Error, Lock, Locker, blocking};
use testkit::*;

use crate::common::waiters::*;

const MINUTE: Duration = Duration::from_secs(60);
/// Long enough that it has not elapsed by the time a waiter arrives, even on a slow machine.
const SHORT: Duration = Duration::from_secs(2);

fn pttl(server: &Server, key: &str) -> Duration {
    let left: i64 = server.command(&["PTTL", key]);
    assert!(
        left > 0,
        "{key} should exist and have a TTL, but PTTL is {left}"
    );
    Duration::from_millis(left.unsigned_abs())
}

/// Returns whether `left` could be what remains of `time` a moment later.
fn is_about(left: Duration, time: Duration) -> bool {
    left <= time && left + DEADLINE > time
}

#[tokio::test]
async fn any_delay_is_accepted_and_zero_releases_immediately() {
    let server = Server::start();
    let locker = connect(&server).await;
    let century = Duration::from_secs(100 * 365 * 24 * 60 * 60);
    for (time, left) in [
        (MINUTE, MINUTE),
        (Duration::MAX, century),
        (Duration::ZERO, Duration::ZERO),
    ] {
        let lock = locker.mutex(unique_key()).ttl(TTL * 10);
        let guard = lock.lock().await.unwrap();
        let value = guard.value().to_owned();
        let lost = guard.lost();
        guard.unlock_after(time).await.unwrap();
        assert!(
            !lost.is_cancelled(),
            "`unlock_after` must not cancel the lost token"
        );
        if time.is_zero() {
            assert!(!server.exists(lock.key()));
        } else {
            assert!(is_about(pttl(&server, lock.key()), left), "{time:?}");
            assert_eq!(server.get(lock.key()), Some(value));
            assert!(
                lock.force_release().await.unwrap(),
                "`force_release` should find and remove the key during the delay"
            );
        }
    }
}

#[tokio::test]
async fn the_later_of_unlock_after_and_hold_at_least_applies() {
    let server = Server::start();
    let locker = connect(&server).await;
    for (at_least, after, expected) in [
        (MINUTE, MINUTE * 5, MINUTE * 5),
        (MINUTE * 5, MINUTE, MINUTE * 5),
        (MINUTE * 5, Duration::ZERO, MINUTE * 5),
    ] {
        let lock = locker.mutex(unique_key()).hold_at_least(at_least);
        let guard = lock.lock().await.unwrap();
        guard.unlock_after(after).await.unwrap();
        assert!(is_about(pttl(&server, lock.key()), expected));
    }
}

#[tokio::test]
async fn all_keys_stay_locked_after_the_locker_is_closed() {
    let server = Server::start();
    let locker = connect(&server).await;
    let keys = [unique_key(), unique_key()];
    let guard = locker.all(&keys).ttl(TTL).lock().await.unwrap();
    guard.unlock_after(MINUTE * 5).await.unwrap();
    locker.close(DEADLINE).await.unwrap();
    drop(locker);
    for key in &keys {
        assert!(is_about(pttl(&server, key), MINUTE * 5));
    }
}

#[tokio::test]
async fn unlock_after_on_a_lost_guard_fails_and_leaves_the_key_unchanged() {
    let server = Server::start();
    let locker = connect(&server).await;
    let lock = locker.mutex(unique_key()).ttl(TTL);
    let guard = lock.lock().await.unwrap();
    let () = server.command(&["SET", lock.key(), "theirs", "PX", "5000"]);
    let released = guard.unlock_after(MINUTE).await;
    assert!(matches!(released, Err(Error::Lost(_))), "{released:?}");
    assert_eq!(server.get(lock.key()).as_deref(), Some("theirs"));
    assert!(pttl(&server, lock.key()) <= Duration::from_secs(5));
}

#[tokio::test]
async fn p13_no_loss_is_reported_if_replies_are_lost_until_the_delay_has_elapsed() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let builder = Locker::builder().command_timeout(DEADLINE).ttl(TTL * 10);
    let locker = builder.connect(proxy.url()).await.unwrap();
    let new_locks = || {
        let two_keys = locker.all([unique_key(), unique_key()]);
        [
            locker.mutex(unique_key()),
            locker.writer(unique_key()),
            two_keys,
        ]
    };
    // Load the scripts.
    for time in [Duration::ZERO, MINUTE] {
        for lock in new_locks() {
            lock.lock().await.unwrap().unlock_after(time).await.unwrap();
        }
    }
    for lock in new_locks() {
        let guard = lock.lock().await.unwrap();
        proxy.swallow_replies();
        let unlocking = tokio::spawn(guard.unlock_after(SHORT / 10));
        let is_free = || !lock.keys().any(|key| server.exists(key));
        eventually("the keys expire after the `unlock_after` delay", is_free).await;
        proxy.pass();
        proxy.cut();
        done(unlocking).await.unwrap();
    }
}

/// Asserts that a local waiter, which would normally get the lease by handover, only gets the lock
/// after the delay.
async fn assert_waiter_acquires_after_delay(lock: &Lock) {
    let guard = lock.lock().await.unwrap();
    let next = wait_for(lock);
    tokio::task::yield_now().await;
    let begin = Instant::now();
    guard.unlock_after(SHORT).await.unwrap();
    let next = done(next).await;
    assert!(
        begin.elapsed() >= SHORT,
        "the waiter must not get the lock during the delay, but did after {:?}",
        begin.elapsed()
    );
    assert!(begin.elapsed() < TTL / 2, "{:?}", begin.elapsed());
    next.unlock().await.unwrap();
}

#[tokio::test]
async fn a_local_waiter_gets_the_lock_only_after_the_delay() {
    let server = Server::start();
    let locker = connect(&server).await;
    assert_waiter_acquires_after_delay(&locker.mutex(unique_key()).ttl(TTL)).await;
    let memory = Locker::in_memory();
    assert_waiter_acquires_after_delay(&memory.mutex(unique_key()).ttl(TTL)).await;
}

/// Covers a waiter from the same locker that is in the queue in Redis, because the server does not
/// notify us of our own writes. The machine may be slow, so the best of a few rounds counts.
#[tokio::test]
async fn a_local_waiter_gets_an_adopted_lock_promptly_after_the_delay() {
    let server = Server::start();
    let locker = connect(&server).await;
    let mut best = DEADLINE;
    for _ in 0..5 {
        let lock = locker.mutex(unique_key()).ttl(TTL);
        let lease = lock.lock().await.unwrap().into_lease().await.unwrap();
        let next = wait_for(&lock);
        until_queued(&server, lock.key(), 1).await;
        let guard = locker.adopt(lease).await.unwrap();
        let begin = Instant::now();
        guard.unlock_after(SHORT / 20).await.unwrap();
        drop(done(next).await);
        best = best.min(begin.elapsed());
    }
    assert!(best < SHORT / 4, "{best:?}");
}

#[tokio::test]
async fn unlock_after_works_on_a_quorum() {
    let servers = Servers::start(3);
    let locker = Locker::quorum(servers.urls()).await.unwrap();
    assert_waiter_acquires_after_delay(&locker.mutex(unique_key()).ttl(TTL)).await;
}

#[test]
fn unlock_after_works_in_the_blocking_api() {
    let server = Server::start();
    let locker = blocking::Locker::connect(server.url()).unwrap();
    let lock = locker.mutex(unique_key()).ttl(TTL);
    lock.lock().unwrap().unlock_after(MINUTE * 5).unwrap();
    assert!(lock.try_lock().unwrap().is_none());
    assert!(is_about(pttl(&server, lock.key()), MINUTE * 5));
}
