//! Defines `Backlog`, which holds the releases that failed on one server of a quorum.
//!
//! A caller's release returns as soon as a majority has replied. If the key remains on one of the
//! other servers, that server cannot grant the lock to the next caller, and one more server failure
//! can make a free lock look taken.
//!
//! The watchdog's release queue cannot retry these releases, because it considers a release
//! complete once a majority has replied. Without the backlog, the model in
//! `tests/models/src/quorum_release_model.rs` finds a case in which a key is left behind.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::Claim;
use crate::backend::quorum::claim_state::state_of;

/// Once a backlog is this long, it only accepts claims whose key the server has confirmed. There
/// can be no more of those than the number of locks that were held when the server failed.
/// Unconfirmed claims, on the other hand, pile up with every acquire while the server is down, and
/// few of them ever reached it.
const MAX_UNCONFIRMED: usize = 4096;

/// The releases to retry on one server, at most one per claim. A single task, the *sender*, retries
/// them.
pub(super) struct Backlog {
    /// The index of the server.
    member: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    releases: VecDeque<PendingRelease>,
    has_sender: bool,
}

/// A release in a backlog. Its claim counts as being released until this is dropped.
pub(super) struct PendingRelease {
    pub(super) claim: Arc<Claim>,
    member: usize,
    /// The latest time at which the key will expire by itself.
    expires: Instant,
}

impl Backlog {
    pub(super) fn new(member: usize) -> Self {
        Self {
            member,
            state: Mutex::default(),
        }
    }

    /// Adds a claim's release. Returns `true` if the caller must start the sender.
    pub(super) fn push(&self, claim: &Arc<Claim>) -> bool {
        let claim_state = state_of(claim);
        let has_room = self.state.lock().releases.len() < MAX_UNCONFIRMED;
        let is_worth_it = has_room || claim_state.has_key(self.member);
        if !is_worth_it || !claim_state.enter_backlog(self.member) {
            return false;
        }
        let mut state = self.state.lock();
        state.releases.push_back(PendingRelease {
            claim: Arc::clone(claim),
            member: self.member,
            expires: claim.expiry_after(Instant::now()),
        });
        !mem::replace(&mut state.has_sender, true)
    }

    /// Takes up to `count` of the oldest releases. Returns `None` if the backlog is empty, in which
    /// case the sender must exit.
    pub(super) fn take(&self, count: usize) -> Option<Vec<PendingRelease>> {
        let mut state = self.state.lock();
        let count = count.min(state.releases.len());
        state.has_sender = count > 0;
        (count > 0).then(|| state.releases.drain(..count).collect())
    }

    /// Requeues releases that failed again, and discards any whose keys have expired.
    pub(super) fn put_back(&self, failed: Vec<PendingRelease>) {
        let now = Instant::now();
        let mut state = self.state.lock();
        let all = mem::take(&mut state.releases).into_iter().chain(failed);
        let expired: VecDeque<_>;
        (state.releases, expired) = all.partition(|release| now < release.expires);
        // Unlock the mutex first, because dropping a release wakes the tasks that are waiting for
        // it.
        drop(state);
        drop(expired);
    }
}

impl Drop for PendingRelease {
    fn drop(&mut self) {
        state_of(&self.claim).leave_backlog(self.member);
    }
}
