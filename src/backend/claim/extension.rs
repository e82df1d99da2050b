//! The extension of a claim: its holder's wish for a lease beyond the TTL.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::backend::claim::Claim;
use crate::types::options::whole_millis;
use crate::util::clock::Moment;

#[derive(Debug, Default)]
pub(super) struct Extension {
    /// Until when the holder has asked for the lease to last, as nanoseconds of the clock, else 0.
    until: AtomicU64,
    /// The longest time that the holder has extended the lease by, in milliseconds, else 0.
    longest: AtomicU64,
}

impl Extension {
    pub(super) fn copy_from(&self, other: &Self) {
        for (own, former) in [(&self.until, &other.until), (&self.longest, &other.longest)] {
            own.store(former.load(Ordering::Relaxed), Ordering::Relaxed);
        }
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
            self.extension
                .longest
                .fetch_max(whole_millis(time), Ordering::Relaxed);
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

    /// For how long the key can outlive its last renewal.
    pub(crate) fn longest_ttl(&self) -> Duration {
        let extension = self.extension.longest.load(Ordering::Relaxed);
        self.ttl.max(Duration::from_millis(extension))
    }
}
