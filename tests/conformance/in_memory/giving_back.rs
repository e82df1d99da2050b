//! When a call for several keys gives back the ones that it has. The clock is paused.

use std::time::Duration;

use redlease::{InMemory, Lock, LockGuard};
use tokio::time::{Instant, sleep};

use super::{done, guard, wait_for};
use crate::cases::several_keys::run_random_calls;
use crate::common::stores;

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// Acquires a key for a new process.
async fn hold(store: &InMemory, key: &str) -> LockGuard {
    let lock = store.locker().mutex(key);
    done("the key is free", lock.lock()).await.unwrap()
}

/// Like [`hold`], but asserts that it takes about this many milliseconds.
async fn hold_after(millis: u128, store: &InMemory, key: &str) -> LockGuard {
    let began = Instant::now();
    let guard = hold(store, key).await;
    let waited = began.elapsed().as_millis();
    assert!(
        waited.abs_diff(millis) <= 10,
        "{key} should be given back after {millis} ms, but it took {waited}"
    );
    guard
}

#[tokio::test(start_paused = true)]
async fn p11_a_call_gives_its_other_keys_back_and_keeps_its_place() {
    for is_holder_local in [false, true] {
        let store = InMemory::new();
        let (here, there) = (store.locker(), store.locker());
        let rivals = if is_holder_local { &here } else { &there };
        let busy = rivals.mutex("c").lock().await.unwrap();
        let call = wait_for(&here.all(["a", "b", "c", "d"]));
        sleep(MILLISECOND).await;
        let later = wait_for(&rivals.mutex("c").handover_for(Duration::ZERO));

        drop(hold_after(50, &store, "a").await);
        sleep(60 * SECOND).await;
        for key in ["a", "b", "d"] {
            drop(hold_after(0, &store, key).await);
        }

        drop(busy);
        let all = guard(call).await;
        assert!(all.keys().eq(["a", "b", "c", "d"]));
        assert!(!later.is_finished(), "P11: the call must keep its place");
    }
}

/// The rival locks its keys in sorted order, so it must not have to wait for long.
#[tokio::test(start_paused = true)]
async fn a_deadlock_ends_after_50_ms_however_long_the_call_has_waited() {
    let store = InMemory::new();
    let busy = hold(&store, "b").await;
    let call = wait_for(&store.locker().all(["a", "b"]));
    sleep(60 * SECOND).await;
    let first = hold(&store, "a").await;
    busy.unlock().await.unwrap();
    let second = hold_after(50, &store, "b").await;
    drop((first, second));
    drop(guard(call).await);
}

#[tokio::test(start_paused = true)]
async fn keys_are_kept_for_four_times_as_long_as_it_took_to_get_them() {
    // With the second, the call gives `a` back first, and then starts with `b`.
    for awaited in ["a", "b"] {
        let store = InMemory::new();
        let (busy, _last) = (hold(&store, awaited).await, hold(&store, "c").await);
        let _call = wait_for(&store.locker().all(["a", "b", "c"]));
        sleep(SECOND).await;
        busy.unlock().await.unwrap();
        drop(hold_after(4000, &store, awaited).await);
    }
}

/// Each wait for `a` is over 50 ms, and each wait for `b` is more than four times as long as that.
#[tokio::test(start_paused = true)]
async fn a_call_does_not_starve_between_two_keys_that_are_never_free() {
    let store = InMemory::new();
    let work = async |lock: Lock, time| loop {
        let _guard = lock.lock().await.unwrap();
        sleep(time).await;
    };
    for (key, time) in [("a", 60 * MILLISECOND), ("b", SECOND)] {
        for _ in 0..2 {
            tokio::spawn(work(store.locker().mutex(key), time));
        }
    }
    sleep(SECOND).await;
    drop(guard(wait_for(&store.locker().all(["a", "b"]))).await);
}

/// The outage costs the call the key that it has waited for, because a grant only lasts 3 s.
#[tokio::test(start_paused = true)]
async fn p13_the_wait_before_a_new_attempt_does_not_use_up_the_outage_limit() {
    let store = InMemory::new();
    let busy = hold(&store, "b").await;
    let call = wait_for(&store.locker().all(["a", "b"]));
    sleep(60 * SECOND).await;
    busy.unlock().await.unwrap();
    store.set_available(false);
    sleep(4 * SECOND).await;
    store.set_available(true);
    drop(guard(call).await);
}

#[tokio::test(start_paused = true)]
async fn random_calls_succeed_with_many_seeds() {
    for seed in 1..=25 {
        run_random_calls(stores::memory().await.unwrap(), seed).await;
    }
}
