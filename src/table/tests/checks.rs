//! Checks, which are requests that only find out whether a key is still ours.

use super::held::{EVERY, TTL, extends, fixture};
use super::*;
use crate::backend::PushListener;
use crate::table::renewal_plan::FIRST_CHECK_AFTER;

/// Simulates the store reporting that any key may have changed.
fn changed(f: &Fixture) {
    f.keys.pushes_missed(None);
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
        f.keys.fall_asleep(),
        Some(f.clock.now() + Duration::from_millis(50))
    );
    f.clock.advance(Duration::from_millis(39));
    assert!(f.due().is_empty());
    f.clock.advance(Duration::from_millis(11));
    assert_eq!(extends(&f.due()), [false]);
    holder.checked(Some(holder.lease.deadline()));
    f.clock.advance(Duration::from_millis(200));
    assert!(f.due().is_empty(), "one check");
}

#[test]
fn first_checks_that_fall_due_together_go_out_together() {
    let f = slow_fixture();
    let mut holders = Vec::new();
    for number in 0..10 {
        holders.push(f.beside(&format!("k{number}")).hold());
        f.clock.advance(Duration::from_micros(900));
    }
    f.clock.advance(Duration::from_millis(41));
    assert_eq!(extends(&f.due()), [false; 10]);
}

/// The first check is timed from the grant of the claim, not from the handover.
#[test]
fn p4_an_heirs_lease_is_checked_when_the_claim_is_50_ms_old() {
    let f = slow_fixture();
    let (holder, mut heir) = (f.hold(), f.behind());
    f.clock.advance(Duration::from_millis(5));
    drop(holder);
    let _heir = heir.taken();
    f.clock.advance(Duration::from_millis(45));
    assert_eq!(extends(&f.due()), [false]);
}

#[test]
fn p4_a_change_told_while_two_requests_are_under_way_is_asked_about() {
    let f = slow_fixture();
    let holder = f.hold();
    f.clock.advance(SECOND / 3);
    assert_eq!(extends(&f.due()), [true]);
    changed(&f);
    for requester in [Requester::Holder, Requester::Watchdog] {
        holder.renewed(holder.lease.deadline(), requester);
    }
    f.clock.advance(FIRST_CHECK_AFTER);
    assert_eq!(extends(&f.due()), [false], "neither answer may be newer");
}

#[test]
fn a_change_is_checked_and_puts_no_renewal_off() {
    let f = fixture(true);
    let holder = f.checked_at();
    assert!(f.keys.schedule.was_woken(), "it slept without end");
    let renewal_at = f.keys.fall_asleep();
    for _ in 0..10 {
        f.clock.advance(EVERY / 20);
        assert!(!f.keys.schedule.was_woken());
        changed(&f);
        assert!(f.keys.schedule.was_woken(), "the watchdog is woken");
        assert_eq!(extends(&f.due()), [false]);
        assert!(f.due().is_empty(), "K9: one at a time");
        holder.checked(Some(holder.lease.deadline()));
        assert_eq!(f.keys.fall_asleep(), renewal_at);
    }
    changed(&f);
    assert_eq!(extends(&f.due()), [false]);
    // The renewal becomes due while the check is in flight.
    f.clock.advance(EVERY);
    holder.checked(Some(holder.lease.deadline()));
    assert_eq!(extends(&f.due()), [true]);
}

#[test]
fn a_change_at_the_time_of_a_renewal_costs_no_check() {
    let f = fixture(true);
    let _holder = f.hold();
    f.clock.advance(EVERY);
    changed(&f);
    assert_eq!(extends(&f.due()), [true]);
}

#[test]
fn a_key_whose_life_was_shortened_is_renewed_at_once() {
    for deadline in [None, Some(EVERY)] {
        let f = fixture(true);
        let holder = f.checked_at();
        changed(&f);
        assert_eq!(extends(&f.due()), [false]);
        holder.checked(deadline.map(|deadline| f.clock.now() + deadline));
        assert_eq!(extends(&f.due()), [true]);
    }
}

/// The reply to the caller may be older than the check.
#[test]
fn a_caller_that_renews_does_not_put_a_repair_off() {
    let f = fixture(true);
    let holder = f.checked_at();
    changed(&f);
    assert_eq!(extends(&f.due()), [false]);
    holder.checked(Some(f.clock.now() + EVERY));
    holder.renewed(holder.lease.deadline(), Requester::Holder);
    assert_eq!(extends(&f.due()), [true]);
}

#[test]
fn a_key_that_the_holder_renews_is_only_checked() {
    let f = fixture(false);
    let holder = f.checked_at();
    changed(&f);
    assert_eq!(extends(&f.due()), [false]);
    holder.checked(None);
    assert!(f.due().is_empty());
}

#[test]
fn a_check_that_fails_is_tried_again_as_a_check() {
    let f = fixture(true);
    let holder = f.checked_at();
    changed(&f);
    assert_eq!(extends(&f.due()), [false]);
    assert!(holder.unanswered());
    f.clock.advance(EVERY / 4);
    assert_eq!(extends(&f.due()), [false]);
}

#[test]
fn p4_a_reply_that_the_key_is_gone_loses_the_lease_once() {
    let f = fixture(true);
    let holder = f.hold();
    let lost = f.keys.refused(&holder, Requester::Watchdog);
    let held = lost.expect("a lease that is lost");
    assert!(Arc::ptr_eq(&held.lease, &holder.lease));
    let again = f.keys.refused(&holder, Requester::Watchdog);
    assert!(again.is_none(), "K7");
    f.clock.advance(2 * TTL);
    assert!(f.due().is_empty(), "P5");
    f.keys.end_turn(&held.holder);
}

/// A lost connection affects only the keys whose changes were reported on it.
#[test]
fn p4_what_is_watched_over_a_connection_that_is_lost_is_checked() {
    let f = slow_fixture();
    let holders = [f.hold(), f.beside("another").hold()];
    f.clock.advance(FIRST_CHECK_AFTER);
    assert_eq!(extends(&f.due()), [false, false]);
    for (holder, connection) in holders.iter().zip([1, 2]) {
        holder.claim.pushes.set_tracked_on(connection);
        holder.checked(Some(holder.lease.deadline()));
    }
    f.keys.pushes_missed(Some(3));
    f.keys.changed("a third");
    assert!(f.due().is_empty());
    f.keys.pushes_missed(Some(2));
    assert_eq!(extends(&f.due()), [false]);
    holders[1].checked(Some(holders[1].lease.deadline()));
    f.keys.pushes_missed(None);
    assert_eq!(extends(&f.due()), [false, false]);
}

/// The server may have failed and been replaced by another.
#[test]
fn p4_what_is_told_while_a_request_goes_unanswered_is_checked_at_once() {
    let f = slow_fixture();
    let holder = f.hold();
    f.clock.advance(FIRST_CHECK_AFTER);
    assert_eq!(extends(&f.due()), [false]);
    changed(&f);
    holder.unanswered();
    assert_eq!(extends(&f.due()), [false]);
    holder.unanswered();
    assert!(f.due().is_empty(), "one check");
}
