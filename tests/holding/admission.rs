//! Acquires wait while there is a backlog of releases from dropped guards. These tests run in
//! memory, with a paused clock.

use std::assert_matches;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use redlease::{Error, InMemory, Locker};
use tokio::time::Instant;

const TTL: Duration = Duration::from_secs(600);
const DROPPED: usize = 2_000;
/// Enough releases that sending them takes half a second if none gets a reply.
const DROPPED_IN_OUTAGE: usize = 12_000;

fn dropped_key(number: usize) -> String {
    format!("dropped:{number}")
}

/// Drops `count` guards. The background work runs on the test's thread, so none of them has been
/// released when this returns.
async fn build_release_backlog(locker: &Locker, count: usize) {
    let mut guards = Vec::new();
    for number in 0..count {
        let lock = locker.mutex(dropped_key(number)).ttl(TTL);
        guards.push(lock.lock().await.unwrap());
    }
}

/// Counts the dropped guards that have not been released, without letting the background work run.
fn unreleased(locker: &Locker) -> usize {
    let is_taken = |number: &usize| {
        let lock = locker.mutex(dropped_key(*number));
        let holder = tokio::task::unconstrained(lock.holder()).now_or_never();
        holder
            .expect("the in-memory store should reply without yielding")
            .unwrap()
            .is_some()
    };
    (0..DROPPED).filter(is_taken).count()
}

#[tokio::test(start_paused = true)]
async fn every_way_to_acquire_waits_until_releases_have_caught_up() {
    let ways = [
        "mutex", "try", "limit", "reader", "writer", "permit", "all", "adopt",
    ];
    for way in ways {
        let locker = Locker::in_memory();
        let given = locker.mutex("given").lock().await.unwrap();
        let lease = given.into_lease().await.unwrap();
        build_release_backlog(&locker, DROPPED).await;
        assert_eq!(unreleased(&locker), DROPPED);
        let guard = match way {
            "mutex" => locker.mutex("k").lock().await.map(Some),
            "try" => locker.mutex("k").try_lock().await,
            "limit" => locker.mutex("k").try_lock_for(TTL).await,
            "reader" => locker.reader("k").lock().await.map(Some),
            "writer" => locker.writer("k").lock().await.map(Some),
            "permit" => locker.permit("k", 2).lock().await.map(Some),
            "all" => locker.all(["k", "l"]).lock().await.map(Some),
            _ => locker.adopt(&lease).await.map(Some),
        };
        assert!(guard.unwrap().is_some(), "{way}");
        let unreleased = unreleased(&locker);
        assert!(unreleased < DROPPED / 2, "{way}: {unreleased}");
    }
}

#[tokio::test(start_paused = true)]
async fn callers_are_admitted_in_fifo_order() {
    const CALLERS: usize = 500;
    let locker = Locker::in_memory();
    build_release_backlog(&locker, DROPPED).await;
    let order = Arc::new(Mutex::new(Vec::new()));
    let callers = (0..CALLERS).map(|number| {
        let (lock, order) = (locker.mutex(format!("k{number}")), Arc::clone(&order));
        tokio::spawn(async move {
            let _guard = lock.lock().await.unwrap();
            order.lock().unwrap().push(number);
        })
    });
    join_all(callers).await;
    assert_eq!(*order.lock().unwrap(), Vec::from_iter(0..CALLERS));
}

#[tokio::test(start_paused = true)]
async fn p9_unpolled_callers_do_not_block_the_admission_queue() {
    let locker = Locker::in_memory();
    build_release_backlog(&locker, DROPPED).await;
    let lock = locker.mutex("parked");
    let mut parked: Vec<_> = (0..500).map(|_| Box::pin(lock.lock())).collect();
    for call in &mut parked {
        assert!(call.now_or_never().is_none());
    }
    let guard = lock.try_lock_for(Duration::from_millis(1)).await;
    assert!(guard.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn p13_waiting_for_admission_counts_towards_the_limits_in_an_outage() {
    const LONG: Duration = Duration::from_secs(2);
    const SHORT: Duration = Duration::from_millis(200);
    let store = InMemory::new();
    let locker = store.locker();
    build_release_backlog(&locker, DROPPED_IN_OUTAGE).await;
    store.hang_next(usize::MAX);
    let began = Instant::now();
    let calls = [
        (locker.mutex("a"), SHORT, SHORT),
        (locker.mutex("b").outage_limit(SHORT), TTL, SHORT),
        // These calls are admitted first, and then discover for themselves that there is no reply.
        (locker.mutex("c").outage_limit(LONG), TTL, LONG),
        (locker.all(["d", "e"]).outage_limit(LONG), TTL, LONG),
    ];
    let calls = calls.map(async |(lock, wait, expected)| {
        let outcome = lock.try_lock_for(wait).await;
        assert!(
            matches!(outcome, Err(Error::Unavailable { .. })),
            "{lock:?}: {outcome:?}"
        );
        let took = began.elapsed();
        assert!(
            (expected..expected + SHORT).contains(&took),
            "{lock:?}: {took:?}"
        );
    });
    join_all(calls).await;
}

#[tokio::test(start_paused = true)]
async fn close_immediately_fails_callers_waiting_for_admission() {
    let store = InMemory::new();
    let locker = store.locker();
    build_release_backlog(&locker, DROPPED_IN_OUTAGE).await;
    store.hang_next(usize::MAX);
    let lock = locker.mutex("k");
    let mut call = pin!(lock.lock());
    assert!((&mut call).now_or_never().is_none());
    assert!(locker.close(TTL).now_or_never().is_none());
    let closed_at = tokio::time::Instant::now();
    assert_matches!(call.await, Err(Error::Closed { .. }));
    assert_eq!(closed_at.elapsed(), Duration::ZERO);
}
