//! `Pace`: how often a waiter in the queue in Redis asks for the lock.
//!
//! Each request is a heartbeat, which keeps the waiter's place. A waiter that Redis does not notify has to
//! poll, and sends heartbeats more often than its place needs. It stops doing so when the queue has not moved
//! for [`POLL_OFTEN_FOR`], as behind a leader. The time of its own wait does not count: in a long queue, each
//! waiter would be late for its turn, and make the others wait longer still.

use std::time::Duration;

use tokio::time::Instant;

use crate::backend::{PushSupport, QueuePosition};
use crate::types::timing::{HEARTBEATS_PER_WAITER_TTL, POLL_OFTEN_FOR};
use crate::util::backoff::{Backoff, jittered};

pub(super) const MIN_POLL: Duration = Duration::from_millis(1);
const MAX_POLL: Duration = Duration::from_millis(50);
/// How often the first of the queue checks whether a program that does not use the queue has freed the
/// key, if the server reports grants but no changes.
const CHECK_EVERY: Duration = Duration::from_millis(200);

pub(super) struct Pace {
    /// The longest pause that keeps the waiter's place.
    interval: Duration,
    /// The pauses while the server sends no pushes.
    poll: Backoff,
    /// The arrival of the first waiter and the support for pushes, by the last reply.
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

    /// Returns the pause between this reply and the next heartbeat.
    pub(super) fn pause_after(&mut self, position: &QueuePosition) -> Duration {
        // The support counts, because a waiter may begin to poll after hours: for its votes in a quorum, or
        // when a push has gone missing.
        let seen = Some((position.first_arrival, position.tells));
        if self.seen != seen {
            self.seen = seen;
            self.unchanged_since = Instant::now();
        }
        // Never later than the interval, and a little earlier at random.
        let regular = self.interval - jittered(self.interval / 20);
        let pause = match position.tells {
            _ if self.unchanged_since.elapsed() >= POLL_OFTEN_FOR => regular,
            // A program that does not use the queue frees the key without a message, so the first waiter
            // checks for that. The others can only be granted the lock, and are notified of it.
            PushSupport::Grants if position.first => {
                regular.min(CHECK_EVERY - jittered(CHECK_EVERY / 20))
            }
            PushSupport::All | PushSupport::Grants => regular,
            PushSupport::Nothing => self.poll.next(),
        };
        match position.ttl {
            // If the holder crashed, the key is free a moment after its TTL.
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

    fn first(tells: PushSupport) -> QueuePosition {
        QueuePosition {
            first: true,
            first_arrival: 1,
            ttl: Some(10 * SECOND),
            tells,
        }
    }

    /// The pace of a waiter that has been in this position for `time`.
    async fn after(time: Duration, position: &QueuePosition) -> Pace {
        let mut pace = Pace::new(MAX_WAITER_TTL);
        pace.pause_after(position);
        advance(time).await;
        pace
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_minute_a_waiter_polls_no_more_often_than_the_heartbeats() {
        for position in [PushSupport::Nothing, PushSupport::Grants].map(first) {
            let mut pace = after(59 * SECOND, &position).await;
            assert!(pace.pause_after(&position) <= CHECK_EVERY);
            advance(SECOND).await;
            let pause = pace.pause_after(&position);
            assert!(pause > SECOND * 9 / 10 && pause <= SECOND, "P11: {pause:?}");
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
    async fn p9_after_a_long_wait_the_first_waiter_still_asks_when_the_lease_ends() {
        let mut position = first(PushSupport::Nothing);
        let mut pace = after(3600 * SECOND, &position).await;
        position.ttl = Some(SECOND / 10);
        assert_eq!(pace.pause_after(&position), SECOND / 10 + MIN_POLL);
    }
}
