//! `Backlog`: the releases that have failed at one server of a quorum.
//!
//! The caller's release returns when a majority has replied. A key that stays at another server keeps
//! that server from granting the lock to the next caller. If one more server fails, the free lock may look taken.
//!
//! The watchdog's queue of releases cannot repeat these: it is done with a release when a majority has
//! replied. `models/src/quorum_release_model.rs` finds a key that stays without the backlog.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::Claim;
use crate::backend::quorum::claim_state::state_of;

/// From this length on, a backlog takes only claims whose key the server has confirmed. Their number is
/// bounded by the locks that were held when the server failed. Unconfirmed claims pile up with each
/// acquisition while the server is down, and few of them have reached the server.
const MAX_UNCONFIRMED: usize = 4096;

/// The releases to repeat at one server, each claim once. One task, the *sender*, repeats them.
pub(super) struct Backlog {
    /// The number of the server.
    member: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    releases: VecDeque<OwedRelease>,
    has_sender: bool,
}

/// A release in a backlog. Its claim counts as being released until this is dropped.
pub(super) struct OwedRelease {
    pub(super) claim: Arc<Claim>,
    member: usize,
    /// When the TTL frees the key at the latest.
    expires: Instant,
}

impl Backlog {
    pub(super) fn new(member: usize) -> Self {
        Self {
            member,
            state: Mutex::default(),
        }
    }

    /// Adds the release of a claim. Returns whether the caller has to start the sender.
    pub(super) fn push(&self, claim: &Arc<Claim>) -> bool {
        let claim_state = state_of(claim);
        let has_room = self.state.lock().releases.len() < MAX_UNCONFIRMED;
        let is_worth_it = has_room || claim_state.has_key(self.member);
        if !is_worth_it || !claim_state.enter_backlog(self.member) {
            return false;
        }
        let mut state = self.state.lock();
        state.releases.push_back(OwedRelease {
            claim: Arc::clone(claim),
            member: self.member,
            expires: claim.expiry_after(Instant::now()),
        });
        !mem::replace(&mut state.has_sender, true)
    }

    /// Takes the oldest releases, `count` at most. Returns `None` if there are none: the sender has to end.
    pub(super) fn take(&self, count: usize) -> Option<Vec<OwedRelease>> {
        let mut state = self.state.lock();
        let count = count.min(state.releases.len());
        state.has_sender = count > 0;
        (count > 0).then(|| state.releases.drain(..count).collect())
    }

    /// Appends releases that have failed again, and removes all whose keys have expired.
    pub(super) fn put_back(&self, failed: Vec<OwedRelease>) {
        let now = Instant::now();
        let mut state = self.state.lock();
        let all = mem::take(&mut state.releases).into_iter().chain(failed);
        let expired: VecDeque<_>;
        (state.releases, expired) = all.partition(|release| now < release.expires);
        // Dropping a release wakes the tasks that wait for it, so the lock is released first.
        drop(state);
        drop(expired);
    }
}

impl Drop for OwedRelease {
    fn drop(&mut self) {
        state_of(&self.claim).leave_backlog(self.member);
    }
}
