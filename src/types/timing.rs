//! The times that depend on each other across the layers. All others stand beside the code that uses them.

use std::time::Duration;

// Waiters in the queue in Redis. `docs/promises.md` states these times under P11.

/// A waiter counts as alive for its lock's TTL after its last heartbeat, within these limits. The keys of
/// the queue have to outlive it (G5): see `QUEUE_TTL` in `lua/include/waiting.lua`.
pub(crate) const MAX_WAITER_TTL: Duration = Duration::from_secs(3);
pub(crate) const MIN_WAITER_TTL: Duration = Duration::from_millis(500);
/// A waiter can miss two heartbeats and still count as alive.
pub(crate) const HEARTBEATS_PER_WAITER_TTL: u32 = 3;
pub(crate) const MAX_HEARTBEAT_INTERVAL: Duration =
    divided(MAX_WAITER_TTL, HEARTBEATS_PER_WAITER_TTL);
/// A contender gets a reply with each heartbeat. After this long without one, the store may be down.
pub(crate) const MAX_CONTENDER_SILENCE: Duration =
    divided(MAX_HEARTBEAT_INTERVAL, 2).saturating_mul(3);
/// How long a contended key is remembered. For as long as a waiter that has left counts as alive, a grant
/// for it may arrive (G6).
pub(crate) const REMEMBER_FOR: Duration = MAX_WAITER_TTL;
/// Waiters and watches that get no pushes ask often for this long after the last change that they have seen,
/// and then at the pace of the heartbeats. Services bill each request.
pub(crate) const POLL_OFTEN_FOR: Duration = Duration::from_secs(60);

// Futures that are not polled. `docs/promises.md` states these times under P9.

/// The time between two of the watchdog's visits of a key with waiters. Most waits are shorter, and cost no
/// visit.
pub(crate) const VISIT_INTERVAL: Duration = Duration::from_millis(250);
/// A future that is not polled for this long after a visit has woken it loses its turn.
pub(crate) const MAX_UNPOLLED_TIME: Duration = Duration::from_secs(1);
/// An acquisition of several keys renews those that it has until this long after its last poll. That is as
/// long as a turn can last unpolled: one visit has to wake the future, and another to find the time over.
pub(crate) const MAX_GROUP_UNPOLLED_TIME: Duration =
    MAX_UNPOLLED_TIME.saturating_add(VISIT_INTERVAL.saturating_mul(2));
/// How often such an acquisition wakes up to be polled. It can be late twice and keep its keys.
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
        let mut lines = include_str!("../lua/include/waiting.lua").lines();
        let millis = lines.find_map(|line| line.strip_prefix("local QUEUE_TTL = "));
        let millis = millis.unwrap().trim_matches('\'').parse().unwrap();
        assert!(Duration::from_millis(millis) > MAX_WAITER_TTL);
    }
}
