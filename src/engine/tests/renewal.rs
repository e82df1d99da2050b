use std::error::Error as _;

use super::*;
use crate::backend::LeaseRequest;
use crate::engine::watchdog::renew::{DueBatch, group_by_urgency};
use crate::table::DueRequest;

#[tokio::test(start_paused = true)]
async fn an_idle_lease_is_renewed_three_times_per_ttl() {
    let f = Fixture::new();
    let lock = f.hold("k").await;
    sleep(10 * TTL + RENEW_EVERY / 2).await;
    assert!(!lock.lease().is_lost());
    let renewals = f.store.renewals();
    assert!(
        (29..=31).contains(&renewals),
        "expected about 30 renewals in 10 TTLs, got {renewals}"
    );
    assert_eq!(
        f.store.checks(),
        1,
        "the lease should be checked exactly once, soon after the grant"
    );
}

#[tokio::test(start_paused = true)]
async fn p13_failed_renewals_are_retried_before_the_deadline() {
    for fault in [
        InjectedFault::Fail,
        InjectedFault::Refuse,
        InjectedFault::Hang,
        InjectedFault::LoseReply,
        InjectedFault::RunThenHang,
    ] {
        let f = Fixture::new();
        let lock = f.hold("k").await;
        let waiter = f.user("k");
        let token = lock.lease().token();
        for _ in 0..5 {
            f.store.next([fault; 2]);
            // By then both have failed, and a later renewal has succeeded.
            sleep(RENEW_EVERY * 3).await;
            assert!(!lock.lease().is_lost(), "{fault:?}");
        }
        assert!(!token.is_cancelled(), "the lease must survive {fault:?}");
        assert!(
            waiter.poll().is_pending(),
            "the waiter must keep waiting after {fault:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_successful_renewal_clears_the_last_error() {
    let f = Fixture::new();
    let lock = f.hold("k").await;
    sleep(FIRST_CHECK).await;
    f.store.next([InjectedFault::Fail]);
    sleep(2 * RENEW_EVERY).await;
    assert!(f.store.renewals() >= 2);
    let lease = Arc::clone(lock.lease());
    drop(lock);
    sleep(2 * TTL).await;
    let lost = lease.ensure_held().unwrap_err();
    assert_eq!(lost.reason(), LostReason::Expired);
    assert!(
        lost.source().is_none(),
        "the loss should have no source: {lost:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_released_lease_is_neither_renewed_nor_checked() {
    let f = Fixture::new();
    let lock = f.hold("k").await;
    let lease = Arc::clone(lock.lease());
    let token = lease.token();
    drop(lock);
    sleep(5 * TTL).await;
    assert_eq!((f.store.renewals(), f.store.checks()), (0, 0));
    assert!(
        !token.is_cancelled(),
        "a release must not cancel the `lost` token"
    );
    assert!(f.is_free("k"));
}

#[tokio::test(start_paused = true)]
async fn p4_a_new_lease_is_checked_before_its_first_renewal() {
    let f = Fixture::new();
    let lock = f.hold("k").await;
    let key = key_of("k");
    sleep(FIRST_CHECK / 2).await;
    assert_eq!(f.store.checks(), 0);
    // Remove the key without a notification.
    f.store
        .force_release(&key, Kind::Mutex, None, TTL)
        .await
        .unwrap();
    sleep(FIRST_CHECK).await;
    assert_eq!((f.store.checks(), f.store.renewals()), (1, 0));
    assert!(lock.lease().token().is_cancelled());
}

#[tokio::test(start_paused = true)]
async fn p4_a_key_change_triggers_an_immediate_check_but_no_renewal() {
    let f = Fixture::new();
    let lock = f.hold("k").await;
    let lease = lock.lease();
    sleep(FIRST_CHECK + TICK).await;
    f.core.table.changed("k");
    sleep(TICK).await;
    assert_eq!((f.store.checks(), f.store.renewals()), (2, 0));
    assert!(!lease.is_lost());
    assert!(
        f.store
            .force_release(&key_of("k"), Kind::Mutex, None, TTL)
            .await
            .unwrap()
    );
    f.core.table.changed("k");
    sleep(TICK).await;
    assert!(lease.token().is_cancelled());
    assert!(matches!(lease.lost_reason(), Some(LostReason::Removed)));
    assert_eq!((f.store.checks(), f.store.renewals()), (3, 0));
}

#[tokio::test(start_paused = true)]
async fn renew_fails_with_lost_if_the_key_is_gone() {
    let f = Fixture::new();
    let (lock, waiter) = (f.hold("k").await, f.user("k"));
    lock.renew().await.unwrap();
    f.store.next([InjectedFault::ReportNotOurs]);
    let error = lock.renew().await.unwrap_err();
    assert!(matches!(error, Error::Lost(_)), "{error:?}");
    assert!(lock.lease().token().is_cancelled());
    assert!(waiter.is_called_to_contend());
}

/// The lease is handed over while the watchdog's renewal is in flight.
#[tokio::test(start_paused = true)]
async fn p9_a_lease_handed_over_during_a_renewal_is_still_renewed() {
    let f = Fixture::new();
    let options = Options {
        handover_for: 10 * TTL,
        ..Options::default()
    };
    let lock = f.win(f.user_with("k", options)).await;
    let mut successor = f.user_with("k", options);
    sleep(FIRST_CHECK + TICK).await;
    f.store.next([InjectedFault::RunThenHang]);
    sleep(RENEW_EVERY).await;
    assert_eq!(f.store.renewals(), 1, "one renewal should be in flight");
    drop(lock);
    let lock = successor.expect_handover();
    sleep(10 * TTL).await;
    assert!(!lock.lease().is_lost());
}

#[tokio::test(start_paused = true)]
async fn p13_urgent_requests_are_batched_separately() {
    let f = Fixture::new();
    let lock = f.hold("k").await;
    let due_request = |request, millis| DueRequest {
        held: lock.first().clone(),
        request,
        timeout: Duration::from_millis(millis),
    };
    let renewals =
        [1000, 3, 700, 4, 900, 1000].map(|millis| due_request(LeaseRequest::Renew, millis));
    let checks = [800, 4].map(|millis| due_request(LeaseRequest::Check, millis));
    let due_requests = renewals.into_iter().chain(checks).collect();
    let summary = |due: &DueBatch| (due.request, due.timeout.as_millis(), due.leases.len());
    let groups: Vec<_> = group_by_urgency(due_requests, 3)
        .iter()
        .map(summary)
        .collect();
    let expected = [
        (LeaseRequest::Check, 4, 1),
        (LeaseRequest::Check, 800, 1),
        (LeaseRequest::Renew, 3, 2),
        (LeaseRequest::Renew, 700, 3),
        (LeaseRequest::Renew, 1000, 1),
    ];
    assert_eq!(groups, expected);
}
