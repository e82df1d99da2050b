//! Defines `Backend`, the interface of a store of locks, and contains its implementations.

mod claim;
pub(crate) mod clean_up_plan;
mod fan_out;
#[cfg(test)]
pub(crate) mod faulty;
mod grouping;
mod in_grace;
pub(crate) mod memory;
pub(crate) mod quorum;
pub(crate) mod redis;
pub(crate) mod reply;
pub(crate) mod retry;
pub(crate) mod timeout;

use std::collections::BTreeMap;
use std::fmt;
use std::future::ready;
use std::io;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use ::redis::Pipeline;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::backend::reply::{Committed, Taken, WatchReply};
use crate::error::Fault;
use crate::types::holder::Holders;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::value::Rank;

pub(crate) use crate::backend::claim::Claim;
pub(crate) use crate::backend::grouping::{BackendFuture, Replies};
pub(crate) use crate::backend::in_grace::InGrace;
pub(crate) use crate::backend::reply::{
    Adoption, Attempt, Fences, Freed, Grant, HeartbeatReply, KeepReply, LeaseStatus, PushSupport,
    QueuePosition,
};

/// The shortest timeout for connecting to a store that has never replied. Where many processes
/// start at the same time, connecting may take each of them seconds.
pub(crate) const MIN_FIRST_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The largest number of keys in one request.
pub(crate) const MAX_KEYS_PER_REQUEST: usize = 64;
/// How many locks are renewed or checked in one request. Whenever the script reads one key, the server
/// enters all keys of the script in its tracking table, so larger requests would not be cheaper.
const MAX_LEASES_PER_REQUEST: usize = 16;
/// How many keys a listing asks about before it waits for the replies. Other requests on the same
/// connection wait behind these.
pub(crate) const MAX_KEYS_LISTED_AT_ONCE: usize = 128;

/// The most waiters of one lock that a user is shown. Naming them takes Redis a few milliseconds.
pub(crate) const MAX_NAMED_WAITERS: usize = 1000;

/// The locks that are held, by their keys.
pub(crate) type Listing = BTreeMap<String, Holders>;

/// A release that was sent behind a request in doubt. It uses the same connection and runtime, so it
/// cannot overtake that request.
pub(crate) type SentBehind = JoinHandle<Result<Freed, Fault>>;

/// A store of locks. Every method does its I/O on the runtime it is called on.
///
/// `timeout` limits each request that a method sends. A request gets more time after a pause of this
/// process ([`timeout`]), on a connection that is busy but replies, and on the first connection
/// ([`MIN_FIRST_CONNECT_TIMEOUT`]). After a [`Fault`], it is unknown whether the request was carried out or still will be.
///
/// A method that returns [`Replies`] takes any claims. The store decides which of them share a request.
pub(crate) trait Backend: Send + Sync + 'static {
    /// The name of the store in messages: the server's address.
    fn server(&self) -> Arc<str>;

    /// Returns an error with the reason, for the user, if the store lacks a feature. The methods of such
    /// a feature are not called, and fail by default.
    fn supports(&self, feature: Feature) -> Result<(), &'static str>;

    /// For how much longer at most a failover holds requests back. A release gets this time beyond its
    /// timeout.
    fn held_back_for(&self) -> Duration {
        Duration::ZERO
    }

    /// Makes sure that the store can be reached from the present runtime and from the watchdog's,
    /// and is usable.
    fn connect<'a>(&'a self, watchdog: &'a Handle, timeout: Duration) -> BackendFuture<'a, ()>;

    /// Takes the lock if it is free, and reserves as many tokens as `fences` has, from its first one on
    /// or from a later one. Idempotent for a value.
    fn acquire<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, Attempt>;

    /// Like [`acquire`](Self::acquire), for a caller that gives up if it is refused. If several such
    /// callers ask for a free lock at the same time, one of them gets it (P13).
    fn try_acquire<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, Attempt> {
        self.acquire(claim, fences, timeout)
    }

    /// Returns the rank for the values of a new call, if [`try_acquire`](Self::try_acquire) needs one.
    fn new_rank(&self) -> Option<Rank> {
        None
    }

    /// Whether [`acquire`](Self::acquire) or [`enqueue`](Self::enqueue) refused the claim without finding
    /// a holder, because a quorum's votes were split.
    fn had_split_vote(&self, _claim: &Claim) -> bool {
        false
    }

    /// Whether one call of [`acquire_all`](Self::acquire_all) can take both keys, as far as is known by
    /// now. In a cluster, they have to be in the same slot.
    fn can_acquire_together(&self, _one: &Key, _other: &Key) -> bool {
        false
    }

    /// Takes up to [`MAX_KEYS_PER_REQUEST`] locks in order, in one request. They get the same fencing
    /// token, which is at least `floor`. Idempotent for the values.
    fn acquire_all<'a>(
        &'a self,
        _claims: &'a [Arc<Claim>],
        _floor: u64,
        _if_taken: IfTaken,
        _timeout: Duration,
    ) -> BackendFuture<'a, Taken> {
        unsupported(&self.server())
    }

    /// Raises the fencing counter of each lock to `fence` if it is smaller (P8). If one of the locks is
    /// no longer ours, at least one reply is false.
    fn raise_all<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        fence: u64,
        timeout: Duration,
    ) -> Replies<'a, bool>;

    /// Sends a release behind each request of a claim that may yet set its key. Returns `None` if
    /// there is no such request. Otherwise the key may also be set already, so the caller has to
    /// release the claim at once as well.
    fn disown(&self, claim: &Arc<Claim>) -> Option<Vec<SentBehind>>;

    /// Whether the next attempt needs a new claim, because releases of this one's value may still
    /// be in flight.
    fn is_spent(&self, claim: &Claim) -> bool {
        claim.is_spent()
    }

    /// How many fencing tokens may be reserved at once.
    fn max_block(&self) -> u64 {
        u64::MAX
    }

    /// Extends each lock if it is ours; never shortens and never creates it (P7). Locks that share a
    /// request may listen although `listen` does not ask for it.
    fn renew<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        listen: Listen,
        timeout: Duration,
    ) -> Replies<'a, LeaseStatus>;

    /// Checks whether each lock is ours, and until when. Changes nothing, and [listens](Listen::Yes).
    fn check<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration)
    -> Replies<'a, LeaseStatus>;

    /// Frees each lock if it is ours (P6). Idempotent.
    fn release<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed>;

    /// Sends a heartbeat to the queue in which processes wait for the lock, first come, first
    /// served: enters it, or keeps the position there. Idempotent for a claim.
    fn enqueue<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, HeartbeatReply>;

    /// Removes each claim from its queue permanently, and passes on a lock that was granted meanwhile.
    fn leave<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed>;

    /// Waits until enough replicas confirm what was written to the server of a lock (P14). Changes nothing.
    /// Called only after a store has reported too few replicas.
    fn wait_for_replicas<'a>(
        &'a self,
        _claim: &'a Claim,
        _timeout: Duration,
    ) -> BackendFuture<'a, ()> {
        unsupported(&self.server())
    }

    /// Called when the message about a grant to us did not arrive.
    fn on_missed_grant(&self) {}

    /// Keeps the lock for another handover window, unless another process waits for it.
    ///
    /// The default releases the lock: a store that reserves fencing tokens only on acquiring cannot begin
    /// another window.
    fn keep<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        _fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, KeepReply> {
        Box::pin(async move {
            let release = self.release(slice::from_ref(claim), timeout);
            Ok(match release.only().await? {
                Freed::Freed => KeepReply::PassedOn,
                Freed::NotOurs => KeepReply::NotOurs,
            })
        })
    }

    /// Transfers the lock from the value `from` to a claim, which gets a new fencing token. The
    /// lock is free at no time. Idempotent for a claim.
    fn adopt<'a>(
        &'a self,
        _claim: &'a Arc<Claim>,
        _from: &'a str,
        _timeout: Duration,
    ) -> BackendFuture<'a, Adoption> {
        unsupported(&self.server())
    }

    /// Stops tracking the requests of a claim that was [adopted](Self::adopt) for another process.
    /// Requests that may yet run have no effect, and a release behind them would free the lock.
    fn forget(&self, claim: &Claim);

    /// Runs a user's commands atomically, if the locks are ours. The locks may be of any kind and
    /// in any slot. Without a reply, the commands may have been run, or may yet run, so they are
    /// never sent again.
    fn commit<'a>(
        &'a self,
        _claims: &'a [Arc<Claim>],
        _pipeline: &'a Pipeline,
        _timeout: Duration,
    ) -> BackendFuture<'a, Committed> {
        unsupported(&self.server())
    }

    /// Waits for the servers of a quorum that have not replied to a release yet, although a
    /// majority has. Returns `None` if there are none. The requests end with the runtime on which
    /// they were sent.
    fn remaining_replies(&self, _claim: &Claim) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Makes a writer a reader, and extends the lease. Idempotent.
    fn downgrade<'a>(
        &'a self,
        _claim: &'a Arc<Claim>,
        _timeout: Duration,
    ) -> BackendFuture<'a, LeaseStatus> {
        unsupported(&self.server())
    }

    /// Returns the holders of the lock, and its waiters. Each waiter that is named costs Redis a command, so
    /// it names only the first `max_waiters`, which must not be zero, and counts the others unchecked.
    fn holders<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        max_waiters: usize,
        timeout: Duration,
    ) -> BackendFuture<'a, Holders>;

    /// Returns the holders at a cost that does not depend on the waiters, and [listens](Listen::Yes) if the
    /// store can.
    fn watch<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        timeout: Duration,
    ) -> BackendFuture<'a, WatchReply> {
        Box::pin(async move {
            Ok(WatchReply {
                holders: self.holders(key, kind, 1, timeout).await?,
                is_tracked: false,
            })
        })
    }

    /// Frees what the store keeps in order to notify those that have [watched](Self::watch) a key.
    fn unwatch<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        timeout: Duration,
    ) -> BackendFuture<'a, ()>;

    /// Takes the lock from all its holders. Returns whether there were any.
    fn force_release<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        timeout: Duration,
    ) -> BackendFuture<'a, bool>;

    /// Takes the lock from the holders with this owner label. Returns whether there were any.
    fn force_release_owner<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        owner: &'a str,
        timeout: Duration,
    ) -> BackendFuture<'a, bool>;

    /// Returns the locks of this crate whose keys begin with `prefix`. It may take many requests, and
    /// `timeout` is that of each.
    fn list<'a>(&'a self, prefix: &'a str, timeout: Duration) -> BackendFuture<'a, Listing>;
}

impl fmt::Debug for dyn Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.server())
    }
}

/// The result of a method that a store has not implemented.
fn unsupported<'a, T: Send + 'a>(server: &Arc<str>) -> BackendFuture<'a, T> {
    let cause = io::Error::from(io::ErrorKind::Unsupported);
    Box::pin(ready(Err(Fault::permanent(server, cause))))
}

/// Something that not every store [supports](Backend::supports).
#[derive(Clone, Copy, Debug)]
pub(crate) enum Feature {
    /// Locks of this kind; for a writer, also [`Backend::downgrade`].
    Kind(Kind),
    /// [`Backend::adopt`], by the holder for another process.
    GiveAway,
    /// [`Backend::adopt`], by that other process.
    Adopt,
    /// [`Backend::commit`].
    Commit,
    /// An acquire right behind the release of the same lock, which has to leave the lock to those that
    /// wait (P11).
    ReleaseAhead,
}

/// A request about a lock that is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseRequest {
    /// Extends the key if it is ours.
    Renew,
    /// Checks whether the key is ours. Changes nothing.
    Check,
}

/// Whether the store should notify us ([`PushListener::changed`]) of the next change of the key after a
/// request. This costs the store time, so requests after which the lock is often released soon do
/// not ask for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listen {
    Yes,
    No,
}

/// What a request for several locks does if one of them is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfTaken {
    /// It takes the locks before that one.
    TakeEarlier,
    TakeNone,
}

/// The notifications of a store. They are only hints: any of them may be missing (P11).
pub(crate) trait PushListener: Send + Sync + fmt::Debug + 'static {
    /// Another client changed the key.
    fn changed(&self, key: &str);

    /// A lock was acquired or released in the usual way, which concerns only those who
    /// [watch](Backend::watch) it. A store that cannot tell that calls [`changed`](Self::changed).
    fn holders_changed(&self, _key: &str) {}

    /// Notifications on the connection of this number may have been missed, or concern all keys at
    /// once. `None`: on any connection.
    fn pushes_missed(&self, connection: Option<u64>);

    /// A release granted a lock to a waiter of this process.
    fn granted(&self, grant: Grant);
}
