//! The heartbeats that with_lock sends to its watcher, and how long each of them lets the job run.
//!
//! Both processes follow one rule: they only start or resume the job while
//! [`Heartbeat::time_to_run`] is not zero.

use std::time::Duration;

use redlease::LockGuard;
use rustix::time::{ClockId, clock_gettime};

const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// The number of regular heartbeats that with_lock can miss before the watcher suspends the job,
/// unless the lease ends first.
const MISSED_HEARTBEATS: u32 = 3;
/// How long a busy machine may delay a heartbeat at the end of a lease.
const SCHEDULING_DELAY: Duration = Duration::from_millis(300);

/// The state of the lock. The times are readings of the system's monotonic clock, so they stay
/// correct even if the watcher reads the message late.
#[derive(Clone, Copy)]
pub(crate) enum Heartbeat {
    Held {
        until: Duration,
    },
    /// The job may only keep running to receive `SIGTERM` and clean up.
    Lost {
        clean_up_until: Duration,
    },
}

impl Heartbeat {
    /// Returns the heartbeat to send now. `grace_left` is how much longer the job may clean up, or
    /// zero if it has not been told to terminate.
    pub(crate) fn new(guard: &LockGuard, ttl: Duration, grace_left: Duration) -> Self {
        // Read the clock first, so that a pause before the next line cannot extend the lease.
        let now = monotonic_time();
        match guard.remaining() {
            Duration::ZERO => Self::Lost {
                clean_up_until: now + grace_left.min(tolerated_silence(ttl)),
            },
            left => Self::Held { until: now + left },
        }
    }

    /// Returns a heartbeat for after the loss of the lock, which gives the job no more time than
    /// this one does if it is sent now. Repeating it shows the watcher that with_lock is not hung.
    pub(crate) fn without_new_time(self, ttl: Duration) -> Self {
        Self::Lost {
            clean_up_until: monotonic_time() + self.time_to_freeze(ttl),
        }
    }

    pub(crate) fn lease_left(self) -> Duration {
        match self {
            Self::Held { until } => until.saturating_sub(monotonic_time()),
            Self::Lost { .. } => Duration::ZERO,
        }
    }

    /// Returns whether the lease has at most two regular heartbeats left besides `reserve`.
    pub(crate) fn is_near_end(self, ttl: Duration, reserve: Duration) -> bool {
        self.lease_left().saturating_sub(reserve) <= interval(ttl) * 2
    }

    /// Returns the longest time for which this heartbeat lets the job keep running.
    pub(crate) fn time_to_run(self, ttl: Duration) -> Duration {
        match self {
            // Leave the watcher time to wake up and find the job's processes.
            Self::Held { .. } => self.lease_left().saturating_sub(interval(ttl) / 4),
            Self::Lost { clean_up_until } => clean_up_until.saturating_sub(monotonic_time()),
        }
    }

    /// Returns how long the watcher waits for the next heartbeat before it suspends the job. If
    /// this is less than [`min_silence`], with_lock may still be running, so the watcher has to
    /// check.
    pub(crate) fn time_to_freeze(self, ttl: Duration) -> Duration {
        let patience = tolerated_silence(ttl).max(self.lease_left() / 2);
        patience.min(self.time_to_run(ttl))
    }

    /// Returns how long with_lock waits before it sends the next heartbeat.
    ///
    /// This depends on the lease rather than the TTL, so that the watcher learns about a renewal
    /// before it would suspend the job. A lock that was granted to a waiter starts with a lease of
    /// at most 3 s, whatever its TTL.
    pub(crate) fn time_to_next(self, ttl: Duration) -> Duration {
        match self {
            Self::Held { .. } => interval(self.lease_left()),
            Self::Lost { .. } => interval(ttl),
        }
    }

    /// Like [`Self::time_to_next`], during a scan of `/proc`. The heartbeats before a grace period
    /// give the job [no new time](Self::without_new_time), so the watcher may only wait for
    /// [`min_silence`].
    pub(crate) fn time_to_next_in_scan(self, ttl: Duration) -> Duration {
        self.time_to_next(ttl)
            .min(min_silence(ttl) / MISSED_HEARTBEATS)
    }
}

/// Returns the shortest silence after which the watcher may assume that with_lock is not running.
pub(crate) fn min_silence(ttl: Duration) -> Duration {
    tolerated_silence(ttl).min(SCHEDULING_DELAY)
}

/// Returns the time between heartbeats for a lease of this length.
fn interval(lease: Duration) -> Duration {
    (lease / 10).min(MAX_INTERVAL)
}

fn tolerated_silence(ttl: Duration) -> Duration {
    interval(ttl) * MISSED_HEARTBEATS
}

fn monotonic_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTLS: [Duration; 3] = [
        Duration::from_secs(3),
        Duration::from_secs(10),
        Duration::from_secs(3600),
    ];

    fn held_for(lease: Duration) -> Heartbeat {
        let until = monotonic_time() + lease;
        Heartbeat::Held { until }
    }

    #[test]
    fn p1_the_watcher_stops_waiting_for_a_heartbeat_before_the_lease_ends() {
        for ttl in TTLS {
            for lease in [ttl, ttl / 4, ttl / 100, ttl / 10_000] {
                assert!(held_for(lease).time_to_freeze(ttl) < lease.mul_f64(0.95));
            }
        }
    }

    #[test]
    fn heartbeats_are_frequent_enough_for_a_short_lease() {
        for ttl in TTLS {
            for lease in [400, 1000, 3000].map(Duration::from_millis) {
                assert!(held_for(lease).time_to_next(ttl) <= lease / 10);
            }
        }
    }
}
