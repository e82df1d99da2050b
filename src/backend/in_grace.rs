//! Defines `InGrace`, the error for a store that may have lost locks, and must not grant locks yet (P15).

use std::fmt;
use std::time::Duration;

use tokio::time::Instant;

use crate::error::Fault;

/// How often a caller checks whether the store has failed or been replaced by another server. With
/// a single server, this check does not send a request.
const GRACE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The store is in its `restart_grace` period. This is not an outage, because its end is known, so
/// it does not count towards `outage_limit`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InGrace {
    pub(crate) end: Instant,
    /// When to try again. Never later than `end`.
    pub(crate) retry_at: Instant,
    /// Whether the user has set `restart_grace`. The default period is so short that even `connect`
    /// and `try_lock` wait for it.
    pub(crate) is_explicit: bool,
    pub(crate) cause: GraceCause,
}

/// Why a server may lack the keys of leases that are still running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GraceCause {
    Start,
    Suspicion,
    Switchover,
}

impl GraceCause {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Start => "it has just started",
            Self::Suspicion => "it may have restarted, since it hides its uptime",
            // Without a `run_id`, a failure to connect is enough to suspect this.
            Self::Switchover => "it may have replaced a master whose locks no replica confirmed",
        }
    }
}

impl InGrace {
    /// Creates a grace period during which no attempt can succeed.
    pub(crate) fn until(end: Instant, is_explicit: bool, cause: GraceCause) -> Self {
        Self {
            end,
            retry_at: end,
            is_explicit,
            cause,
        }
    }

    /// Returns the same period for a store that may be replaced before it ends.
    pub(crate) fn or_sooner(self) -> Self {
        let retry_at = self.end.min(Instant::now() + GRACE_RETRY_INTERVAL);
        Self { retry_at, ..self }
    }

    /// Returns the grace period that caused a fault, if any.
    pub(crate) fn of(fault: &Fault) -> Option<Self> {
        fault.cause.downcast_ref().copied()
    }
}

impl fmt::Display for InGrace {
    /// Computes the remaining time on each call, because callers that arrive later are given the
    /// same fault (K5).
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = (self.end - Instant::now()).as_millis();
        let seconds = millis.div_ceil(1000).max(1);
        write!(
            f,
            "{}, and grants no locks for another {seconds}s (restart_grace)",
            self.cause.as_str()
        )
    }
}

impl std::error::Error for InGrace {}
