//! Loads under which calls for several keys could obstruct each other. `benches/multi_key.rs` has
//! their figures.

use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use redlease::{InMemory, Lock, Locker};
use testkit::unique_key;
use tokio::time::{Instant, sleep};

use crate::common::stores;
use crate::common::waiters::wait_for;

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// Runs ten jobs a second, each of which wants one of `first_keys` keys and a last key. `stalled` holds
/// that for the first 10 s. Asserts that every job is served, and that they keep running after the stall.
async fn assert_recovers_from_stall(stalled: &Locker, lockers: &[Locker], first_keys: usize) {
    let (name, mut rng) = (unique_key(), Rng::with_seed(0));
    let last_key = format!("{name}:last");
    let stall = stalled.mutex(&last_key).lock().await.unwrap();
    let jobs = (0..150).zip(lockers.iter().cycle()).map(|(job, locker)| {
        let first_key = format!("{name}:{}", rng.usize(..first_keys));
        let lock = locker.all([&first_key, &last_key]);
        let start = MILLISECOND * (100 * job + rng.u32(..100));
        tokio::spawn(async move {
            sleep(start).await;
            let guard = lock.try_lock_for(12 * SECOND).await.unwrap();
            let _guard = guard.expect("every job should be served within its limit");
            sleep(30 * MILLISECOND).await;
            Instant::now()
        })
    });
    let jobs = Vec::from_iter(jobs);
    sleep(10 * SECOND).await;
    stall.unlock().await.unwrap();
    let mut times = vec![Instant::now()];
    times.extend(join_all(jobs).await.into_iter().map(Result::unwrap));
    times.sort();
    let gap = times.array_windows().map(|&[one, next]| next - one).max();
    assert!(gap < Some(SECOND), "no job ran for {gap:?} after the stall");
}

#[tokio::test(start_paused = true)]
async fn a_backlog_is_served_promptly_after_a_stall() {
    for (lockers, first_keys) in [(1, 1), (3, 1), (30, 1), (3, 5)] {
        let store = InMemory::new();
        let lockers = Vec::from_iter((0..lockers).map(|_| store.locker()));
        assert_recovers_from_stall(&store.locker(), &lockers, first_keys).await;
    }
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn a_backlog_is_served_promptly_after_a_stall_on_a_server_a_cluster_and_a_quorum() {
    let stores = [
        stores::tcp().await,
        stores::cluster().await,
        stores::quorum().await,
    ];
    let runs = stores.iter().flatten().map(async |store| {
        let lockers = [store.one.clone(), store.other.clone()];
        assert_recovers_from_stall(&store.other, &lockers, 1).await;
    });
    join_all(runs).await;
}

/// Starts workers in processes of their own, which keep locking `key` for about `millis`.
fn start_workers(store: &InMemory, count: u64, key: &str, millis: u64) {
    for worker in 0..count {
        let lock = store.locker().mutex(key);
        let mut rng = Rng::with_seed(u64::from(key.as_bytes()[0]) * count + worker);
        tokio::spawn(async move {
            loop {
                let _guard = lock.lock().await.unwrap();
                let millis = rng.u64(millis * 3 / 4..=millis * 5 / 4);
                sleep(Duration::from_millis(millis)).await;
            }
        });
    }
}

/// Acquires `locks` in order, `calls` times with pauses in between. Returns how long each time took.
async fn waits_for(locks: &[Lock], calls: usize) -> Vec<Duration> {
    let (mut waits, mut rng) = (Vec::new(), Rng::with_seed(0));
    for _ in 0..calls {
        sleep(rng.u32(..4000) * MILLISECOND).await;
        let (began, mut guards) = (Instant::now(), Vec::new());
        for lock in locks {
            guards.push(lock.lock().await.unwrap());
        }
        waits.push(began.elapsed());
    }
    waits
}

async fn assert_served_between_short_and_long_holds(workers_on_first: u64) {
    let store = InMemory::new();
    start_workers(&store, workers_on_first, "a", 100);
    start_workers(&store, 1, "b", 5000);
    let waits = waits_for(&[store.locker().all(["a", "b"])], 15).await;
    assert!(
        waits.iter().all(|&wait| wait < 10 * SECOND),
        "no call should have to wait twice for the long hold: {waits:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_call_keeps_a_key_with_long_holds_while_it_waits_for_one_with_short_holds() {
    assert_served_between_short_and_long_holds(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_call_keeps_a_key_with_long_holds_while_it_waits_behind_two_short_holds() {
    assert_served_between_short_and_long_holds(2).await;
}

/// There is always a waiter ahead, but both queues are moving.
#[tokio::test(start_paused = true)]
async fn two_keys_with_two_workers_each_take_little_longer_than_with_sorted_mutexes() {
    let total_wait = async |locks: fn(&Locker) -> Vec<Lock>| {
        let store = InMemory::new();
        start_workers(&store, 2, "a", 1000);
        start_workers(&store, 2, "b", 1000);
        let waits = waits_for(&locks(&store.locker()), 60).await;
        waits.into_iter().sum::<Duration>()
    };
    let (all, sorted) = tokio::join!(
        total_wait(|locker| vec![locker.all(["a", "b"])]),
        total_wait(|locker| vec![locker.mutex("a"), locker.mutex("b")]),
    );
    assert!(all <= sorted.mul_f64(1.15), "{all:?} against {sorted:?}");
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_calls_for_a_stuck_key_only_blocks_their_free_key_briefly() {
    for lockers in [1, 3, 5] {
        let store = InMemory::new();
        let _stuck = store.locker().mutex("b").lock().await.unwrap();
        let lockers = Vec::from_iter((0..lockers).map(|_| store.locker()));
        for locker in lockers.iter().cycle().take(5) {
            wait_for(&locker.all(["a", "b"]));
            sleep(5 * MILLISECOND).await;
        }
        let free = store.locker().mutex("a");
        let guard = free.try_lock_for(200 * MILLISECOND).await.unwrap();
        assert!(guard.is_some(), "with {} lockers", lockers.len());
    }
}
