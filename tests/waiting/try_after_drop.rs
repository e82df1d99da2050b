//! Calling `try_lock` right after dropping a guard in the same process. The call waits for the
//! background release, but not for any other holder or waiter.

use std::time::Duration;

use redlease::{Error, Lock, LockGuard, Locker, blocking};
use testkit::{DEADLINE, Server, eventually, rounds, unique_key};
use tokio::time::{Instant, timeout};

use crate::common::waiters::{exclusive_locks, within};

const ROUNDS: usize = 100;
/// The least time that a call with a limit of zero waits for a release. A busy machine can exceed it.
const RELEASE_WAIT: Duration = Duration::from_millis(50);

/// Returns pairs of locks, where each is tried right after the other is dropped. A pair is either
/// the same lock twice, or two conflicting locks on the same key.
fn pairs(locker: &Locker) -> Vec<[Lock; 2]> {
    let mut pairs: Vec<_> = exclusive_locks(locker)
        .map(|lock| [lock.clone(), lock])
        .into();
    let permits = unique_key();
    pairs.push([locker.permit(&permits, 1), locker.permits(&permits, 2, 2)]);
    let key = unique_key();
    pairs.push([locker.reader(&key), locker.writer(&key)]);
    pairs
}

async fn try_lock_in_time(lock: &Lock) -> Option<LockGuard> {
    let try_lock_in_time = timeout(DEADLINE, lock.try_lock()).await;
    try_lock_in_time
        .expect("`try_lock` should not hang")
        .unwrap()
}

/// Returns the number of calls that gave up after [`RELEASE_WAIT`].
async fn assert_free_after_drop(locker: &Locker) -> usize {
    let mut slow_calls = 0;
    for pair in pairs(locker) {
        for round in rounds(ROUNDS) {
            let lock = &pair[round % 2];
            let began = Instant::now();
            let guard = match round % 4 {
                0 | 1 => try_lock_in_time(lock).await,
                _ => match lock.try_lock_for(Duration::ZERO).await {
                    Ok(None) | Err(Error::Unavailable { .. })
                        if began.elapsed() >= RELEASE_WAIT =>
                    {
                        slow_calls += 1;
                        Some(
                            within(DEADLINE, "the lock is released", lock.lock())
                                .await
                                .unwrap(),
                        )
                    }
                    outcome => outcome.unwrap(),
                },
            };
            drop(guard.unwrap_or_else(|| {
                panic!("a lock that was just dropped should be free: {lock:?}, round {round}")
            }));
        }
    }
    slow_calls
}

#[tokio::test]
async fn a_lock_that_was_just_dropped_is_free_for_try_lock() {
    let server = Server::start();
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.connect(server.url()).await.unwrap();
    let slow_calls = assert_free_after_drop(&locker).await;
    assert!(slow_calls < 20, "{slow_calls} calls gave up on a release");
}

/// With paused time, a busy machine cannot delay the release beyond what `try_lock_for` waits for it.
#[tokio::test(start_paused = true)]
async fn a_lock_in_memory_that_was_just_dropped_is_free_for_try_lock() {
    assert_eq!(assert_free_after_drop(&Locker::in_memory()).await, 0);
}

#[test]
fn a_lock_that_was_just_dropped_is_free_for_a_blocking_try_lock() {
    let server = Server::start();
    let on_server = blocking::Locker::connect(server.url()).unwrap();
    for locker in [on_server, blocking::Locker::in_memory()] {
        let several = locker.all([unique_key(), unique_key()]);
        let permit = locker.permit(unique_key(), 1);
        for lock in [locker.mutex(unique_key()), several, permit] {
            for round in rounds(ROUNDS) {
                let guard = lock.try_lock().unwrap();
                drop(guard.unwrap_or_else(|| {
                    panic!("a lock that was just dropped should be free: {lock:?}, round {round}")
                }));
            }
        }
    }
}

#[tokio::test]
async fn try_lock_does_not_wait_for_a_local_holder_or_local_waiters() {
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    for lock in exclusive_locks(&locker) {
        let guard = lock.lock().await.unwrap();
        let waiter = tokio::spawn({
            let lock = lock.clone();
            async move { lock.lock().await }
        });
        // This `try_lock` sends no request, so a frozen server cannot delay it.
        server.freeze();
        assert!(try_lock_in_time(&lock).await.is_none(), "{lock:?}");
        server.thaw();
        drop(guard);
        drop(waiter.await.unwrap().unwrap());
    }
}

#[tokio::test]
async fn p9_try_lock_after_a_drop_does_not_overtake_a_waiting_process() {
    let server = Server::start();
    let here = Locker::connect(server.url()).await.unwrap();
    let there = Locker::connect(server.url()).await.unwrap();
    let lock = here.mutex(unique_key());
    let guard = lock.lock().await.unwrap();
    let waiter = tokio::spawn({
        let lock = there.mutex(lock.key());
        async move { lock.lock().await }
    });
    let queue = format!("{{{}}}:lock-queue", lock.key());
    eventually("the waiter is queued in Redis", || server.exists(&queue)).await;
    drop(guard);
    assert!(
        try_lock_in_time(&lock).await.is_none(),
        "`try_lock` must not overtake the other process's waiter"
    );
    let granted = timeout(DEADLINE, waiter)
        .await
        .expect("P9: the other process's waiter should get the lock");
    drop(granted.unwrap().unwrap());
}

#[tokio::test]
async fn p13_try_lock_after_a_drop_fails_as_unavailable_if_the_server_hangs() {
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    for lock in exclusive_locks(&locker) {
        let lock = lock.outage_limit(Duration::from_millis(200));
        let guard = lock.lock().await.unwrap();
        server.freeze();
        drop(guard);
        let end = timeout(DEADLINE, lock.try_lock())
            .await
            .expect("`try_lock` should not hang");
        assert!(matches!(end, Err(Error::Unavailable { .. })), "{end:?}");
        server.thaw();
    }
}
