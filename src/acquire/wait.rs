//! Defines `Wait`, which controls how long an acquire waits for a held lock, and how long it
//! retries.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::backend::retry::RetryBudget;
use crate::backend::{Access, InGrace};
use crate::engine::LockerCore;
use crate::error::{Error, Fault};
use crate::telemetry::metrics::measurement::{Measurement, Problem};
use crate::telemetry::metrics::record;

/// After this long, an outage is counted in the metrics even if the call keeps retrying. A campaign
/// never gives up, so it would otherwise not be counted at all.
const COUNT_OUTAGE_AFTER: Duration = Duration::from_secs(10);
/// A time limit below this may expire before the waiters on a quorum have resolved a split vote.
const SHORT_LIMIT: Duration = Duration::from_secs(2);

/// How long to wait while others hold the lock.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Wait {
    /// Makes one attempt. Immediately reports the lock as taken if another call in this process is
    /// already asking for it.
    TryOnce,
    /// Makes one attempt. Only reports the lock as taken if the store is known to be up (P13).
    TryOnceChecked,
    Until(Instant),
    Unbounded,
    /// Like `Unbounded`, but runs on the watchdog's thread, where requests are throttled (D4).
    Campaign,
}

impl Wait {
    /// Returns the deadline for waiting, whether for a holder or for an unresponsive server. A call
    /// that does not wait for a holder has no deadline, and waits for the server until
    /// `outage_limit` is reached.
    pub(super) fn end(self) -> Option<Instant> {
        match self {
            Self::Until(end) => Some(end),
            Self::TryOnce | Self::TryOnceChecked | Self::Unbounded | Self::Campaign => None,
        }
    }

    /// Returns whether the call should give up if the next attempt finds the lock taken.
    pub(super) fn is_over(self) -> bool {
        match self {
            Self::TryOnce | Self::TryOnceChecked => true,
            Self::Until(end) => end <= Instant::now(),
            Self::Unbounded | Self::Campaign => false,
        }
    }

    /// Returns whether the caller set a time limit and it has expired.
    pub(super) fn is_past_limit(self) -> bool {
        self.end().is_some() && self.is_over()
    }

    /// Returns whether the call may give up before a quorum's queue could nominate it. Only such
    /// a call gets a rank, which tells its rivals that it yields to earlier calls.
    pub(super) fn ends_soon(self) -> bool {
        match self {
            Self::TryOnce | Self::TryOnceChecked => true,
            Self::Until(end) => end < Instant::now() + SHORT_LIMIT,
            Self::Unbounded | Self::Campaign => false,
        }
    }

    /// Returns the retry budget for an acquire whose store has not replied since `silent_since`.
    pub(super) fn retry_budget(self, outage_limit: Duration, silent_since: Instant) -> RetryBudget {
        RetryBudget::for_acquire(outage_limit, silent_since).with_deadline(self.end())
    }

    /// Returns when to retry after a fault, or an error about `key` if it is time to give up.
    pub(super) fn next_try(
        self,
        core: &LockerCore,
        budget: &mut RetryBudget,
        fault: Fault,
        key: &Arc<str>,
    ) -> Result<Instant, Error> {
        let grace = InGrace::of(&fault);
        // A call that does not wait for a holder does not wait out an explicit `restart_grace` either.
        let is_refused_for_now = grace.is_some_and(|grace| grace.is_explicit) && self.is_over();
        let retry_at = budget.next_try(&fault).filter(|_| !is_refused_for_now);
        let failing_for = budget.failing_for().unwrap_or_default();
        if !fault.permanent && grace.is_none() {
            core.on_outage(key, Access::Create, &fault, failing_for);
        }
        let retry_at = retry_at.ok_or_else(|| fault.into_error(Some(key)))?;
        if failing_for >= COUNT_OUTAGE_AFTER {
            record(Measurement::Problem(Problem::Outage));
        }
        Ok(retry_at)
    }
}
