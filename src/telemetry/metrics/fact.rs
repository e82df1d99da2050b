//! What the metrics count and measure.

use std::time::Duration;

use crate::error::LostReason;
use crate::types::kind::Kind;

/// What is counted or measured.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(
    not(feature = "metrics"),
    expect(dead_code, reason = "no metrics are recorded")
)]
pub(crate) enum Fact {
    /// A call has begun to acquire a lock.
    CallBegan(Kind),
    /// A call has ended, with or without the lock.
    CallEnded(Kind),
    /// A call has got the lock.
    Acquired {
        kind: Kind,
        waited: Duration,
    },
    /// Others had the lock for as long as the call was willing to wait.
    Refused(Kind),
    /// A call has ended without the lock for another reason.
    Failed(Kind),
    /// A guard was created.
    Held(Kind),
    /// A guard has ended.
    Released {
        kind: Kind,
        held: Duration,
    },
    HandedOver(Through),
    /// A renewal by the watchdog has had a reply.
    Renewed {
        took: Duration,
    },
    /// A renewal by the watchdog has had no reply, and is sent again.
    NotRenewed,
    Lost(LostReason),
    /// A `WAIT` has ended with fewer replicas than are required.
    TooFewReplicas,
}

/// How a lock goes from one holder to the next without being free in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Through {
    /// Within the process.
    Process,
    /// By the queue in Redis.
    Redis,
}

impl Through {
    /// The value of the field and of the label `through`.
    pub(crate) fn in_words(self) -> &'static str {
        match self {
            Self::Process => "process",
            Self::Redis => "redis",
        }
    }
}
