//! Runs holders, waiters that leave and newcomers of one key in every possible order.
//!
//! The users are those of the unit tests, and call the real `LockTable`.

mod adopt;
mod closing;
mod permits;
mod replies;
mod unpolled;

use std::time::Duration;

use loom::future::block_on;
use loom::thread;

use super::tests::{Due, Fixture, Holder, SECOND, User};
use super::*;
use crate::backend::{Fences, Grant, PushListener};

impl Fixture {
    /// A new user, which waits if others are there; `None` if the locker is closed.
    fn arrive(&self) -> Option<User> {
        match self.enter(true) {
            Arrival::Turn(waiter) | Arrival::Behind(waiter) => Some(self.user(waiter)),
            Arrival::Taken(_) => panic!("it waits"),
            Arrival::Closed => None,
        }
    }

    fn close(&self) {
        self.keys.close();
    }

    /// Redis announces a grant.
    fn grant(&self, value: &str) {
        self.keys.granted(Grant {
            key: self.key.name().to_string(),
            value: value.to_owned(),
            fences: Fences { first: 1, count: 1 },
            stamp: self.clock.now(),
            life: SECOND,
        });
    }

    /// A user arrives, and leaves at once or when it is called.
    fn come_and_go(&self) {
        match self.enter(true) {
            Arrival::Turn(waiter) => drop(self.user(waiter)),
            Arrival::Behind(waiter) => {
                take_turn(self.user(waiter)).expect("nobody closed");
            }
            other => panic!("nobody closed: {other:?}"),
        }
    }
}

/// Runs the threads in every order that has at most four preemptions: more would take too long.
fn model_bounded(model: impl Fn() + Sync + Send + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(4);
    builder.check(model);
}

/// Waits until the user is called, and ends its turn, or the lease that it gets, at once.
fn take_turn(mut user: User) -> Option<()> {
    // A waiter that is never called would be a deadlock, which the model reports (P11).
    match block_on(user.called())? {
        call @ NextStep::Hold(..) => drop(user.take(call)),
        _ => drop(user),
    }
    Some(())
}

/// Waits for a lease.
fn take_lease(mut user: User) -> Holder {
    let call = block_on(user.called()).expect("nobody closed");
    user.take(call)
}

fn spawn<T: 'static>(
    f: &Fixture,
    step: impl FnOnce(&Fixture) -> T + 'static,
) -> thread::JoinHandle<T> {
    let f = f.clone();
    thread::spawn(move || step(&f))
}

#[test]
fn p11_a_turn_given_to_a_waiter_that_leaves_goes_to_the_next() {
    loom::model(|| {
        let f = Fixture::new();
        let (turn, leaver, stayer) = (f.first(), f.behind(), f.behind());
        let contender = thread::spawn(move || drop(turn));
        let leaving = thread::spawn(move || drop(leaver));
        take_turn(stayer).expect("K3");
        contender.join().unwrap();
        leaving.join().unwrap();
        f.assert_nothing_left();
    });
}

#[test]
fn p11_a_lease_handed_to_a_waiter_that_leaves_goes_to_the_next() {
    loom::model(|| {
        let f = Fixture::new();
        let (holder, leaver, stayer) = (f.hold(), f.behind(), f.behind());
        let holding = thread::spawn(move || drop(holder));
        let leaving = thread::spawn(move || drop(leaver));
        take_turn(stayer).expect("K3");
        holding.join().unwrap();
        leaving.join().unwrap();
        f.assert_nothing_left();
    });
}

#[test]
fn p11_the_lease_ends_although_all_waiters_leave() {
    loom::model(|| {
        let f = Fixture::new();
        let (holder, leavers) = (f.hold(), [f.behind(), f.behind()]);
        let threads = leavers.map(|leaver| thread::spawn(move || drop(leaver)));
        drop(holder);
        for leaving in threads {
            leaving.join().unwrap();
        }
        f.assert_nothing_left();
    });
}

/// The waiters leave while Redis is asked whether others wait.
#[test]
fn p11_a_claim_that_is_kept_ends_although_all_waiters_leave() {
    loom::model(|| {
        let f = Fixture::new();
        let holder = f.first().win_with("v", 1);
        let leavers = [f.behind(), f.behind()];
        let threads = leavers.map(|leaver| thread::spawn(move || drop(leaver)));
        drop(holder);
        for leaving in threads {
            leaving.join().unwrap();
        }
        f.assert_nothing_left();
    });
}

/// K1: a user that arrives while the last one leaves has the turn, or is called.
#[test]
fn p11_a_newcomer_is_not_forgotten_when_the_last_user_leaves() {
    loom::model(|| {
        let f = Fixture::new();
        let (turn, leaver) = (f.first(), f.behind());
        let contender = thread::spawn(move || drop(turn));
        let leaving = thread::spawn(move || drop(leaver));
        f.come_and_go();
        contender.join().unwrap();
        leaving.join().unwrap();
        f.assert_nothing_left();
    });
}

/// K1: two users that arrive while the state of their key is removed get the same new one.
#[test]
fn p1_two_that_come_as_the_last_user_leaves_meet_each_other() {
    model_bounded(|| {
        let f = Fixture::new();
        let turn = f.first();
        let contender = thread::spawn(move || drop(turn));
        let other = spawn(&f, hold_in_turn);
        hold_in_turn(&f);
        contender.join().unwrap();
        other.join().unwrap();
        f.assert_nothing_left();
    });
}

/// A user arrives, and holds the lock when it is its turn.
fn hold_in_turn(f: &Fixture) {
    match f.enter(true) {
        Arrival::Turn(waiter) => drop(f.user(waiter).win()),
        Arrival::Behind(waiter) => {
            let mut user = f.user(waiter);
            match block_on(user.called()).expect("nobody closed") {
                call @ NextStep::Hold(..) => drop(user.take(call)),
                _ => drop(user.win()),
            }
        }
        other => panic!("nobody closed: {other:?}"),
    }
}

/// K2: ending a turn late does not end somebody else's.
#[test]
fn p1_a_turn_that_is_ended_twice_is_given_once() {
    loom::model(|| {
        let f = Fixture::new();
        let (turn, next, other) = (f.first(), f.behind(), f.behind());
        let enders = [(); 2].map(|()| {
            let waiter = Arc::clone(&turn.waiter);
            spawn(&f, move |f| f.keys.end_turn(&waiter))
        });
        // They are called one after the other: ending the turn a second time changes nothing.
        for mut waiter in [next, other] {
            let call = block_on(waiter.called()).expect("nobody closed");
            assert!(matches!(call, NextStep::Contend { .. }));
            assert!(!f.is_free(), "K2");
            drop(waiter);
        }
        for ender in enders {
            ender.join().unwrap();
        }
        drop(turn);
        f.assert_nothing_left();
    });
}

/// K7: the watchdog learns of a loss while the guard is dropped.
#[test]
fn p11_a_turn_goes_on_once_when_a_lease_is_lost_and_let_go() {
    loom::model(|| {
        let f = Fixture::new();
        let (holder, next) = (f.first().win_with("v", 1), f.behind());
        let held = HeldLease::clone(&holder);
        let watchdog = spawn(&f, move |f| {
            if let Some(lost) = f.keys.refused(&held, Requester::Watchdog) {
                lost.lease.lose(LostReason::Removed);
                f.keys.end_turn(&lost.holder);
            }
        });
        let holding = thread::spawn(move || drop(holder));
        take_turn(next).expect("nobody closed");
        watchdog.join().unwrap();
        holding.join().unwrap();
        f.assert_nothing_left();
    });
}

/// `try_lock` takes the turn only where nobody has it or waits for it.
#[test]
fn an_attempt_never_overtakes_a_waiter() {
    loom::model(|| {
        let f = Fixture::new();
        let (turn, waiter) = (f.first(), f.behind());
        let contender = thread::spawn(move || drop(turn));
        assert!(!f.is_free(), "somebody waits");
        take_turn(waiter).expect("nobody closed");
        contender.join().unwrap();
        f.assert_nothing_left();
    });
}

/// Nor does it wait behind a user that arrived in between.
#[test]
fn an_attempt_is_first_or_nowhere() {
    model_bounded(|| {
        let f = Fixture::new();
        let turn = f.first();
        let contender = thread::spawn(move || drop(turn));
        let newcomer = spawn(&f, Fixture::come_and_go);
        f.is_free();
        newcomer.join().unwrap();
        contender.join().unwrap();
        f.assert_nothing_left();
    });
}

/// It waits only for a release that is under way, so not for ever.
#[test]
fn p11_an_attempt_behind_a_release_is_called() {
    loom::model(|| {
        let f = Fixture::new();
        let holder = f.hold();
        let ReleaseStep::Release(removed) = holder.release() else {
            panic!("K4: nobody waits");
        };
        let release = spawn(&f, move |f| {
            let holder = removed.holder.expect("it held");
            f.keys.end_turn(&holder);
        });
        match f.enter(false) {
            Arrival::Turn(waiter) => drop(f.user(waiter)),
            Arrival::Behind(waiter) => {
                take_turn(f.user(waiter)).expect("nobody closed");
            }
            other => panic!("nobody else is there: {other:?}"),
        }
        release.join().unwrap();
        f.assert_nothing_left();
    });
}

/// A waiter that is handed a lease has the only one.
#[test]
fn p1_of_three_in_a_row_one_holds_at_a_time() {
    model_bounded(|| {
        let f = Fixture::new();
        let (holder, second) = (f.hold(), f.behind());
        let newcomer = spawn(&f, hold_in_turn);
        let holding = thread::spawn(move || drop(holder));
        drop(take_lease(second));
        newcomer.join().unwrap();
        holding.join().unwrap();
        f.assert_nothing_left();
    });
}
