//! The keys that a `Watch` follows, each with the last that is known of its holders.
//!
//! All watches of a key share one [`ObservedKey`], which one task of the watchdog keeps up to date
//! (`watchdog/observe.rs`).

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::error::Fault;
use crate::types::holder::Holders;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::util::panic::catch_panic;

/// The outcome of the last request for the holders of a key.
#[derive(Debug)]
pub(crate) enum Observation {
    /// The first request has not ended yet.
    Pending,
    Holders(Holders),
    Failed {
        fault: Fault,
        /// The time since the first of the requests that have failed in a row.
        failing_for: Duration,
    },
}

/// All keys of a locker that are watched.
#[derive(Debug, Default)]
pub(crate) struct ObservedKeys {
    /// A name has several entries only if it is watched as kinds of locks that cannot share a key.
    keys: Mutex<HashMap<Arc<str>, Vec<Arc<ObservedKey>>>>,
    /// Whether `keys` has an entry, so that a program without watches never locks it.
    is_used: AtomicBool,
}

/// A key that is watched.
#[derive(Debug)]
pub(crate) struct ObservedKey {
    pub(crate) key: Arc<Key>,
    pub(crate) kind: Kind,
    observation: watch::Sender<Observation>,
    /// Notified when the holders may have changed.
    hint: Notify,
}

impl ObservedKeys {
    /// Adds a watch of a key. Also returns the key's entry if it is new: the caller then has to start the
    /// task that observes the key.
    pub(crate) fn subscribe(
        &self,
        key: &Arc<Key>,
        kind: Kind,
    ) -> (watch::Receiver<Observation>, Option<Arc<ObservedKey>>) {
        let mut keys = self.keys.lock();
        let entries = keys.entry(Arc::clone(key.name())).or_default();
        let is_same_lock = |entry: &&Arc<ObservedKey>| entry.kind.is_compatible_with(kind);
        if let Some(entry) = entries.iter().find(is_same_lock) {
            return (entry.observation.subscribe(), None);
        }
        let (observation, receiver) = watch::channel(Observation::Pending);
        let entry = Arc::new(ObservedKey {
            key: Arc::clone(key),
            kind,
            observation,
            hint: Notify::new(),
        });
        entries.push(Arc::clone(&entry));
        self.is_used.store(true, Ordering::Release);
        (receiver, Some(entry))
    }

    /// Removes an entry, unless it has a watch. Returns whether it was removed.
    pub(crate) fn remove_if_unwatched(&self, entry: &Arc<ObservedKey>) -> bool {
        let mut keys = self.keys.lock();
        if !entry.observation.is_closed() {
            return false;
        }
        let name = entry.key.name();
        if let Some(entries) = keys.get_mut(name) {
            entries.retain(|other| !Arc::ptr_eq(other, entry));
            if entries.is_empty() {
                keys.remove(name);
            }
        }
        self.is_used.store(!keys.is_empty(), Ordering::Release);
        true
    }

    /// Has the holders of a key read again, if it is watched.
    pub(crate) fn refresh(&self, key: &str) {
        if self.is_used.load(Ordering::Acquire) {
            for entry in self.keys.lock().get(key).into_iter().flatten() {
                entry.hint.notify_one();
            }
        }
    }

    /// Has the holders of all watched keys read again.
    pub(super) fn refresh_all(&self) {
        for entry in self.keys.lock().values().flatten() {
            entry.hint.notify_one();
        }
    }

    /// Removes all entries, and wakes their watches and tasks, which find the lock table closed.
    pub(super) fn close(&self) {
        let keys = mem::take(&mut *self.keys.lock());
        for entry in keys.values().flatten() {
            entry.hint.notify_one();
            catch_panic(|| entry.observation.send_modify(|_| ()));
        }
    }
}

impl ObservedKey {
    /// Records an observation, and wakes the watches unless it shows the same holders as the last.
    pub(crate) fn publish(&self, new: Observation) {
        let replace = |last: &mut Observation| {
            let is_same = matches!(
                (&*last, &new),
                (Observation::Holders(last), Observation::Holders(new)) if last.has_same_holders(new)
            );
            *last = new;
            !is_same
        };
        catch_panic(|| self.observation.send_if_modified(replace));
    }

    /// Waits until the holders may have changed since the last call.
    pub(crate) async fn hinted(&self) {
        self.hint.notified().await;
    }

    /// Waits until the key has no watch.
    pub(crate) async fn unwatched(&self) {
        self.observation.closed().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watches_of_a_lock_share_an_entry_which_goes_with_the_last() {
        let observed = ObservedKeys::default();
        let key = Arc::new(Key::new("", "k".to_owned()));
        let (first, entry) = observed.subscribe(&key, Kind::Reader);
        let entry = entry.unwrap();
        let (second, none) = observed.subscribe(&key, Kind::Writer);
        assert!(none.is_none());
        let (of_mutex, mutex_entry) = observed.subscribe(&key, Kind::Mutex);

        drop(first);
        assert!(!observed.remove_if_unwatched(&entry));
        drop((second, of_mutex));
        assert!(observed.remove_if_unwatched(&entry));
        assert!(observed.remove_if_unwatched(&mutex_entry.unwrap()));
        assert!(observed.keys.lock().is_empty());
        assert!(!observed.is_used.load(Ordering::Acquire));
    }
}
