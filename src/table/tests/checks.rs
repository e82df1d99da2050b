//! Checks, which are requests that only find out whether a key is still ours.

use super::held::{EVERY, TTL, are_renewals, fixture};
use super::*;
use crate::backend::PushListener;
use crate::table::renewal_plan::FIRST_CHECK_AFTER;

/// Simulates the store reporting that any key may have changed.
fn changed(f: &Fixture) {
    f.table.pushes_missed(None);
}

/// Returns a fixture whose first renewal comes long after the first check.
fn slow_fixture() -> Fixture {
    Fixture {
        options: Options {
            ttl: SECOND,
            renew_every: Some(SECOND / 3),
            ..Options::default()
        },
        ..Fixture::new()
    }
}

#[test]
fn p4_a_lease_is_checked_when_it_is_50_ms_old() {
    let f = slow_fixture();
    let holder = f.hold();
    assert_eq!(
        f.table.plan_next_wake(),
        Some(f.clock.now() + Duration::from_millis(50))
    );
    f.clock.advance(Duration::from_millis(39));
    assert!(f.due().is_empty());
    f.clock.advance(Duration::from_millis(11));
    assert_eq!(are_renewals(&f.due()), [false]);
    holder.checked(Some(holder.lease.deadline()));
    f.clock.advance(Duration::from_millis(200));
    assert!(f.due().is_empty(), "the lease must only be checked once");
}

#[test]
fn first_checks_due_at_about_the_same_time_are_batched() {
    let f = slow_fixture();
    let mut holders = Vec::new();
    for number in 0..10 {
        holders.push(f.with_key(&format!("k{number}")).hold());
        f.clock.advance(Duration::from_micros(900));
    }
    f.clock.advance(Duration::from_millis(41));
    assert_eq!(are_renewals(&f.due()), [false; 10]);
}

/// The first check is timed from the grant of the claim, not from the handover.
#[test]
fn p4_a_handed_over_lease_is_checked_when_the_claim_is_50_ms_old() {
    let f = slow_fixture();
    let (holder, mut successor) = (f.hold(), f.behind());
    f.clock.advance(Duration::from_millis(5));
    drop(holder);
    let _heir = successor.expect_handover();
    f.clock.advance(Duration::from_millis(45));
    assert_eq!(are_renewals(&f.due()), [false]);
}

#[test]
fn p4_a_change_reported_while_two_renewals_are_in_flight_is_checked() {
    let f = slow_fixture();
    let holder = f.hold();
    f.clock.advance(SECOND / 3);
    assert_eq!(are_renewals(&f.due()), [true]);
    changed(&f);
    for requester in [Requester::Holder, Requester::Watchdog] {
        holder.renewed(holder.lease.deadline(), requester);
    }
    f.clock.advance(FIRST_CHECK_AFTER);
    assert_eq!(
        are_renewals(&f.due()),
        [false],
        "a check must be due, because both replies may predate the change"
    );
}

#[test]
fn a_change_is_checked_without_delaying_the_renewal() {
    let f = fixture(true);
    let holder = f.hold_after_first_check();
    assert!(
        f.table.schedule.was_woken(),
        "the first lease should wake the idle watchdog"
    );
    let renewal_at = f.table.plan_next_wake();
    for _ in 0..10 {
        f.clock.advance(EVERY / 20);
        assert!(!f.table.schedule.was_woken());
        changed(&f);
        assert!(
            f.table.schedule.was_woken(),
            "a change of the key should wake the watchdog"
        );
        assert_eq!(are_renewals(&f.due()), [false]);
        assert!(
            f.due().is_empty(),
            "K9: no second request may be due while one is in flight"
        );
        holder.checked(Some(holder.lease.deadline()));
        assert_eq!(f.table.plan_next_wake(), renewal_at);
    }
    changed(&f);
    assert_eq!(are_renewals(&f.due()), [false]);
    // The renewal becomes due while the check is in flight.
    f.clock.advance(EVERY);
    holder.checked(Some(holder.lease.deadline()));
    assert_eq!(are_renewals(&f.due()), [true]);
}

#[test]
fn a_change_needs_no_check_if_a_renewal_is_due() {
    let f = fixture(true);
    let _holder = f.hold();
    f.clock.advance(EVERY);
    changed(&f);
    assert_eq!(are_renewals(&f.due()), [true]);
}

#[test]
fn a_key_whose_ttl_was_shortened_is_renewed_immediately() {
    for deadline in [None, Some(EVERY)] {
        let f = fixture(true);
        let holder = f.hold_after_first_check();
        changed(&f);
        assert_eq!(are_renewals(&f.due()), [false]);
        holder.checked(deadline.map(|deadline| f.clock.now() + deadline));
        assert_eq!(are_renewals(&f.due()), [true]);
    }
}

/// The reply to the caller may be older than the check.
#[test]
fn a_manual_renewal_does_not_delay_restoring_a_shortened_ttl() {
    let f = fixture(true);
    let holder = f.hold_after_first_check();
    changed(&f);
    assert_eq!(are_renewals(&f.due()), [false]);
    holder.checked(Some(f.clock.now() + EVERY));
    holder.renewed(holder.lease.deadline(), Requester::Holder);
    assert_eq!(are_renewals(&f.due()), [true]);
}

#[test]
fn without_auto_renew_a_check_never_triggers_a_renewal() {
    let f = fixture(false);
    let holder = f.hold_after_first_check();
    changed(&f);
    assert_eq!(are_renewals(&f.due()), [false]);
    holder.checked(None);
    assert!(f.due().is_empty());
}

#[test]
fn a_failed_check_is_retried_as_a_check() {
    let f = fixture(true);
    let holder = f.hold_after_first_check();
    changed(&f);
    assert_eq!(are_renewals(&f.due()), [false]);
    assert!(holder.unanswered());
    f.clock.advance(EVERY / 4);
    assert_eq!(are_renewals(&f.due()), [false]);
}

#[test]
fn p4_a_reply_that_the_key_is_gone_loses_the_lease_once() {
    let f = fixture(true);
    let holder = f.hold();
    let lost = f.table.refused(&holder, Requester::Watchdog);
    let held = lost.expect("a refused request should lose the held lease");
    assert!(Arc::ptr_eq(&held.lease, &holder.lease));
    let again = f.table.refused(&holder, Requester::Watchdog);
    assert!(
        again.is_none(),
        "K7: a second refusal must not report the loss again"
    );
    f.clock.advance(2 * TTL);
    assert!(
        f.due().is_empty(),
        "P5: a lost lease must not be renewed or checked"
    );
    f.table.end_turn(&held.holder);
}

/// A lost connection affects only the keys whose changes were reported on it.
#[test]
fn p4_keys_tracked_on_a_lost_connection_are_checked() {
    let f = slow_fixture();
    let holders = [f.hold(), f.with_key("another").hold()];
    f.clock.advance(FIRST_CHECK_AFTER);
    assert_eq!(are_renewals(&f.due()), [false, false]);
    for (holder, connection) in holders.iter().zip([1, 2]) {
        holder.claim.pushes.set_tracked_on(connection);
        holder.checked(Some(holder.lease.deadline()));
    }
    f.table.pushes_missed(Some(3));
    f.table.changed("a third");
    assert!(f.due().is_empty());
    f.table.pushes_missed(Some(2));
    assert_eq!(are_renewals(&f.due()), [false]);
    holders[1].checked(Some(holders[1].lease.deadline()));
    f.table.pushes_missed(None);
    assert_eq!(are_renewals(&f.due()), [false, false]);
}

/// The server may have failed and been replaced by another.
#[test]
fn p4_a_change_reported_during_a_failed_request_is_checked_immediately() {
    let f = slow_fixture();
    let holder = f.hold();
    f.clock.advance(FIRST_CHECK_AFTER);
    assert_eq!(are_renewals(&f.due()), [false]);
    changed(&f);
    holder.unanswered();
    assert_eq!(are_renewals(&f.due()), [false]);
    holder.unanswered();
    assert!(
        f.due().is_empty(),
        "one change must cause only one immediate check"
    );
}
