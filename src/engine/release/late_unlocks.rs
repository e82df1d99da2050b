//! Confirms that an `unlock` which is taking long still had its lock.
//!
//! `unlock` needs the caller's runtime. If that is blocked, the key expires before the release is
//! sent, which looks just like a loss during the work. The watchdog therefore checks the key in the
//! meantime. If it is still ours after `unlock` has begun, it was ours for all of the work.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use smallvec::SmallVec;
use tokio::time::sleep;

use crate::backend::{Claim, LeaseRequest, LeaseStatus};
use crate::engine::LockerCore;
use crate::table::LeaseRef;
use crate::util::clock::Moment;

/// A call is checked after half of the rest of its lease, but no later than this.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// How often to look for calls that are due. A timer for each call would slow down every `unlock`.
const INTERVAL: Duration = Duration::from_millis(50);

type Claims = SmallVec<Arc<Claim>, 1>;

/// The calls to `unlock` that have not returned yet.
#[derive(Default)]
pub(in crate::engine) struct Unlocks {
    calls: BTreeMap<u64, State>,
    next_id: u64,
    /// Whether [`LockerCore::check_late_unlocks`] is running.
    is_watched: bool,
}

enum State {
    Waiting { claims: Claims, due: Moment },
    Checked { was_ours: bool },
}

/// A call's entry in [`Unlocks`], which is removed on drop.
pub(super) struct Unlock {
    core: Arc<LockerCore>,
    id: u64,
}

impl Unlock {
    /// Has the watchdog check the keys of `leases`, unless the result is dropped soon.
    pub(super) fn begin(core: &Arc<LockerCore>, leases: &[LeaseRef]) -> Option<Self> {
        let LeaseRef { lease, claim, .. } = &leases[0];
        // The watchdog sends the release itself if a minimum hold outlasts the key.
        if lease.was_lost() || claim.min_hold_left(lease.deadline()).is_some() {
            return None;
        }
        let now = core.clock.now();
        let state = State::Waiting {
            claims: leases.iter().map(|held| Arc::clone(&held.claim)).collect(),
            due: now + MAX_DELAY.min(lease.deadline().since(now) / 2),
        };
        let mut unlocks = core.unlocks.lock();
        let id = unlocks.next_id;
        unlocks.next_id += 1;
        unlocks.calls.insert(id, state);
        let was_watched = std::mem::replace(&mut unlocks.is_watched, true);
        drop(unlocks);
        if !was_watched {
            core.spawn_boxed(Arc::clone(core).check_late_unlocks());
        }
        let core = Arc::clone(core);
        Some(Self { core, id })
    }

    /// Returns whether the watchdog has found all keys to be ours since the call began.
    pub(super) fn was_ours(&self) -> bool {
        let unlocks = self.core.unlocks.lock();
        let state = unlocks.calls.get(&self.id);
        matches!(state, Some(State::Checked { was_ours: true }))
    }
}

impl Drop for Unlock {
    fn drop(&mut self) {
        // In a forked child, the mutex may stay locked forever.
        if !self.core.is_forked() {
            self.core.unlocks.lock().calls.remove(&self.id);
        }
    }
}

impl LockerCore {
    /// Starts the checks that are due, until no call is waiting for one.
    async fn check_late_unlocks(self: Arc<Self>) {
        loop {
            sleep(INTERVAL).await;
            let now = self.clock.now();
            let mut unlocks = self.unlocks.lock();
            let mut is_any_waiting = false;
            for (id, state) in &mut unlocks.calls {
                match state {
                    State::Waiting { claims, due } if *due <= now => {
                        let claims = std::mem::take(claims);
                        *state = State::Checked { was_ours: false };
                        self.spawn_boxed(Arc::clone(&self).check_unlock(*id, claims));
                    }
                    State::Waiting { .. } => is_any_waiting = true,
                    State::Checked { .. } => {}
                }
            }
            if !is_any_waiting {
                unlocks.is_watched = false;
                return;
            }
        }
    }

    async fn check_unlock(self: Arc<Self>, id: u64, claims: Claims) {
        let replies = self.backend.renew_or_check(
            &claims,
            LeaseRequest::Check,
            self.settings.command_timeout,
        );
        let is_ours = |(_, reply)| async move { matches!(reply, Ok(LeaseStatus::Ours { .. })) };
        let was_ours = replies.all(is_ours).await;
        if let Some(state) = self.unlocks.lock().calls.get_mut(&id) {
            *state = State::Checked { was_ours };
        }
    }
}
