//! Finds the waiters that others depend on, and takes the turn from one that is not polled (K6). Also
//! finds the leases that other users of this process wait for.

use std::mem;
use std::sync::Arc;

use crate::table::key_record::{KeyRecord, Locked};
use crate::table::waiter::WaiterStage;
use crate::table::{HeldLease, KeyState, LockTable, NextStep, Waiter};

/// The leases of this process on a key, while other users of it wait for that key.
#[derive(Debug)]
pub(crate) struct AwaitedLeases {
    /// The lease with the largest fencing token.
    pub(crate) newest: HeldLease,
    pub(crate) count: usize,
}

impl LockTable {
    /// Has the watchdog watch a key from now on, and unlocks the key.
    pub(super) fn watch(&self, state: &Arc<KeyState>, mut record: Locked<'_>) {
        let was_watched = mem::replace(&mut record.is_watched, true);
        drop(record);
        if !was_watched {
            self.to_watch.lock().push(Arc::clone(state));
            self.somebody_waits.notify_one();
        }
    }

    /// Takes the keys that the watchdog has to begin watching.
    pub(crate) fn take_to_watch(&self) -> Vec<Arc<KeyState>> {
        mem::take(&mut self.to_watch.lock())
    }

    /// Takes the turn from a waiter that has not been polled since it was [probed](Waiter::probe).
    /// Returns the lease that the waiter was called to hold, if any.
    #[must_use = "the lease has to be released"]
    pub(crate) fn reclaim(&self, waiter: &Arc<Waiter>) -> Option<HeldLease> {
        let mut record = waiter.key_state.lock();
        if !record.has_turn(waiter) {
            return None;
        }
        match waiter.reclaim()? {
            WaiterStage::Called(NextStep::Hold(held)) => return Some(held),
            WaiterStage::Contending => record.without_turn.push(Arc::clone(waiter)),
            _ => {}
        }
        let wakes = record.end_turn(waiter);
        self.reschedule(&waiter.key_state, record);
        wakes.wake();
        None
    }
}

impl KeyState {
    /// The users that have a turn, if others depend on them being polled.
    pub(crate) fn to_be_polled(&self) -> Vec<Arc<Waiter>> {
        self.lock().to_be_polled().cloned().collect()
    }

    /// The leases of this process that others of it wait for, if there are any.
    pub(crate) fn awaited_leases(&self) -> Option<AwaitedLeases> {
        let record = self.lock();
        if !record.is_lease_awaited() {
            return None;
        }
        let newest = record.held.iter().max_by_key(|held| held.lease.fence())?;
        Some(AwaitedLeases {
            newest: newest.held_lease(),
            count: record.held.iter().count(),
        })
    }

    /// Returns whether the watchdog has to go on watching the key. If not, watching begins again
    /// with the next waiter.
    pub(crate) fn keep_watching(&self) -> bool {
        let mut record = self.lock();
        let is_needed = record.to_be_polled().next().is_some() || record.is_lease_awaited();
        record.is_watched = is_needed;
        is_needed
    }
}

impl KeyRecord {
    fn to_be_polled(&self) -> impl Iterator<Item = &Arc<Waiter>> {
        let has_waiters = self.has_waiters();
        let turns = self.turns();
        turns.filter(move |waiter| has_waiters || waiter.is_called())
    }

    /// Whether this process holds a lease, while one of its users waits here or in Redis.
    fn is_lease_awaited(&self) -> bool {
        let waits_in_redis = |contender: &Arc<Waiter>| contender.queued().is_some();
        !self.held.is_empty() && (self.has_waiters() || self.contenders().any(waits_in_redis))
    }
}
