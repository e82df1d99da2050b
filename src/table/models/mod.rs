//! Loom models that run the holders, departing waiters and newcomers of one key in every possible
//! interleaving.
//!
//! They share their fixtures with the unit tests, and call the real `LockTable`.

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
    /// Adds a user, which waits if there are others. Returns `None` if the locker is closed.
    fn arrive(&self) -> Option<User> {
        match self.enter(true) {
            Arrival::Turn(waiter) | Arrival::Behind(waiter) => Some(self.user(waiter)),
            Arrival::Taken(_) => {
                panic!("a user that is willing to wait must not be told that the lock is taken")
            }
            Arrival::Closed => None,
        }
    }

    fn close(&self) {
        self.table.close();
    }

    /// Simulates a grant being pushed by Redis.
    fn grant(&self, value: &str) {
        self.table.granted(Grant {
            key: self.key.name().to_string(),
            value: value.to_owned(),
            fences: Fences { first: 1, count: 1 },
            stamp: self.clock.now(),
            life: SECOND,
            needs_confirmation: false,
        });
    }

    /// Adds a user that leaves as soon as it has the turn.
    fn enter_and_leave(&self) {
        match self.enter(true) {
            Arrival::Turn(waiter) => drop(self.user(waiter)),
            Arrival::Behind(waiter) => {
                take_turn(self.user(waiter))
                    .expect("the waiter should be called, because the table is open");
            }
            other => panic!("an open table should admit the user, got {other:?}"),
        }
    }
}

/// Explores every interleaving with at most four preemptions. Allowing more would take too long.
fn model_bounded(model: impl Fn() + Sync + Send + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(4);
    builder.check(model);
}

/// Waits until the user is called, then immediately ends its turn or releases the lease it was
/// handed.
fn take_turn(mut user: User) -> Option<()> {
    // If the waiter is never called, loom reports a deadlock (P11).
    match block_on(user.called())? {
        call @ NextStep::Hold(..) => drop(user.take(call)),
        _ => drop(user),
    }
    Some(())
}

/// Waits for a lease.
fn take_lease(mut user: User) -> Holder {
    let call =
        block_on(user.called()).expect("the waiter should be called, because the table is open");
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
        take_turn(stayer).expect("K3: the remaining waiter must get its turn");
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
        take_turn(stayer).expect("K3: the remaining waiter must get its turn");
        holding.join().unwrap();
        leaving.join().unwrap();
        f.assert_nothing_left();
    });
}

#[test]
fn p11_a_lease_is_released_if_all_waiters_leave_during_the_handover() {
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

/// The waiters leave while Redis is being asked whether other processes are waiting.
#[test]
fn p11_a_claim_is_released_if_all_waiters_leave_during_the_keep_request() {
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

/// A user that arrives while the last one is leaving either gets the turn or is called later (K1).
#[test]
fn p11_a_newcomer_is_not_forgotten_when_the_last_user_leaves() {
    loom::model(|| {
        let f = Fixture::new();
        let (turn, leaver) = (f.first(), f.behind());
        let contender = thread::spawn(move || drop(turn));
        let leaving = thread::spawn(move || drop(leaver));
        f.enter_and_leave();
        contender.join().unwrap();
        leaving.join().unwrap();
        f.assert_nothing_left();
    });
}

/// Two users that arrive while their key's state is being removed end up sharing the same new state
/// (K1).
#[test]
fn p1_two_users_arriving_as_the_last_one_leaves_share_one_key_state() {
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

/// Adds a user that acquires the lock when its turn comes.
fn hold_in_turn(f: &Fixture) {
    match f.enter(true) {
        Arrival::Turn(waiter) => drop(f.user(waiter).win()),
        Arrival::Behind(waiter) => {
            let mut user = f.user(waiter);
            match block_on(user.called())
                .expect("the waiter should be called, because the table is open")
            {
                call @ NextStep::Hold(..) => drop(user.take(call)),
                _ => drop(user.win()),
            }
        }
        other => panic!("an open table should admit the user, got {other:?}"),
    }
}

/// Ending a turn late does not end another user's turn (K2).
#[test]
fn p1_a_turn_that_is_ended_twice_is_given_once() {
    loom::model(|| {
        let f = Fixture::new();
        let (turn, next, other) = (f.first(), f.behind(), f.behind());
        let enders = [(); 2].map(|()| {
            let waiter = Arc::clone(&turn.waiter);
            spawn(&f, move |f| f.table.end_turn(&waiter))
        });
        // The waiters are called one at a time, because ending the turn a second time has no
        // effect.
        for mut waiter in [next, other] {
            let call = block_on(waiter.called())
                .expect("the waiter should be called, because the table is open");
            assert!(matches!(call, NextStep::Contend { .. }));
            assert!(
                !f.is_free(),
                "K2: the key must be taken while the called waiter has the turn"
            );
            drop(waiter);
        }
        for ender in enders {
            ender.join().unwrap();
        }
        drop(turn);
        f.assert_nothing_left();
    });
}

/// The watchdog learns of a loss while the guard is being dropped (K7).
#[test]
fn p11_the_turn_passes_on_once_if_a_loss_races_with_a_release() {
    loom::model(|| {
        let f = Fixture::new();
        let (holder, next) = (f.first().win_with("v", 1), f.behind());
        let held = LeaseRef::clone(&holder);
        let watchdog = spawn(&f, move |f| {
            if let Some(lost) = f.table.refused(&held, Requester::Watchdog) {
                lost.lease.lose(LostReason::Removed);
                f.table.end_turn(&lost.holder);
            }
        });
        let holding = thread::spawn(move || drop(holder));
        take_turn(next).expect("the waiter should be called, because the table is open");
        watchdog.join().unwrap();
        holding.join().unwrap();
        f.assert_nothing_left();
    });
}

/// `try_lock` only gets the turn if no other user has it or is waiting for it.
#[test]
fn a_try_lock_never_overtakes_a_waiter() {
    loom::model(|| {
        let f = Fixture::new();
        let (turn, waiter) = (f.first(), f.behind());
        let contender = thread::spawn(move || drop(turn));
        assert!(!f.is_free(), "a try_lock must not overtake the waiter");
        take_turn(waiter).expect("the waiter should be called, because the table is open");
        contender.join().unwrap();
        f.assert_nothing_left();
    });
}

/// `try_lock` does not wait behind a user that arrives concurrently.
#[test]
fn a_try_lock_does_not_queue_behind_a_concurrent_arrival() {
    model_bounded(|| {
        let f = Fixture::new();
        let turn = f.first();
        let contender = thread::spawn(move || drop(turn));
        let newcomer = spawn(&f, Fixture::enter_and_leave);
        f.is_free();
        newcomer.join().unwrap();
        contender.join().unwrap();
        f.assert_nothing_left();
    });
}

/// `try_lock` only waits for a release that is in progress, so it cannot wait forever.
#[test]
fn p11_a_try_lock_behind_a_release_is_called() {
    loom::model(|| {
        let f = Fixture::new();
        let holder = f.hold();
        let ReleaseStep::Release(removed) = holder.release() else {
            panic!("K4: a lease with no local waiter must be released in Redis");
        };
        let release = spawn(&f, move |f| {
            let holder = removed
                .holder
                .expect("the removed lease should have a holder");
            f.table.end_turn(&holder);
        });
        match f.enter(false) {
            Arrival::Turn(waiter) => drop(f.user(waiter)),
            Arrival::Behind(waiter) => {
                take_turn(f.user(waiter))
                    .expect("the waiter should be called, because the table is open");
            }
            other => {
                panic!("the try_lock should get the turn or wait for the release, got {other:?}")
            }
        }
        release.join().unwrap();
        f.assert_nothing_left();
    });
}

/// A waiter that is handed a lease is the only holder.
#[test]
fn p1_three_consecutive_users_hold_the_lock_one_at_a_time() {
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
