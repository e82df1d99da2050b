//! Releasing a lease.

use super::*;
use crate::error::Cause;

/// A waiter owns the lease as soon as it is handed over, even before the waiter is polled.
#[test]
fn a_lease_goes_to_the_first_who_still_waits() {
    let f = Fixture::new();
    let holder = f.hold();
    let leaver = f.behind();
    let (mut heir, mut last) = (f.behind(), f.behind());
    let former = f.keys.turn_of(&holder.state);
    drop(leaver);
    assert!(matches!(holder.release(), ReleaseStep::HandedOver));
    let heir = heir.taken();
    f.keys.end_turn(&former);
    assert!(last.poll().is_pending(), "K2: the turn is the heir's");
    assert!(!heir.lease.is_lost());
    assert_eq!(heir.lease.fence(), 2, "P8");
}

#[test]
fn a_lease_is_not_handed_past_a_waiter_with_other_options() {
    let f = Fixture::new();
    let holder = f.hold();
    let mut other = f.clone();
    other.options.ttl = SECOND;
    let (mut first, mut second) = (other.behind(), f.behind());
    drop(holder);
    assert!(first.is_called_to_contend(), "K4");
    assert!(second.poll().is_pending());
}

#[test]
fn p11_a_lease_sent_to_a_waiter_that_leaves_goes_on() {
    let f = Fixture::new();
    let (holder, leaver, mut next) = (f.hold(), f.behind(), f.behind());
    drop(holder);
    assert!(next.poll().is_pending());
    drop(leaver);
    let next = next.taken();
    assert_eq!(next.lease.fence(), 3, "P8");
    drop(next);
    f.assert_nothing_left();
}

#[test]
fn p9_a_lease_sent_to_the_last_waiter_which_leaves_ends() {
    let f = Fixture::new();
    let (holder, leaver) = (f.hold(), f.behind());
    drop(holder);
    drop(leaver);
    f.assert_nothing_left();
}

#[test]
fn p9_a_lease_that_is_not_taken_up_is_taken_back_though_nobody_waits() {
    let f = Fixture::new();
    let (holder, mut unpolled) = (f.hold(), f.behind());
    let state = Arc::clone(&holder.state);
    drop(holder);
    f.reclaim(&state);
    f.assert_nothing_left();
    assert!(unpolled.is_called_to_contend(), "it comes anew");
}

#[test]
fn p1_a_lease_that_is_taken_back_goes_to_the_next() {
    let f = Fixture::new();
    let (holder, mut unpolled, mut next) = (f.hold(), f.behind(), f.behind());
    let state = Arc::clone(&holder.state);
    drop(holder);
    f.reclaim(&state);
    assert!(unpolled.poll().is_pending(), "it waits anew");
    let next = next.taken();
    drop(next);
    drop(unpolled.taken());
    f.assert_nothing_left();
}

/// The watchdog takes the lease back in one step, and releases it in the next.
#[test]
fn a_turn_goes_on_with_the_lease_though_the_one_it_is_taken_from_leaves_first() {
    for is_polled in [false, true] {
        let f = Fixture::new();
        let (holder, unpolled, mut next) = (f.hold(), f.behind(), f.behind());
        drop(holder);
        unpolled.waiter.probe(Instant::now());
        let left = f.keys.reclaim(&unpolled.waiter);
        assert!(left.is_some());
        if is_polled {
            let mut context = Context::from_waker(Waker::noop());
            let called = unpolled.waiter.poll_called(&mut context);
            assert!(matches!(called, Poll::Ready(None)));
        }
        drop(unpolled);
        assert!(next.poll().is_pending(), "K2: the lock is not released");
        f.release_untaken(left);
        drop(next.taken());
        f.assert_nothing_left();
    }
}

#[test]
fn after_a_handover_window_redis_is_asked() {
    let f = Fixture::new();
    let (holder, mut heir) = (f.hold(), f.behind());
    let end = f.options.handover_for;
    f.clock.advance(end);
    let held = holder.held.clone();
    assert!(matches!(
        holder.release(),
        ReleaseStep::KeepOrPassOn { fences: 10_000 }
    ));
    assert!(heir.poll().is_pending());
    let fences = Fences {
        first: 5_000,
        count: 2,
    };
    let deadline = held.claim.deadline(f.clock.now());
    let kept = f.keys.kept(&held, fences, deadline);
    assert!(matches!(kept, ReleaseStep::HandedOver));
    let heir = heir.taken();
    assert_eq!(heir.lease.fence(), 5_001);
    assert_eq!(heir.lease.deadline(), deadline);
}

#[test]
fn p8_when_the_numbers_are_used_up_redis_is_asked() {
    let f = Fixture::new();
    let holder = f.first().win_with("v", 2);
    let (mut heir, _next) = (f.behind(), f.behind());
    drop(holder);
    assert!(matches!(
        heir.taken().release(),
        ReleaseStep::KeepOrPassOn { .. }
    ));
}

#[test]
fn a_claim_that_is_kept_for_nobody_is_released() {
    let f = Fixture::new();
    let holder = f.first().win_with("v", 1);
    let leaver = f.behind();
    let held = holder.held.clone();
    assert!(matches!(holder.release(), ReleaseStep::KeepOrPassOn { .. }));
    drop(leaver);
    let deadline = held.claim.deadline(f.clock.now());
    let ReleaseStep::Release(removed) = f.keys.kept(&held, Fences::floor(2), deadline) else {
        panic!("nobody waits");
    };
    assert!(!removed.was_keep_requested && !removed.is_lost);
    f.keys.end_turn(&removed.holder.unwrap());
    f.assert_nothing_left();
}

#[test]
fn after_a_request_without_a_reply_a_claim_is_only_released() {
    let f = Fixture::new();
    let holder = f.first().win_with("v", 1);
    let mut heir = f.behind();
    let held = holder.held.clone();
    assert!(matches!(holder.release(), ReleaseStep::KeepOrPassOn { .. }));
    let ReleaseStep::Release(removed) = f.keys.release(&held) else {
        panic!("K8");
    };
    assert!(removed.was_keep_requested && !removed.is_lost);
    f.keys.end_turn(&removed.holder.unwrap());
    assert!(heir.is_called_to_contend());
}

#[test]
fn p13_a_lease_in_trouble_is_not_handed_over() {
    let f = Fixture::new();
    let (holder, mut waiter) = (f.hold(), f.behind());
    let cause = Cause::new(std::io::Error::other("on purpose"));
    holder.lease.set_last_error(Some(cause));
    drop(holder);
    assert!(waiter.is_called_to_contend());
}

#[test]
fn a_lease_that_nobody_renews_is_not_handed_over() {
    let mut f = Fixture::new();
    f.options.auto_renew = false;
    let (holder, mut waiter) = (f.hold(), f.behind());
    drop(holder);
    assert!(waiter.is_called_to_contend());
}

#[test]
fn p9_a_lease_that_its_holder_lets_go_is_not_renewed_any_more() {
    let f = Fixture::new();
    let (holder, _waiter) = (f.first().win_with("v", 1), f.behind());
    assert!(matches!(holder.release(), ReleaseStep::KeepOrPassOn { .. }));
    for _ in 0..3 {
        f.clock.advance(f.options().ttl / 2);
        assert!(f.due().is_empty(), "whoever lets go asks for itself");
        let next_visit = f.clock.now() + crate::types::timing::VISIT_INTERVAL;
        assert_eq!(f.keys.fall_asleep(), Some(next_visit), "no watchdog spins");
    }
}

#[test]
fn p4_an_heir_hears_what_was_told_while_redis_was_asked() {
    let f = Fixture::new();
    let (holder, mut heir) = (f.first().win_with("v", 1), f.behind());
    let held = holder.held.clone();
    assert!(matches!(holder.release(), ReleaseStep::KeepOrPassOn { .. }));
    crate::backend::PushListener::changed(&*f.keys, "k");
    assert!(f.due().is_empty());
    let deadline = held.claim.deadline(f.clock.now());
    let kept = f.keys.kept(&held, Fences::floor(2), deadline);
    assert!(matches!(kept, ReleaseStep::HandedOver));
    let _heir = heir.taken();
    f.clock
        .advance(super::super::renewal_plan::FIRST_CHECK_AFTER);
    assert!(matches!(f.due()[..], [Due::Ask(_)]));
}

/// A way to remove a lease from the table.
type RemoveLease = fn(&Fixture, &Holder);

#[test]
fn p4_a_lease_that_is_over_is_lost_by_whoever_takes_it_off() {
    let ways: [(&str, RemoveLease); 4] = [
        ("take off", |f, holder| {
            assert!(f.keys.remove_lease(holder).is_lost);
        }),
        ("let go", |f, holder| {
            let ReleaseStep::Release(removed) = f.keys.release(holder) else {
                panic!("nobody inherits a lease that is over");
            };
            assert!(removed.is_lost);
        }),
        ("due", |f, _| match &f.due()[..] {
            [Due::Expire(held)] => held.lease.expire(),
            other => panic!("{other:?}"),
        }),
        ("close", |f, _| drop(f.keys.close())),
    ];
    for (way, remove_lease) in ways {
        for was_read in [false, true] {
            let f = Fixture::new();
            let (holder, _waiter) = (f.hold(), f.behind());
            let token = holder.lease.token();
            f.clock.advance(f.options().ttl);
            assert!(!token.is_cancelled(), "the watchdog stands still");
            if was_read {
                assert!(holder.lease.is_lost());
            }
            remove_lease(&f, &holder);
            assert!(token.is_cancelled(), "{way}");
            let again = f.keys.remove_lease(&holder);
            assert!(again.holder.is_none() && !again.is_lost, "{way}");
        }
    }
}

#[test]
fn p4_a_lease_that_was_let_go_in_time_fires_no_token() {
    for has_min_hold in [false, true] {
        let f = Fixture::new();
        let (holder, _waiter) = (f.first().win_with("v", 1), f.behind());
        let (token, held) = (holder.lease.token(), holder.held.clone());
        assert!(matches!(holder.release(), ReleaseStep::KeepOrPassOn { .. }));
        // The lease expires while its holder's request is in flight.
        f.clock.advance(2 * f.options().ttl);
        assert!(held.lease.is_lost());
        let removed = if has_min_hold {
            let deadline = held.claim.deadline(f.clock.now());
            match f.keys.kept(&held, Fences::floor(2), deadline) {
                ReleaseStep::Release(removed) => removed,
                other => panic!("nobody inherits a lease that is over: {other:?}"),
            }
        } else {
            f.keys.remove_lease(&held)
        };
        assert!(!removed.is_lost && !token.is_cancelled());
        f.keys.end_turn(&removed.holder.unwrap());
    }
}

#[test]
fn what_is_lost_for_sure_needs_no_release() {
    for reason in [LostReason::Removed, LostReason::Stolen, LostReason::Closed] {
        let f = Fixture::new();
        let (holder, _waiter) = (f.hold(), f.behind());
        holder.lease.lose(reason);
        assert!(matches!(holder.release(), ReleaseStep::Nothing(_)));
    }
}

/// The watchdog sends a request before the holder releases the lock, and gets the reply after the
/// release.
#[test]
fn p9_a_turn_ends_although_the_watchdog_hears_that_a_ceded_lease_is_gone() {
    let f = Fixture::new();
    let (holder, mut waiter) = (f.first().win_with("v", 1), f.behind());
    f.clock.advance(f.options().ttl / 2);
    let due = f.due();
    let [Due::Ask(request)] = &due[..] else {
        panic!("{due:?}");
    };
    let (token, held) = (holder.lease.token(), holder.held.clone());
    assert!(matches!(holder.release(), ReleaseStep::KeepOrPassOn { .. }));
    let lost = f.keys.refused(&request.held, Requester::Watchdog);
    assert!(lost.is_none(), "that is no loss (K7)");
    // Redis passed the lock to another process.
    let removed = f.keys.remove_lease(&held);
    assert!(!removed.is_lost && !token.is_cancelled(), "L4");
    f.keys.end_turn(&removed.holder.unwrap());
    assert!(waiter.is_called_to_contend());
}
