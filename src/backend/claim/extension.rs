//! The extension of a claim: its holder's wish for a lease beyond the TTL.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::claim::Claim;
use crate::types::options::whole_millis;
use crate::util::clock::Moment;

#[derive(Debug, Default)]
pub(super) struct Extension {
    /// Until when the holder has asked for the lease to last, as nanoseconds of the clock, else 0.
    until: AtomicU64,
    /// The same end by the clock of tokio, which times the retries of a release.
    end: Mutex<Option<Instant>>,
}

impl Extension {
    pub(super) fn copy_from(&self, other: &Self) {
        let until = other.until.load(Ordering::Relaxed);
        self.until.store(until, Ordering::Relaxed);
        *self.end.lock() = *other.end.lock();
    }
}

impl Claim {
    /// Makes all renewals from now on ask for `time` after `now` at least. So they restore an extension
    /// that a server has missed or lost. A time within the TTL needs no record.
    pub(crate) fn extend(&self, now: Moment, time: Duration) {
        if time > self.ttl {
            self.extension
                .until
                .fetch_max((now + time).nanos(), Ordering::Relaxed);
            let mut end = self.extension.end.lock();
            *end = (*end).max(Some(Instant::now() + time));
        }
    }

    /// Whether the key may live for longer than a TTL. Such a claim is not handed over: the next holder has
    /// not asked for that.
    pub(crate) fn is_extended(&self) -> bool {
        self.extension.until.load(Ordering::Relaxed) != 0
    }

    /// The time that a renewal asks for at `now`, in whole milliseconds: the TTL, or what is left of an
    /// extension.
    pub(crate) fn renewal_ttl(&self, now: Moment) -> Duration {
        let end = Moment::from_nanos(self.extension.until.load(Ordering::Relaxed));
        let rest = end.since(now) + Duration::from_nanos(999_999);
        self.ttl.max(Duration::from_millis(whole_millis(rest)))
    }

    /// When the key expires at the latest, if no renewal is sent after `released`.
    pub(crate) fn expiry_after(&self, released: Instant) -> Instant {
        let end_of_extension = self.extension.end.lock().unwrap_or(released);
        end_of_extension.max(released + self.ttl)
    }
}
