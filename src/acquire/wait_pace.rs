//! Defines `Pace`, which decides how often a waiter in the Redis queue asks for the lock.
//!
//! Every request is a heartbeat, which keeps the waiter's place. A waiter that gets no
//! notifications from Redis has to poll, so it sends heartbeats more often than it needs to for
//! that purpose. It stops polling when the queue has not advanced for [`FAST_POLL_PERIOD`], as
//! happens behind a long-lived leader. How long the waiter itself has waited is deliberately
//! ignored. Otherwise, every waiter in a long queue would be late for its turn and delay the others
//! even further.

use std::time::Duration;

use tokio::time::Instant;

use crate::backend::{PushSupport, QueuePosition};
use crate::types::timing::{FAST_POLL_PERIOD, HEARTBEATS_PER_WAITER_TTL};
use crate::util::backoff::{Backoff, jittered};

pub(super) const MIN_POLL: Duration = Duration::from_millis(1);
const MAX_POLL: Duration = Duration::from_millis(50);
/// How often the first waiter checks whether the key was freed by a program that does not use the
/// queue. Only needed if the server reports grants but not changes.
const CHECK_EVERY: Duration = Duration::from_millis(200);

pub(super) struct Pace {
    /// The longest time between heartbeats that still keeps the waiter's place.
    interval: Duration,
    /// The polling interval to use while the server sends no notifications.
    poll: Backoff,
    /// The first waiter's arrival time and the level of push support, as of the last reply.
    seen: Option<(u64, PushSupport)>,
    unchanged_since: Instant,
}

impl Pace {
    pub(super) fn new(waiter_ttl: Duration) -> Self {
        Self {
            interval: waiter_ttl / HEARTBEATS_PER_WAITER_TTL,
            poll: Backoff::new(MIN_POLL, MAX_POLL),
            seen: None,
            unchanged_since: Instant::now(),
        }
    }

    /// Returns how long to wait after this reply before sending the next heartbeat.
    pub(super) fn pause_after(&mut self, position: &QueuePosition) -> Duration {
        // A change in push support also resets the timer, because a waiter may only start polling
        // after hours of waiting, either to collect its votes in a quorum or after a lost push.
        let seen = Some((position.first_arrival, position.push_support));
        if self.seen != seen {
            self.seen = seen;
            self.unchanged_since = Instant::now();
        }
        // Subtract a little jitter, so that the heartbeat is never later than the interval.
        let regular = self.interval - jittered(self.interval / 20);
        let pause = match position.push_support {
            _ if self.unchanged_since.elapsed() >= FAST_POLL_PERIOD => regular,
            // A program that does not use the queue frees the key without sending a message, so the
            // first waiter has to poll. The others can only get the lock through a grant, which
            // they are notified of.
            PushSupport::Grants if position.first => {
                regular.min(CHECK_EVERY - jittered(CHECK_EVERY / 20))
            }
            PushSupport::All | PushSupport::Grants => regular,
            PushSupport::Nothing => self.poll.next(),
        };
        match position.ttl {
            // If the holder has crashed, the key will be free just after its TTL elapses.
            Some(ttl) if position.first => pause.min(ttl + MIN_POLL),
            _ => pause,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use crate::types::timing::MAX_WAITER_TTL;

    const SECOND: Duration = Duration::from_secs(1);

    fn first(push_support: PushSupport) -> QueuePosition {
        QueuePosition {
            first: true,
            first_arrival: 1,
            wait_ahead: Duration::ZERO,
            ttl: Some(10 * SECOND),
            holder: None,
            queue_length: None,
            push_support,
        }
    }

    /// Returns the pace of a waiter that has been in this position for `time`.
    async fn after(time: Duration, position: &QueuePosition) -> Pace {
        let mut pace = Pace::new(MAX_WAITER_TTL);
        pace.pause_after(position);
        advance(time).await;
        pace
    }

    #[tokio::test(start_paused = true)]
    async fn polling_slows_to_the_heartbeat_interval_after_a_minute() {
        for position in [PushSupport::Nothing, PushSupport::Grants].map(first) {
            let mut pace = after(59 * SECOND, &position).await;
            assert!(pace.pause_after(&position) <= CHECK_EVERY);
            advance(SECOND).await;
            let pause = pace.pause_after(&position);
            assert!(
                pause > SECOND * 9 / 10 && pause <= SECOND,
                "P11: the pause should be about a second, but is {pause:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_polls_often_again_when_the_queue_moves() {
        let mut position = first(PushSupport::Nothing);
        let mut pace = after(3600 * SECOND, &position).await;
        position.first_arrival += 1;
        assert!(pace.pause_after(&position) < 2 * MAX_POLL);
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_that_loses_its_pushes_after_a_long_wait_polls_often() {
        let mut pace = after(3600 * SECOND, &first(PushSupport::All)).await;
        assert!(pace.pause_after(&first(PushSupport::Nothing)) < 2 * MAX_POLL);
    }

    #[tokio::test(start_paused = true)]
    async fn p9_after_a_long_wait_the_first_waiter_still_retries_when_the_lease_expires() {
        let mut position = first(PushSupport::Nothing);
        let mut pace = after(3600 * SECOND, &position).await;
        position.ttl = Some(SECOND / 10);
        assert_eq!(pace.pause_after(&position), SECOND / 10 + MIN_POLL);
    }
}
