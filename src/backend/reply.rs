//! Defines the replies that a backend returns.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redis::Value;
use uuid::Uuid;

use crate::error::LostReason;
use crate::types::holder::Holders;
use crate::types::options::margin;
use crate::util::clock::Moment;

/// The holders of a watched lock.
#[derive(Debug)]
pub(crate) struct WatchReply {
    /// May omit the waiters, the time of the grant, and each holder's number of permits.
    pub(crate) holders: Holders,
    /// Whether the store will report the next change that another client makes to the holders.
    pub(crate) is_tracked: bool,
}

/// A range of consecutive fencing tokens. Only a heartbeat can request an empty range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fences {
    pub(crate) first: u64,
    pub(crate) count: u64,
}

impl Fences {
    /// Creates a request for `count` tokens that start no earlier than the current wall-clock time
    /// (P8). Every server in a quorum gets the same request, so they usually grant the same tokens.
    pub(crate) fn floor(count: u64) -> Self {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
        Self {
            first: since_epoch.map_or(0, |elapsed| elapsed.as_micros() as u64),
            count,
        }
    }

    /// Moves the range up, if necessary, so that it starts after `fence`.
    pub(crate) fn after(self, fence: u64) -> Self {
        Self {
            first: self.first.max(fence + 1),
            ..self
        }
    }

    pub(crate) fn one(first: u64) -> Self {
        Self { first, count: 1 }
    }

    /// Returns the tokens that were reserved for this request, given that they start at `first`.
    pub(crate) fn granted_from(self, first: i64) -> Self {
        Self {
            first: first.unsigned_abs(),
            count: self.count,
        }
    }

    /// Returns whether our scripts could have reserved these tokens. Valid tokens are below 2^53,
    /// the limit up to which Lua represents integers exactly.
    pub(crate) fn are_in_range(self) -> bool {
        let end = self.first.checked_add(self.count);
        self.count > 0 && end.is_some_and(|end| end <= 1 << 53)
    }

    pub(crate) fn last(self) -> u64 {
        self.first + self.count - 1
    }
}

/// The reply to an attempt to acquire a lock.
#[derive(Debug)]
pub(crate) enum Attempt {
    Granted {
        fences: Fences,
        deadline: Moment,
    },
    /// The lock has another holder, or no contender won a majority of the quorum. `ttl` is the time
    /// until the key expires unless it is renewed, or `None` if it has no TTL.
    NotGranted {
        ttl: Option<Duration>,
        /// The UUID of the value in the key, if it has one. Only quorum servers report this.
        holder: Option<Uuid>,
    },
}

/// The reply to a request to take over the lock from another value.
#[derive(Debug)]
pub(crate) enum Adoption {
    Adopted {
        fences: Fences,
        deadline: Moment,
    },
    /// The previous value no longer holds the lock.
    Lost(LostReason),
}

/// The reply to a waiter's heartbeat.
#[derive(Debug)]
pub(crate) enum HeartbeatReply {
    Granted {
        fences: Fences,
        deadline: Moment,
        /// Whether a grant message was already sent to us.
        by_release: bool,
    },
    Waiting(QueuePosition),
}

/// What a waiter knows about its position in the queue.
#[derive(Debug)]
pub(crate) struct QueuePosition {
    /// Whether the waiter is at the front of the queue.
    pub(crate) first: bool,
    /// When the first waiter arrived (on any clock), or 0. This changes whenever the queue
    /// advances.
    pub(crate) first_arrival: u64,
    /// How long the first waiter has been in the queue, or zero if this waiter is the first.
    pub(crate) wait_ahead: Duration,
    /// The time until the holder's key expires unless it is renewed, or `None` if it has no TTL.
    pub(crate) ttl: Option<Duration>,
    /// The UUID of the value in the key, if it has one. Only quorum servers report this.
    pub(crate) holder: Option<Uuid>,
    /// The number of waiters in all processes. This is only reported to readers.
    pub(crate) queue_length: Option<u64>,
    pub(crate) push_support: PushSupport,
}

/// The events that a waiter is notified of immediately. It discovers anything else on its next
/// heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushSupport {
    /// Grants, and changes that other clients make to the key.
    All,
    /// Grants only.
    Grants,
    Nothing,
}

/// The reply to a holder that wants to keep the lock for further handovers.
#[derive(Debug)]
pub(crate) enum KeepReply {
    NotOurs,
    Ours {
        fences: Fences,
        deadline: Moment,
    },
    /// The lock was passed to a waiter in another process.
    PassedOn,
}

/// The reply to a renewal or a check. An unknown status is reported as a
/// [`Fault`](crate::error::Fault) instead.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LeaseStatus {
    /// We still hold the lock. After a renewal, `deadline` is the new deadline of the lease (P3).
    /// After a check, the key will live at least until `deadline`. It is `None` if a renewal is
    /// needed, either because the key has no TTL or because a quorum server has lost it.
    Ours {
        deadline: Option<Moment>,
    },
    Lost(LostReason),
}

/// The reply to a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::enum_variant_names, reason = "named after the usual reply")]
pub(crate) enum Freed {
    Freed,
    /// The claim's mutex went to the first waiter.
    PassedOn,
    NotOurs,
    /// The lock is free now, and nothing suggests that it was lost, but a server that could confirm
    /// this has failed. Only a quorum gives this reply.
    Unverified,
}

/// The message that tells a waiter that a release has granted it the lock.
#[derive(Clone, Debug)]
pub(crate) struct Grant {
    pub(crate) key: String,
    pub(crate) value: String,
    pub(crate) fences: Fences,
    /// When the waiter sent the last heartbeat that reached the server.
    pub(crate) stamp: Moment,
    /// The minimum time for which the server keeps the key, measured from `stamp`.
    pub(crate) life: Duration,
    /// Whether the grant only counts once replicas have confirmed it (P14). The client that wrote it
    /// did not wait for them.
    pub(crate) needs_confirmation: bool,
}

impl Grant {
    /// Returns the deadline of the lease. It is measured from the waiter's own timestamp in the
    /// message, never from the time at which the message arrived (P3).
    pub(crate) fn deadline(&self) -> Moment {
        self.stamp + self.life.saturating_sub(margin(self.life))
    }

    /// Returns whether this message only asks for a heartbeat (`wake_first.lua`). A quorum's
    /// nomination has no life either, but it reserves no fencing tokens.
    pub(crate) fn is_prompt(&self) -> bool {
        self.life.is_zero() && self.fences.count > 0
    }
}

/// The outcome of committing a user's commands.
#[derive(Debug)]
pub(crate) enum Committed {
    /// The commands ran and returned these replies.
    Executed(Vec<Value>),
    /// Nothing ran, because we no longer hold the lock at this index.
    NotOurs(usize, LostReason),
    /// Nothing ran, because the commands are not allowed in a commit, for the given reason.
    Invalid(String),
}

/// The number of locks that a multi-key request acquired, and their common token and deadline.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MultiKeyReply {
    pub(crate) count: usize,
    pub(crate) fence: u64,
    pub(crate) deadline: Moment,
}
