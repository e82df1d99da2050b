//! Defines `ServerHealth`, which notices when one of several redundant servers keeps failing.
//!
//! A locker keeps working without a minority of its quorum, or without some of its sentinels. No
//! call returns an error, so the operator only finds out through the events and the metric that are
//! derived from this record.
//!
//! The record also steers a quorum's voting. Once a majority has replied, a ballot may skip a server
//! that [has just failed](ServerHealth::has_just_failed), and a call that yields asks again if that
//! server recovers. Changing what counts as a failure therefore affects `quorum/split_vote.rs`.
//!
//! A server *keeps failing* if a request fails at least [`MIN_FAILURE_TIME`] after an earlier one,
//! and no comparable request has succeeded in between. Only the outcomes of requests count, never
//! the passing of time, so an idle locker or a paused process reports nothing. A cancelled request
//! has no outcome.
//!
//! A server that is out of memory only refuses acquires. We miss that if the locker only renews, or
//! releases before the refusal arrives, and only an acquire that it accepts proves its recovery.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::{Cause, Fault};
use crate::telemetry::events::event;
use crate::telemetry::metrics::measurement::Measurement;
use crate::telemetry::metrics::{self, record};
use crate::telemetry::throttle::Throttle;

/// Restarting a server usually takes less than this.
const MIN_FAILURE_TIME: Duration = Duration::from_secs(10);
/// The minimum time between two warnings about the same incident.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// How many incidents can have their refusal reported per [`WARNING_INTERVAL`]. If a server only
/// refuses some of the keys, each of those requests starts an incident.
const MAX_REFUSAL_WARNINGS: usize = 3;

/// What a request needs from a server. A server that can serve one kind of request can also serve
/// the kinds before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Access {
    Read,
    /// Changes or deletes a key. A server whose disk is failing refuses this.
    Update,
    /// Creates a key. A server that is out of memory refuses only this.
    Create,
}

/// The recent failures of one server.
pub(in crate::backend) struct ServerHealth {
    server: Arc<str>,
    state: Mutex<State>,
    refusal_warnings: Throttle<Instant>,
}

#[derive(Default)]
struct State {
    /// For each [`Access`], the time of the first failure that no later success has disproved. An
    /// *incident* lasts for as long as any of these is set.
    failing_since: [Option<Instant>; 3],
    /// What has been logged about the current incident.
    logged: Logged,
    startup: Startup,
}

#[derive(Default)]
struct Logged {
    /// When the last warning that the server keeps failing was logged.
    warned_at: Option<Instant>,
    /// Whether a warning has been logged that a recovery should follow.
    needs_recovery: bool,
    has_refusal: bool,
}

/// Tracks the one warning about a server that has never worked, which is for processes that exit
/// before [`MIN_FAILURE_TIME`]. Connecting counts as working, even if the server refuses all writes.
#[derive(Default)]
enum Startup {
    #[default]
    Connecting,
    /// The server has returned this error. It is not logged unless the locker connects, because
    /// the caller gets the error otherwise.
    Failed(Cause),
    /// The locker has connected, but the server has neither worked nor returned an error.
    Connected,
    Done,
}

/// What to tell the operator about a server. It is separate from the record, because the outcome of
/// a request may be recorded while a mutex is held, and a subscriber can block (P4).
#[must_use = "nothing is logged or counted until the report is sent"]
pub(in crate::backend) struct Report {
    server: Arc<str>,
    change: Change,
}

enum Change {
    FailedAtStartup(Cause),
    KeepsFailing {
        /// The cause and the length of the incident, if a warning is due.
        warning: Option<(Cause, Duration)>,
    },
    Recovered,
}

impl ServerHealth {
    /// Creates the record, and registers the server's series of the metric.
    pub(in crate::backend) fn new(server: Arc<str>) -> Self {
        metrics::register_server(&server);
        Self {
            server,
            state: Mutex::default(),
            refusal_warnings: Throttle::every(WARNING_INTERVAL)
                .with_max_subjects(MAX_REFUSAL_WARNINGS),
        }
    }

    /// Returns whether the request that finished last has failed.
    pub(in crate::backend) fn has_just_failed(&self) -> bool {
        self.state.lock().failing_since[Access::Read as usize].is_some()
    }

    /// Called when the locker tries to connect. An error from an earlier attempt may be outdated.
    pub(in crate::backend) fn on_locker_connecting(&self) {
        let mut state = self.state.lock();
        if let Startup::Failed(_) = state.startup {
            state.startup = Startup::Connecting;
        }
    }

    /// Called when the locker has connected, with or without this server.
    pub(in crate::backend) fn on_locker_connected(&self) -> Option<Report> {
        let mut state = self.state.lock();
        match &state.startup {
            Startup::Connecting => state.startup = Startup::Connected,
            Startup::Failed(cause) => {
                let cause = cause.clone();
                return Some(self.report(state.fail_at_startup(cause)));
            }
            Startup::Connected | Startup::Done => {}
        }
        None
    }

    pub(in crate::backend) fn on_success(&self, access: Access) -> Option<Report> {
        let mut state = self.state.lock();
        state.startup = Startup::Done;
        state.failing_since[..=access as usize].fill(None);
        if state.failing_since.iter().any(Option::is_some) {
            return None;
        }
        let logged = mem::take(&mut state.logged);
        logged
            .needs_recovery
            .then(|| self.report(Change::Recovered))
    }

    /// Records a failure that only the success of a request with at least this `access` disproves.
    pub(in crate::backend) fn on_failure(&self, access: Access, fault: &Fault) -> Option<Report> {
        let now = Instant::now();
        let mut state = self.state.lock();
        let mut lasted = Duration::ZERO;
        for since in &mut state.failing_since[..=access as usize] {
            lasted = lasted.max(now - *since.get_or_insert(now));
        }
        let change = if lasted >= MIN_FAILURE_TIME {
            state.keep_failing(&fault.cause, lasted, now)
        } else {
            state.note_startup_failure(fault)
        };
        change.map(|change| self.report(change))
    }

    /// Returns `true` if the caller should warn about a permanent error, which is the case once per
    /// incident. Call this before [`on_failure`](Self::on_failure).
    pub(in crate::backend) fn allows_refusal_warning(&self) -> bool {
        let mut state = self.state.lock();
        // That warning takes the place of the one at startup.
        state.startup = Startup::Done;
        let now = Instant::now();
        let is_due = !state.logged.has_refusal;
        let is_allowed = is_due && self.refusal_warnings.allows_at(now, now.into_std());
        state.logged.has_refusal |= is_allowed;
        is_allowed
    }

    fn report(&self, change: Change) -> Report {
        let server = Arc::clone(&self.server);
        Report { server, change }
    }
}

impl State {
    /// Returns `None` if there is neither a warning nor a metric to report.
    fn keep_failing(&mut self, cause: &Cause, lasted: Duration, now: Instant) -> Option<Change> {
        let warned_at = self.logged.warned_at;
        let is_due = warned_at.is_none_or(|at| now - at >= WARNING_INTERVAL);
        if is_due {
            self.startup = Startup::Done;
            self.logged.warned_at = Some(now);
            self.logged.needs_recovery = true;
        }
        let warning = is_due.then(|| (cause.clone(), lasted));
        (is_due || metrics::ENABLED).then_some(Change::KeepsFailing { warning })
    }

    fn note_startup_failure(&mut self, fault: &Fault) -> Option<Change> {
        // A single timeout may only mean that the server is far away, or that this host is busy.
        if fault.is_timeout() {
            return None;
        }
        match self.startup {
            Startup::Connecting => self.startup = Startup::Failed(fault.cause.clone()),
            Startup::Connected => return Some(self.fail_at_startup(fault.cause.clone())),
            Startup::Failed(_) | Startup::Done => {}
        }
        None
    }

    fn fail_at_startup(&mut self, cause: Cause) -> Change {
        self.startup = Startup::Done;
        self.logged.needs_recovery = true;
        Change::FailedAtStartup(cause)
    }
}

impl Report {
    /// Logs the event and updates the metric. Do not call this while holding a mutex.
    pub(in crate::backend) fn send(self) {
        let server = self.server;
        match self.change {
            Change::FailedAtStartup(cause) => event!(
                warn,
                "connected_without_server",
                %server,
                %cause,
                "connected without one of the listed servers"
            ),
            Change::KeepsFailing { warning } => {
                record(Measurement::ServerFailed(Arc::clone(&server)));
                let Some((cause, failing)) = warning else {
                    return;
                };
                event!(
                    warn,
                    "server_failing",
                    %server,
                    %cause,
                    ?failing,
                    "a quorum server or a sentinel keeps failing"
                );
            }
            Change::Recovered => event!(
                info,
                "server_recovered",
                %server,
                "a quorum server or a sentinel is working again"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use tokio::time::advance;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn health() -> ServerHealth {
        ServerHealth::new("server".into())
    }

    fn timeout() -> Fault {
        Fault::no_reply(&"server".into(), "no answer in time")
    }

    fn unreachable() -> Fault {
        let error = io::Error::from(io::ErrorKind::ConnectionRefused);
        Fault::temporary(&"server".into(), error)
    }

    fn out_of_memory() -> Fault {
        let error = redis::make_extension_error("OOM".to_owned(), None);
        Fault::temporary(&"server".into(), error)
    }

    /// Returns the name of the event that a report logs.
    fn event_of(report: Option<Report>) -> Option<&'static str> {
        match report?.change {
            Change::FailedAtStartup(_) => Some("connected_without_server"),
            Change::KeepsFailing { warning } => warning.map(|_| "server_failing"),
            Change::Recovered => Some("server_recovered"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_warning_comes_after_ten_seconds_and_then_once_a_minute() {
        let health = health();
        for _incident in 0..2 {
            let mut warned_at = Vec::new();
            for second in 0..140 {
                if event_of(health.on_failure(Access::Update, &timeout())).is_some() {
                    warned_at.push(second);
                }
                advance(SECOND).await;
            }
            assert_eq!(warned_at, [10, 70, 130]);
            let recovery = health.on_success(Access::Update);
            assert_eq!(event_of(recovery), Some("server_recovered"));
            assert_eq!(event_of(health.on_success(Access::Update)), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failures_with_a_success_in_between_are_not_reported() {
        let health = health();
        for _ in 0..5 {
            assert!(health.on_failure(Access::Read, &unreachable()).is_none());
            assert!(health.has_just_failed());
            assert!(health.on_success(Access::Read).is_none());
            assert!(!health.has_just_failed());
            advance(WARNING_INTERVAL).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_is_out_of_memory_only_recovers_when_it_creates_a_key() {
        let health = health();
        let mut events = Vec::new();
        for _ in 0..30 {
            let failure = health.on_failure(Access::Create, &out_of_memory());
            events.extend(event_of(failure));
            events.extend(event_of(health.on_success(Access::Update)));
            advance(SECOND).await;
        }
        events.extend(event_of(health.on_success(Access::Create)));
        assert_eq!(events, ["server_failing", "server_recovered"]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_refusal_of_a_vote_does_not_count_against_renewals() {
        let health = health();
        let _ = health.on_failure(Access::Create, &out_of_memory());
        let _ = health.on_success(Access::Update);
        advance(WARNING_INTERVAL).await;
        assert!(health.on_failure(Access::Update, &timeout()).is_none());
    }

    #[test]
    fn an_error_at_startup_is_reported_once_after_the_locker_has_connected() {
        let (early, late) = (health(), health());
        assert!(early.on_failure(Access::Read, &unreachable()).is_none());
        assert!(late.on_locker_connected().is_none());
        assert!(late.on_failure(Access::Read, &timeout()).is_none());
        for (health, report) in [
            (&early, early.on_locker_connected()),
            (&late, late.on_failure(Access::Read, &unreachable())),
        ] {
            assert_eq!(event_of(report), Some("connected_without_server"));
            assert!(health.on_locker_connected().is_none());
            assert!(health.on_failure(Access::Read, &unreachable()).is_none());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_is_reported_once_per_incident_and_does_not_flood_the_log() {
        let health = health();
        let mut warnings = Vec::new();
        for _incident in 0..5 {
            let refuse = |_: &u32| {
                let is_allowed = health.allows_refusal_warning();
                let _ = health.on_failure(Access::Create, &out_of_memory());
                is_allowed
            };
            warnings.push((0..10).filter(refuse).count());
            let _ = health.on_success(Access::Create);
            advance(SECOND).await;
        }
        assert_eq!(warnings, [1, 1, 1, 0, 0]);
    }
}
