//! The keys that are followed by a `Watch`, along with their last known holders.
//!
//! All watches of a key share one [`WatchedKey`], which a watchdog task keeps up to date
//! (`engine/watchdog/watch.rs`).

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::error::Fault;
use crate::types::holder::Holders;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::util::panic::catch_panic;

/// The outcome of a request for the holders of a key.
#[derive(Clone, Debug)]
pub(crate) enum Reading {
    Holders(Holders),
    Failed {
        fault: Fault,
        /// The time since the first of the consecutive failures.
        failing_for: Duration,
    },
}

/// A reading, and which watches it is recent enough for.
#[derive(Debug)]
struct Published {
    reading: Reading,
    /// How many subscriptions had been made when the request began.
    subscriptions: u64,
    at: Instant,
}

/// One watch's subscription to one key.
#[derive(Debug)]
pub(crate) struct Subscription {
    receiver: watch::Receiver<Published>,
    /// The sequence number of this subscription to the key, starting at 1.
    number: u64,
}

/// All of a locker's watched keys.
#[derive(Debug, Default)]
pub(crate) struct WatchedKeys {
    /// A name only has several entries if it is watched as incompatible kinds of lock.
    keys: Mutex<HashMap<Arc<str>, Vec<Arc<WatchedKey>>>>,
    /// Whether `keys` is non-empty. This lets programs without watches avoid locking it.
    is_used: AtomicBool,
}

/// A key that is watched.
#[derive(Debug)]
pub(crate) struct WatchedKey {
    pub(crate) key: Arc<Key>,
    pub(crate) kind: Kind,
    published: watch::Sender<Published>,
    /// How many subscriptions have been made, including those that have ended.
    subscriptions: AtomicU64,
    /// Notified when the holders may have changed.
    hint: Notify,
}

impl WatchedKeys {
    /// Adds a watch for a key. If this creates a new entry, the entry is returned too, and the
    /// caller must start the task that reads the key.
    pub(crate) fn subscribe(
        &self,
        key: &Arc<Key>,
        kind: Kind,
    ) -> (Subscription, Option<Arc<WatchedKey>>) {
        let mut keys = self.keys.lock();
        let entries = keys.entry(Arc::clone(key.name())).or_default();
        let is_same_lock = |entry: &&Arc<WatchedKey>| entry.kind.is_compatible_with(kind);
        if let Some(entry) = entries.iter().find(is_same_lock) {
            let subscription = entry.subscribe();
            entry.hint.notify_one();
            return (subscription, None);
        }
        let entry = Arc::new(WatchedKey {
            key: Arc::clone(key),
            kind,
            published: watch::Sender::new(Published {
                reading: Reading::Holders(Holders::default()),
                subscriptions: 0,
                at: Instant::now(),
            }),
            subscriptions: AtomicU64::new(0),
            hint: Notify::new(),
        });
        entries.push(Arc::clone(&entry));
        self.is_used.store(true, Ordering::Release);
        (entry.subscribe(), Some(entry))
    }

    /// Removes an entry, unless it has a watch. Returns whether it was removed.
    pub(crate) fn remove_if_unwatched(&self, entry: &Arc<WatchedKey>) -> bool {
        let mut keys = self.keys.lock();
        if !entry.published.is_closed() {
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

    /// Requests a new reading of a key's holders, if the key is watched.
    pub(crate) fn refresh(&self, key: &str) {
        if self.is_used.load(Ordering::Acquire) {
            for entry in self.keys.lock().get(key).into_iter().flatten() {
                entry.hint.notify_one();
            }
        }
    }

    /// Requests a new reading of the holders of every watched key.
    pub(super) fn refresh_all(&self) {
        for entry in self.keys.lock().values().flatten() {
            entry.hint.notify_one();
        }
    }

    /// Removes all entries and wakes their watches and tasks, which then find that the lock table
    /// is closed.
    pub(super) fn close(&self) {
        let keys = mem::take(&mut *self.keys.lock());
        for entry in keys.values().flatten() {
            entry.hint.notify_one();
            catch_panic(|| entry.published.send_modify(|_| ()));
        }
    }
}

impl WatchedKey {
    fn subscribe(&self) -> Subscription {
        Subscription {
            receiver: self.published.subscribe(),
            number: self.subscriptions.fetch_add(1, Ordering::AcqRel) + 1,
        }
    }

    /// Returns the number of subscriptions made so far. Call this before sending a request.
    pub(crate) fn subscriptions(&self) -> u64 {
        self.subscriptions.load(Ordering::Acquire)
    }

    /// Returns `true` if a successful reading was published for the first `subscriptions`
    /// subscriptions, and its holders satisfy `predicate`.
    pub(crate) fn last_reading_matches(
        &self,
        subscriptions: u64,
        predicate: impl Fn(&Holders) -> bool,
    ) -> bool {
        let published = self.published.borrow();
        published.subscriptions >= subscriptions
            && matches!(&published.reading, Reading::Holders(holders) if predicate(holders))
    }

    /// Returns the time since the last reading was published.
    pub(crate) fn unchanged_for(&self) -> Duration {
        self.published.borrow().at.elapsed()
    }

    /// Publishes a reading for the first `subscriptions` subscriptions, and wakes the watches.
    pub(crate) fn publish(&self, subscriptions: u64, reading: Reading) {
        let published = Published {
            reading,
            subscriptions,
            at: Instant::now(),
        };
        catch_panic(|| self.published.send_replace(published));
    }

    /// Waits until the holders may have changed since the last call.
    pub(crate) async fn wait_for_hint(&self) {
        self.hint.notified().await;
    }

    /// Waits until the key has no watch.
    pub(crate) async fn unwatched(&self) {
        self.published.closed().await;
    }
}

impl Subscription {
    /// Returns the latest reading, unless it was requested before this subscription was made. The
    /// caller may already know of a change that such a reading doesn't include.
    pub(crate) fn latest(&mut self) -> Option<Reading> {
        let published = self.receiver.borrow_and_update();
        (published.subscriptions >= self.number).then(|| published.reading.clone())
    }

    /// Waits for a reading newer than the [latest](Self::latest). Fails if there will be no more
    /// readings.
    pub(crate) async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        self.receiver.changed().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watches_of_a_lock_share_an_entry_until_the_last_is_dropped() {
        let watched = WatchedKeys::default();
        let key = Arc::new(Key::new("", "k".to_owned()));
        let (first, entry) = watched.subscribe(&key, Kind::Reader);
        let entry = entry.unwrap();
        let (second, none) = watched.subscribe(&key, Kind::Writer);
        assert!(none.is_none());
        let (of_mutex, mutex_entry) = watched.subscribe(&key, Kind::Mutex);

        drop(first);
        assert!(!watched.remove_if_unwatched(&entry));
        drop((second, of_mutex));
        assert!(watched.remove_if_unwatched(&entry));
        assert!(watched.remove_if_unwatched(&mutex_entry.unwrap()));
        assert!(watched.keys.lock().is_empty());
        assert!(!watched.is_used.load(Ordering::Acquire));
    }
}
