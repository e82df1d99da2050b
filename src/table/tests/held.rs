//! Renewals and deadlines.

use super::*;

pub(super) const TTL: Duration = Duration::from_millis(90);
/// Short enough that the first renewal comes before the first check.
pub(super) const EVERY: Duration = Duration::from_millis(30);

/// Returns a fixture with short leases.
pub(super) fn fixture(auto_renew: bool) -> Fixture {
    Fixture {
        options: Options {
            ttl: TTL,
            renew_every: Some(EVERY),
            auto_renew,
            ..Options::default()
        },
        ..Fixture::new()
    }
}

/// Returns whether each request that is due is a renewal.
pub(super) fn are_renewals(due: &[Due]) -> Vec<bool> {
    let extend = due.iter().map(|due| match due {
        Due::Request(request) => request.request == LeaseRequest::Renew,
        lost @ Due::Expire(_) => panic!("{lost:?}"),
    });
    extend.collect()
}

#[test]
fn nothing_is_due_before_the_first_renewal() {
    let f = fixture(true);
    let _holder = f.hold();
    f.clock.advance(EVERY * 9 / 10);
    assert!(f.due().is_empty());
    f.clock.advance(EVERY / 10);
    assert_eq!(are_renewals(&f.due()), [true]);
    assert!(
        f.due().is_empty(),
        "K9: no second request may be due while one is in flight"
    );
}

#[test]
fn a_lease_expires_even_while_a_renewal_is_in_flight() {
    let f = fixture(true);
    let holder = f.hold();
    f.clock.advance(EVERY);
    assert_eq!(are_renewals(&f.due()), [true]);
    f.clock.advance(holder.lease.remaining());
    assert!(matches!(f.due()[..], [Due::Expire(_)]));
    assert!(
        f.due().is_empty(),
        "K7: the expiry must only be reported once"
    );
}

#[test]
fn p4_releasing_an_expired_lease_cancels_the_token_if_the_watchdog_has_not_yet() {
    let f = fixture(false);
    let holder = f.hold();
    let token = holder.lease.token();
    f.clock.advance(holder.lease.remaining());
    let _not_ended_yet = f.due();
    let _ = f.table.release(&holder);
    assert!(token.is_cancelled());
}

#[test]
fn a_failed_renewal_is_retried_before_the_usual_interval() {
    let f = fixture(true);
    let holder = f.hold();
    f.clock.advance(EVERY);
    f.due();
    assert!(holder.unanswered());
    let retry = f.table.plan_next_wake().unwrap().since(f.clock.now());
    assert!(
        retry > Duration::ZERO && retry < EVERY / 4,
        "the retry should come soon, but is due in {retry:?}"
    );
}

#[test]
fn a_failed_request_for_a_removed_lease_is_ignored() {
    let f = fixture(true);
    let holder = f.hold();
    f.clock.advance(EVERY);
    f.due();
    let _ = f.table.remove_lease(&holder);
    assert!(!holder.unanswered());
    f.assert_consistent();
}

#[test]
fn a_renewal_times_out_within_a_third_of_the_remaining_lease() {
    let f = fixture(true);
    let _holder = f.hold();
    f.clock.advance(EVERY * 2);
    match &f.due()[..] {
        [Due::Request(request)] => assert!(
            request.timeout <= EVERY / 3,
            "the renewal's timeout is too long: {request:?}"
        ),
        other => panic!("{other:?}"),
    }
}

#[test]
fn without_renewal_the_last_wake_is_the_deadline() {
    let f = fixture(false);
    let holder = f.hold();
    f.clock.advance(Duration::from_millis(50));
    assert_eq!(
        are_renewals(&f.due()),
        [false],
        "only the first check should be due"
    );
    holder.checked(Some(holder.lease.deadline()));
    assert_eq!(f.table.plan_next_wake(), Some(holder.lease.deadline()));
}

#[test]
fn renewals_due_at_about_the_same_time_are_batched() {
    let f = fixture(true);
    let mut holders = Vec::new();
    for number in 0..100 {
        holders.push(f.with_key(&format!("k{number}")).hold());
        f.clock.advance(Duration::from_micros(5));
    }
    f.clock.advance(EVERY - Duration::from_millis(1));
    assert_eq!(are_renewals(&f.due()), [true; 100]);
}

#[test]
fn p5_a_renewal_that_is_answered_after_the_deadline_changes_nothing() {
    let f = fixture(true);
    let holder = f.hold();
    f.clock.advance(EVERY);
    f.due();
    f.clock.advance(TTL);
    holder.renewed(f.clock.now() + TTL, Requester::Watchdog);
    assert!(holder.lease.is_lost());
    assert!(matches!(f.due()[..], [Due::Expire(_)]));
}

#[test]
fn a_manual_renewal_leaves_the_watchdogs_request_in_flight() {
    let f = fixture(true);
    let holder = f.hold();
    f.clock.advance(EVERY);
    assert_eq!(are_renewals(&f.due()), [true]);
    holder.renewed(f.clock.now() + EVERY, Requester::Holder);
    f.clock.advance(EVERY - Duration::from_millis(1));
    assert!(
        f.due().is_empty(),
        "K9: no second request may be due while one is in flight"
    );
    holder.renewed(holder.claim.deadline(f.clock.now()), Requester::Watchdog);
    f.clock.advance(EVERY);
    assert_eq!(are_renewals(&f.due()), [true]);
}

/// The watchdog sends its request before the handover and gets the reply after it.
#[test]
fn p9_a_reply_that_arrives_after_a_handover_applies_to_the_new_lease() {
    let mut f = fixture(true);
    f.options.handover_for = SECOND;
    let (holder, mut successor) = (f.hold(), f.behind());
    f.clock.advance(EVERY);
    let due = f.due();
    let [Due::Request(request)] = &due[..] else {
        panic!("{due:?}");
    };
    drop(holder);
    let successor = successor.expect_handover();
    assert!(
        f.due().is_empty(),
        "K9: no request may be due while the old holder's is in flight"
    );
    let deadline = successor.claim.deadline(f.clock.now());
    f.table
        .renewed(&request.held, deadline, Requester::Watchdog);
    assert_eq!(successor.lease.deadline(), deadline);
    f.clock.advance(EVERY);
    assert_eq!(
        are_renewals(&f.due()),
        [true],
        "the successor's lease should be due for renewal"
    );
    let lost = f.table.refused(&request.held, Requester::Watchdog);
    let held = lost.expect("a refused request should lose the held lease");
    assert!(
        Arc::ptr_eq(&held.lease, &successor.lease),
        "P4: the refusal must apply to the successor's lease"
    );
    f.table.end_turn(&held.holder);
}
