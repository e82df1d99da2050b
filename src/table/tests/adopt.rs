//! Leases that are given to or adopted from another process.

use super::*;

impl Fixture {
    /// Adds a user that adopts a lease. Returns `None` if the locker is closed.
    pub(in crate::table) fn adopter(&self) -> Option<User> {
        match self.keys.enter(&self.key, &self.options(), Entry::Adopt) {
            Arrival::Turn(waiter) => Some(self.user(waiter)),
            _ => None,
        }
    }
}

impl Holder {
    /// Starts giving the lease away, like `watchdog::HeldLock` does.
    pub(in crate::table) fn remove_lease(&mut self) -> RemovedLease {
        self.is_done = true;
        self.f.keys.remove_lease(&self.held)
    }

    /// Simulates Redis giving the lock to the new value.
    pub(in crate::table) fn gave_away(self, removed: RemovedLease) {
        self.end(removed);
    }
}

#[test]
fn a_lease_that_is_given_away_goes_to_nobody_of_the_process() {
    let f = Fixture::new();
    let (mut holder, mut next) = (f.hold(), f.behind());
    let removed = holder.remove_lease();
    assert!(next.poll().is_pending(), "K2: it may yet be released");
    assert!(!removed.is_lost && !removed.is_downgraded);
    holder.gave_away(removed);
    // The next waiter will find the lock taken in Redis.
    assert!(next.is_called_to_contend());
    drop(next);
    f.assert_nothing_left();
}

#[test]
fn l4_what_a_late_renewal_finds_instead_of_it_is_no_loss() {
    let f = Fixture::new();
    let mut holder = f.hold();
    f.clock.advance(f.options().renew_every.unwrap());
    let request = match f.due().pop() {
        Some(Due::Ask(request)) => request,
        other => panic!("{other:?}"),
    };
    let removed = holder.remove_lease();
    let lost = f.keys.refused(&request.held, Requester::Watchdog);
    assert!(lost.is_none());
    assert_eq!(holder.lease.lost_reason(), None);
    f.clock.advance(f.options().ttl);
    assert!(f.due().is_empty(), "nobody watches its end");
    holder.gave_away(removed);
    f.assert_nothing_left();
}

#[test]
fn a_writer_that_became_a_reader_is_given_away_as_one() {
    let f = Fixture::new().of(Kind::Writer);
    let mut holder = f.hold();
    f.keys.begin_downgrade(&holder);
    let removed = holder.remove_lease();
    assert!(removed.is_downgraded);
    holder.gave_away(removed);
    f.assert_nothing_left();
}

/// The existing users may be waiting for the lease that is being adopted.
#[test]
fn an_adopter_waits_for_nobody_and_takes_nobodys_turn() {
    let f = Fixture::new();
    let (turn, mut next) = (f.first(), f.behind());
    let holder = f.adopter().expect("it is open").win();
    f.assert_consistent();
    assert!(Arc::ptr_eq(&f.keys.turn_of(&holder.state), &turn.waiter));
    // The adopter's lock is released in Redis, where the user with the turn may be waiting for it.
    assert!(matches!(holder.release(), ReleaseStep::Release(_)));
    assert!(next.poll().is_pending(), "K2");
    drop(turn);
    assert!(next.is_called_to_contend());
}

#[test]
fn an_adopter_that_is_alone_has_the_turn_and_hands_on() {
    let f = Fixture::new();
    let (adopter, mut heir) = (f.adopter().expect("it is open"), f.behind());
    let holder = adopter.win();
    drop(holder);
    drop(heir.taken());
    f.assert_nothing_left();
}

#[test]
fn an_adopter_that_fails_leaves_the_turn_to_the_next() {
    let f = Fixture::new();
    let (adopter, mut next) = (f.adopter().expect("it is open"), f.behind());
    drop(adopter);
    assert!(next.is_called_to_contend());
    drop(next);
    f.keys.close();
    assert!(f.adopter().is_none(), "K11");
    f.assert_nothing_left();
}

#[test]
fn a_lock_that_is_to_stay_taken_is_not_handed_over() {
    let f = Fixture::new();
    let (holder, mut next) = (f.hold(), f.behind());
    holder.claim.set_min_hold(f.clock.now() + SECOND);
    assert!(matches!(holder.release(), ReleaseStep::Release(_)));
    assert!(next.poll().is_pending(), "K2: not before it is released");
    drop(next);
}
