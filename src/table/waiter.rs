//! The state of a single caller that is waiting for a key.
//!
//! A waiter's lock may be taken on its own or while holding the key's lock. Nothing may be woken or
//! dropped while a waiter's lock is held.

use std::mem;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::Instant;

use crate::backend::{Claim, Grant};
use crate::error::Fault;
use crate::table::{KeyState, LeaseRef};
use crate::types::options::CheckedOptions;
use crate::types::timing::MAX_CONTENDER_SILENCE;
use crate::util::sync::{Mutex, MutexGuard};

/// A user of a key in this process, from its arrival until it holds a lease or has left.
#[derive(Debug)]
pub(crate) struct LocalUser {
    /// The state of the key, which refers to this waiter until the waiter has left.
    pub(crate) key_state: Arc<KeyState>,
    pub(crate) options: CheckedOptions,
    pub(crate) arrived: Instant,
    /// This user's number in a `UserSet`. Only accessed while holding the key's lock.
    pub(super) number_in_set: AtomicU64,
    state: Mutex<WaiterState>,
}

#[derive(Debug, Default)]
struct WaiterState {
    stage: UserStage,
    waker: Option<Waker>,
    /// When the watchdog woke the waiter, if the waiter has not been polled since (K6).
    unpolled_since: Option<Instant>,
    /// Set while the waiter is in the queue in Redis. Boxed, because most waiters never are.
    queued: Option<Box<Queued>>,
    /// The claim with which the waiter contends.
    claim: Weak<Claim>,
    /// When the store last replied to the waiter.
    replied_at: Option<Instant>,
    /// Whether the waiter was called to contend, but doesn't have the lock or a place in the queue
    /// in Redis yet. Local readers must not overtake it until it does (K12).
    lacks_place: bool,
    /// How long the first waiter in Redis had been waiting at this waiter's last heartbeat. This is
    /// not part of `queued`, which a quorum's waiter can replace after every heartbeat.
    wait_ahead: Option<Duration>,
}

#[derive(Debug, Default)]
pub(super) enum UserStage {
    /// Waiting behind other users in this process.
    #[default]
    Waiting,
    /// Called, but not polled since.
    Called(NextStep),
    /// Sending requests to Redis.
    Contending,
    /// Rejected because the locker was closed.
    Closed,
    /// The waiter has left, was granted a lease, or lost its call to the next waiter because it was
    /// not polled (K6).
    Done,
}

/// The state of a waiter that is queued in Redis.
#[derive(Debug)]
struct Queued {
    claim: Arc<Claim>,
    grant: Option<Grant>,
    wake_reason: Option<WakeReason>,
}

/// What a waiter in the local queue is called to do.
#[derive(Debug)]
pub(crate) enum NextStep {
    /// Contend for the lock in Redis. `silent_since` is set if the store has not replied to the
    /// previous contender since that time (K5).
    Contend { silent_since: Option<Instant> },
    /// Take over the lease that the previous holder released.
    Hold(LeaseRef),
    /// Fail, because the store has not replied within this waiter's `outage_limit` (K5).
    GiveUp(Box<Fault>),
}

/// Why a contender should send a heartbeat now, ordered from least to most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WakeReason {
    /// The lock's key changed. This only matters to the first waiter in the queue.
    Changed,
    /// Messages may have been missed, or all keys changed. This matters to every waiter.
    Missed,
    /// A script asks this waiter for a heartbeat. No grant follows.
    Prompted,
}

/// Why a contender that waits in Redis was woken.
#[derive(Debug)]
pub(crate) enum Wakeup {
    Granted(Grant),
    /// The contender should send a heartbeat.
    Hint(WakeReason),
}

impl UserStage {
    /// Returns `true` if the waiter is contending or has been called to contend.
    fn is_contending(&self) -> bool {
        matches!(
            self,
            Self::Contending | Self::Called(NextStep::Contend { .. })
        )
    }
}

impl LocalUser {
    pub(super) fn new(
        key_state: &Arc<KeyState>,
        stage: UserStage,
        options: &CheckedOptions,
    ) -> Arc<Self> {
        Arc::new(Self {
            key_state: Arc::clone(key_state),
            options: options.clone(),
            arrived: Instant::now(),
            number_in_set: AtomicU64::new(0),
            state: Mutex::new(WaiterState {
                stage,
                ..WaiterState::default()
            }),
        })
    }

    /// Ends the wait in the local queue. Returns the task to wake.
    pub(super) fn call(&self, next_step: NextStep) -> Option<Waker> {
        let mut state = self.state.lock();
        debug_assert!(matches!(state.stage, UserStage::Waiting), "K3");
        state.lacks_place = matches!(next_step, NextStep::Contend { .. });
        state.stage = UserStage::Called(next_step);
        state.waker.take()
    }

    /// Stops the waiter from waiting or contending because the locker is closed, and returns the
    /// task to wake. A waiter that was already handed a lease will find that the lease is lost.
    pub(super) fn reject(&self) -> Option<Waker> {
        let mut state = self.state.lock();
        if !matches!(state.stage, UserStage::Waiting) && !state.stage.is_contending() {
            return None;
        }
        state.stage = UserStage::Closed;
        state.waker.clone()
    }

    /// Records the claim that the waiter now contends with.
    pub(crate) fn set_claim(&self, claim: &Arc<Claim>) {
        self.state.lock().claim = Arc::downgrade(claim);
    }

    /// Returns the claim of a waiter that was turned away and has not left yet.
    pub(super) fn rejected_claim(&self) -> Option<Arc<Claim>> {
        let state = self.state.lock();
        match state.stage {
            UserStage::Closed => state.claim.upgrade(),
            _ => None,
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        matches!(self.state.lock().stage, UserStage::Waiting)
    }

    /// Returns `true` if the waiter is contending or has been called to contend.
    pub(super) fn is_contending(&self) -> bool {
        self.state.lock().stage.is_contending()
    }

    /// Whether the waiter has left, or was granted a lease, or its call went to the next waiter.
    pub(super) fn is_done(&self) -> bool {
        matches!(self.state.lock().stage, UserStage::Done)
    }

    /// Whether the waiter was called from the local queue, and Redis does not know of it yet (K12).
    pub(super) fn lacks_place(&self) -> bool {
        self.state.lock().lacks_place
    }

    /// Records that the waiter has a place in the queue in Redis.
    pub(super) fn set_placed(&self) {
        self.state.lock().lacks_place = false;
    }

    pub(super) fn set_replied(&self) {
        self.state.lock().replied_at = Some(Instant::now());
    }

    /// Records the [wait ahead](crate::backend::QueuePosition::wait_ahead) that a heartbeat has found.
    pub(crate) fn set_wait_ahead(&self, wait: Duration) {
        self.state.lock().wait_ahead = Some(wait);
    }

    /// Returns how long this waiter had waited at `time`, or its own wait ahead if that is longer.
    pub(super) fn longest_wait_at(&self, time: Instant) -> Duration {
        let in_redis = self.state.lock().wait_ahead.unwrap_or_default();
        in_redis.max(time.saturating_duration_since(self.arrived))
    }

    /// Returns the wait ahead, once a heartbeat has found the lock taken. This does not store a waker,
    /// so the caller must poll the contender first.
    pub(crate) fn poll_wait_ahead(&self) -> Poll<Duration> {
        let wait = self.state.lock().wait_ahead;
        wait.map_or(Poll::Pending, Poll::Ready)
    }

    /// Returns `true` if the waiter is contending or has been called to contend, and the store has
    /// not replied to it recently.
    pub(super) fn is_unanswered(&self) -> bool {
        let state = self.state.lock();
        let replied_at = state.replied_at;
        let is_silent = replied_at.is_none_or(|at| at.elapsed() > MAX_CONTENDER_SILENCE);
        state.stage.is_contending() && is_silent
    }

    /// Waits to be called. Returns `None` if the locker was closed, or if the call passed to the
    /// next waiter because this one was not polled in time (K6). The caller can enter the table
    /// again to find out which.
    pub(crate) fn poll_called(&self, context: &mut Context<'_>) -> Poll<Option<NextStep>> {
        let mut state = self.state.lock();
        let next = match &state.stage {
            UserStage::Waiting => {
                keep_waker(state, context);
                return Poll::Pending;
            }
            UserStage::Called(NextStep::Contend { .. }) => UserStage::Contending,
            // Keep the stage, because the waiter may still have a turn to end when it leaves.
            UserStage::Closed => UserStage::Closed,
            _ => UserStage::Done,
        };
        state.unpolled_since = None;
        Poll::Ready(match mem::replace(&mut state.stage, next) {
            UserStage::Called(call) => Some(call),
            _ => None,
        })
    }

    /// Records that the contender is being polled, so that it keeps its turn (K6). Returns `true`
    /// if the locker is still open.
    pub(crate) fn on_poll(&self, context: &mut Context<'_>) -> bool {
        let state = self.state.lock();
        let is_open = !matches!(state.stage, UserStage::Closed);
        keep_waker(state, context);
        is_open
    }

    /// Records that the waiter has left or now holds a lease. Returns its last stage, the claim it
    /// was queued with in Redis, and its waker. The caller must not drop the waker while holding a
    /// lock.
    pub(super) fn end(&self) -> (UserStage, Option<Arc<Claim>>, Option<Waker>) {
        let mut state = self.state.lock();
        let stage = mem::replace(&mut state.stage, UserStage::Done);
        state.lacks_place = false;
        let queued = state.queued.take();
        let claim = queued.map(|queued| queued.claim);
        (stage, claim, state.waker.take())
    }

    /// Records that the waiter is queued in Redis with `claim`. Returns its previous claim, if any.
    pub(super) fn queue(&self, claim: &Arc<Claim>) -> Option<Arc<Claim>> {
        let queued = Queued {
            claim: Arc::clone(claim),
            grant: None,
            wake_reason: None,
        };
        let previous = self.state.lock().queued.replace(Box::new(queued));
        previous.map(|previous| previous.claim)
    }

    /// Returns the claim that the waiter is queued with in Redis.
    pub(super) fn queued(&self) -> Option<Arc<Claim>> {
        let state = self.state.lock();
        let queued = state.queued.as_ref()?;
        Some(Arc::clone(&queued.claim))
    }

    /// Like [`queued`](Self::queued), but also forgets the claim.
    pub(super) fn take_queued(&self) -> Option<Arc<Claim>> {
        let queued = self.state.lock().queued.take();
        queued.map(|queued| queued.claim)
    }

    /// Stores a grant if the waiter is queued in Redis. Returns the task to wake.
    pub(super) fn grant(&self, grant: Grant) -> Option<Waker> {
        let mut state = self.state.lock();
        state.queued.as_mut()?.grant = Some(grant);
        state.waker.clone()
    }

    /// Stores a wake reason if the waiter is queued in Redis. Returns the task to wake.
    pub(super) fn notify(&self, reason: WakeReason) -> Option<Waker> {
        let mut state = self.state.lock();
        let queued = state.queued.as_mut()?;
        queued.wake_reason = queued.wake_reason.max(Some(reason));
        state.waker.clone()
    }

    /// Whether the waiter has a grant that was not taken yet.
    pub(crate) fn has_grant(&self) -> bool {
        let state = self.state.lock();
        let queued = state.queued.as_ref();
        queued.is_some_and(|queued| queued.grant.is_some())
    }

    /// Forgets the wake reason, because the waiter is about to send a heartbeat anyway.
    pub(crate) fn clear_wake_reason(&self) {
        if let Some(queued) = &mut self.state.lock().queued {
            queued.wake_reason = None;
        }
    }

    /// Takes the grant, if there is one. This does not store the waker, so the caller must also
    /// call [`on_poll`](Self::on_poll).
    pub(crate) fn poll_grant(&self) -> Poll<Grant> {
        let mut state = self.state.lock();
        let grant = state.queued.as_mut().and_then(|queued| queued.grant.take());
        grant.map_or(Poll::Pending, Poll::Ready)
    }

    /// Like [`poll_grant`](Self::poll_grant), but also takes a wake reason that is at least as
    /// urgent as `min`.
    pub(crate) fn poll_wakeup(&self, min: WakeReason) -> Poll<Wakeup> {
        let mut state = self.state.lock();
        let Some(queued) = &mut state.queued else {
            return Poll::Pending;
        };
        if let Some(grant) = queued.grant.take() {
            return Poll::Ready(Wakeup::Granted(grant));
        }
        match queued.wake_reason.take_if(|reason| *reason >= min) {
            Some(reason) => Poll::Ready(Wakeup::Hint(reason)),
            None => Poll::Pending,
        }
    }

    /// Returns `true` if the waiter was called but has not been polled since. Such a waiter blocks
    /// the others.
    pub(super) fn is_called(&self) -> bool {
        matches!(self.state.lock().stage, UserStage::Called(_))
    }

    /// Wakes a called or contending waiter to find out whether it is still being polled. Returns
    /// how long an earlier probe has gone without a poll.
    pub(crate) fn probe(&self, now: Instant) -> Duration {
        let mut state = self.state.lock();
        match state.stage {
            UserStage::Called(_) | UserStage::Contending => {}
            _ => return Duration::ZERO,
        }
        if let Some(since) = state.unpolled_since {
            return now - since;
        }
        state.unpolled_since = Some(now);
        let waker = state.waker.clone();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        Duration::ZERO
    }

    /// Takes the call or the turn away from the waiter, unless it has been polled since the
    /// [`probe`](Self::probe). Returns its previous stage. A contender can keep contending without
    /// a turn.
    pub(super) fn reclaim(&self) -> Option<UserStage> {
        let mut state = self.state.lock();
        state.unpolled_since?;
        match state.stage {
            UserStage::Called(_) => Some(mem::replace(&mut state.stage, UserStage::Done)),
            UserStage::Contending => Some(UserStage::Contending),
            _ => None,
        }
    }
}

/// Records a poll and stores the waker. The old waker is dropped after the waiter's lock is
/// released.
fn keep_waker(mut state: MutexGuard<'_, WaiterState>, context: &Context<'_>) {
    state.unpolled_since = None;
    let previous = match &state.waker {
        Some(waker) if waker.will_wake(context.waker()) => None,
        _ => state.waker.replace(context.waker().clone()),
    };
    drop(state);
    drop(previous);
}
