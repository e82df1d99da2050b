//! The time limits of an acquisition: `Wait` while others hold the lock, and `RetryBudget` while
//! the server does not reply.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::backend::InGrace;
use crate::error::{Error, Fault};
use crate::util::backoff::Backoff;
use crate::watchdog::report_outage;

const FIRST_RETRY: Duration = Duration::from_millis(10);
const MAX_RETRY: Duration = Duration::from_millis(500);
/// A request gets at least this long, even at the end of the wait.
const MIN_REQUEST_TIMEOUT: Duration = Duration::from_millis(100);
/// A task that is later than this was not running: it was not polled, its runtime was blocked, or its
/// process was stopped.
const PAUSE_TOLERANCE: Duration = Duration::from_millis(100);
/// The most time that a task gets for further requests after a pause, if its limits have passed.
const MAX_GRACE: Duration = Duration::from_secs(1);

/// How long to wait while others hold the lock.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Wait {
    None,
    /// Like `None`, but another call of this process that asks for the lock makes it "taken" only if the
    /// store replies (P13).
    Zero,
    Until(Instant),
    Unbounded,
    /// Unbounded, on the watchdog's thread, where the requests are paced (D4).
    Campaign,
}

impl Wait {
    /// When to stop waiting, for a holder and for a server that does not reply. An attempt that does not
    /// wait for a holder still waits for the server, until `outage_limit` is reached.
    pub(super) fn end(self) -> Option<Instant> {
        match self {
            Self::Until(end) => Some(end),
            Self::None | Self::Zero | Self::Unbounded | Self::Campaign => None,
        }
    }

    /// Whether the next attempt is the last one, if others hold the lock.
    pub(super) fn is_over(self) -> bool {
        match self {
            Self::None | Self::Zero => true,
            Self::Until(end) => end <= Instant::now(),
            Self::Unbounded | Self::Campaign => false,
        }
    }
}

/// How long, and when, an acquisition retries. The budget begins anew with each reply. Pauses of
/// the task itself do not count (P13).
#[derive(Clone, Debug)]
pub(crate) struct RetryBudget {
    outage_limit: Duration,
    /// How long the caller waits, which limits the retries, too.
    pub(super) wait: Wait,
    /// When the first request without a reply was sent, plus the pauses since. `None` after a reply.
    silent_since: Option<Instant>,
    /// When the first request after the last reply failed.
    failing_since: Option<Instant>,
    retry: Backoff,
    /// When the request in flight was sent, and its deadline.
    request: Option<Range<Instant>>,
    /// When the next request is sent at the latest, unless the task is paused.
    next_request_by: Option<Instant>,
    /// Set by the first pause after a reply: the budget does not end before this.
    grace_until: Option<Instant>,
}

impl RetryBudget {
    /// Creates a budget for a server that has been silent since `since`. That is in the past if the
    /// server did not reply to an earlier waiter.
    pub(crate) fn new(outage_limit: Duration, wait: Wait, since: Instant) -> Self {
        Self {
            outage_limit,
            wait,
            silent_since: Some(since),
            failing_since: None,
            retry: Backoff::new(FIRST_RETRY, MAX_RETRY),
            request: None,
            next_request_by: Some(since + outage_limit),
            grace_until: None,
        }
    }

    /// Begins the budget anew, after a reply of the server.
    pub(crate) fn reset(&mut self) {
        *self = Self {
            silent_since: None,
            next_request_by: self.wait.end(),
            ..Self::new(self.outage_limit, self.wait, Instant::now())
        };
    }

    /// Returns how long a request that is sent now may take.
    pub(crate) fn bound(&self, command_timeout: Duration) -> Duration {
        let left = self.end() - Instant::now();
        command_timeout.min(left.max(MIN_REQUEST_TIMEOUT))
    }

    /// Records that a request is sent now, and returns how long it may take.
    pub(crate) fn begin_request(&mut self, command_timeout: Duration) -> Duration {
        self.end_request();
        if let Some(due) = self.next_request_by.take() {
            self.discount_pause(due..due);
        }
        let now = Instant::now();
        self.silent_since.get_or_insert(now);
        let timeout = self.bound(command_timeout);
        self.request = Some(now..now + timeout);
        timeout
    }

    /// Records that a request has failed. Returns since when the server counts as silent.
    pub(crate) fn on_fault(&mut self) -> Instant {
        self.end_request();
        *self.silent_since.get_or_insert_with(Instant::now)
    }

    /// Returns when to retry after a fault, or an error about `key` if it is time to give up.
    pub(crate) fn next_try(&mut self, fault: Fault, key: &Arc<str>) -> Result<Instant, Error> {
        if let Some(grace) = InGrace::of(&fault) {
            // The server is up, so there is no outage, and only the caller's wait is a limit (P15).
            self.reset();
            if self.wait.is_over() {
                return Err(fault.into_error(Some(key)));
            }
            let wait_end = self.wait.end();
            return Ok(wait_end.map_or(grace.retry_at, |end| end.min(grace.retry_at)));
        }
        self.on_fault();
        let now = Instant::now();
        let end = self.end();
        if fault.permanent || now >= end {
            return Err(fault.into_error(Some(key)));
        }
        report_outage(&fault, now - *self.failing_since.get_or_insert(now));
        let retry_at = (now + self.retry.next()).min(end);
        self.next_request_by = Some(retry_at);
        Ok(retry_at)
    }

    fn end_request(&mut self) {
        if let Some(request) = self.request.take() {
            self.discount_pause(request);
        }
    }

    /// Takes a pause out of the outage, if a step ends later than it was planned to.
    ///
    /// After the first pause, the whole step does not count, since the pause may be why it failed, and
    /// there is time for another request. Of later steps the planned time counts, so that the budget
    /// ends even for a task that is always late.
    fn discount_pause(&mut self, planned: Range<Instant>) {
        let now = Instant::now();
        let pause = now - planned.end;
        if pause <= PAUSE_TOLERANCE {
            return;
        }
        let mut not_counted = pause;
        if self.grace_until.is_none() {
            not_counted = now - planned.start;
            self.grace_until = Some(now + pause.min(MAX_GRACE));
        }
        if let Some(since) = &mut self.silent_since {
            *since += not_counted;
        }
    }

    fn end(&self) -> Instant {
        let mut end = self.silent_since.unwrap_or_else(Instant::now) + self.outage_limit;
        if let Some(wait_end) = self.wait.end() {
            end = end.min(wait_end);
        }
        self.grace_until.map_or(end, |grace| end.max(grace))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> Arc<str> {
        "k".into()
    }

    fn fault() -> Fault {
        Fault::no_answer(&"server".into(), "nothing")
    }

    #[tokio::test(start_paused = true)]
    async fn it_ends_when_the_time_without_an_answer_is_over() {
        let second = Duration::from_secs(1);
        let mut budget = RetryBudget::new(second, Wait::Unbounded, Instant::now());
        assert!(budget.next_try(fault(), &key()).is_ok());
        tokio::time::advance(second / 2).await;
        budget.reset();
        budget.begin_request(second);
        tokio::time::advance(second * 3 / 4).await;
        assert!(
            budget.next_try(fault(), &key()).is_ok(),
            "counted from the answer"
        );
        tokio::time::advance(second / 4).await;
        assert!(budget.next_try(fault(), &key()).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn it_ends_when_the_caller_stops_waiting() {
        let second = Duration::from_secs(1);
        let wait = Wait::Until(Instant::now() + second);
        let mut budget = RetryBudget::new(10 * second, wait, Instant::now());
        assert_eq!(budget.bound(10 * second), second);
        tokio::time::advance(second).await;
        assert_eq!(budget.bound(10 * second), MIN_REQUEST_TIMEOUT);
        assert!(budget.next_try(fault(), &key()).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn p13_pauses_of_the_task_do_not_count() {
        let second = Duration::from_secs(1);
        let hour = 3600 * second;
        let mut budget = RetryBudget::new(10 * second, Wait::Unbounded, Instant::now());
        budget.reset();
        tokio::time::advance(hour).await;
        assert_eq!(budget.begin_request(hour), 10 * second, "after a reply");
        tokio::time::advance(hour).await;
        let retry_at = budget.next_try(fault(), &key()).expect("during a request");
        tokio::time::advance(retry_at + hour - Instant::now()).await;
        assert!(budget.begin_request(hour) > 9 * second, "before a retry");
    }

    #[tokio::test(start_paused = true)]
    async fn p13_a_pause_past_the_callers_limit_is_followed_by_another_request() {
        let second = Duration::from_secs(1);
        let wait = Wait::Until(Instant::now() + second);
        let mut budget = RetryBudget::new(10 * second, wait, Instant::now());
        budget.begin_request(second);
        tokio::time::advance(60 * second).await;
        assert!(budget.next_try(fault(), &key()).is_ok());
        assert_eq!(budget.begin_request(second), MAX_GRACE);
        tokio::time::advance(60 * second).await;
        assert!(budget.next_try(fault(), &key()).is_err(), "only once");
    }

    #[tokio::test(start_paused = true)]
    async fn p13_it_ends_for_a_task_that_is_always_late() {
        let second = Duration::from_secs(1);
        let mut budget = RetryBudget::new(10 * second, Wait::Unbounded, Instant::now());
        for _ in 0..20 {
            budget.begin_request(second);
            tokio::time::advance(60 * second).await;
            if budget.next_try(fault(), &key()).is_err() {
                return;
            }
        }
        panic!("it never ends");
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_for_good_ends_it_at_once() {
        let mut budget = RetryBudget::new(Duration::from_secs(1), Wait::Unbounded, Instant::now());
        let refusal = Fault {
            permanent: true,
            ..fault()
        };
        assert!(budget.next_try(refusal, &key()).is_err());
    }
}
