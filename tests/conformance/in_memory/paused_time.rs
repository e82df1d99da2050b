//! The in-memory store under `tokio::time::pause`.

use std::cell::RefCell;
use std::thread;

use redlease::{InMemory, LostReason, blocking};
use tokio::time::{Instant, advance, sleep};

use super::*;
use crate::common::waiters::{poll_pending, within};

const TTL: Duration = Duration::from_secs(10);
const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(start_paused = true)]
async fn a_lease_is_renewed_while_a_test_sleeps() {
    let store = InMemory::new();
    let (here, there) = (store.locker(), store.locker());
    for (lock, other) in exclusive_locks(&here)
        .into_iter()
        .zip(exclusive_locks(&there))
    {
        let held = lock.lock().await.unwrap();
        sleep(10 * TTL).await;
        held.ensure_held().unwrap();
        assert!(
            other.try_lock_for(10 * TTL).await.unwrap().is_none(),
            "P1: another locker must not get the held lock"
        );
        held.ensure_held().unwrap();
    }
}

/// This simulates a process that was suspended for that long.
#[tokio::test(start_paused = true)]
async fn p4_a_lease_expires_when_a_test_advances_the_clock_past_it() {
    let store = InMemory::new();
    let (here, there) = (store.locker(), store.locker());
    for (lock, other) in exclusive_locks(&here)
        .into_iter()
        .zip(exclusive_locks(&there))
    {
        let held = lock.lock().await.unwrap();
        advance(TTL / 2).await;
        assert!(!held.is_lost());
        advance(TTL).await;
        assert!(
            held.is_lost(),
            "the guard should be lost as soon as the clock passes its deadline"
        );
        done("the guard's `lost` token fires", held.lost().cancelled()).await;
        assert_eq!(held.lost_reason(), Some(LostReason::Expired));
        assert!(
            is_free(&other).await,
            "P9: the lock must be free after its lease has expired"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_unrenewed_lease_expires_after_its_ttl() {
    let store = InMemory::new();
    let crashed = store.locker().mutex(KEY).auto_renew(false);
    let held = crashed.lock().await.unwrap();
    let began = Instant::now();
    let next = store.locker().mutex(KEY).lock().await.unwrap();
    let took = began.elapsed();
    assert!(
        took >= TTL && took < TTL + TTL / 10,
        "P9: the lock should be free after its TTL, but took {took:?}"
    );
    assert!(
        held.is_lost() && !next.is_lost(),
        "P1: only the new guard may hold the lock"
    );
}

#[tokio::test(start_paused = true)]
async fn max_hold_and_hold_at_least_follow_the_paused_clock() {
    let locker = Locker::in_memory();
    let limited = locker.mutex("limited").max_hold(HOUR);
    let (held, began) = (limited.lock().await.unwrap(), Instant::now());
    within(2 * HOUR, "the lost token fires", held.lost().cancelled()).await;
    assert_eq!(held.lost_reason(), Some(LostReason::MaxHold));
    assert!(began.elapsed() >= HOUR && began.elapsed() < HOUR + TTL);

    let daily = locker.mutex("daily").hold_at_least(HOUR);
    drop(daily.lock().await.unwrap());
    assert!(daily.try_lock_for(HOUR / 2).await.unwrap().is_none());
    assert!(daily.try_lock_for(HOUR).await.unwrap().is_some());
}

/// This matches Redis, where the first waiter is notified of the new expiry time.
#[tokio::test(start_paused = true)]
async fn a_waiter_gets_the_lock_when_the_unlock_after_delay_ends() {
    let store = InMemory::new();
    let (here, there) = (store.locker(), store.locker());
    let after = TTL / 100;
    for (lock, other) in exclusive_locks(&here)
        .into_iter()
        .zip(exclusive_locks(&there))
        .take(3)
    {
        let held = lock.lock().await.unwrap();
        let next = wait_for(&other);
        until_waiting(&other, 1).await;
        let began = Instant::now();
        held.unlock_after(after).await.unwrap();
        drop(guard(next).await);
        let took = began.elapsed();
        assert!(
            took >= after && took < 2 * after,
            "{other:?} should be free after {after:?}, but took {took:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn handovers_do_not_advance_the_paused_clock() {
    let store = InMemory::new();
    let (here, there) = (store.locker().mutex(KEY), store.locker().mutex(KEY));
    let began = Instant::now();
    for _ in 0..20 {
        let held = here.lock().await.unwrap();
        let waiting = [wait_for(&there), wait_for(&here)];
        drop(held);
        for waiting in waiting {
            drop(waiting.await.unwrap().unwrap());
        }
    }
    assert!(
        began.elapsed() < Duration::from_millis(100),
        "handovers must not advance the clock, but it moved by {:?}",
        began.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn dropping_the_last_handle_does_not_block_the_paused_runtime() {
    let store = InMemory::new();
    let locker = store.locker();
    let held = locker.mutex(KEY).ttl(HOUR).lock().await.unwrap();
    let began = std::time::Instant::now();
    drop((held, locker));
    assert!(began.elapsed() < Duration::from_millis(900));
    assert!(
        done("the lock is free", store.locker().mutex(KEY).lock())
            .await
            .is_ok()
    );
}

#[tokio::test(start_paused = true)]
async fn a_locker_is_closed_in_paused_time_too() {
    let store = InMemory::new();
    let locker = store.locker();
    let held = locker.mutex(KEY).lock().await.unwrap();
    let waiting = wait_for(&locker.mutex(KEY));
    tokio::task::yield_now().await;
    locker.close(HOUR).await.unwrap();
    assert_eq!(held.lost_reason(), Some(LostReason::Closed));
    assert!(matches!(waiting.await.unwrap(), Err(Error::Closed { .. })));
    assert!(is_free(&store.locker().mutex(KEY)).await);
}

#[tokio::test(start_paused = true)]
async fn closing_waits_for_a_release_that_another_task_awaits() {
    let store = InMemory::new();
    for count in [1, 2] {
        let locker = store.locker();
        let lock = match count {
            1 => locker.mutex("a"),
            _ => locker.all(["a", "b"]),
        };
        let guard = lock.lock().await.unwrap();
        store.set_available(false);
        let release = tokio::spawn(guard.unlock());
        tokio::task::yield_now().await;
        let end = locker.close(TTL / 10).await;
        assert!(matches!(end, Err(Error::Unavailable { .. })), "{end:?}");
        store.set_available(true);
        locker.close(HOUR).await.unwrap();
        assert!(is_free(&store.locker().mutex("a")).await);
        let _ = release.await;
    }
}

/// A call that is not polled cannot finish, so `close` must not wait for it indefinitely.
#[tokio::test(start_paused = true)]
async fn a_locker_is_closed_although_calls_are_not_polled() {
    let store = InMemory::new();
    let locker = store.locker();
    let (free, guard) = (locker.mutex("a"), locker.mutex("b").lock().await.unwrap());
    store.hang_next(2);
    let mut calls = (Box::pin(free.lock()), Box::pin(guard.unlock()));
    poll_pending(&mut calls.0);
    poll_pending(&mut calls.1);
    locker.close(Duration::MAX).await.unwrap();
    drop(calls);
}

#[tokio::test(start_paused = true)]
async fn a_blocking_call_is_refused_on_the_paused_thread_and_works_on_others() {
    let locker = Locker::in_memory();
    let twin = blocking::Locker::from(locker.clone());
    let refused = twin.mutex(KEY).lock().unwrap_err();
    assert!(refused.to_string().contains("paused"), "{refused}");
    assert!(matches!(twin.close(TTL), Err(Error::Invalid { .. })));
    let there = thread::spawn(move || twin.mutex(KEY).lock().unwrap().is_lost());
    while !there.is_finished() {
        tokio::task::yield_now().await;
    }
    assert!(!there.join().unwrap());
    until_unused(&locker.mutex(KEY)).await;
}

#[tokio::test]
async fn a_store_created_before_the_pause_uses_the_system_clock() {
    let locker = Locker::in_memory();
    tokio::time::pause();
    let lock = locker.mutex(KEY).auto_renew(false);
    let held = lock.lock().await.unwrap();
    advance(HOUR).await;
    assert!(!held.is_lost());
    assert!(held.remaining() > TTL / 2);
}

/// A guard may be moved to another thread and outlive the runtime.
#[test]
fn a_guard_outlives_the_runtime_of_its_test() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap();
    let (locker, held) = runtime.block_on(async {
        let locker = Locker::in_memory();
        let held = locker.mutex(KEY).lock().await.unwrap();
        (locker, held)
    });
    assert!(!thread::scope(|scope| scope
        .spawn(|| held.is_lost())
        .join()
        .unwrap()));
    drop(runtime);
    assert_eq!(
        held.lost_reason(),
        Some(LostReason::Closed),
        "the guard should be lost as Closed once its runtime is gone"
    );
    drop((held, locker));
}

thread_local! {
    static KEPT: RefCell<Option<LockGuard>> = const { RefCell::new(None) };
}

/// At that point, the thread can no longer read the runtime's clock.
#[tokio::test(start_paused = true)]
async fn p12_a_guard_can_be_dropped_in_a_thread_local_destructor() {
    let locker = Locker::in_memory();
    let held = locker.mutex(KEY).lock().await.unwrap();
    let keeper = thread::spawn(move || {
        KEPT.set(Some(held));
        // The runtime's thread-local is initialized after ours, so it is destroyed first.
        KEPT.with_borrow(|held| assert!(held.as_ref().is_some_and(|held| !held.is_lost())));
    });
    keeper.join().unwrap();
    drop(
        done("the lock is free", locker.mutex(KEY).lock())
            .await
            .unwrap(),
    );
}
