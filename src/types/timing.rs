//! Timing constants that several layers must agree on. Other constants are defined next to the code
//! that uses them.

use std::time::Duration;

// Waiters in the Redis queue. These values are documented under P11 in `docs/promises.md`.

/// After its last heartbeat, a waiter is considered alive for its lock's TTL, clamped to this
/// range. The queue's keys must not expire before that (G5). See `QUEUE_TTL` in
/// `lua/include/heartbeat.lua`.
pub(crate) const MAX_WAITER_TTL: Duration = Duration::from_secs(3);
pub(crate) const MIN_WAITER_TTL: Duration = Duration::from_millis(500);
/// This allows a waiter to miss two heartbeats and still be considered alive.
pub(crate) const HEARTBEATS_PER_WAITER_TTL: u32 = 3;
pub(crate) const MAX_HEARTBEAT_INTERVAL: Duration =
    divided(MAX_WAITER_TTL, HEARTBEATS_PER_WAITER_TTL);
/// A contender gets a reply to every heartbeat, so this long without one suggests that the backend
/// is down.
pub(crate) const MAX_CONTENDER_SILENCE: Duration =
    divided(MAX_HEARTBEAT_INTERVAL, 2).saturating_mul(3);
/// How long we remember that a key was contended. A waiter that has left can still be granted the
/// lock for as long as Redis considers it alive (G6).
pub(crate) const CONTENTION_RETENTION: Duration = MAX_WAITER_TTL;
/// How long a process's contenders ignore a quorum's queues after a nomination has lasted too long.
pub(crate) const QUEUELESS_PERIOD: Duration = Duration::from_secs(3);
/// How long we remember that a release nominated a waiter on a quorum. If we overtook that waiter, it
/// needs this long to give up its nomination, stay out of the queue, and join it again.
pub(crate) const PASS_RETENTION: Duration = QUEUELESS_PERIOD.saturating_add(Duration::from_secs(2));
/// How long such a release makes our next calls join the queue. By then, the nominee has its votes.
pub(crate) const PASS_CONTENTION: Duration = Duration::from_millis(500);
/// Without push notifications, waiters and watches poll frequently for this long after the last
/// change they saw. They then slow down to the heartbeat interval, because some managed services
/// charge per request.
pub(crate) const FAST_POLL_PERIOD: Duration = Duration::from_secs(60);

// Futures that are not being polled. These values are documented under P9 in `docs/promises.md`.

/// How often the watchdog visits a key that has waiters. Most waits are shorter than this, so they
/// never cause a visit.
pub(crate) const VISIT_INTERVAL: Duration = Duration::from_millis(250);
/// A future loses its turn if it is not polled within this time after a visit wakes it.
pub(crate) const MAX_UNPOLLED_TIME: Duration = Duration::from_secs(1);
/// While a multi-key lock is being acquired, the keys acquired so far are renewed for this long
/// after the future was last polled. This matches how long an unpolled future can keep its turn: it
/// takes one visit to wake the future, and another to notice the timeout.
pub(crate) const MAX_GROUP_UNPOLLED_TIME: Duration =
    MAX_UNPOLLED_TIME.saturating_add(VISIT_INTERVAL.saturating_mul(2));
/// How often a multi-key acquisition wakes itself to be polled. It can miss two wake-ups without
/// losing its keys.
pub(crate) const GROUP_KEEP_ALIVE_EVERY: Duration = divided(MAX_GROUP_UNPOLLED_TIME, 3);

const fn divided(duration: Duration, divisor: u32) -> Duration {
    duration
        .checked_div(divisor)
        .expect("the divisor is not zero")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_in_redis_outlives_each_waiter() {
        let mut lines = include_str!("../lua/include/heartbeat.lua").lines();
        let millis = lines.find_map(|line| line.strip_prefix("local QUEUE_TTL = "));
        let millis = millis.unwrap().trim_matches('\'').parse().unwrap();
        assert!(Duration::from_millis(millis) > MAX_WAITER_TTL);
    }
}
