//! Awaits the replies over a connection, and tracks whether the connection is still usable.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use redis::{RedisError, RedisResult, Value};
use tokio::sync::SetOnce;
use tokio::time::Instant;

use crate::backend::redis::connection::error_class::{
    ErrorClass, fault_of, is_login_refused, lacks_permission, lacks_replicas,
};
use crate::backend::redis::connection::failure::Failure;
use crate::backend::redis::connection::login::Login;
use crate::backend::timeout::sleep_past_pauses;
use crate::config::tls;
use crate::error::Fault;
use crate::telemetry::events::{emit_debug, event};

/// How many requests may time out in a row, without any reply in between, before the connection is
/// considered dead.
const MAX_TIMEOUTS_IN_A_ROW: u64 = 2;
/// The minimum timeout of a request follows the round trip, up to this limit.
const MIN_TIMEOUT_CAP: Duration = Duration::from_millis(500);
/// How long a request over an abandoned connection may take: long enough to send a clean-up, the
/// only request that is still allowed there (C5).
const ABANDONED_TIMEOUT: Duration = Duration::from_millis(20);
/// A server counts as working through a backlog while its replies are no further apart than this, or
/// than the minimum timeout of the connection.
const MAX_REPLY_GAP: Duration = Duration::from_millis(100);
/// How long past its deadline a request waits behind a backlog.
const MAX_BACKLOG_WAIT: Duration = Duration::from_secs(5);
/// A connection without a request for this long may have been dropped in silence (C8).
pub(crate) const MAX_IDLE: Duration = Duration::from_secs(1);

/// What is known about one connection. It is shared with the tasks that receive replies and pushes.
#[derive(Default)]
pub(crate) struct Health {
    /// The name of the server in messages.
    pub(crate) server: Arc<str>,
    /// The number of the connection.
    pub(super) number: u64,
    pub(crate) login: Login,
    /// The first fault that broke the connection.
    broken_by: OnceLock<Fault>,
    /// Whether the opening was completed.
    is_opened: AtomicBool,
    /// Whether the end of the connection was reported.
    is_close_reported: AtomicBool,
    /// Whether a ping is in flight to find out if the connection is alive.
    pub(super) is_probed: AtomicBool,
    /// Set once replies may belong to other requests, to the reason.
    out_of_step: OnceLock<&'static str>,
    /// Set once a message of the connection's channel has arrived as a push.
    pub(crate) first_message: SetOnce<()>,
    /// Whether the master was found without replicas. The replicas may follow a new master by now (C7).
    may_be_deposed: AtomicBool,
    /// Whether the user lacks a permission, and the provider of credentials may name another by now.
    has_outdated_login: AtomicBool,
    outcomes: Mutex<Outcomes>,
    /// Set once the requests in flight are given up, to the reason (C5, C8).
    abandoned: SetOnce<&'static str>,
}

/// What became of the requests.
#[derive(Clone, Copy, Default)]
struct Outcomes {
    /// The number of replies and counted timeouts.
    count: u64,
    /// The number of timeouts since the last reply.
    timeouts_in_a_row: u64,
    last_reply: Option<Instant>,
    /// When the last reply came, unless a request has followed. By the wall clock, which also counts the
    /// time for which the machine was suspended.
    idle_since: Option<SystemTime>,
    /// Whether the first reply after an idle time is late (C8).
    is_overdue: bool,
    /// How long the last reply took.
    round_trip: Duration,
    /// Until when a `WAIT` may block the connection, while one is in flight.
    blocked_until: Option<Instant>,
}

impl Outcomes {
    /// The shortest timeout of a request: twice the last round trip.
    fn min_timeout(&self) -> Duration {
        (2 * self.round_trip).min(MIN_TIMEOUT_CAP)
    }
}

/// What was known of the connection when a request was sent.
#[derive(Clone, Copy)]
pub(super) struct Snapshot {
    /// [`Outcomes::count`] at that time.
    count: u64,
    earliest_deadline: Instant,
}

impl Snapshot {
    /// Postpones a deadline that is too close for the link. Otherwise no request with a short timeout
    /// would succeed over a slow link, and the connection would count as dead.
    pub(super) fn extend_deadline(self, deadline: Instant) -> Instant {
        deadline.max(self.earliest_deadline)
    }
}

impl Health {
    /// The health of a new connection.
    pub(crate) fn new(server: Arc<str>, number: u64, login: Login) -> Self {
        Self {
            server,
            number,
            login,
            ..Self::default()
        }
    }

    /// Awaits the reply to a request until its deadline, or until the connection is abandoned (C5).
    /// `before` was taken when the request was sent.
    pub(super) async fn reply(
        &self,
        request: impl Future<Output = RedisResult<Value>>,
        before: Snapshot,
        mut deadline: Instant,
    ) -> Result<Value, Failure> {
        let sent = Instant::now();
        let was_abandoned = self.abandoned.initialized();
        if was_abandoned {
            deadline = deadline.min(sent + ABANDONED_TIMEOUT);
        }
        let outcome = tokio::select! {
            biased;
            reply = request => self.classify(reply, sent),
            () = self.timed_out(sent, deadline) => Err(self.give_up(before).into()),
            _ = self.abandoned.wait(), if !was_abandoned => Err(self.give_up(before).into()),
        };
        if self.is_broken() {
            self.report_closed();
        }
        outcome
    }

    /// Waits until a request with this deadline has timed out through no fault of this process (P13).
    ///
    /// Replies come in the order of the requests. While replies keep coming, the server is well, and
    /// the request only waits behind others of ours. This happens when thousands of callers make their
    /// last attempt at once.
    pub(super) async fn timed_out(&self, sent: Instant, deadline: Instant) {
        let mut wake_at = deadline;
        loop {
            sleep_past_pauses(wake_at).await;
            let outcomes = *self.outcomes.lock();
            let Some(last_reply) = outcomes.last_reply else {
                return;
            };
            let next_reply_by = last_reply + outcomes.min_timeout().max(MAX_REPLY_GAP);
            wake_at = next_reply_by.min(deadline + MAX_BACKLOG_WAIT);
            if last_reply <= sent || wake_at <= Instant::now() {
                return;
            }
        }
    }

    /// Records that a request is given up without a reply, and returns its fault. `before` was taken
    /// when the request was sent.
    pub(super) fn give_up(&self, before: Snapshot) -> Fault {
        if let Some(why) = self.out_of_step.get() {
            return self.no_reply(why);
        }
        if let Some(why) = self.abandoned.get() {
            return self.no_reply(why);
        }
        self.on_timeout(before);
        self.no_reply("no answer in time")
    }

    /// The fault of a request without a usable reply.
    pub(super) fn no_reply(&self, why: &'static str) -> Fault {
        Fault::no_reply(&self.server, why)
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.broken_by.get().is_some()
    }

    /// The first fault that broke the connection.
    pub(crate) fn broken_by(&self) -> Option<&Fault> {
        self.broken_by.get()
    }

    /// Whether the last requests timed out.
    pub(crate) fn is_silent(&self) -> bool {
        self.outcomes.lock().timeouts_in_a_row > 0
    }

    /// Whether the connection has had no request for [`MAX_IDLE`].
    pub(crate) fn is_idle_for_long(&self) -> bool {
        let idle_since = self.outcomes.lock().idle_since;
        idle_since.is_some_and(|since| !since.elapsed().is_ok_and(|idle| idle < MAX_IDLE))
    }

    /// Marks the connection as overdue until its next reply, if it is no longer idle and no reply has come
    /// after `sent`. A caller may have sent nothing, as in a restart grace.
    pub(crate) fn expect_reply_after(&self, sent: Instant) {
        let mut outcomes = self.outcomes.lock();
        let has_no_reply = outcomes.last_reply.is_none_or(|last| last < sent);
        outcomes.is_overdue = outcomes.idle_since.is_none() && has_no_reply;
    }

    pub(crate) fn is_overdue(&self) -> bool {
        self.outcomes.lock().is_overdue
    }

    /// How long the last reply took.
    pub(crate) fn round_trip(&self) -> Duration {
        self.outcomes.lock().round_trip
    }

    /// Records that a request is sent now.
    pub(super) fn snapshot(&self) -> Snapshot {
        let now = Instant::now();
        let mut outcomes = self.outcomes.lock();
        outcomes.idle_since = None;
        let served_from = outcomes.blocked_until.map_or(now, |until| until.max(now));
        Snapshot {
            count: outcomes.count,
            earliest_deadline: served_from + outcomes.min_timeout(),
        }
    }

    pub(crate) fn last_reply(&self) -> Option<Instant> {
        self.outcomes.lock().last_reply
    }

    /// Records that the server may not serve further requests before `until`, or before the returned
    /// guard is dropped.
    pub(super) fn block_until(&self, until: Instant) -> impl Drop + Send {
        self.outcomes.lock().blocked_until = Some(until);
        scopeguard::guard(self, |health| health.outcomes.lock().blocked_until = None)
    }

    pub(super) fn was_opened(&self) -> bool {
        self.is_opened.load(Ordering::Acquire)
    }

    pub(crate) fn set_opened(&self) {
        self.is_opened.store(true, Ordering::Release);
    }

    /// Marks the connection as unusable, so that the next request opens another.
    pub(crate) fn set_broken(&self, why: &'static str) {
        let cause = io::Error::new(io::ErrorKind::ConnectionAborted, why);
        self.set_broken_by(Fault::temporary(&self.server, cause));
    }

    pub(crate) fn may_be_deposed(&self) -> bool {
        self.may_be_deposed.load(Ordering::Relaxed)
    }

    pub(crate) fn set_may_be_deposed(&self, may_be_deposed: bool) {
        self.may_be_deposed.store(may_be_deposed, Ordering::Relaxed);
    }

    /// Marks the connection as unusable, and ends the requests in flight (C5, C8).
    pub(crate) fn set_abandoned(&self, why: &'static str) {
        self.set_broken(why);
        let _ = self.abandoned.set(why);
    }

    /// Records that redis-rs has taken something else for the reply to a request. From now on, each
    /// request may get the reply to another, so no reply counts.
    pub(crate) fn set_out_of_step(&self, why: &'static str) {
        let _ = self.out_of_step.set(why);
        self.set_broken(why);
    }

    pub(crate) fn report_opened(&self) {
        let server = Arc::clone(&self.server);
        let connection = self.number;
        emit_debug(move || {
            event!(
                debug,
                "connection_opened",
                %server,
                connection,
                "a connection to redis was opened"
            );
        });
    }

    /// Reports the end of the connection, unless it was never opened or its end was reported before.
    pub(super) fn report_closed(&self) {
        drop(self.report_closed_on_drop());
    }

    /// Like [`report_closed`](Self::report_closed), but only when the returned guard is dropped. Returns
    /// `None` if there is nothing to report.
    pub(super) fn report_closed_on_drop(&self) -> Option<impl Drop + Send + use<>> {
        if !self.was_opened() || self.is_close_reported.swap(true, Ordering::AcqRel) {
            return None;
        }
        let server = Arc::clone(&self.server);
        let connection = self.number;
        // `None` if the connection is merely no longer needed.
        let cause = self.broken_by().map(|fault| fault.cause.clone());
        Some(scopeguard::guard(cause, move |cause| {
            let cause = cause.as_deref().map(ToString::to_string);
            emit_debug(move || {
                event!(
                    debug,
                    "connection_closed",
                    %server,
                    connection,
                    cause,
                    "a connection to redis was closed"
                );
            });
        }))
    }

    /// Classifies what redis-rs returned for a request, and updates the health by it.
    fn classify(&self, reply: RedisResult<Value>, sent: Instant) -> Result<Value, Failure> {
        if let Some(why) = self.out_of_step.get() {
            return Err(self.no_reply(why).into());
        }
        match reply {
            Ok(Value::ServerError(error)) => Err(self.on_error(error.into(), sent)),
            Ok(value) => {
                self.on_reply(sent);
                Ok(value)
            }
            Err(error) => Err(self.on_error(error, sent)),
        }
    }

    /// Classifies an error, and updates the health by it.
    fn on_error(&self, error: RedisError, sent: Instant) -> Failure {
        let class = ErrorClass::on_request(&error);
        // With TLS 1.3, the server checks our certificate after the connection is open.
        let is_permanent = class == ErrorClass::Permanent || tls::is_refusal(&error);
        let fault = fault_of(is_permanent, &self.server, error);
        if self.was_opened() && is_login_refused(&fault) {
            return Failure::Fault(self.on_lost_login(fault));
        }
        if lacks_replicas(&fault) {
            self.set_may_be_deposed(true);
        }
        match class {
            ErrorClass::Reopen => self.set_broken_by(fault.clone()),
            ErrorClass::Permanent | ErrorClass::Retry => self.on_reply(sent),
        }
        Failure::classify(fault)
    }

    /// Asks for another connection if the fault is a missing permission, which the provider's next
    /// credentials may have. Returns whether it does. This connection serves until there is another,
    /// because the provider may be down.
    pub(crate) fn set_outdated_by(&self, fault: &Fault) -> bool {
        let is_outdated = lacks_permission(fault) && self.login.may_be_outdated();
        self.has_outdated_login
            .fetch_or(is_outdated, Ordering::Relaxed);
        is_outdated
    }

    pub(crate) fn has_outdated_login(&self) -> bool {
        self.has_outdated_login.load(Ordering::Relaxed)
    }

    /// Marks the connection as broken, because only a new connection asks for the credentials again.
    /// Returns the fault of the request.
    fn on_lost_login(&self, fault: Fault) -> Fault {
        // Not permanent, so that the next request waits for the next opening (C3).
        self.set_broken_by(Fault {
            permanent: false,
            ..fault.clone()
        });
        Fault {
            permanent: self.login.on_refusal(),
            ..fault
        }
    }

    fn on_reply(&self, sent: Instant) {
        let now = Instant::now();
        let mut outcomes = self.outcomes.lock();
        outcomes.count += 1;
        outcomes.timeouts_in_a_row = 0;
        outcomes.last_reply = Some(now);
        outcomes.idle_since = Some(SystemTime::now());
        outcomes.is_overdue = false;
        outcomes.round_trip = now - sent;
    }

    /// Counts a timeout. `before` was taken when the request was sent.
    fn on_timeout(&self, before: Snapshot) {
        let mut outcomes = self.outcomes.lock();
        // If the server has replied to any request since, it is slow, but reachable. And of several
        // requests that were sent together, only the first counts.
        if outcomes.count != before.count {
            return;
        }
        outcomes.count += 1;
        outcomes.timeouts_in_a_row += 1;
        if outcomes.timeouts_in_a_row >= MAX_TIMEOUTS_IN_A_ROW {
            self.set_broken("no answer in time, several times in a row");
        }
    }

    fn set_broken_by(&self, fault: Fault) {
        let _ = self.broken_by.set(fault);
    }
}

/// Reports that a connection could not be opened.
pub(crate) fn report_not_opened(fault: Fault) {
    emit_debug(move || {
        event!(
            debug,
            "connection_failed",
            server = %fault.server,
            cause = %fault.cause,
            "a connection to redis could not be opened"
        );
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_after_silence_is_the_end() {
        let health = Health::default();
        let first = health.snapshot();
        health.on_timeout(first);
        let second = health.snapshot();
        assert!(!health.is_broken());
        health.on_timeout(second);
        assert!(health.is_broken());
    }

    #[test]
    fn requests_that_were_sent_together_count_once() {
        let health = Health::default();
        let seen = health.snapshot();
        for _ in 0..1000 {
            health.on_timeout(seen);
        }
        assert!(!health.is_broken());
    }

    #[test]
    fn a_server_that_replies_to_something_is_slow_not_gone() {
        let health = Health::default();
        for _ in 0..10 {
            let seen = health.snapshot();
            health.on_reply(Instant::now());
            health.on_timeout(seen);
        }
        assert!(!health.is_broken());
    }

    #[test]
    fn a_reply_ends_the_silence() {
        let health = Health::default();
        for _ in 0..10 {
            health.on_timeout(health.snapshot());
            assert!(health.is_silent());
            health.on_reply(Instant::now());
            assert!(!health.is_silent());
        }
        assert!(!health.is_broken());
    }

    const TIMEOUT: Duration = Duration::from_millis(100);

    /// How long a request without a reply takes while other replies keep coming for `backlog`.
    async fn time_to_fail_behind(backlog: Duration) -> Duration {
        let health = Health::default();
        let sent = Instant::now();
        let replies = async {
            while sent.elapsed() < backlog {
                tokio::time::sleep(MAX_REPLY_GAP / 2).await;
                health.on_reply(Instant::now());
            }
        };
        let request = async {
            let reply = health.reply(std::future::pending(), health.snapshot(), sent + TIMEOUT);
            assert!(reply.await.is_err());
            sent.elapsed()
        };
        tokio::join!(replies, request).1
    }

    #[tokio::test(start_paused = true)]
    async fn p13_a_request_waits_behind_a_backlog_but_not_for_ever() {
        let second = Duration::from_secs(1);
        assert_eq!(time_to_fail_behind(Duration::ZERO).await, TIMEOUT);
        assert_eq!(time_to_fail_behind(second).await, second + MAX_REPLY_GAP);
        let longest = TIMEOUT + MAX_BACKLOG_WAIT;
        assert_eq!(time_to_fail_behind(60 * second).await, longest);
    }
}
