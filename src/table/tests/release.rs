//! Releasing a lease.

use super::*;
use crate::backend::IfWaiters;
use crate::error::Cause;

/// A waiter owns the lease as soon as it is handed over, even before the waiter is polled.
#[test]
fn a_lease_is_handed_to_the_first_remaining_waiter() {
    let f = Fixture::new();
    let holder = f.hold();
    let leaver = f.behind();
    let (mut successor, mut last) = (f.behind(), f.behind());
    let previous = f.table.turn_holder(&holder.state);
    drop(leaver);
    assert!(matches!(holder.release(), ReleaseStep::HandedOver));
    let successor = successor.expect_handover();
    f.table.end_turn(&previous);
    assert!(
        last.poll().is_pending(),
        "K2: ending the old holder's turn must not end the successor's"
    );
    assert!(!successor.lease.is_lost());
    assert_eq!(
        successor.lease.fence(),
        2,
        "P8: each handover must use the next fencing token"
    );
}

#[test]
fn a_lease_is_not_handed_past_a_waiter_with_other_options() {
    let f = Fixture::new();
    let holder = f.hold();
    let mut other = f.clone();
    other.options.ttl = SECOND;
    let (mut first, mut second) = (other.behind(), f.behind());
    drop(holder);
    assert!(
        first.is_called_to_contend(),
        "K4: the first waiter must be called to contend, not skipped"
    );
    assert!(second.poll().is_pending());
}

#[test]
fn p11_a_handed_over_lease_passes_to_the_next_waiter_if_the_first_leaves() {
    let f = Fixture::new();
    let (holder, leaver, mut next) = (f.hold(), f.behind(), f.behind());
    drop(holder);
    assert!(next.poll().is_pending());
    drop(leaver);
    let next = next.expect_handover();
    assert_eq!(
        next.lease.fence(),
        3,
        "P8: each handover must use the next fencing token"
    );
    drop(next);
    f.assert_nothing_left();
}

#[test]
fn p9_a_handed_over_lease_is_released_if_the_last_waiter_leaves() {
    let f = Fixture::new();
    let (holder, leaver) = (f.hold(), f.behind());
    drop(holder);
    drop(leaver);
    f.assert_nothing_left();
}

#[test]
fn p9_an_unpolled_waiters_lease_is_reclaimed_even_without_other_waiters() {
    let f = Fixture::new();
    let (holder, mut unpolled) = (f.hold(), f.behind());
    let state = Arc::clone(&holder.state);
    drop(holder);
    f.reclaim(&state);
    f.assert_nothing_left();
    assert!(
        unpolled.is_called_to_contend(),
        "the unpolled waiter should contend again once it is polled"
    );
}

#[test]
fn p1_a_reclaimed_lease_goes_to_the_next_waiter() {
    let f = Fixture::new();
    let (holder, mut unpolled, mut next) = (f.hold(), f.behind(), f.behind());
    let state = Arc::clone(&holder.state);
    drop(holder);
    f.reclaim(&state);
    assert!(
        unpolled.poll().is_pending(),
        "the unpolled waiter should have to wait again"
    );
    let next = next.expect_handover();
    drop(next);
    drop(unpolled.expect_handover());
    f.assert_nothing_left();
}

/// The watchdog takes the lease back in one step, and releases it in the next.
#[test]
fn the_turn_stays_with_a_reclaimed_lease_even_if_its_waiter_leaves() {
    for is_polled in [false, true] {
        let f = Fixture::new();
        let (holder, unpolled, mut next) = (f.hold(), f.behind(), f.behind());
        drop(holder);
        unpolled.waiter.probe(Instant::now());
        let left = f.table.reclaim(&unpolled.waiter);
        assert!(left.is_some());
        if is_polled {
            let mut context = Context::from_waker(Waker::noop());
            let called = unpolled.waiter.poll_called(&mut context);
            assert!(matches!(called, Poll::Ready(None)));
        }
        drop(unpolled);
        assert!(
            next.poll().is_pending(),
            "K2: the next waiter must not be called before the lock is released"
        );
        f.release_untaken(left);
        drop(next.expect_handover());
        f.assert_nothing_left();
    }
}

#[test]
fn a_handover_needs_a_keep_request_after_the_window_ends() {
    let f = Fixture::new();
    let (holder, mut successor) = (f.hold(), f.behind());
    let end = f.options.handover_for;
    f.clock.advance(end);
    let held = holder.held.clone();
    assert!(matches!(
        holder.release(),
        ReleaseStep::KeepOrPassOn(KeepRequest {
            fences: 10_000,
            if_waiters: IfWaiters::PassOn
        })
    ));
    assert!(successor.poll().is_pending());
    let fences = Fences {
        first: 5_000,
        count: 2,
    };
    let deadline = held.claim.deadline(f.clock.now());
    let kept = f.table.kept(&held, fences, deadline);
    assert!(matches!(kept, ReleaseStep::HandedOver));
    let successor = successor.expect_handover();
    assert_eq!(successor.lease.fence(), 5_001);
    assert_eq!(successor.lease.deadline(), deadline);
}

#[test]
fn p8_a_handover_needs_a_keep_request_when_the_fencing_tokens_run_out() {
    let f = Fixture::new();
    let holder = f.first().win_with("v", 2);
    let (mut successor, _next) = (f.behind(), f.behind());
    drop(holder);
    assert!(matches!(
        successor.expect_handover().release(),
        ReleaseStep::KeepOrPassOn(_)
    ));
}

#[test]
fn a_kept_claim_is_released_if_no_waiter_is_left() {
    let f = Fixture::new();
    let holder = f.first().win_with("v", 1);
    let leaver = f.behind();
    let held = holder.held.clone();
    assert!(matches!(holder.release(), ReleaseStep::KeepOrPassOn(_)));
    drop(leaver);
    let deadline = held.claim.deadline(f.clock.now());
    let ReleaseStep::Release(removed) = f.table.kept(&held, Fences::floor(2), deadline) else {
        panic!("the claim should be released, because its only waiter has left");
    };
    assert!(!removed.was_keep_requested && !removed.is_lost);
    f.table.end_turn(&removed.holder.unwrap());
    f.assert_nothing_left();
}

#[test]
fn a_claim_is_not_handed_over_after_an_unanswered_keep_request() {
    let f = Fixture::new();
    let holder = f.first().win_with("v", 1);
    let mut successor = f.behind();
    let held = holder.held.clone();
    assert!(matches!(holder.release(), ReleaseStep::KeepOrPassOn(_)));
    let ReleaseStep::Release(removed) = f.table.release(&held) else {
        panic!("K8: a claim with an unanswered keep request must be released");
    };
    assert!(removed.was_keep_requested && !removed.is_lost);
    f.table.end_turn(&removed.holder.unwrap());
    assert!(successor.is_called_to_contend());
}

#[test]
fn p13_a_lease_whose_last_renewal_failed_is_not_handed_over() {
    let f = Fixture::new();
    let (holder, mut waiter) = (f.hold(), f.behind());
    let cause = Cause::new(std::io::Error::other("on purpose"));
    holder.lease.set_last_error(Some(cause));
    drop(holder);
    assert!(waiter.is_called_to_contend());
}

#[test]
fn a_lease_without_auto_renew_is_not_handed_over() {
    let mut f = Fixture::new();
    f.options.auto_renew = false;
    let (holder, mut waiter) = (f.hold(), f.behind());
    drop(holder);
    assert!(waiter.is_called_to_contend());
}

#[test]
fn p9_a_lease_is_not_renewed_during_a_keep_request() {
    let f = Fixture::new();
    let (holder, _waiter) = (f.first().win_with("v", 1), f.behind());
    assert!(matches!(holder.release(), ReleaseStep::KeepOrPassOn(_)));
    for _ in 0..3 {
        f.clock.advance(f.options().ttl / 2);
        assert!(
            f.due().is_empty(),
            "the watchdog must send no request while the keep request is pending"
        );
        let next_visit = f.clock.now() + crate::types::timing::VISIT_INTERVAL;
        assert_eq!(
            f.table.plan_next_wake(),
            Some(next_visit),
            "the watchdog should sleep until its next regular visit"
        );
    }
}

#[test]
fn p4_a_change_during_a_keep_request_is_checked_after_the_handover() {
    let f = Fixture::new();
    let (holder, mut successor) = (f.first().win_with("v", 1), f.behind());
    let held = holder.held.clone();
    assert!(matches!(holder.release(), ReleaseStep::KeepOrPassOn(_)));
    crate::backend::PushListener::changed(&*f.table, "k");
    assert!(f.due().is_empty());
    let deadline = held.claim.deadline(f.clock.now());
    let kept = f.table.kept(&held, Fences::floor(2), deadline);
    assert!(matches!(kept, ReleaseStep::HandedOver));
    let _heir = successor.expect_handover();
    f.clock
        .advance(super::super::renewal_plan::FIRST_CHECK_AFTER);
    assert!(matches!(f.due()[..], [Due::Request(_)]));
}

/// A way to remove a lease from the table.
type RemoveLease = fn(&Fixture, &Holder);

#[test]
fn p4_every_way_of_removing_an_expired_lease_cancels_its_token() {
    let ways: [(&str, RemoveLease); 4] = [
        ("take off", |f, holder| {
            assert!(f.table.remove_lease(holder).is_lost);
        }),
        ("let go", |f, holder| {
            let ReleaseStep::Release(removed) = f.table.release(holder) else {
                panic!("an expired lease must be released, not handed over");
            };
            assert!(removed.is_lost);
        }),
        ("due", |f, _| match &f.due()[..] {
            [Due::Expire(held)] => held.lease.expire(),
            other => panic!("{other:?}"),
        }),
        ("close", |f, _| drop(f.table.close())),
    ];
    for (way, remove_lease) in ways {
        for was_read in [false, true] {
            let f = Fixture::new();
            let (holder, _waiter) = (f.hold(), f.behind());
            let token = holder.lease.token();
            f.clock.advance(f.options().ttl);
            assert!(
                !token.is_cancelled(),
                "the token should not fire yet, because no watchdog is running"
            );
            if was_read {
                assert!(holder.lease.is_lost());
            }
            remove_lease(&f, &holder);
            assert!(token.is_cancelled(), "the token must be cancelled ({way})");
            let again = f.table.remove_lease(&holder);
            assert!(again.holder.is_none() && !again.is_lost, "{way}");
        }
    }
}

#[test]
fn p4_a_lease_released_before_its_deadline_does_not_cancel_its_token() {
    for has_min_hold in [false, true] {
        let f = Fixture::new();
        let (holder, _waiter) = (f.first().win_with("v", 1), f.behind());
        let (token, held) = (holder.lease.token(), holder.held.clone());
        assert!(matches!(holder.release(), ReleaseStep::KeepOrPassOn(_)));
        // The lease expires while its holder's request is in flight.
        f.clock.advance(2 * f.options().ttl);
        assert!(held.lease.is_lost());
        let removed = if has_min_hold {
            let deadline = held.claim.deadline(f.clock.now());
            match f.table.kept(&held, Fences::floor(2), deadline) {
                ReleaseStep::Release(removed) => removed,
                other => panic!("an expired lease must be released, not handed over: {other:?}"),
            }
        } else {
            f.table.remove_lease(&held)
        };
        assert!(!removed.is_lost && !token.is_cancelled());
        f.table.end_turn(&removed.holder.unwrap());
    }
}

#[test]
fn a_removed_stolen_or_closed_lease_needs_no_release() {
    for reason in [LostReason::Removed, LostReason::Stolen, LostReason::Closed] {
        let f = Fixture::new();
        let (holder, _waiter) = (f.hold(), f.behind());
        holder.lease.lose(reason);
        assert!(matches!(holder.release(), ReleaseStep::EndTurn(_)));
    }
}

/// The watchdog sends a request before the holder releases the lock, and gets the reply after the
/// release.
#[test]
fn p9_the_turn_ends_even_if_a_renewal_is_refused_during_a_keep_request() {
    let f = Fixture::new();
    let (holder, mut waiter) = (f.first().win_with("v", 1), f.behind());
    f.clock.advance(f.options().ttl / 2);
    let due = f.due();
    let [Due::Request(request)] = &due[..] else {
        panic!("{due:?}");
    };
    let (token, held) = (holder.lease.token(), holder.held.clone());
    assert!(matches!(holder.release(), ReleaseStep::KeepOrPassOn(_)));
    let lost = f.table.refused(&request.held, Requester::Watchdog);
    assert!(
        lost.is_none(),
        "K7: a renewal refused during a release must not count as a loss"
    );
    // Redis passed the lock to another process.
    let removed = f.table.remove_lease(&held);
    assert!(
        !removed.is_lost && !token.is_cancelled(),
        "L4: a release must not count as a loss or cancel the token"
    );
    f.table.end_turn(&removed.holder.unwrap());
    assert!(waiter.is_called_to_contend());
}

/// Something that a holder does with its lease.
type HolderCall = fn(&LockTable, &LeaseRef);

#[test]
fn p6_a_former_holder_cannot_affect_the_lease_that_it_handed_over() {
    let calls: [(&str, HolderCall); 5] = [
        ("release", |table, held| drop(table.release(held))),
        ("remove", |table, held| drop(table.remove_lease(held))),
        ("downgrade", LockTable::begin_downgrade),
        ("begin a commit", LockTable::begin_commit),
        ("end a commit", LockTable::end_commit),
    ];
    for (name, call) in calls {
        for kind in [Kind::Mutex, Kind::Writer] {
            let f = Fixture::new().with_kind(kind);
            let (holder, mut successor, mut last) = (f.hold(), f.behind(), f.behind());
            let former = holder.held.clone();
            drop(holder);
            let successor = successor.expect_handover();
            assert!(former.lease.was_released());

            call(&f.table, &former);
            let held = f.table.leases_on(&f.key);
            assert!(
                matches!(&held[..], [held] if Arc::ptr_eq(&held.lease, &successor.lease)),
                "{name}: the successor must keep its lease"
            );
            assert!(!successor.lease.is_lost() && !successor.lease.was_released());
            assert!(
                last.poll().is_pending(),
                "{name}: the successor must keep its turn"
            );
            drop(successor);
            drop(last.expect_handover());
            f.assert_nothing_left();
        }
    }
}
