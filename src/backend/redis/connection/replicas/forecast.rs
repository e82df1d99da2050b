//! Predicts whether a `WAIT` right behind a script is going to be of use.
//!
//! One that is not still blocks the connection, and the next `WAIT` has to queue behind it. A wrong
//! prediction only costs time.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// Keys that share an entry can cost each other a round trip.
const ENTRIES: usize = 1024;

/// What has recently happened on one connection.
pub(super) struct Forecast {
    /// The hashes of recent keys. The lowest bit says whether the last request for the lock was refused
    /// or had to wait.
    keys: [AtomicU32; ENTRIES],
    /// The same for the last key that had no entry, because a scan of jobs finds most of them alike. A
    /// poller has an entry, so it does not affect the forecast for new names.
    was_new_key_taken: AtomicBool,
    /// Whether a `WAIT` has timed out since the replicas last confirmed a write.
    lacks_replicas: AtomicBool,
}

impl Forecast {
    pub(super) fn new() -> Self {
        Self {
            keys: [const { AtomicU32::new(u32::MAX) }; ENTRIES],
            was_new_key_taken: AtomicBool::new(false),
            lacks_replicas: AtomicBool::new(false),
        }
    }

    pub(super) fn is_taken(&self, key: &str) -> bool {
        let (entry, hash) = self.entry(key);
        match entry.load(Ordering::Relaxed) {
            known if known >> 1 == hash => known & 1 == 1,
            _ => self.was_new_key_taken.load(Ordering::Relaxed),
        }
    }

    pub(super) fn set_taken(&self, key: &str, is_taken: bool) {
        let (entry, hash) = self.entry(key);
        if entry.swap(hash << 1 | u32::from(is_taken), Ordering::Relaxed) >> 1 != hash {
            self.was_new_key_taken.store(is_taken, Ordering::Relaxed);
        }
    }

    pub(super) fn lacks_replicas(&self) -> bool {
        self.lacks_replicas.load(Ordering::Relaxed)
    }

    pub(super) fn set_lacks_replicas(&self, lacks_replicas: bool) {
        self.lacks_replicas.store(lacks_replicas, Ordering::Relaxed);
    }

    fn entry(&self, key: &str) -> (&AtomicU32, u32) {
        // Unlike a slot, this tells apart the keys that share a hash tag.
        let hash = crc16::State::<crc16::XMODEM>::calculate(key.as_bytes());
        (&self.keys[usize::from(hash) % ENTRIES], hash.into())
    }
}
