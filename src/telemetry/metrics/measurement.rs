//! The occurrences that we record metrics for.

use std::sync::Arc;
use std::time::Duration;

use crate::error::LostReason;
use crate::types::kind::Kind;

/// A wait of this length is counted as a problem.
pub(crate) const LONG_WAIT: Duration = Duration::from_secs(10);

/// An occurrence that is recorded in the metrics.
#[derive(Clone, Debug)]
#[cfg_attr(
    not(feature = "metrics"),
    expect(dead_code, reason = "no metrics are recorded")
)]
pub(crate) enum Measurement {
    /// A call started acquiring a lock.
    CallBegan(Kind),
    /// A call finished, whether or not it acquired the lock.
    CallEnded(Kind),
    /// A call acquired the lock.
    Acquired {
        kind: Kind,
        waited: Duration,
    },
    /// A call gave up because the lock was still taken.
    Refused(Kind),
    /// A call failed to acquire the lock for any other reason.
    Failed(Kind),
    Problem(Problem),
    /// A guard was created.
    Held(Kind),
    /// A guard was unlocked or dropped.
    Released {
        kind: Kind,
        held: Duration,
    },
    HandedOver(HandoverPath),
    /// The watchdog received a reply to a renewal.
    Renewed {
        took: Duration,
    },
    /// The watchdog did not receive a reply to a renewal, and will retry it.
    NotRenewed,
    Lost(LostReason),
    /// A `WAIT` command returned fewer replicas than required.
    TooFewReplicas,
    /// Writes count for the next second, although no replica confirms them.
    Unreplicated(MissingReplicas),
    /// A request failed on a quorum server or a sentinel that keeps failing.
    ServerFailed(Arc<str>),
}

/// Something that keeps calls from acquiring a lock, and does not happen in a healthy process.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Problem {
    /// A call failed, for a reason other than the locker being closed.
    Error,
    /// A call ended while its requests were failing, or is still retrying in a long outage.
    Outage,
    /// A call has waited for [`LONG_WAIT`], or several that gave up have done so together.
    LongWait,
}

/// Why no replica confirms.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MissingReplicas {
    /// One is connected, or there has been one that sentinels or a cluster rely on.
    Failing,
    /// The last one may have been removed on purpose, or there may never have been one.
    Gone,
}

impl MissingReplicas {
    /// Returns the value of the `replicas` event field and metric label.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Failing => "failing",
            Self::Gone => "gone",
        }
    }
}

/// How a lock was passed directly from one holder to the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HandoverPath {
    /// Within the process.
    Process,
    /// Through the queue in Redis.
    Redis,
}

impl HandoverPath {
    /// Returns the value of the `through` event field and metric label.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Process => "process",
            Self::Redis => "redis",
        }
    }
}
