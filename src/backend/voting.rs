//! Defines the traits that only a quorum needs: `Voting` for its extra operations, and `QueueHistory`
//! for what its locker remembers for it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use uuid::Uuid;

use crate::backend::{Attempt, BackendFuture, Claim, Fences};
use crate::types::key::Key;

/// A store whose servers grant a lock by majority vote.
///
/// Unlike a single server, it can refuse a lock that is free, because contenders have split the
/// vote (`quorum/split_vote.rs`). It also replies before all of its servers have.
pub(crate) trait Voting: Sync {
    /// Like [`acquire`](crate::backend::Backend::acquire), but for a caller that will give up if it
    /// is refused. If several such callers race for a free lock, their ranks ensure that one of
    /// them gets it (P13).
    fn try_acquire<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, Attempt>;

    /// Returns whether the claim cannot be used for another attempt, because releases for its value
    /// may still be in flight.
    fn has_ended(&self, claim: &Claim) -> bool;

    /// Returns what to do next if [`try_acquire`](Self::try_acquire) refused the claim in a split vote.
    fn yielded(&self, claim: &Claim) -> Option<Yielded>;

    /// Records that a new claim replaces an [undecided](Yielded::is_undecided) one, so it must not
    /// rely on another contender to win.
    fn take_over_undecided(&self, claim: &Claim);

    /// Returns whether [`acquire`](crate::backend::Backend::acquire) or
    /// [`enqueue`](crate::backend::Backend::enqueue) refused the claim because of a split vote,
    /// without finding a holder.
    fn had_split_vote(&self, claim: &Claim) -> bool;

    /// Returns whether a queued claim's turn has come, so that it only has to collect its votes.
    fn is_nominated(&self, claim: &Claim) -> bool;

    /// Returns a future that waits for the servers that have not yet replied to a release after a
    /// majority has, or `None` if there are no such servers. The requests are cancelled if the
    /// runtime that sent them shuts down.
    fn remaining_replies(&self, claim: &Claim) -> Option<BoxFuture<'static, ()>>;
}

/// A claim has given up its votes in favour of another call.
#[derive(Clone, Copy)]
pub(crate) struct Yielded {
    /// How long to wait before reporting the refusal. Another attempt right away would get in the way
    /// of the call that is about to win.
    pub(crate) pause: Duration,
    /// Whether the claim had to end while it could still have won. The other contenders may have given
    /// up, so the caller should ask once more with a new claim.
    pub(crate) is_undecided: bool,
}

/// Remembers what a quorum has seen of each key's queue, beyond the claim that saw it.
///
/// A nominated waiter only has the key on one server, so nothing keeps other contenders from taking
/// the remaining votes. These hints make them hold back (`quorum/nomination.rs`).
pub(crate) trait QueueHistory: Send + Sync + 'static {
    /// Records that one of our releases has nominated a waiter, so that the next call joins the queue.
    fn record_pass(&self, key: &Arc<Key>);

    /// Returns when that last happened. It is remembered for as long as the key stays in use, and for at
    /// least [`PASS_RETENTION`](crate::types::timing::PASS_RETENTION).
    fn last_pass(&self, key: &Key) -> Option<Instant>;

    /// Records which claim has the key on the queue server. Returns when it was first seen there.
    fn record_claim_ahead(&self, key: &Key, uuid: Uuid) -> Instant;

    /// Records how long one of our claims held the lock, plus what is left of its minimum hold. Does
    /// nothing if the key has not been contended.
    fn record_hold(&self, claim: &Claim, held_for: Duration);

    /// Returns a pessimistic estimate of our next hold, or `None` if no hold has been recorded.
    fn expected_hold(&self, key: &Key) -> Option<Duration>;
}
