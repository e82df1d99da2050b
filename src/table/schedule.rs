//! `Schedule`: the moments at which keys need the watchdog's attention.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::Notify;

use crate::table::KeyState;
use crate::util::clock::Moment;
use crate::util::sync::Mutex;

/// One moment for each key that needs attention: the earliest (K10). The schedule's lock is taken
/// under a key's lock, never the other way round.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    keys: Mutex<ScheduledKeys>,
    /// Wakes the watchdog before the moment until which it sleeps.
    pub(super) due_earlier: Notify,
}

#[derive(Debug, Default)]
struct ScheduledKeys {
    /// By the moment, and by the address of the key's state, so that several keys can have one moment.
    entries: BTreeMap<(Moment, usize), Arc<KeyState>>,
    /// Until when the watchdog sleeps if it is not woken; `None` if nothing is due.
    asleep_until: Option<Moment>,
}

impl Schedule {
    /// Moves a key from one moment to another. `None` stands for not being in the schedule.
    pub(super) fn refile(&self, key: &Arc<KeyState>, from: Option<Moment>, to: Option<Moment>) {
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

    /// Returns until when the watchdog may sleep now. The watchdog does not sleep past a moment
    /// that it was woken for, even if that lease is gone: other leases usually follow, and then
    /// none of them has to wake the watchdog.
    pub(super) fn fall_asleep(&self, now: Moment) -> Option<Moment> {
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
