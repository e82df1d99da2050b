//! Decides how long the waits in `exit.rs` may last after an outage has cost a lease.
//!
//! A lease ends one margin (P3) before its key expires. A program that exits within that margin can
//! still stop before the next holder starts, so its waits share one deadline, however many lockers
//! it drops. A program that kept running may wait as long as it has been running since the loss,
//! which gives its other locks time to be released.
//!
//! The margin is about 100 ms with the default TTL, and at most 32 ms for a waiter that had just
//! been granted the lock and had not renewed it yet.
//!
//! * A wait that begins within the margin ends [`TIME_TO_EXIT`] before the key expires. Past that
//!   deadline, pending releases only get [`MIN_WAIT`], even those of healthy locks, and a subscriber
//!   that blocks can delay the exit by another `MAX_WARNING_TIME_AFTER_LOSS`.
//! * A wait that begins later, within [`SHORTENED_WAIT_PERIOD`] of the loss, lasts at most as long
//!   as the time that has passed since the loss.
//!
//! At exit, a loss on any locker shortens the wait for all of them. This is best effort: with a TTL
//! of a few hundred milliseconds, the wait itself can take too long. A busy host can be late with a
//! TTL of 1 s, and an overloaded host with any TTL.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use crate::util::clock::Moment;

/// How long the waits stay shortened after a loss. A program that exits because of the loss will
/// have done so by then.
const SHORTENED_WAIT_PERIOD: Duration = Duration::from_secs(10);
/// The part of the margin that is left for the warning about unreleased keys and for the exit
/// itself. If the margin is less than twice as long, half of it is left.
const TIME_TO_EXIT: Duration = Duration::from_millis(52);
/// A wait that starts after the shared deadline still gives the watchdog this long to send its
/// releases.
const MIN_WAIT: Duration = Duration::from_millis(5);

/// The leases that a locker has recently lost because the store did not reply.
#[derive(Debug, Default)]
pub(in crate::engine) struct OutageLosses {
    /// When each lease was lost, by the time at which its key expires.
    by_expiry: BTreeMap<Moment, Moment>,
}

impl OutageLosses {
    /// Records that a lease has just been lost, and that its key expires after `margin`.
    pub(super) fn record(&mut self, now: Moment, margin: Duration) {
        let unexpired = self.by_expiry.split_off(&now);
        let expired = mem::replace(&mut self.by_expiry, unexpired);
        // Of the keys that have expired, only the one that was lost last still matters.
        self.by_expiry
            .extend(expired.into_iter().max_by_key(|(_, lost_at)| *lost_at));
        self.by_expiry.insert(now + margin, now);
    }

    /// Returns how long a wait that starts now may last, or `None` if no loss matters any more.
    pub(super) fn max_wait(&self, now: Moment) -> Option<Duration> {
        // The key that expires next is the most urgent one, even if other leases were lost later.
        let next_to_expire = self.by_expiry.range(now..).next();
        let until_deadline = next_to_expire.map(|(expiry, lost_at)| {
            let time_to_exit = TIME_TO_EXIT.min(expiry.since(*lost_at) / 2);
            expiry.since(now).saturating_sub(time_to_exit).max(MIN_WAIT)
        });
        let expired = self.by_expiry.range(..now);
        let since_loss = expired
            .map(|(_, lost_at)| now.since(*lost_at))
            .min()
            .filter(|since_loss| *since_loss < SHORTENED_WAIT_PERIOD);
        until_deadline.into_iter().chain(since_loss).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::options::margin;

    const DEFAULT_TTL: Duration = Duration::from_secs(10);

    fn at(millis: u64) -> Moment {
        Moment::from_nanos(0) + Duration::from_millis(millis)
    }

    /// Each loss is a time in milliseconds and a TTL.
    fn after(losses: &[(u64, Duration)]) -> OutageLosses {
        let mut recorded = OutageLosses::default();
        for &(millis, ttl) in losses {
            recorded.record(at(millis), margin(ttl));
        }
        recorded
    }

    fn end_of_wait(losses: &OutageLosses, start: Moment) -> Moment {
        start + losses.max_wait(start).unwrap()
    }

    #[test]
    fn successive_waits_soon_after_a_loss_end_before_the_key_expires() {
        let losses = after(&[(0, DEFAULT_TTL)]);
        for (start, lockers) in [(0, 1), (0, 5), (40, 3), (80, 1)] {
            let end = (0..lockers).fold(at(start), |now, _| end_of_wait(&losses, now));
            assert!(
                end < at(102),
                "the waits must end before expiry (start {start}, {lockers} lockers): {end:?}"
            );
        }
    }

    #[test]
    fn a_wait_gets_half_of_a_short_margin() {
        // With this TTL, the key expires 42 ms after the loss.
        let losses = after(&[(0, Duration::from_secs(4))]);
        assert_eq!(end_of_wait(&losses, at(0)), at(21));
    }

    #[test]
    fn a_wait_ends_before_the_key_expires_with_short_and_long_ttls() {
        for (seconds, start, key_expires) in [(1, 0, 12), (2, 0, 22), (30, 0, 302), (30, 250, 302)]
        {
            let losses = after(&[(0, Duration::from_secs(seconds))]);
            let end = end_of_wait(&losses, at(start));
            assert!(
                end < at(key_expires),
                "the wait must end before the key expires (TTL {seconds} s, start {start}): {end:?}"
            );
        }
    }

    #[test]
    fn a_second_loss_does_not_extend_the_wait_past_the_first_keys_expiry() {
        let losses = after(&[(0, DEFAULT_TTL), (60, DEFAULT_TTL)]);
        assert!(end_of_wait(&losses, at(70)) < at(102));
        assert!(end_of_wait(&losses, at(105)) < at(162));
    }

    #[test]
    fn losing_a_lease_with_a_ttl_of_a_day_leaves_time_for_other_releases() {
        let losses = after(&[(0, Duration::from_secs(86_400))]);
        for start in [0, 2_000, 600_000] {
            assert!(losses.max_wait(at(start)).unwrap() > Duration::from_secs(60));
        }
    }

    #[test]
    fn the_loss_of_a_long_lease_does_not_hide_a_later_loss() {
        let losses = after(&[(0, Duration::from_secs(3_600)), (35_000, DEFAULT_TTL)]);
        // Before and after the first key expires.
        for wait in [200, 1_100] {
            let expected = Duration::from_millis(wait);
            assert_eq!(losses.max_wait(at(35_000 + wait)), Some(expected));
        }
    }

    #[test]
    fn after_the_key_has_expired_a_wait_lasts_as_long_as_the_loss_is_old() {
        let losses = after(&[(0, DEFAULT_TTL)]);
        assert_eq!(losses.max_wait(at(2_000)), Some(Duration::from_secs(2)));
        assert_eq!(losses.max_wait(at(10_000)), None);
    }

    #[test]
    fn only_one_expired_key_is_remembered() {
        let losses = after(&[(0, DEFAULT_TTL), (1, DEFAULT_TTL), (1_000, DEFAULT_TTL)]);
        assert_eq!(losses.by_expiry.len(), 2);
    }
}
