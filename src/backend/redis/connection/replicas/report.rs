//! Tells the operator when locks are not confirmed by a replica, although `wait_for_replicas` is not
//! turned off.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::backend::redis::connection::Connection;
use crate::telemetry::events::event;
use crate::telemetry::metrics::measurement::{Measurement, MissingReplicas};
use crate::telemetry::metrics::record;
use crate::telemetry::throttle::Throttle;

/// After a planned failover, the new master has a replica again well within this time.
const LONG_GAP: Duration = Duration::from_secs(30);
/// As long as a backlog lasts by default, so that removing a replica is only logged once.
const WARNING_INTERVAL: Duration = Duration::from_hours(1);
/// How many gaps are logged in that time if a replica flaps.
const MAX_GAPS: usize = 6;
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// Limits the reports about one address.
pub(super) struct Reports {
    gaps: Mutex<GapLog>,
    count: Throttle,
}

/// Decides which periods without a replica are logged.
struct GapLog {
    /// The start of the gap that has been logged, until its end is.
    open: Option<Instant>,
    warnings: Throttle<Instant>,
}

impl GapLog {
    fn new() -> Self {
        Self {
            open: None,
            warnings: Throttle::every(WARNING_INTERVAL).with_max_subjects(MAX_GAPS),
        }
    }

    /// Returns for how long the replicas have been missing, if that should be logged now.
    fn on_gap(&mut self, since: Instant, now: Instant) -> Option<Duration> {
        // A failover or another connection does not start a new episode.
        let since = self.open.unwrap_or(since);
        if now - since < LONG_GAP || !self.warnings.allows_at(since, now) {
            return None;
        }
        self.open = Some(since);
        Some(now - since)
    }
}

impl Reports {
    pub(super) fn new() -> Self {
        Self {
            gaps: Mutex::new(GapLog::new()),
            count: Throttle::every(COUNT_INTERVAL),
        }
    }

    /// Reports that a write counts, although no replica has confirmed `since` then. `replicas` is `None`
    /// if there is no evidence that the master ever had one.
    pub(super) fn no_replica(
        &self,
        connection: &Connection,
        replicas: Option<MissingReplicas>,
        since: Instant,
    ) {
        if !self.count.allows(()) {
            return;
        }
        let label = replicas.unwrap_or(MissingReplicas::Gone);
        record(Measurement::Unreplicated(label));
        let log = |_| self.gaps.lock().on_gap(since, Instant::now());
        let Some(missing_for) = replicas.and_then(log) else {
            return;
        };
        let server = Arc::clone(connection.server());
        event!(
            warn,
            "no_replica",
            %server,
            replicas = label.as_str(),
            ?missing_for,
            "locks are granted although no replica confirms them, so a failover could give a \
             lock two holders: repair the replicas, unless they were removed on purpose"
        );
    }

    /// Reports the end of a gap, if the gap has been logged.
    pub(super) fn gap_ended(&self, connection: &Connection, replicas: &'static str) {
        let Some(since) = self.gaps.lock().open.take() else {
            return;
        };
        let (server, missing_for) = (Arc::clone(connection.server()), since.elapsed());
        event!(
            info,
            "no_replica_ended",
            %server,
            replicas,
            ?missing_for,
            "a replica confirms locks again, or none is expected any more"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which gaps of `length` seconds are logged, if they follow each other for
    /// two hours.
    fn warnings(length: u64) -> Vec<u64> {
        let (mut log, start) = (GapLog::new(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        let is_logged = |second: &u64| {
            if second.is_multiple_of(length) {
                log.open = None;
            }
            let since = second - second % length;
            log.on_gap(at(since), at(*second)).is_some()
        };
        (0..7200).filter(is_logged).collect()
    }

    #[test]
    fn each_long_gap_is_logged_and_repeated_hourly() {
        assert_eq!(warnings(30), []);
        assert_eq!(warnings(1800), [30, 1830, 3630, 5430]);
        assert_eq!(warnings(7200), [30, 3630]);
    }

    #[test]
    fn a_replica_that_flaps_is_logged_a_few_times_an_hour() {
        assert_eq!(warnings(40).len(), 2 * MAX_GAPS);
    }
}
