//! Finds the waiters that others depend on, and takes the turn from one that is not polled (K6).

use std::sync::Arc;

use crate::table::key_record::KeyRecord;
use crate::table::waiter::UserStage;
use crate::table::{HeldLease, LocalUser, LockTable, NextStep};

impl LockTable {
    /// Takes the turn from a waiter that has not been polled since it was [probed](Waiter::probe).
    /// Returns the lease that the waiter was called to hold, if any.
    #[must_use = "the lease has to be released"]
    pub(crate) fn reclaim(&self, waiter: &Arc<LocalUser>) -> Option<HeldLease> {
        let mut record = waiter.key_state.lock();
        if !record.has_turn(waiter) {
            return None;
        }
        let stage = waiter.reclaim()?;
        if let UserStage::Called(NextStep::Hold(held)) = stage {
            return Some(held);
        }
        let wakes = record.end_turn(waiter);
        if matches!(stage, UserStage::Contending) {
            record.without_turn.insert(Arc::clone(waiter));
        }
        self.reschedule(&waiter.key_state, record);
        wakes.wake();
        None
    }
}

impl KeyRecord {
    /// The users that have a turn, if others depend on them being polled.
    pub(super) fn to_be_polled(&self) -> impl Iterator<Item = &Arc<LocalUser>> {
        let has_waiters = self.has_waiters();
        let turns = self.turns();
        turns.filter(move |waiter| has_waiters || waiter.is_called())
    }
}
