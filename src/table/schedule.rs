//! The times at which keys need the watchdog's attention.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::Notify;

use crate::table::KeyState;
use crate::util::clock::Moment;
use crate::util::sync::Mutex;

/// Holds one entry for each key that needs attention, at the earliest time it does (K10).
///
/// To avoid deadlocks, always take a key's lock before the schedule's lock.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    keys: Mutex<ScheduledKeys>,
    /// Wakes the watchdog ahead of its planned wake-up time.
    pub(super) due_earlier: Notify,
}

#[derive(Debug, Default)]
struct ScheduledKeys {
    /// Keyed by time and by the address of the key's state, so that several keys can be due at the
    /// same time.
    entries: BTreeMap<(Moment, usize), Arc<KeyState>>,
    /// The watchdog's planned wake-up time, or `None` if nothing is due.
    asleep_until: Option<Moment>,
}

impl Schedule {
    /// Moves a key from one time to another. `None` means that the key is not scheduled.
    pub(super) fn move_entry(&self, key: &Arc<KeyState>, from: Option<Moment>, to: Option<Moment>) {
        let mut keys = self.keys.lock();
        let address = Arc::as_ptr(key).addr();
        if let Some(from) = from {
            keys.entries.remove(&(from, address));
        }
        let Some(to) = to else { return };
        keys.entries.insert((to, address), Arc::clone(key));
        if to < keys.asleep_until.unwrap_or(Moment::NEVER) {
            keys.asleep_until = Some(to);
            drop(keys);
            self.due_earlier.notify_one();
        }
    }

    /// Returns the keys that need attention at or before `deadline`.
    pub(super) fn due(&self, deadline: Moment) -> Vec<Arc<KeyState>> {
        let keys = self.keys.lock();
        let due = keys.entries.range(..=(deadline, usize::MAX));
        due.map(|(_, key)| Arc::clone(key)).collect()
    }

    /// Records and returns the time at which the watchdog should next wake up.
    ///
    /// If the watchdog was woken for a certain time, it keeps that time even if the lease is
    /// already gone. Other leases usually follow, and this saves each of them from waking it again.
    pub(super) fn plan_next_wake(&self, now: Moment) -> Option<Moment> {
        let mut keys = self.keys.lock();
        let first = keys.entries.keys().next().map(|(at, _)| *at);
        let woken_for = keys.asleep_until;
        let woken_for = woken_for.filter(|at| now < *at && *at < Moment::NEVER);
        keys.asleep_until = first.into_iter().chain(woken_for).min();
        keys.asleep_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Schedule {
        /// All moments in the schedule, with their keys.
        pub(in crate::table) fn entries(&self) -> Vec<(Moment, Arc<KeyState>)> {
            let keys = self.keys.lock();
            let entries = keys.entries.iter();
            entries
                .map(|((at, _), key)| (*at, Arc::clone(key)))
                .collect()
        }

        /// Whether the watchdog was woken since the last call.
        pub(in crate::table) fn was_woken(&self) -> bool {
            let mut context = std::task::Context::from_waker(std::task::Waker::noop());
            let early = std::pin::pin!(self.due_earlier.notified());
            early.poll(&mut context).is_ready()
        }
    }
}
