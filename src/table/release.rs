//! Releases a lease: hands its claim to the next waiter of this process, or has it released in Redis.
//!
//! # Local handover
//!
//! Several holders can have a claim one after another. When a holder releases its lease, and the next
//! waiter of the process wants one with the same options, that waiter gets the claim without a round
//! trip: with a new lease, which has a cancellation token and a deadline of its own, and the next of
//! the fencing tokens that the claim reserved. The handover window ends after `handover_for`, or when
//! the reserved tokens are used up. Then Redis is asked whether other processes wait. If so, the lock
//! goes to the first of their waiters; if not, a new window begins.

use std::sync::Arc;

use smallvec::SmallVec;
use tokio::sync::oneshot;

use crate::backend::{Claim, Fences};
use crate::error::LostReason;
use crate::table::key_record::{KeyRecord, Locked};
use crate::table::renewal_plan::Requester;
use crate::table::wakes::Wakes;
use crate::table::{HeldClaim, HeldLease, KeyState, LocalUser, LockTable, NextStep};
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::util::clock::Moment;
use crate::util::panic::catch_panic;

/// What to do with a claim whose holder releases its lease.
#[derive(Debug)]
#[must_use]
pub(crate) enum ReleaseStep {
    /// Nothing more: the next waiter of this process has the claim.
    HandedOver,
    /// Ask Redis whether other processes wait (K8), and for this many fencing tokens. Then call
    /// [`LockTable::kept`], or release the claim.
    KeepOrPassOn { fences: u64 },
    /// Release the claim in Redis, and then end the turn, if there is one.
    Release(RemovedLease),
    /// Only end the turn: somebody else has the key, or closing the locker releases it.
    Nothing(RemovedLease),
}

/// A lease that was removed from the held ones.
#[derive(Debug, Default)]
pub(crate) struct RemovedLease {
    /// The holder of the lease; `None` if the lease was removed before.
    pub(crate) holder: Option<Arc<LocalUser>>,
    /// The lease was over before it was released, which is to be reported (K7).
    pub(crate) is_lost: bool,
    /// Redis was asked whether to keep the claim, and may have passed the lock on (K8).
    pub(crate) was_keep_requested: bool,
    /// The lease was a writer's, and may be a reader's by now.
    pub(crate) is_downgraded: bool,
}

/// The releases of one key that were under way in this process at some moment.
#[derive(Debug)]
pub(crate) struct ReleasesUnderWay {
    state: Arc<KeyState>,
    /// The holder that was releasing while it had the turn.
    with_turn: Option<Arc<LocalUser>>,
    /// The number of the last holder that was releasing without a turn.
    last_without_turn: Option<u64>,
}

/// A claim that is being released in the background, and the user that held it.
#[derive(Debug)]
pub(crate) struct Dropped {
    pub(crate) holder: Arc<LocalUser>,
    pub(crate) claim: Arc<Claim>,
}

impl LockTable {
    /// Releases a lease: hands its claim over, or returns what has to be sent to Redis.
    pub(crate) fn release(&self, held: &HeldLease) -> ReleaseStep {
        let mut record = held.state.lock();
        // The key is certainly not ours any more, or closing the locker releases it.
        let is_gone = matches!(
            held.lease.lost_reason(),
            Some(LostReason::Removed | LostReason::Stolen | LostReason::Closed)
        );
        let Some(heir) = record.heir(held) else {
            let removed = self.remove(record, held);
            if removed.holder.is_none() && !held.lease.was_released() {
                // Whoever removed the lease found it over, and may not have fired the token yet (P4).
                held.lease.finish_loss();
            }
            return if is_gone {
                ReleaseStep::Nothing(removed)
            } else {
                ReleaseStep::Release(removed)
            };
        };
        let claim = record.claim_of(held).expect("a claim with an heir is held");
        if claim.is_in_handover_window(self.clock.now()) {
            return self.hand_over(record, held, &heir);
        }
        let fences = claim.holder.options.fences_per_handover_window();
        record.change_held(held, HeldClaim::begin_keep_request);
        self.reschedule(&held.state, record);
        ReleaseStep::KeepOrPassOn { fences }
    }

    /// Records that Redis keeps the claim for another handover window, and hands the claim to the
    /// next waiter. If there is no waiter any more, the claim has to be released.
    pub(crate) fn kept(&self, held: &HeldLease, fences: Fences, deadline: Moment) -> ReleaseStep {
        let now = self.clock.now();
        let mut record = held.state.lock();
        record.change_held(held, |claim| {
            claim.renewed(deadline, Requester::Holder, now);
            claim.begin_handover_window(fences, now);
        });
        if let Some(heir) = record.heir(held) {
            return self.hand_over(record, held, &heir);
        }
        ReleaseStep::Release(self.remove(record, held))
    }

    /// Records that a writer is being downgraded: its claim is no longer handed over, and its turn
    /// ends.
    pub(crate) fn begin_downgrade(&self, held: &HeldLease) {
        let mut record = held.state.lock();
        let holder = record.change_held(held, |claim| {
            claim.is_downgraded = true;
            Arc::clone(&claim.holder)
        });
        let wakes = holder.map(|holder| record.end_turn(&holder));
        self.reschedule(&held.state, record);
        wakes.unwrap_or_default().wake();
    }

    /// Records that a commit begins. Until its reply, the claim is not handed over (K8).
    pub(crate) fn begin_commit(&self, held: &HeldLease) {
        let mut record = held.state.lock();
        record.change_held(held, |claim| claim.unanswered_commits += 1);
    }

    /// Records that a commit was answered.
    pub(crate) fn end_commit(&self, held: &HeldLease) {
        let mut record = held.state.lock();
        record.change_held(held, |claim| claim.unanswered_commits -= 1);
    }

    /// Waits until these releases have ended. Later ones are not waited for.
    pub(crate) async fn wait_for_releases(&self, releases: &ReleasesUnderWay) {
        loop {
            let somebody_left = self.somebody_left.notified();
            if releases.have_ended() {
                return;
            }
            somebody_left.await;
        }
    }

    /// Removes a lease whose claim is not handed over.
    pub(crate) fn remove_lease(&self, held: &HeldLease) -> RemovedLease {
        self.remove(held.state.lock(), held)
    }

    /// Like [`remove_lease`](Self::remove_lease), with the key already locked.
    fn remove(&self, mut record: Locked<'_>, held: &HeldLease) -> RemovedLease {
        let Some(claim) = record.take_held(held) else {
            return RemovedLease::default();
        };
        if !record.has_exclusive_turn(&claim.holder) {
            record.releasing.insert(Arc::clone(&claim.holder));
        }
        self.reschedule(&held.state, record);
        let is_lost = claim.lease.was_lost();
        if is_lost {
            catch_panic(|| held.lease.expire());
        } else {
            held.lease.set_released();
        }
        RemovedLease {
            was_keep_requested: claim.is_keep_requested,
            is_downgraded: claim.is_downgraded,
            holder: Some(claim.holder),
            is_lost,
        }
    }

    /// Gives the claim and the turn to `heir`, and calls the readers behind it (K12).
    fn hand_over(
        &self,
        mut record: Locked<'_>,
        held: &HeldLease,
        heir: &Arc<LocalUser>,
    ) -> ReleaseStep {
        record.give_turn(heir);
        let mut wakes = Wakes::default();
        record.held.change(&held.claim, |claim| {
            claim.hand_over(heir, &self.clock);
            wakes.add(heir.call(NextStep::Hold(claim.held_lease())));
        });
        wakes.append(record.call_waiters());
        self.reschedule(&held.state, record);
        if heir.options.kind != Kind::Mutex {
            catch_panic(|| self.somebody_left.notify_waiters());
        }
        wakes.wake();
        ReleaseStep::HandedOver
    }
}

// The next user of a key need not wait for the release of the last guard that was dropped.
impl LockTable {
    /// Records that nobody waits for the reply to the release of a claim, so the next user may send that
    /// release, too. The record ends with the holder's turn.
    pub(crate) fn set_dropped(&self, holder: &Arc<LocalUser>, claim: &Arc<Claim>) {
        // A reader that counts twice blocks nothing more, and a release within the minimum hold does not free
        // the lock.
        if claim.kind == Kind::Reader || claim.min_hold_left(self.clock.now()).is_some() {
            return;
        }
        let mut record = holder.key_state.lock();
        // Another sender of the same release may have had its reply, and nobody would remove the record.
        if record.has_exclusive_turn(holder) || record.releasing.contains(holder) {
            let dropped = Dropped {
                holder: Arc::clone(holder),
                claim: Arc::clone(claim),
            };
            if claim.kind.is_of_permits() {
                let permits = record.dropped_permits.get_or_insert_default();
                permits.insert(dropped);
            } else {
                record.dropped = Some(dropped);
            }
        }
    }

    /// Takes the release that a new user would wait for, unless others wait in this process.
    /// The holder has no turn from now on, but counts as releasing until [`end_turn`](Self::end_turn).
    pub(crate) fn take_dropped(&self, key: &Key, kind: Kind) -> Option<Dropped> {
        let state = self.get(key.name())?;
        let mut record = state.lock();
        if record.has_waiters() {
            return None;
        }
        if kind.is_of_permits() {
            return record.dropped_permits.as_mut()?.take(kind);
        }
        let dropped = record.dropped.take()?;
        let is_holders = |turn: &mut Arc<LocalUser>| Arc::ptr_eq(turn, &dropped.holder);
        if let Some(holder) = record.turn.take_if(is_holders) {
            record.releasing.insert(holder);
        }
        Some(dropped)
    }

    /// Returns a receiver that completes when the permits that were dropped so far are released, if any are
    /// pending.
    pub(crate) fn follow_dropped_permits(&self, key: &Key) -> Option<oneshot::Receiver<()>> {
        let state = self.get(key.name())?;
        let mut record = state.lock();
        record.dropped_permits.as_mut()?.follow()
    }
}

impl KeyState {
    /// The releases of the key that are under way now, if there are any.
    pub(crate) fn releases_under_way(self: &Arc<Self>) -> Option<ReleasesUnderWay> {
        let record = self.lock();
        let with_turn = record.releasing_turn().cloned();
        let last_without_turn = record.releasing.last_number();
        (with_turn.is_some() || last_without_turn.is_some()).then(|| ReleasesUnderWay {
            state: Arc::clone(self),
            with_turn,
            last_without_turn,
        })
    }
}

impl ReleasesUnderWay {
    fn have_ended(&self) -> bool {
        let record = self.state.lock();
        // The holder has lost its turn if an acquire has taken its release along.
        let goes_on = |user| record.has_exclusive_turn(user) || record.releasing.contains(user);
        let is_any_left = |last| record.releasing.has_any_up_to(last);
        !self.with_turn.as_ref().is_some_and(goes_on)
            && !self.last_without_turn.is_some_and(is_any_left)
    }
}

impl KeyRecord {
    /// Undoes [`LockTable::set_dropped`] before the holder's turn ends. Returns the acquires of permits that
    /// may continue.
    pub(super) fn forget_dropped(
        &mut self,
        holder: &Arc<LocalUser>,
    ) -> SmallVec<[oneshot::Sender<()>; 1]> {
        let is_holders = |dropped: &mut Dropped| Arc::ptr_eq(&dropped.holder, holder);
        self.dropped.take_if(is_holders);
        match &mut self.dropped_permits {
            // The number of a holder that is not in this set may be another holder's.
            Some(permits) if self.releasing.contains(holder) => permits.end(holder),
            _ => SmallVec::new(),
        }
    }

    /// The first waiter, if it can take the claim over unchanged (K4).
    fn heir(&mut self, held: &HeldLease) -> Option<Arc<LocalUser>> {
        // Readers and holders of permits hand nothing over.
        self.turn.as_ref()?;
        let first = self.waiters.first()?;
        let claim = self.claim_of(held)?;
        let can_take_over = claim.can_be_handed_over()
            && self.has_exclusive_turn(&claim.holder)
            // K12: readers that have a turn arrived before the first waiter.
            && self.shared_turns.is_empty()
            && first.options.shares_lease_with(&claim.holder.options);
        can_take_over.then_some(first)
    }
}
