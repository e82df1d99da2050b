use std::assert_matches;

use super::*;

#[tokio::test(start_paused = true)]
async fn closing_fails_a_pending_acquire() {
    let f = Fixture::new();
    f.store.always(Some(InjectedFault::Hang));
    let waiting = f.acquire(Wait::Unbounded);
    let close = async { f.core.close() };
    let (end, ()) = tokio::join!(waiting, close);
    assert_matches!(end, Err(Error::Closed { .. }));
    f.store.always(None);
    assert!(
        f.is_free().await,
        "P10: the failed acquire must not leave a key behind"
    );
    let late = f.acquire(Wait::TryOnce).await;
    assert_matches!(late, Err(Error::Closed { .. }));
}

#[tokio::test(start_paused = true)]
async fn p10_a_grant_that_arrives_as_the_locker_closes_is_released() {
    let f = Fixture::new();
    f.store.next([InjectedFault::YieldOnce]);
    let acquire = f.acquire(Wait::Unbounded);
    let close = async { f.core.close() };
    let (end, ()) = tokio::join!(acquire, close);
    assert_matches!(end, Err(Error::Closed { .. }));
    assert!(f.is_free().await);
}

// Uses the real clock. A paused clock would time out while the watchdog's thread is still working.
#[tokio::test]
async fn p10_closing_waits_until_an_acquire_without_a_reply_is_undone() {
    let f = Fixture::new();
    f.store.next([InjectedFault::RunThenHang]);
    let acquire = f.acquire(Wait::Unbounded);
    let close = async {
        f.core.close();
        f.core.wait_until_released(10 * TIMEOUT).await.unwrap();
        f.is_free().await
    };
    let (end, is_free) = tokio::join!(acquire, close);
    assert_matches!(end, Err(Error::Closed { .. }));
    assert!(is_free);
}

/// Stops the watchdog, as a panic would (D2), and blocks until it has stopped.
async fn stop_watchdog(f: &Fixture) {
    drop(CoreHandle(Arc::clone(&f.core)));
    while !f.core.table.is_closed() {
        std::thread::yield_now();
    }
}

#[tokio::test]
async fn p10_a_grant_that_arrives_after_the_watchdog_has_stopped_is_released() {
    let f = Fixture::new();
    f.store.next([InjectedFault::YieldOnce]);
    let acquire = f.acquire(Wait::Unbounded);
    let (end, ()) = tokio::join!(acquire, stop_watchdog(&f));
    assert_matches!(end, Err(Error::Closed { .. }));
    let holder = f.store.holders(&f.key, Kind::Mutex, 1000, TIMEOUT).await;
    assert!(holder.unwrap().holders.is_empty());
    let late = f.acquire(Wait::TryOnce).await;
    assert_matches!(late, Err(Error::Closed { .. }));
}

#[tokio::test]
async fn a_local_waiter_fails_with_closed_if_the_watchdog_stops() {
    let f = Fixture::new();
    let lock = f
        .acquire(Wait::TryOnce)
        .await
        .unwrap()
        .expect("the acquire should get the lock");
    let waiting = f.acquire(Wait::Unbounded);
    let (end, ()) = tokio::join!(waiting, stop_watchdog(&f));
    assert_matches!(end, Err(Error::Closed { .. }));
    let reason = lock.lease().lost_reason();
    assert_matches!(reason, Some(LostReason::Closed));
}

/// The grant must be released even if the future is dropped while it is waiting.
#[tokio::test(start_paused = true)]
async fn p10_the_watchdog_releases_a_grant_if_the_acquire_is_dropped_after_the_close() {
    let f = Fixture::new();
    let turn = wait_for_turn(&f.core, &f.key, &f.options, Wait::TryOnce, None).await;
    let Ok(TurnOutcome::Contend(local, since)) = turn else {
        panic!("the only user of the key should get the turn to contend");
    };
    let mut contender = Contender::new(local, since, Wait::TryOnce);
    let won = contender
        .attempt()
        .await
        .unwrap()
        .expect("the attempt should get the free lock");
    f.core.close();
    f.store.always(Some(InjectedFault::YieldOnce));
    let end = poll_times(contender.hold(won), 1).await;
    assert!(
        end.is_none(),
        "the acquire should still be waiting for its release"
    );
    assert!(f.is_free().await);
}
