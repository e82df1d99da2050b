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
    lock_after(millis, &store.locker().mutex(key)).await
}

/// Acquires a mutex, and asserts that it takes about this many milliseconds.
async fn lock_after(millis: u128, lock: &Lock) -> LockGuard {
    let began = Instant::now();
    let guard = done("the key is free", lock.lock()).await.unwrap();
    let (key, waited) = (lock.key(), began.elapsed().as_millis());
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
async fn a_deadlock_ends_after_a_quarter_of_the_calls_age_but_within_50_to_250_ms() {
    for (age, patience) in [(100, 50), (600, 150), (60_000, 250)] {
        let store = InMemory::new();
        let busy = hold(&store, "b").await;
        let call = wait_for(&store.locker().all(["a", "b"]));
        sleep(age * MILLISECOND).await;
        let first = hold(&store, "a").await;
        busy.unlock().await.unwrap();
        let second = hold_after(patience, &store, "b").await;
        drop((first, second));
        drop(guard(call).await);
    }
}

#[tokio::test(start_paused = true)]
async fn the_patience_starts_again_when_the_call_gets_its_turn_in_its_process() {
    let store = InMemory::new();
    let (here, busy) = (store.locker(), hold(&store, "b").await);
    let _call = wait_for(&here.all(["a", "b"]));
    sleep(10 * SECOND).await;
    let local = here.mutex("a").lock().await.unwrap();
    let _rival = wait_for(&store.locker().mutex("a"));
    busy.unlock().await.unwrap();
    sleep(200 * MILLISECOND).await;
    local.unlock().await.unwrap();
    drop(hold_after(250, &store, "b").await);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_only_prolongs_a_deadlock_once() {
    for lockers in [1, 10] {
        let store = InMemory::new();
        let busy = hold(&store, "b").await;
        let lockers = Vec::from_iter((0..lockers).map(|_| store.locker()));
        for locker in lockers.iter().cycle().take(10) {
            wait_for(&locker.all(["a", "b"]));
        }
        sleep(10 * SECOND).await;
        let _first = hold(&store, "a").await;
        busy.unlock().await.unwrap();
        drop(lock_after(250, &lockers[0].mutex("b")).await);
    }
}

#[tokio::test(start_paused = true)]
async fn keys_are_given_back_immediately_if_the_next_queue_is_not_moving() {
    // How long the call waits for `a`, how long a rival has waited for `b` by then, and the patience.
    let cases = [
        (1000, 800, 0),
        (1000, 700, 4000),
        (50, 50, 0),
        (40, 40, 160),
    ];
    for (age, wait_ahead, patience) in cases {
        for is_rival_local in [false, true] {
            let store = InMemory::new();
            let (here, there) = (store.locker(), store.locker());
            let (busy, _last) = (hold(&store, "a").await, hold(&store, "b").await);
            let _call = wait_for(&here.all(["a", "b"]));
            sleep((age - wait_ahead) * MILLISECOND).await;
            let _rival = wait_for(&if is_rival_local { &here } else { &there }.mutex("b"));
            sleep(wait_ahead * MILLISECOND).await;
            busy.unlock().await.unwrap();
            drop(hold_after(patience, &store, "a").await);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_behind_a_new_local_waiter_sees_that_the_queue_in_the_store_is_not_moving() {
    let store = InMemory::new();
    let here = store.locker();
    let (busy, _last) = (hold(&store, "a").await, hold(&store, "b").await);
    let _rival = wait_for(&store.locker().mutex("b"));
    let _call = wait_for(&here.all(["a", "b"]));
    sleep(SECOND).await;
    let _local = wait_for(&here.mutex("b"));
    sleep(MILLISECOND).await;
    busy.unlock().await.unwrap();
    drop(hold_after(0, &store, "a").await);
}

/// Otherwise, a call could starve between keys whose queues are always long.
#[tokio::test(start_paused = true)]
async fn a_call_that_has_given_keys_back_keeps_them_behind_a_queue_that_is_not_moving() {
    let store = InMemory::new();
    let (busy, _last) = (hold(&store, "b").await, hold(&store, "c").await);
    let _rival = wait_for(&store.locker().mutex("c"));
    let _call = wait_for(&store.locker().all(["a", "b", "c"]));
    sleep(SECOND).await;
    busy.unlock().await.unwrap();
    drop(hold_after(4000, &store, "b").await);
}

#[tokio::test(start_paused = true)]
async fn keys_are_kept_for_four_times_the_calls_age() {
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

/// Each wait for `a` is over 250 ms, and each wait for `b` is more than four times as long as that.
#[tokio::test(start_paused = true)]
async fn a_call_does_not_starve_between_two_keys_that_are_never_free() {
    let store = InMemory::new();
    let work = async |lock: Lock, time| loop {
        let _guard = lock.lock().await.unwrap();
        sleep(time).await;
    };
    for (key, time) in [("a", 300 * MILLISECOND), ("b", 3 * SECOND)] {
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
