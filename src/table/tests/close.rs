//! Closing a locker (K11).

use super::*;

#[test]
fn closing_rejects_waiters_and_new_users() {
    let f = Fixture::new();
    let (turn, mut waiter) = (f.first(), f.behind());
    f.table.close();
    assert!(matches!(waiter.poll(), Poll::Ready(None)));
    assert!(
        !turn.on_poll(),
        "K11: the contender must see that the table is closed"
    );
    assert!(matches!(f.enter(true), Arrival::Closed));
    assert!(matches!(f.enter(false), Arrival::Closed));
    drop((turn, waiter));
    f.assert_nothing_left();
}

#[test]
fn closing_wakes_waiters_and_contenders() {
    let f = Fixture::new();
    let users = [f.first(), f.behind(), f.with_key("another").first()];
    let woken = Arc::new(WakeCounter::default());
    let waker = Waker::from(Arc::clone(&woken));
    let mut context = Context::from_waker(&waker);
    let [contender, waiter, other] = &users;
    assert!(contender.waiter.on_poll(&mut context));
    assert!(other.waiter.on_poll(&mut context));
    assert!(waiter.waiter.poll_called(&mut context).is_pending());
    f.table.close();
    assert_eq!(woken.count(), 3);
}

#[test]
fn closing_rejects_a_contender_whose_turn_was_reclaimed() {
    let f = Fixture::new();
    let (unpolled, mut next) = (f.first(), f.behind());
    unpolled.queue("u");
    f.reclaim(&unpolled.state);
    assert!(next.is_called_to_contend());
    next.queue("v");
    let closing = f.table.close();
    assert!(!unpolled.on_poll() && !next.on_poll());
    let queued: Vec<&str> = closing.queued.iter().map(|claim| &*claim.value).collect();
    assert_eq!(
        queued,
        ["v", "u"],
        "closing must return the queued claims of both contenders"
    );
}

#[test]
fn closing_removes_held_leases() {
    let f = Fixture::new();
    let (holder, other) = (f.hold(), f.with_key("another").hold());
    let closing = f.table.close();
    assert_eq!(closing.held.len(), 2);
    f.assert_nothing_left();
    assert!(f.due().is_empty());
    let ReleaseStep::EndTurn(removed) = holder.release() else {
        panic!("the holder should only end its turn, because closing releases the lock");
    };
    assert!(removed.holder.is_none());
    drop(other);
    f.assert_nothing_left();
}

/// The lease is removed even if its holder is asking Redis whether to keep it.
#[test]
fn closing_removes_a_lease_with_a_pending_keep_request() {
    let f = Fixture::new();
    let (holder, mut waiter) = (f.first().win_with("v", 1), f.behind());
    let held = holder.held.clone();
    assert!(matches!(holder.release(), ReleaseStep::KeepOrPassOn(_)));
    let closing = f.table.close();
    assert_eq!(closing.held.len(), 1);
    let deadline = held.claim.deadline(f.clock.now());
    let kept = f.table.kept(&held, Fences::floor(2), deadline);
    assert!(
        matches!(kept, ReleaseStep::Release(_)),
        "a closed table must release the claim instead of handing it over"
    );
    assert!(matches!(waiter.poll(), Poll::Ready(None)));
    f.assert_nothing_left();
}

#[test]
fn closing_loses_a_lease_that_was_handed_over_but_not_yet_taken() {
    let f = Fixture::new();
    let (holder, mut successor) = (f.hold(), f.behind());
    drop(holder);
    f.table.close();
    let successor = successor.expect_handover();
    assert!(matches!(
        successor.lease.lost_reason(),
        Some(LostReason::Closed)
    ));
    drop(successor);
    f.assert_nothing_left();
}

#[test]
fn a_key_that_was_waited_for_in_redis_is_forgotten_after_the_close() {
    let f = Fixture::new();
    let contender = f.first();
    contender.queue("v");
    f.table.mark_contended(&contender.state);
    f.table.close();
    drop(contender);
    f.assert_consistent();
    f.clock.advance(CONTENTION_RETENTION);
    assert!(f.due().is_empty());
    f.assert_nothing_left();
}

/// The key's state is created before the close, and the user enters after it.
#[test]
fn a_user_that_enters_during_the_close_is_rejected() {
    let f = Fixture::new();
    f.table.get_or_insert(&f.key);
    f.table.close();
    assert!(matches!(f.enter(true), Arrival::Closed));
    f.assert_nothing_left();
}

/// A user that was called but has not been polled since is neither waiting nor contending.
#[test]
fn closing_rejects_a_waiter_that_was_called_to_contend() {
    let f = Fixture::new();
    let (turn, mut called) = (f.first(), f.behind());
    drop(turn);
    f.table.close();
    let call = called.poll();
    assert!(matches!(call, Poll::Ready(None)) || !called.on_poll());
    drop(called);
    f.assert_nothing_left();
}

#[test]
fn p10_a_lease_granted_after_the_close_is_lost_immediately() {
    let f = Fixture::new();
    let (contender, mut waiter) = (f.first(), f.behind());
    f.table.close();
    let holder = contender.win();
    assert!(matches!(
        holder.lease.lost_reason(),
        Some(LostReason::Closed)
    ));
    assert!(matches!(waiter.poll(), Poll::Ready(None)));
    assert!(
        f.due().is_empty(),
        "P5: a lost lease must not be renewed or checked"
    );
    drop(holder);
    f.assert_nothing_left();
}
