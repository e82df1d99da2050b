//! Relates the server's clock to ours.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::vetting::facts::{ClockError, Fact, Why};
use crate::types::options::CLOCK_TOLERANCE;

/// The server's clock may be slower than ours by one part in this many. NTP slews by half as much.
const DRIFT_DIVISOR: u32 = 1000;

/// A time that the server has reported.
#[derive(Clone, Copy)]
pub(crate) struct ServerTime {
    micros: u64,
    received: Instant,
}

impl ClockError {
    /// `there` is the server's time, which it read between `sent` and `replied`.
    fn of(there: SystemTime, sent: SystemTime, replied: SystemTime) -> Option<Self> {
        let (direction, by) = match sent.duration_since(there) {
            Ok(by) => ("ahead", by),
            Err(_) => ("behind", there.duration_since(replied).ok()?),
        };
        (by > CLOCK_TOLERANCE).then_some(Self { direction, by })
    }
}

impl Connection {
    /// Reads the server's clock, and compares it with ours.
    pub(super) async fn compare_clocks(&self, deadline: Instant) -> Fact<Option<ClockError>> {
        let sent = SystemTime::now();
        let reply = self.request(&redis::cmd("TIME"), deadline).await;
        match reply.map(|reply| self.on_time(reply)) {
            Ok(Some(there)) => Fact::Known(ClockError::of(there, sent, SystemTime::now())),
            Ok(None) => Fact::Hidden(Why::Omitted),
            Err(fault) => Fact::Hidden(Why::Refused(fault)),
        }
    }

    /// Records a reply to `TIME`, and returns the time in it.
    fn on_time(&self, reply: redis::Value) -> Option<SystemTime> {
        let (seconds, micros): (u64, u64) = redis::from_redis_value(reply).ok()?;
        // Envoy 1.40 puts the whole time into the second field.
        if micros >= 1_000_000 {
            return None;
        }
        let micros = seconds.checked_mul(1_000_000)?.checked_add(micros)?;
        self.set_server_time(micros);
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_micros(micros))
    }

    /// Records the time in a reply that has just arrived.
    pub(crate) fn set_server_time(&self, micros: u64) {
        let received = Instant::now();
        *self.server_time.lock() = Some(ServerTime { micros, received });
    }

    /// Returns a time that the server's clock will have reached by `instant`, in microseconds.
    pub(crate) fn server_time_by(&self, instant: Instant) -> Option<u128> {
        let ServerTime { micros, received } = (*self.server_time.lock())?;
        let span = instant.checked_duration_since(received)?;
        Some(u128::from(micros) + (span - span / DRIFT_DIVISOR).as_micros())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_is_tolerated_up_to_a_minute_plus_the_round_trip() {
        let second = Duration::from_secs(1);
        let sent = SystemTime::now();
        let replied = sent + 10 * second;
        let error = |there| ClockError::of(there, sent, replied).map(|it| (it.direction, it.by));
        assert_eq!(error(sent - 60 * second), None);
        assert_eq!(error(replied + 60 * second), None);
        assert_eq!(error(sent - 61 * second), Some(("ahead", 61 * second)));
        assert_eq!(error(replied + 61 * second), Some(("behind", 61 * second)));
    }
}
