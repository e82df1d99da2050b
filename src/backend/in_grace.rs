//! Defines `InGrace`, the cause of a fault when a store has restarted and may not grant locks yet (P15).

use std::fmt;
use std::time::Duration;

use tokio::time::Instant;

use crate::error::Fault;

/// How often a caller checks whether the store has changed: it may have failed, or another server may have
/// taken its place. For one server, the check sends no request.
const RETRY_IN_GRACE_EVERY: Duration = Duration::from_secs(1);

/// The store is in its `restart_grace`. That is no outage: its end is known, and it does not count
/// towards `outage_limit`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InGrace {
    pub(crate) end: Instant,
    /// When to try again; no later than the end.
    pub(crate) retry_at: Instant,
}

impl InGrace {
    /// A grace that a change of the store can cut short.
    pub(crate) fn until_at_most(end: Instant) -> Self {
        let retry_at = end.min(Instant::now() + RETRY_IN_GRACE_EVERY);
        Self { end, retry_at }
    }

    /// A grace before whose end no attempt can succeed.
    pub(crate) fn until(end: Instant) -> Self {
        Self { end, retry_at: end }
    }

    /// Returns the grace that caused a fault, if one did.
    pub(crate) fn of(fault: &Fault) -> Option<Self> {
        fault.cause.downcast_ref().copied()
    }
}

impl fmt::Display for InGrace {
    /// The time is counted from now, because callers that arrive later get the same fault (K5).
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = (self.end - Instant::now()).as_millis();
        let seconds = millis.div_ceil(1000).max(1);
        write!(
            f,
            "it has just started, and grants no locks for another {seconds}s (restart_grace)"
        )
    }
}

impl std::error::Error for InGrace {}
