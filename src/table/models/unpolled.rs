//! Turns and leases that are reclaimed from users that are not being polled.

use super::*;

#[test]
fn p11_a_turn_reclaimed_as_its_waiter_is_polled_is_given_once() {
    loom::model(|| {
        let f = Fixture::new();
        let (turn, late) = (f.first(), f.behind());
        let state = Arc::clone(&turn.state);
        drop(turn);
        let reclaimer = spawn(&f, move |f| f.reclaim(&state));
        // If the waiter lost its turn, it queues again.
        take_turn(late).expect("the waiter should be called, because the table is open");
        reclaimer.join().unwrap();
        f.assert_nothing_left();
    });
}

#[test]
fn p1_a_lease_reclaimed_as_its_waiter_is_polled_has_one_holder() {
    loom::model(|| {
        let f = Fixture::new();
        let (holder, late) = (f.hold(), f.behind());
        let state = Arc::clone(&holder.state);
        drop(holder);
        let reclaimer = spawn(&f, move |f| f.reclaim(&state));
        // If the waiter lost its turn, it queues again.
        take_turn(late).expect("the waiter should be called, because the table is open");
        reclaimer.join().unwrap();
        f.assert_nothing_left();
    });
}

#[test]
fn p9_a_lease_reclaimed_as_its_last_waiter_leaves_is_released() {
    loom::model(|| {
        let f = Fixture::new();
        let (holder, leaver) = (f.hold(), f.behind());
        let state = Arc::clone(&holder.state);
        drop(holder);
        let leaving = thread::spawn(move || drop(leaver));
        f.reclaim(&state);
        leaving.join().unwrap();
        f.assert_nothing_left();
    });
}

/// The contender keeps contending alongside the next one, and does not end a turn when it leaves
/// (K2).
#[test]
fn p11_a_turn_reclaimed_as_its_contender_leaves_passes_on_once() {
    loom::model(|| {
        let f = Fixture::new();
        let (turn, next) = (f.first(), f.behind());
        let state = Arc::clone(&turn.state);
        let reclaimer = spawn(&f, move |f| f.reclaim(&state));
        drop(turn);
        take_turn(next).expect("the waiter should be called, because the table is open");
        reclaimer.join().unwrap();
        f.assert_nothing_left();
    });
}

/// The lease is held from the moment it is granted, regardless of who has the turn (K7).
#[test]
fn p11_a_lease_granted_as_its_turn_is_reclaimed_is_released_once() {
    loom::model(|| {
        let f = Fixture::new();
        let (turn, next) = (f.first(), f.behind());
        let state = Arc::clone(&turn.state);
        let reclaimer = spawn(&f, move |f| f.reclaim(&state));
        drop(turn.win());
        take_turn(next).expect("the waiter should be called, because the table is open");
        reclaimer.join().unwrap();
        f.assert_nothing_left();
    });
}
