//! `Wait`: how long an acquisition waits while others hold the lock, and what that means for its retries.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::backend::InGrace;
use crate::backend::retry::RetryBudget;
use crate::error::{Error, Fault};
use crate::watchdog::report_outage;

/// How long to wait while others hold the lock.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Wait {
    /// Makes one attempt. Reports "taken" at once if another call of this process asks for the lock.
    TryOnce,
    /// Makes one attempt. Reports "taken" only after the store has shown that it is up (P13).
    TryOnceChecked,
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
            Self::TryOnce | Self::TryOnceChecked | Self::Unbounded | Self::Campaign => None,
        }
    }

    /// Whether the next attempt is the last one, if others hold the lock.
    pub(super) fn is_over(self) -> bool {
        match self {
            Self::TryOnce | Self::TryOnceChecked => true,
            Self::Until(end) => end <= Instant::now(),
            Self::Unbounded | Self::Campaign => false,
        }
    }

    /// The retries of an acquisition whose store has not replied since `silent_since`.
    pub(super) fn retry_budget(self, outage_limit: Duration, silent_since: Instant) -> RetryBudget {
        RetryBudget::for_acquire(outage_limit, silent_since).ending_by(self.end())
    }

    /// Returns when to retry after a fault, or an error about `key` if it is time to give up.
    pub(super) fn next_try(
        self,
        budget: &mut RetryBudget,
        fault: Fault,
        key: &Arc<str>,
    ) -> Result<Instant, Error> {
        // A call that does not wait for a holder does not wait for the end of a restart grace either.
        let is_refused_for_now = InGrace::of(&fault).is_some() && self.is_over();
        let Some(retry_at) = budget.next_try(&fault).filter(|_| !is_refused_for_now) else {
            return Err(fault.into_error(Some(key)));
        };
        if let Some(failing_for) = budget.failing_for() {
            report_outage(&fault, failing_for);
        }
        Ok(retry_at)
    }
}
