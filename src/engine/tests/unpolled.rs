//! Futures that stop being polled must not block other waiters (K6).

use super::*;

/// A future that is not polled loses its turn after a time between these two bounds (P11).
const AT_LEAST: Duration = Duration::from_secs(1);
const AT_MOST: Duration = Duration::from_millis(1500);

#[tokio::test(start_paused = true)]
async fn p11_a_turn_passes_to_the_next_waiter_after_a_second_without_a_poll() {
    let f = Fixture::new();
    let (turn, unpolled, next) = (f.user("k"), f.user("k"), f.user("k"));
    drop(turn);
    sleep(AT_LEAST).await;
    assert!(next.poll().is_pending());
    sleep(AT_MOST - AT_LEAST).await;
    assert!(
        next.is_called_to_contend(),
        "K6: the turn must pass from the unpolled waiter to the next"
    );
    drop(unpolled);
    drop(next);
    assert_eq!(
        f.core.table.len(),
        0,
        "K1: an unused key must be removed from the table"
    );
}

#[tokio::test(start_paused = true)]
async fn p9_a_lease_handed_to_an_unpolled_waiter_is_released_even_if_uncontended() {
    let f = Fixture::new();
    let (lock, unpolled) = (f.hold("k").await, f.user("k"));
    drop(lock);
    sleep(AT_LEAST).await;
    assert_eq!(f.store.releases(), 0);
    sleep(AT_MOST - AT_LEAST).await;
    assert_eq!(
        f.store.releases(),
        1,
        "K6: the unpolled waiter's lease must be released"
    );
    assert_eq!(
        f.core.table.len(),
        0,
        "K1: an unused key must be removed from the table"
    );
    drop(unpolled);
}

#[tokio::test(start_paused = true)]
async fn an_unpolled_contender_loses_its_turn() {
    let f = Fixture::new();
    let (turn, next) = (f.user("k"), f.user("k"));
    let mut context = Context::from_waker(Waker::noop());
    for _ in 0..10 {
        sleep(AT_LEAST).await;
        assert!(turn.waiter.on_poll(&mut context));
    }
    assert!(
        next.poll().is_pending(),
        "a contender that is polled must keep its turn"
    );
    sleep(AT_MOST).await;
    assert!(
        next.is_called_to_contend(),
        "K6: the next waiter must be called while the contender is not polled"
    );
    drop(turn);
    assert_eq!(
        f.core.table.len(),
        1,
        "K2: the next waiter must keep the turn that it was given"
    );
    drop(next);
    assert_eq!(
        f.core.table.len(),
        0,
        "K1: an unused key must be removed from the table"
    );
}

#[tokio::test(start_paused = true)]
async fn a_holder_and_its_waiters_do_not_need_to_be_polled() {
    let f = Fixture::new();
    let (lock, mut waiter) = (f.hold("k").await, f.user("k"));
    assert!(waiter.poll().is_pending());
    sleep(10 * AT_MOST).await;
    assert!(waiter.poll().is_pending());
    drop(lock);
    sleep(TICK).await;
    drop(waiter.expect_handover());
}
