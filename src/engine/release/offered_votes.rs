//! Keeps the unfinished vote of a cancelled call until the next contender takes it
//! (`acquire/inherited_vote.rs`), and undoes it if none does (P10).

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime;
use tokio::time::{Instant, sleep};

use crate::backend::{BackendFuture, Claim, HeartbeatReply};
use crate::engine::{ExitWaitGuard, LockerCore};
use crate::types::key::Key;
use crate::types::options::CheckedOptions;
use crate::util::clock::Moment;
use crate::util::wait_group::WaitGuard;

/// How long the next waiter has to take a vote. It may have been cancelled too, or not be polled, and
/// the claim blocks the other processes in the meantime.
const OFFER_LIFETIME: Duration = Duration::from_millis(20);

/// A heartbeat to a quorum, which does not borrow from the call that sent it.
pub(crate) struct QuorumHeartbeat {
    pub(crate) reply: BackendFuture<'static, HeartbeatReply>,
    pub(crate) sent: Instant,
    pub(crate) timeout: Duration,
    /// The runtime that drives its connections and timers.
    pub(crate) runtime: runtime::Id,
}

/// A nominated claim, and the heartbeat that is collecting its votes.
pub(crate) struct OfferedVote {
    pub(crate) claim: Arc<Claim>,
    pub(crate) options: CheckedOptions,
    pub(crate) heartbeat: QuorumHeartbeat,
}

struct Offer {
    vote: OfferedVote,
    expires_at: Moment,
    /// Makes `close` and the exit wait until the claim has a new owner or is being undone.
    _pending: (WaitGuard, ExitWaitGuard),
}

/// The votes on offer, by key. Removing a vote makes the caller the only owner of its claim.
#[derive(Default)]
pub(in crate::engine) struct OfferedVotes(Mutex<HashMap<Arc<str>, Offer>>);

impl OfferedVotes {
    fn remove_if_expired(&self, key: Arc<str>, now: Moment) -> Option<Offer> {
        match self.0.lock().entry(key) {
            Entry::Occupied(entry) if entry.get().expires_at <= now => Some(entry.remove()),
            _ => None,
        }
    }
}

impl LockerCore {
    /// Offers a vote to the next contender for its key.
    pub(crate) fn offer_vote(self: &Arc<Self>, vote: OfferedVote) {
        let key = Arc::clone(vote.claim.key.name());
        let expires_at = self.clock.now() + OFFER_LIFETIME;
        let offer = Offer {
            _pending: (self.releases.enter(), self.exit_wait.add(&vote.claim)),
            vote,
            expires_at,
        };
        let replaced = self.offered_votes.0.lock().insert(Arc::clone(&key), offer);
        if let Some(replaced) = replaced {
            self.undo_offer(replaced);
        }
        let core = Arc::clone(self);
        self.spawn(async move {
            sleep(OFFER_LIFETIME).await;
            if let Some(offer) = core.offered_votes.remove_if_expired(key, expires_at) {
                core.undo_offer(offer);
            }
        });
    }

    /// Takes the vote that is on offer for `key`. If the caller cannot use it, it is undone, so that it
    /// does not block the caller's own requests.
    pub(crate) fn take_vote(
        self: &Arc<Self>,
        key: &Key,
        is_usable: impl FnOnce(&OfferedVote) -> bool,
    ) -> Option<OfferedVote> {
        let offer = self.offered_votes.0.lock().remove(key.name())?;
        if is_usable(&offer.vote) {
            return Some(offer.vote);
        }
        self.undo_offer(offer);
        None
    }

    /// Undoes all offered votes now, because the locker is shutting down.
    pub(in crate::engine) fn withdraw_offered_votes(self: &Arc<Self>) {
        let offers = mem::take(&mut *self.offered_votes.0.lock());
        for offer in offers.into_values() {
            self.undo_offer(offer);
        }
    }

    fn undo_offer(self: &Arc<Self>, offer: Offer) {
        drop(offer.vote.heartbeat);
        self.undo_acquire(&offer.vote.claim);
    }
}
