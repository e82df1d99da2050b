//! Defines `RetryBudget`, which decides when to retry a failed request and when to give up.
//!
//! Two related limits are defined elsewhere. `timeout.rs` limits how long a single request may
//! take. `table/renewal_plan.rs` decides when the watchdog retries a renewal, which depends on the
//! lease.

use std::ops::Range;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::backend::{BackendFuture, InGrace};
use crate::error::Fault;
use crate::util::backoff::Backoff;

const ACQUIRE_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
const CALLER_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(100));
/// Also used for releases that failed on one server of a quorum.
pub(crate) const BACKGROUND_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(5), Duration::from_millis(500));
/// How long to keep retrying the release of a held lock when the server refuses it. The cause, such
/// as an outdated password, may be fixed soon.
const MAX_REFUSAL_RETRY_TIME: Duration = Duration::from_secs(3);
/// The minimum timeout for a request, even when the budget is almost used up.
const MIN_REQUEST_TIMEOUT: Duration = Duration::from_millis(100);
/// A task that runs more than this much behind schedule is assumed to have been paused, because it
/// was not polled, its runtime was blocked, or its process was stopped.
const PAUSE_TOLERANCE: Duration = Duration::from_millis(100);
/// The maximum extra time that a task gets for further requests if its limits expired during a
/// pause.
const MAX_TIME_AFTER_PAUSE: Duration = Duration::from_secs(1);

/// Decides when and for how long a call retries while the store is not replying.
///
/// Time spent in a `restart_grace` period does not count against the budget (P15). Neither does
/// time during which the task was paused (P13), provided that the caller reports each request with
/// [`begin_request`](Self::begin_request).
#[derive(Clone, Debug)]
pub(crate) struct RetryBudget {
    /// How long the store may go without replying.
    limit: Duration,
    /// The deadline for the whole call, regardless of what the store does.
    deadline: Option<Instant>,
    /// Until this time, a refusal is retried like any other fault.
    retries_refusals_until: Option<Instant>,
    backoff: Backoff,
    /// When the first unanswered request was sent, moved forward by any pauses since. `None` after
    /// a reply.
    silent_since: Option<Instant>,
    /// When the first request after the last reply failed.
    failing_since: Option<Instant>,
    /// Whether more than one request has failed since the last reply.
    has_retry_failed: bool,
    /// The send time and deadline of the request in flight.
    request: Option<Range<Instant>>,
    /// The latest time at which the next request will be sent, unless the task is paused.
    next_request_by: Option<Instant>,
    /// The budget does not run out before this time. Set by the first pause after a reply.
    extended_until: Option<Instant>,
}

// Creating a budget.
impl RetryBudget {
    /// Creates a budget for an acquire. `silent_since` is in the past if an earlier waiter was
    /// already getting no reply from the store.
    pub(crate) fn for_acquire(limit: Duration, silent_since: Instant) -> Self {
        Self::new(limit, ACQUIRE_BACKOFF, silent_since)
    }

    /// Creates a budget for a holder that is waiting for a renewal, release or transfer.
    pub(crate) fn for_caller(limit: Duration) -> Self {
        Self::new(limit, CALLER_BACKOFF, Instant::now())
    }

    /// Creates a budget for a background release.
    pub(crate) fn in_background(limit: Duration) -> Self {
        Self::new(limit, BACKGROUND_BACKOFF, Instant::now())
    }

    /// Adds a hard deadline, which applies even if the store replies in the meantime.
    pub(crate) fn with_deadline(mut self, end: Option<Instant>) -> Self {
        self.deadline = end;
        self
    }

    /// Keeps retrying for a while even if the request is refused. Used when releasing a held lock.
    pub(crate) fn retrying_refusals(mut self) -> Self {
        self.retries_refusals_until = Some(Instant::now() + MAX_REFUSAL_RETRY_TIME);
        self
    }

    fn new(limit: Duration, backoff: Backoff, silent_since: Instant) -> Self {
        Self {
            limit,
            deadline: None,
            retries_refusals_until: None,
            backoff,
            silent_since: Some(silent_since),
            failing_since: None,
            has_retry_failed: false,
            request: None,
            next_request_by: Some(silent_since + limit),
            extended_until: None,
        }
    }
}

// Spending a budget.
impl RetryBudget {
    /// Returns the timeout for a request that is sent now.
    pub(crate) fn request_timeout(&self, command_timeout: Duration) -> Duration {
        let left = self.end() - Instant::now();
        command_timeout.min(left.max(MIN_REQUEST_TIMEOUT))
    }

    /// Records that a request is being sent, and returns its timeout.
    pub(crate) fn begin_request(&mut self, command_timeout: Duration) -> Duration {
        self.end_request();
        if let Some(due) = self.next_request_by.take() {
            self.discount_pause(due..due);
        }
        let now = Instant::now();
        self.silent_since.get_or_insert(now);
        let timeout = self.request_timeout(command_timeout);
        self.request = Some(now..now + timeout);
        timeout
    }

    /// Resets the budget after the store has replied.
    pub(crate) fn reset(&mut self) {
        self.backoff.reset();
        self.silent_since = None;
        self.failing_since = None;
        self.has_retry_failed = false;
        self.request = None;
        self.next_request_by = self.deadline;
        self.extended_until = None;
    }

    /// Records that a request has failed, and returns the start of the current outage.
    pub(crate) fn on_fault(&mut self) -> Instant {
        self.end_request();
        *self.silent_since.get_or_insert_with(Instant::now)
    }

    /// Returns when to retry after a fault, or `None` if it is time to give up.
    pub(crate) fn next_try(&mut self, fault: &Fault) -> Option<Instant> {
        let now = Instant::now();
        if let Some(grace) = InGrace::of(fault) {
            // The server is up and only waiting out `restart_grace`, so this is not an outage
            // (P15).
            self.reset();
            return match self.deadline {
                Some(end) => (now < end).then(|| end.min(grace.retry_at)),
                None => Some(grace.retry_at),
            };
        }
        self.on_fault();
        let end = self.end();
        let retries_refusals = self.retries_refusals_until.is_some_and(|until| now < until);
        if now >= end || (fault.permanent && !retries_refusals) {
            return None;
        }
        self.has_retry_failed = self.failing_since.is_some();
        self.failing_since.get_or_insert(now);
        self.next_request_by = Some(end.min(now + self.backoff.next()));
        self.next_request_by
    }

    /// Returns how long requests have been failing, or `None` if none has failed since the last
    /// reply.
    pub(crate) fn failing_for(&self) -> Option<Duration> {
        self.failing_since.map(|since| since.elapsed())
    }

    /// Returns whether requests are failing for longer than it takes to replace a broken
    /// connection.
    pub(crate) fn is_in_outage(&self, command_timeout: Duration) -> bool {
        let is_silent = |since: Instant| since.elapsed() >= command_timeout;
        self.failing_since.is_some()
            && (self.has_retry_failed || self.silent_since.is_some_and(is_silent))
    }

    /// Retries a request that failed with `fault`, until it gets a reply or it is time to give up.
    /// `context` holds the data that the request borrows.
    pub(crate) async fn retry_request<C, T>(
        mut self,
        mut fault: Fault,
        context: &mut C,
        request: impl for<'a> Fn(&'a mut C) -> BackendFuture<'a, T>,
    ) -> Result<T, Fault> {
        while let Some(retry_at) = self.next_try(&fault) {
            sleep_until(retry_at).await;
            match request(context).await {
                Ok(reply) => return Ok(reply),
                Err(again) => fault = again,
            }
        }
        Err(fault)
    }

    fn end_request(&mut self) {
        if let Some(request) = self.request.take() {
            self.discount_pause(request);
        }
    }

    /// If a step finished later than planned, excludes that pause from the length of the outage.
    ///
    /// The pause itself may be what made the request fail, so the first pause excludes the whole
    /// step and leaves time for another request. Later pauses only exclude the delay, which ensures
    /// that the budget runs out even if the task is always late.
    fn discount_pause(&mut self, planned: Range<Instant>) {
        let now = Instant::now();
        let pause = now - planned.end;
        if pause <= PAUSE_TOLERANCE {
            return;
        }
        let mut not_counted = pause;
        if self.extended_until.is_none() {
            not_counted = now - planned.start;
            self.extended_until = Some(now + pause.min(MAX_TIME_AFTER_PAUSE));
        }
        if let Some(since) = &mut self.silent_since {
            *since += not_counted;
        }
    }

    fn end(&self) -> Instant {
        let mut end = self.silent_since.unwrap_or_else(Instant::now) + self.limit;
        if let Some(deadline) = self.deadline {
            end = end.min(deadline);
        }
        self.extended_until.map_or(end, |until| end.max(until))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fault() -> Fault {
        Fault::no_reply(&"server".into(), "nothing")
    }

    #[tokio::test(start_paused = true)]
    async fn budget_expires_after_the_limit_without_a_reply() {
        let second = Duration::from_secs(1);
        let mut budget = RetryBudget::for_caller(second);
        assert!(budget.next_try(&fault()).is_some());
        tokio::time::advance(second / 2).await;
        budget.reset();
        budget.begin_request(second);
        tokio::time::advance(second * 3 / 4).await;
        assert!(
            budget.next_try(&fault()).is_some(),
            "the limit should count from the last reply"
        );
        tokio::time::advance(second / 4).await;
        assert!(budget.next_try(&fault()).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn budget_expires_at_the_callers_deadline() {
        let second = Duration::from_secs(1);
        let end = Instant::now() + second;
        let mut budget = RetryBudget::for_caller(10 * second).with_deadline(Some(end));
        assert_eq!(budget.request_timeout(10 * second), second);
        tokio::time::advance(second).await;
        assert_eq!(budget.request_timeout(10 * second), MIN_REQUEST_TIMEOUT);
        assert!(budget.next_try(&fault()).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn p13_task_pauses_do_not_count_against_the_budget() {
        let second = Duration::from_secs(1);
        let hour = 3600 * second;
        let mut budget = RetryBudget::for_caller(10 * second);
        budget.reset();
        tokio::time::advance(hour).await;
        assert_eq!(
            budget.begin_request(hour),
            10 * second,
            "a pause after a reply must not use up the budget"
        );
        tokio::time::advance(hour).await;
        let retry_at = budget
            .next_try(&fault())
            .expect("a pause during a request must not use up the budget");
        tokio::time::advance(retry_at + hour - Instant::now()).await;
        assert!(
            budget.begin_request(hour) > 9 * second,
            "a pause before a retry must not use up the budget"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn p13_a_pause_past_the_callers_limit_is_followed_by_another_request() {
        let second = Duration::from_secs(1);
        let end = Instant::now() + second;
        let mut budget = RetryBudget::for_caller(10 * second).with_deadline(Some(end));
        budget.begin_request(second);
        tokio::time::advance(60 * second).await;
        assert!(budget.next_try(&fault()).is_some());
        assert_eq!(budget.begin_request(second), MAX_TIME_AFTER_PAUSE);
        tokio::time::advance(60 * second).await;
        assert!(
            budget.next_try(&fault()).is_none(),
            "only one extra request is allowed after the caller's limit"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn p13_budget_expires_even_if_the_task_is_always_late() {
        let second = Duration::from_secs(1);
        let mut budget = RetryBudget::for_caller(10 * second);
        for _ in 0..20 {
            budget.begin_request(second);
            tokio::time::advance(60 * second).await;
            if budget.next_try(&fault()).is_none() {
                return;
            }
        }
        panic!("the budget should expire within 20 tries");
    }

    #[tokio::test(start_paused = true)]
    async fn a_permanent_error_is_not_retried() {
        let mut budget = RetryBudget::for_caller(Duration::from_secs(1));
        let refusal = Fault {
            permanent: true,
            ..fault()
        };
        assert!(budget.next_try(&refusal).is_none());
    }
}
