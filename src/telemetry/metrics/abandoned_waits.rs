//! Adds up the waits that ended without the lock.
//!
//! If callers have a short timeout, no single call waits long for a holder that hangs. What
//! distinguishes that from a busy lock is that none of the calls ever gets the lock. The lock table
//! cannot track this, because it forgets a key between calls.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::mem::discriminant;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::telemetry::metrics::measurement::LONG_WAIT;
use crate::types::kind::Kind;

/// A lock's total starts over if no call has waited for it for this long.
const MAX_GAP: Duration = Duration::from_secs(60);
/// The maximum number of locks to track, which bounds memory use.
const MAX_LOCKS: usize = 1024;

/// A hash stands in for the lock's name, which can be of any length. A collision would only merge
/// two totals.
type LockId = u64;

/// For each lock, how long a locker's calls have waited since one of them last acquired it.
#[derive(Debug, Default)]
pub(crate) struct AbandonedWaits(Mutex<HashMap<LockId, Total>>);

#[derive(Debug)]
struct Total {
    /// The time during which at least one call was waiting.
    waited: Duration,
    /// When the latest wait ended.
    until: Instant,
}

impl AbandonedWaits {
    /// Adds a wait that has just ended without the lock. Returns `true` each time the lock's total
    /// reaches [`LONG_WAIT`].
    pub(crate) fn add(&self, key: &str, kind: Kind, began: Instant) -> bool {
        let mut totals = self.0.lock();
        let id = lock_id(totals.hasher(), key, kind);
        if totals.len() >= MAX_LOCKS && !totals.contains_key(&id) {
            // Evict half at a time to amortize the scan. A lock that hangs has a large total.
            let mut sorted: Vec<_> = totals.drain().collect();
            sorted.retain(|(_, total)| total.until.elapsed() <= MAX_GAP);
            sorted.sort_unstable_by_key(|(_, total)| total.waited);
            totals.extend(sorted.into_iter().rev().take(MAX_LOCKS / 2));
        }
        let total = totals.entry(id).or_insert(Total {
            waited: Duration::ZERO,
            until: began,
        });
        if began - total.until > MAX_GAP {
            total.waited = Duration::ZERO;
        }
        let now = Instant::now();
        total.waited += now - began.max(total.until);
        total.until = now;
        let is_long = total.waited >= LONG_WAIT;
        if is_long {
            total.waited = Duration::ZERO;
        }
        is_long
    }

    /// Resets the total of a lock that has been acquired.
    pub(crate) fn on_acquired(&self, key: &str, kind: Kind) {
        let mut totals = self.0.lock();
        if !totals.is_empty() {
            let id = lock_id(totals.hasher(), key, kind);
            totals.remove(&id);
        }
    }
}

/// The kind is included because readers can keep succeeding while a writer waits forever.
///
/// Only the first key counts, and not the number of permits. Successes of `all([a, c])` or of small
/// requests therefore hide the waits for `all([a, b])` or for large ones.
fn lock_id(hasher: &impl BuildHasher, key: &str, kind: Kind) -> LockId {
    hasher.hash_one((key, discriminant(&kind)))
}
