//! Defines the replies that a backend returns.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redis::Value;

use crate::error::LostReason;
use crate::types::holder::Holders;
use crate::types::options::margin;
use crate::types::value::Rank;
use crate::util::clock::Moment;

/// The holders of a lock that is watched.
#[derive(Debug)]
pub(crate) struct WatchReply {
    /// May lack the waiters, the time of the grant, and the number of each holder's permits.
    pub(crate) holders: Holders,
    /// Whether the store will report the next change that another client makes to the holders.
    pub(crate) is_tracked: bool,
}

/// Fencing tokens that follow each other. Only a heartbeat can ask for none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fences {
    pub(crate) first: u64,
    pub(crate) count: u64,
}

impl Fences {
    /// The request for `count` tokens that begin at the wall clock's time or later (P8). The
    /// servers of a quorum all get the same request, so that they usually grant the same tokens.
    pub(crate) fn floor(count: u64) -> Self {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
        Self {
            first: since_epoch.map_or(0, |elapsed| elapsed.as_micros() as u64),
            count,
        }
    }

    pub(crate) fn one(first: u64) -> Self {
        Self { first, count: 1 }
    }

    /// The tokens that were reserved for this request, which begin at `first`.
    pub(crate) fn granted_from(self, first: i64) -> Self {
        Self {
            first: first.unsigned_abs(),
            count: self.count,
        }
    }

    /// Whether the scripts can have reserved these tokens. They are smaller than 2^53, up to which
    /// Lua's numbers are exact.
    pub(crate) fn are_in_range(self) -> bool {
        let end = self.first.checked_add(self.count);
        self.count > 0 && end.is_some_and(|end| end <= 1 << 53)
    }

    pub(crate) fn last(self) -> u64 {
        self.first + self.count - 1
    }
}

/// The reply to an attempt to acquire.
#[derive(Debug)]
pub(crate) enum Attempt {
    Granted {
        fences: Fences,
        deadline: Moment,
    },
    /// Another holder has it, or no contender got a majority of a quorum. `ttl` is how long the key
    /// lives if it is not renewed, and `None` if it has no TTL.
    NotGranted {
        ttl: Option<Duration>,
        /// The rank of the value in the key, if it has one. Only the servers of a quorum report it.
        rank: Option<Rank>,
    },
}

/// The reply to a claim that is to take over the lock of a value.
#[derive(Debug)]
pub(crate) enum Adoption {
    Adopted {
        fences: Fences,
        deadline: Moment,
    },
    /// The earlier value does not have the lock any more.
    Lost(LostReason),
}

/// The reply to a heartbeat in the queue.
#[derive(Debug)]
pub(crate) enum HeartbeatReply {
    Granted {
        fences: Fences,
        deadline: Moment,
        /// A message about the grant was sent to us before.
        told: bool,
    },
    Waiting(QueuePosition),
}

/// What a waiter knows of its position in the queue.
#[derive(Debug)]
pub(crate) struct QueuePosition {
    /// Whether the waiter is the first of the queue.
    pub(crate) first: bool,
    /// When the first waiter arrived, by any clock, or 0. It changes when the queue moves.
    pub(crate) first_arrival: u64,
    /// How long the holder's key lives if it is not renewed. `None` if it has no TTL.
    pub(crate) ttl: Option<Duration>,
    pub(crate) tells: PushSupport,
}

/// What a waiter is notified of at once. It learns everything else by a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushSupport {
    /// The grant, and changes of the key by others.
    All,
    /// Only the grant.
    Grants,
    Nothing,
}

/// The reply to a holder that wants to keep the lock for another handover window.
#[derive(Debug)]
pub(crate) enum KeepReply {
    NotOurs,
    Ours {
        fences: Fences,
        deadline: Moment,
    },
    /// The lock went to a waiter of another process.
    PassedOn,
}

/// The reply to a renewal of a lock, or to a check. "Unknown" is a [`Fault`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum LeaseStatus {
    /// After a renewal, `deadline` is the deadline of the lease (P3). After a check, the key lives at
    /// least until then, or it is `None`: a renewal is needed, because the key has no TTL, or
    /// because a server of a quorum lost it.
    Ours {
        deadline: Option<Moment>,
    },
    Lost(LostReason),
}

/// The reply to a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Freed {
    Freed,
    NotOurs,
}

/// The message to a waiter that a release has granted it the lock.
#[derive(Clone, Debug)]
pub(crate) struct Grant {
    pub(crate) key: String,
    pub(crate) value: String,
    pub(crate) fences: Fences,
    /// When the waiter sent the last heartbeat that reached the server.
    pub(crate) stamp: Moment,
    /// How long after that moment, at least, the server keeps the key.
    pub(crate) life: Duration,
}

impl Grant {
    /// Until when the lease lasts. Counted from the waiter's own time stamp, which the message
    /// contains, and never from the message's arrival (P3).
    pub(crate) fn deadline(&self) -> Moment {
        self.stamp + self.life.saturating_sub(margin(self.life))
    }
}

/// The outcome of a user's commands.
#[derive(Debug)]
pub(crate) enum Committed {
    /// The commands were run, with these replies.
    Run(Vec<Value>),
    /// None was run, because the lock with this index is not ours.
    NotOurs(usize, LostReason),
    /// None was run, because they cannot be run in a commit, for this reason.
    Unfit(String),
}

/// How many of several locks were taken, and their common fencing token and deadline.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Taken {
    pub(crate) count: usize,
    pub(crate) fence: u64,
    pub(crate) deadline: Moment,
}
