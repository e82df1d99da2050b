//! Leases that are given to or adopted from another process.

use super::*;

impl Fixture {
    /// Adds a user that adopts a lease. Returns `None` if the locker is closed.
    pub(in crate::table) fn adopter(&self) -> Option<User> {
        match self.table.enter(&self.key, &self.options(), Entry::Adopt) {
            Arrival::Turn(waiter) => Some(self.user(waiter)),
            _ => None,
        }
    }
}

impl Holder {
    /// Starts giving the lease away, like `OwnedLock` does.
    pub(in crate::table) fn remove_lease(&mut self) -> RemovedLease {
        self.is_done = true;
        self.f.table.remove_lease(&self.held)
    }

    /// Simulates Redis giving the lock to the new value.
    pub(in crate::table) fn finish_transfer(self, removed: RemovedLease) {
        self.end(removed);
    }
}

#[test]
fn a_transferred_lease_is_not_handed_to_a_local_waiter() {
    let f = Fixture::new();
    let (mut holder, mut next) = (f.hold(), f.behind());
    let removed = holder.remove_lease();
    assert!(
        next.poll().is_pending(),
        "K2: the waiter must not be called before the transfer ends"
    );
    assert!(!removed.is_lost && !removed.is_downgraded);
    holder.finish_transfer(removed);
    // The next waiter will find the lock taken in Redis.
    assert!(next.is_called_to_contend());
    drop(next);
    f.assert_nothing_left();
}

#[test]
fn l4_a_renewal_refused_during_a_transfer_is_not_a_loss() {
    let f = Fixture::new();
    let mut holder = f.hold();
    f.clock.advance(f.options().renew_every.unwrap());
    let request = match f.due().pop() {
        Some(Due::Request(request)) => request,
        other => panic!("{other:?}"),
    };
    let removed = holder.remove_lease();
    let lost = f.table.refused(&request.held, Requester::Watchdog);
    assert!(lost.is_none());
    assert_eq!(holder.lease.lost_reason(), None);
    f.clock.advance(f.options().ttl);
    assert!(
        f.due().is_empty(),
        "nothing may be due for a lease that is being transferred"
    );
    holder.finish_transfer(removed);
    f.assert_nothing_left();
}

#[test]
fn a_downgraded_writer_is_transferred_as_a_reader() {
    let f = Fixture::new().with_kind(Kind::Writer);
    let mut holder = f.hold();
    f.table.begin_downgrade(&holder);
    let removed = holder.remove_lease();
    assert!(removed.is_downgraded);
    holder.finish_transfer(removed);
    f.assert_nothing_left();
}

/// The existing users may be waiting for the lease that is being adopted.
#[test]
fn an_adopter_skips_the_local_queue_without_taking_the_turn() {
    let f = Fixture::new();
    let (turn, mut next) = (f.first(), f.behind());
    let holder = f
        .adopter()
        .expect("an open table should admit the adopter")
        .win();
    f.assert_consistent();
    assert!(Arc::ptr_eq(
        &f.table.turn_holder(&holder.state),
        &turn.waiter
    ));
    // The adopter's lock is released in Redis, where the user with the turn may be waiting for it.
    assert!(matches!(holder.release(), ReleaseStep::Release(_)));
    assert!(
        next.poll().is_pending(),
        "K2: the adopter's release must not end another user's turn"
    );
    drop(turn);
    assert!(next.is_called_to_contend());
}

#[test]
fn an_adopter_of_an_unused_key_gets_the_turn_and_can_hand_over() {
    let f = Fixture::new();
    let (adopter, mut successor) = (
        f.adopter().expect("an open table should admit the adopter"),
        f.behind(),
    );
    let holder = adopter.win();
    drop(holder);
    drop(successor.expect_handover());
    f.assert_nothing_left();
}

#[test]
fn a_failed_adopter_passes_the_turn_to_the_next_waiter() {
    let f = Fixture::new();
    let (adopter, mut next) = (
        f.adopter().expect("an open table should admit the adopter"),
        f.behind(),
    );
    drop(adopter);
    assert!(next.is_called_to_contend());
    drop(next);
    f.table.close();
    assert!(
        f.adopter().is_none(),
        "K11: a closed table must reject an adopter"
    );
    f.assert_nothing_left();
}

#[test]
fn a_lock_with_a_minimum_hold_is_not_handed_over() {
    let f = Fixture::new();
    let (holder, mut next) = (f.hold(), f.behind());
    holder.claim.set_min_hold(f.clock.now() + SECOND);
    assert!(matches!(holder.release(), ReleaseStep::Release(_)));
    assert!(
        next.poll().is_pending(),
        "K2: the waiter must not be called before the release has finished"
    );
    drop(next);
}
