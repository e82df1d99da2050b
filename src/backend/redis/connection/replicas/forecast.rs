//! Predicts whether a `WAIT` right behind a script is going to be of use.
//!
//! One that is not still blocks the connection, and the next `WAIT` has to queue behind it. A wrong
//! prediction only costs time.

use std::sync::atomic::{AtomicBool, Ordering};

/// Keys that share an entry can cost each other a round trip.
const ENTRIES: usize = 1024;

/// What has recently happened on one connection.
pub(super) struct Forecast {
    /// For each hash of a key, whether the last request for the lock was refused or had to wait.
    is_taken: [AtomicBool; ENTRIES],
    /// Whether a `WAIT` has timed out since the replicas last confirmed a write.
    lacks_replicas: AtomicBool,
}

impl Forecast {
    pub(super) fn new() -> Self {
        Self {
            is_taken: [const { AtomicBool::new(false) }; ENTRIES],
            lacks_replicas: AtomicBool::new(false),
        }
    }

    pub(super) fn is_taken(&self, key: &str) -> bool {
        self.entry(key).load(Ordering::Relaxed)
    }

    pub(super) fn set_taken(&self, key: &str, is_taken: bool) {
        self.entry(key).store(is_taken, Ordering::Relaxed);
    }

    pub(super) fn lacks_replicas(&self) -> bool {
        self.lacks_replicas.load(Ordering::Relaxed)
    }

    pub(super) fn set_lacks_replicas(&self, lacks_replicas: bool) {
        self.lacks_replicas.store(lacks_replicas, Ordering::Relaxed);
    }

    fn entry(&self, key: &str) -> &AtomicBool {
        // Unlike a slot, this tells apart the keys that share a hash tag.
        let hash = crc16::State::<crc16::XMODEM>::calculate(key.as_bytes());
        &self.is_taken[usize::from(hash) % ENTRIES]
    }
}
