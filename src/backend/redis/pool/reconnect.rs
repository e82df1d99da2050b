//! Applies backoff to reconnects, and warns if connections keep breaking.

use std::time::Duration;

use tokio::time::Instant;

use crate::error::Fault;
use crate::telemetry::events::event;
use crate::util::backoff::Backoff;

const FIRST_RECONNECT_PAUSE: Duration = Duration::from_millis(10);
const MAX_RECONNECT_PAUSE: Duration = Duration::from_millis(500);
/// A caller backs off for at most half of its timeout, so that a lease that is about to expire can
/// still be renewed. That cap is never lower than this.
const URGENT_PAUSE: Duration = Duration::from_millis(50);
/// The backoff resets after this long without a connection attempt.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(1);

/// The number of consecutive disconnects that triggers a warning.
const DISCONNECTS_TO_WARN: u32 = 5;
/// Disconnects that are this far apart are considered unrelated.
const DISCONNECT_RESET_AFTER: Duration = Duration::from_secs(60);

/// Spaces out connection attempts (C3).
///
/// A connection can end in many ways: the server may close it, reject its requests after becoming a
/// replica, or drop it under load. All of these lead to a quick reconnect. The delay is therefore
/// measured from one attempt to the next, and it keeps growing while attempts are less than
/// [`BACKOFF_RESET_AFTER`] apart, no matter what happened to the connections in between.
#[derive(Default)]
pub(super) struct ReconnectBackoff {
    pauses: Option<Backoff>,
    /// When the last attempt started.
    last: Option<Instant>,
    /// The delay between the last attempt and the next.
    pause: Duration,
}

impl ReconnectBackoff {
    /// Returns when the backoff ends, or `None` if a connection may be opened now. The delay is
    /// shortened if the caller's request has a short `timeout`.
    pub(super) fn paused_until(&self, now: Instant, timeout: Duration) -> Option<Instant> {
        let pause = self.pause.min(URGENT_PAUSE.max(timeout / 2));
        let end = self.last? + pause;
        (now < end).then_some(end)
    }

    pub(super) fn had_no_attempt_for(&self, now: Instant, time: Duration) -> bool {
        self.last.is_none_or(|last| now >= last + time)
    }

    /// Records the start of a connection attempt.
    pub(super) fn begin(&mut self, now: Instant) {
        if self.had_no_attempt_for(now, BACKOFF_RESET_AFTER) {
            self.pauses = None;
        }
        let pauses = self
            .pauses
            .get_or_insert_with(|| Backoff::new(FIRST_RECONNECT_PAUSE, MAX_RECONNECT_PAUSE));
        self.pause = pauses.next();
        self.last = Some(now);
    }
}

/// Counts how many of a runtime's connections were lost in quick succession.
#[derive(Default)]
pub(super) struct DisconnectCounter {
    first: Option<Instant>,
    last: Option<Instant>,
    count: u32,
}

impl DisconnectCounter {
    /// Counts a disconnect. When the count reaches [`DISCONNECTS_TO_WARN`], returns the time since
    /// the first one.
    pub(super) fn add(&mut self, now: Instant) -> Option<Duration> {
        if self
            .last
            .is_none_or(|last| now >= last + DISCONNECT_RESET_AFTER)
        {
            *self = Self::default();
        }
        let first = *self.first.get_or_insert(now);
        self.last = Some(now);
        self.count += 1;
        (self.count == DISCONNECTS_TO_WARN).then(|| now - first)
    }
}

/// Warns that [`DISCONNECTS_TO_WARN`] connections were lost within `time`. `fault` is what broke
/// the last one.
pub(super) fn report_disconnects(time: Duration, fault: Fault) {
    event!(
        warn,
        "connections_dropped",
        server = %fault.server,
        lost = DISCONNECTS_TO_WARN,
        within = ?time,
        cause = %fault.cause,
        "redis keeps dropping connections; reconnecting with backoff"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Counts the connection attempts allowed within `time` for a caller that retries constantly.
    fn count_attempts(backoff: &mut ReconnectBackoff, time: Duration, timeout: Duration) -> usize {
        let begin = Instant::now();
        let step = Duration::from_millis(1);
        let steps = u32::try_from(time.as_millis()).unwrap();
        let moments = (0..steps).map(|number| begin + step * number);
        let moments = moments.filter(|&now| {
            let allows = backoff.paused_until(now, timeout).is_none();
            if allows {
                backoff.begin(now);
            }
            allows
        });
        moments.count()
    }

    #[test]
    fn consecutive_connection_attempts_back_off() {
        let count = count_attempts(&mut ReconnectBackoff::default(), 10 * SECOND, SECOND);
        assert!(
            (15..50).contains(&count),
            "expected 15 to 49 connection attempts, got {count}"
        );
    }

    #[test]
    fn a_short_timeout_shortens_the_reconnect_backoff() {
        let short_timeout = Duration::from_millis(20);
        let count = count_attempts(&mut ReconnectBackoff::default(), 10 * SECOND, short_timeout);
        assert!(
            (150..210).contains(&count),
            "expected 150 to 209 connection attempts, got {count}"
        );
    }

    #[test]
    fn a_burst_of_disconnects_is_reported_once() {
        let mut disconnects = DisconnectCounter::default();
        let mut now = Instant::now();
        for _ in 0..3 {
            let mut warnings = Vec::new();
            for _ in 0..10 * DISCONNECTS_TO_WARN {
                now += SECOND;
                warnings.extend(disconnects.add(now));
            }
            assert_eq!(warnings, [(DISCONNECTS_TO_WARN - 1) * SECOND]);
            now += DISCONNECT_RESET_AFTER;
        }
        for _ in 0..10 * DISCONNECTS_TO_WARN {
            assert_eq!(
                disconnects.add(now),
                None,
                "disconnects that are far apart must not cause a warning"
            );
            now += DISCONNECT_RESET_AFTER;
        }
    }

    #[test]
    fn the_reconnect_backoff_resets_after_a_quiet_period() {
        let mut backoff = ReconnectBackoff::default();
        count_attempts(&mut backoff, 10 * SECOND, SECOND);
        let now = Instant::now() + 20 * SECOND;
        assert_eq!(backoff.paused_until(now, SECOND), None);
        backoff.begin(now);
        let end = backoff
            .paused_until(now, SECOND)
            .expect("an attempt should be followed by a pause");
        assert!(end <= now + FIRST_RECONNECT_PAUSE * 3 / 2);
    }
}
