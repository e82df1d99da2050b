//! Closing a locker.

use super::*;

/// Waiters are rejected even if the holder keeps the lock.
#[test]
fn closing_rejects_a_waiter_while_another_user_keeps_the_turn() {
    loom::model(|| {
        let f = Fixture::new();
        let (turn, waiter) = (f.first(), f.behind());
        let closer = spawn(&f, Fixture::close);
        assert!(take_turn(waiter).is_none());
        closer.join().unwrap();
        assert!(
            !turn.on_poll(),
            "K11: the contender must see that the table is closed"
        );
        drop(turn);
        f.assert_nothing_left();
    });
}

#[test]
fn closing_as_a_turn_ends_strands_no_waiter_and_rejects_new_users() {
    model_bounded(|| {
        let f = Fixture::new();
        let (turn, waiter) = (f.first(), f.behind());
        let closer = spawn(&f, Fixture::close);
        let contender = thread::spawn(move || drop(turn));
        // The waiter is either called or rejected. Otherwise, loom would report a deadlock.
        take_turn(waiter);
        closer.join().unwrap();
        contender.join().unwrap();
        assert!(
            f.arrive().is_none(),
            "K11: a closed table must reject new users"
        );
        f.assert_nothing_left();
    });
}

/// A user that arrives or contends concurrently with the close is rejected (K11).
#[test]
fn closing_rejects_users_that_arrive_or_contend_concurrently() {
    loom::model(|| {
        let f = Fixture::new();
        let (turn, mut waiter) = (f.first(), f.behind());
        let closer = spawn(&f, Fixture::close);
        let newcomer = spawn(&f, |f| f.arrive().map(|user| user.on_poll()));
        drop(turn);
        let called = block_on(waiter.called()).is_some();
        closer.join().unwrap();
        newcomer.join().unwrap();
        assert!(
            !called || !waiter.on_poll(),
            "K11: a waiter that was called must see that the table is closed"
        );
        drop(waiter);
        f.assert_nothing_left();
    });
}

/// Either the close removes the lease, or the lease is lost as soon as it is granted (K11).
#[test]
fn p5_a_lease_that_is_granted_as_the_locker_is_closed_is_lost() {
    loom::model(|| {
        let f = Fixture::new();
        let (contender, waiter) = (f.first(), f.behind());
        let closer = spawn(&f, Fixture::close);
        let holder = contender.win();
        closer.join().unwrap();
        let reason = holder.lease.lost_reason();
        assert!(matches!(reason, Some(LostReason::Closed)), "{reason:?}");
        assert!(take_turn(waiter).is_none());
        drop(holder);
        f.assert_nothing_left();
    });
}

/// A lease that is handed over concurrently with the close is also lost (K11).
#[test]
fn p5_a_lease_that_is_handed_over_as_the_locker_is_closed_is_lost() {
    loom::model(|| {
        let f = Fixture::new();
        let (holder, mut waiter) = (f.hold(), f.behind());
        let closer = spawn(&f, Fixture::close);
        drop(holder);
        let call = block_on(waiter.called());
        closer.join().unwrap();
        if let Some(call @ NextStep::Hold(..)) = call {
            assert!(waiter.take(call).lease.is_lost());
        }
        drop(waiter);
        f.assert_nothing_left();
    });
}

#[test]
fn closing_as_a_turn_is_reclaimed_strands_no_waiter() {
    loom::model(|| {
        let f = Fixture::new();
        let (turn, late) = (f.first(), f.behind());
        let state = Arc::clone(&turn.state);
        drop(turn);
        let closer = spawn(&f, Fixture::close);
        let reclaimer = spawn(&f, move |f| f.reclaim(&state));
        // The waiter is either called or rejected. Otherwise, loom would report a deadlock.
        take_turn(late);
        closer.join().unwrap();
        reclaimer.join().unwrap();
        f.assert_nothing_left();
    });
}
