//! `Lease`, this process's view of how long a holder still has its lock. This module does no I/O
//! and has no timers.
//!
//! # Invariants
//!
//! * **L1** `deadline` is the only source of truth for whether the lease is held. Its highest bit,
//!   [`LOST`], is set by the first thread to detect the loss, and is never cleared (P5).
//! * **L2** A thread that sees that the deadline has been reached sets the `LOST` bit before it
//!   reports the loss. Extending the lease is a compare-and-swap on the deadline. As a result, a
//!   lease cannot be extended after it has been reported lost, and an extended lease is never
//!   reported lost at its old deadline.
//! * **L3** [`Lease::lose`] sets the bit and stores the reason while holding the `end_state` mutex.
//!   If another thread has already set the bit as described in L2, the reason is that time ran out.
//! * **L4** Only [`Lease::lose`] cancels the loss token, so releasing the lock never does. The end
//!   token is cancelled right after the loss token, or by [`Lease::fire_end`]. Neither is cancelled
//!   while the `end_state` mutex is held.
//! * **L5** In a forked child, every lease is lost and its token is cancelled. We detect this
//!   without locking a mutex, because another thread may have held it when the process forked.

#[cfg(all(test, redlease_loom))]
mod models;
mod signal;
pub(crate) mod text;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::error::{Cause, Lost, LostReason};
use crate::lease::signal::{Signal, cancelled_token};
use crate::types::key::Key;
use crate::util::clock::{Clock, Moment};
use crate::util::fork::Process;
use crate::util::sync::{AtomicU64, Mutex};

/// The bit in `Lease::deadline` that marks the lease as lost (L1).
const LOST: u64 = 1 << 63;

/// The period during which one holder has a lock.
#[derive(Debug)]
pub(crate) struct Lease {
    key: Arc<Key>,
    /// The fencing token.
    fence: u64,
    clock: Clock,
    /// The deadline in nanoseconds on `clock`, combined with the [`LOST`] bit.
    deadline: AtomicU64,
    /// When `max_hold` elapses. The deadline is never later than this.
    max_hold_deadline: Moment,
    /// Whether the holder released the lease before it was lost.
    is_released: AtomicBool,
    process: Process,
    end_state: Mutex<EndState>,
}

/// The state used to notify a holder when its lease ends. Each signal is created lazily, when its
/// first token is requested.
#[derive(Debug, Default)]
struct EndState {
    reason: Option<LostReason>,
    last_error: Option<Cause>,
    on_loss: Option<Arc<Signal>>,
    on_end: Option<Arc<Signal>>,
}

impl Lease {
    pub(crate) fn new(
        clock: Clock,
        key: Arc<Key>,
        fence: u64,
        deadline: Moment,
        max_hold: Option<Duration>,
    ) -> Self {
        let max_hold_deadline = max_hold.map_or(Moment::NEVER, |max_hold| clock.now() + max_hold);
        Self {
            key,
            fence,
            clock,
            deadline: AtomicU64::new(deadline.min(max_hold_deadline).nanos()),
            max_hold_deadline,
            is_released: AtomicBool::new(false),
            process: Process::current(),
            end_state: Mutex::default(),
        }
    }

    pub(crate) fn key(&self) -> &Arc<Key> {
        &self.key
    }

    pub(crate) fn fence(&self) -> u64 {
        self.fence
    }

    /// Returns `true` if the lease has been lost or its deadline has passed (P3).
    pub(crate) fn is_lost(&self) -> bool {
        if self.process.is_forked() {
            return true;
        }
        let mut seen = self.deadline.load(Ordering::Acquire);
        loop {
            if seen & LOST != 0 {
                return true;
            }
            if self.clock.now().nanos() < seen {
                return false;
            }
            // Make the loss permanent before reporting it, so that no renewal can undo it (L2).
            match self.replace_deadline(seen, seen | LOST) {
                Ok(_) => return true,
                Err(newer) => seen = newer,
            }
        }
    }

    /// Moves the deadline forward, unless the lease has already been lost. Returns `true` if it is
    /// still held.
    pub(crate) fn extend(&self, deadline: Moment) -> bool {
        let deadline = deadline.min(self.max_hold_deadline).nanos();
        let mut seen = self.deadline.load(Ordering::Acquire);
        while seen & LOST == 0 && self.clock.now().nanos() < seen {
            match self.replace_deadline(seen, deadline.max(seen)) {
                Ok(_) => return true,
                Err(newer) => seen = newer,
            }
        }
        !self.is_lost()
    }

    /// Marks the lease as lost and cancels its tokens. Calling this again has no effect (P5).
    pub(crate) fn lose(&self, reason: LostReason) {
        let mut end_state = self.end_state.lock();
        let before = self.deadline.fetch_or(LOST, Ordering::AcqRel);
        if before & LOST == 0 {
            end_state.reason = Some(reason);
        }
        end_state.reason.get_or_insert_with(|| self.expiry_reason());
        let signals = [end_state.on_loss.clone(), end_state.on_end.clone()];
        drop(end_state);
        for signal in signals.into_iter().flatten() {
            signal.fire();
        }
    }

    /// Marks the lease as lost because its deadline has passed.
    pub(crate) fn expire(&self) {
        self.lose(self.expiry_reason());
    }

    /// If the lease has been lost, cancels its tokens and returns the reason.
    pub(crate) fn finish_loss(&self) -> Option<LostReason> {
        let reason = self.lost_reason()?;
        if reason != LostReason::Forked {
            self.expire();
        }
        Some(reason)
    }

    /// Records that the holder released the lease before it was lost.
    pub(crate) fn set_released(&self) {
        self.is_released.store(true, Ordering::Relaxed);
    }

    /// Returns `true` if the holder released the lease before it was lost. You cannot use
    /// [`is_lost`](Self::is_lost) for this, because it returns `true` after the deadline even for a
    /// released lease.
    pub(crate) fn was_released(&self) -> bool {
        self.is_released.load(Ordering::Relaxed)
    }

    /// Returns `true` if the lease was lost before its holder released it.
    pub(crate) fn was_lost(&self) -> bool {
        self.is_lost() && !self.was_released()
    }

    /// Records the error from the last renewal, or `None` if it succeeded. If the lease expires,
    /// this becomes the source of the [`Lost`] error.
    pub(crate) fn set_last_error(&self, last_error: Option<Cause>) {
        let mut end_state = self.end_state.lock();
        if end_state.reason.is_none() {
            end_state.last_error = last_error;
        }
    }

    /// Returns `true` if the last renewal failed.
    pub(crate) fn last_renewal_failed(&self) -> bool {
        self.end_state.lock().last_error.is_some()
    }

    pub(crate) fn lost_reason(&self) -> Option<LostReason> {
        if self.process.is_forked() {
            return Some(LostReason::Forked);
        }
        if !self.is_lost() {
            return None;
        }
        let mut end_state = self.end_state.lock();
        let reason = end_state.reason.get_or_insert_with(|| self.expiry_reason());
        Some(*reason)
    }

    pub(crate) fn ensure_held(&self) -> Result<(), Lost> {
        let Some(reason) = self.lost_reason() else {
            return Ok(());
        };
        let last_error = match reason {
            LostReason::Expired => self.end_state.lock().last_error.clone(),
            _ => None,
        };
        Err(Lost::new(Arc::clone(self.key.name()), reason, last_error))
    }

    /// Returns the error for an operation on a lease that has already been released.
    pub(crate) fn released(&self) -> Lost {
        Lost::new(Arc::clone(self.key.name()), LostReason::Released, None)
    }

    pub(crate) fn deadline(&self) -> Moment {
        Moment::from_nanos(self.deadline.load(Ordering::Acquire) & !LOST)
    }

    pub(crate) fn remaining(&self) -> Duration {
        if self.is_lost() {
            return Duration::ZERO;
        }
        self.deadline().since(self.clock.now())
    }

    /// Returns the time left until `max_hold` elapses.
    pub(crate) fn max_hold_left(&self) -> Duration {
        self.max_hold_deadline.since(self.clock.now())
    }

    /// Returns a token that is cancelled when the lease is lost. Cancelling it does not affect the
    /// lease.
    pub(crate) fn token(&self) -> CancellationToken {
        self.token_for(|end_state| &mut end_state.on_loss)
    }

    /// Like [`token`](Self::token), but the token is also cancelled by
    /// [`fire_end`](Self::fire_end).
    pub(crate) fn end_token(&self) -> CancellationToken {
        self.token_for(|end_state| &mut end_state.on_end)
    }

    /// Polls `job` until it completes. Returns `None` instead of polling it again once the lease is
    /// lost or `stop`, which is one of the lease's tokens, is cancelled (P16).
    pub(crate) async fn run_job<F: Future>(
        &self,
        mut job: Pin<&mut F>,
        stop: CancellationToken,
    ) -> Option<F::Output> {
        let mut stopped = pin!(stop.cancelled());
        let output = poll_fn(|context| {
            // The token is not enough. After a pause, the job can be woken before the watchdog has
            // had a chance to cancel it.
            if self.is_lost() || stopped.as_mut().poll(context).is_ready() {
                return Poll::Ready(None);
            }
            job.as_mut().poll(context).map(Some)
        })
        .await;
        if output.is_none() && self.was_lost() {
            // The job's destructors and the caller expect the tokens to agree that it was lost.
            self.finish_loss();
        }
        output
    }

    /// Cancels all end tokens, because the holder is about to give up the lock. The tokens are
    /// guaranteed to be cancelled when this returns, even if another thread started cancelling them
    /// first.
    pub(crate) fn fire_end(&self) {
        if self.process.is_forked() {
            return;
        }
        let signal = self.end_state.lock().on_end.clone();
        if let Some(signal) = signal {
            signal.fire();
        }
    }

    fn token_for(
        &self,
        signal: fn(&mut EndState) -> &mut Option<Arc<Signal>>,
    ) -> CancellationToken {
        if self.process.is_forked() {
            return cancelled_token();
        }
        let mut end_state = self.end_state.lock();
        // If the loss has only been detected by `is_lost` so far, no reason is set yet. The
        // watchdog will still call `expire`, which cancels this token (L4).
        let is_lost = end_state.reason.is_some();
        let signal = Arc::clone(signal(&mut end_state).get_or_insert_default());
        drop(end_state);
        if is_lost {
            signal.fire();
        }
        signal.token()
    }

    /// Returns the reason for a lease that reached its deadline (L3). The result is stable, because
    /// the deadline of a lost lease never changes.
    fn expiry_reason(&self) -> LostReason {
        if self.deadline() == self.max_hold_deadline {
            LostReason::MaxHold
        } else {
            LostReason::Expired
        }
    }

    /// Replaces the deadline if it still equals `seen`. Otherwise, returns the current value.
    fn replace_deadline(&self, seen: u64, new: u64) -> Result<u64, u64> {
        self.deadline
            .compare_exchange_weak(seen, new, Ordering::AcqRel, Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_millis(100);

    fn lease(clock: &Clock, max_hold: Option<Duration>) -> Lease {
        let key = Arc::new(Key::new("", "k".to_owned()));
        Lease::new(clock.clone(), key, 7, clock.now() + TTL, max_hold)
    }

    #[test]
    fn p3_is_lost_becomes_true_at_the_deadline_without_the_watchdog() {
        let clock = Clock::manual();
        let lease = lease(&clock, None);
        clock.advance(TTL - Duration::from_nanos(1));
        assert!(!lease.is_lost());
        assert_eq!(lease.remaining(), Duration::from_nanos(1));
        clock.advance(Duration::from_nanos(1));
        assert!(lease.is_lost());
        assert_eq!(lease.remaining(), Duration::ZERO);
        assert_eq!(lease.lost_reason(), Some(LostReason::Expired));
    }

    #[test]
    fn p5_a_renewal_that_comes_after_the_deadline_changes_nothing() {
        let clock = Clock::manual();
        let lease = lease(&clock, None);
        clock.advance(TTL);
        assert!(!lease.extend(clock.now() + TTL));
        assert!(lease.is_lost());
    }

    #[test]
    fn p5_a_lost_lease_keeps_its_first_reason() {
        let clock = Clock::manual();
        let lease = lease(&clock, None);
        lease.lose(LostReason::Stolen);
        lease.lose(LostReason::Removed);
        lease.expire();
        assert!(matches!(lease.lost_reason(), Some(LostReason::Stolen)));
        assert!(!lease.extend(clock.now() + 2 * TTL));
    }

    #[test]
    fn p7_an_extension_never_moves_the_deadline_back() {
        let clock = Clock::manual();
        let lease = lease(&clock, None);
        assert!(lease.extend(clock.now() + TTL / 2));
        assert_eq!(lease.remaining(), TTL);
    }

    #[test]
    fn tokens_created_before_or_after_a_loss_are_cancelled() {
        let clock = Clock::manual();
        let lease = lease(&clock, None);
        let early = lease.token();
        early.cancel();
        let witness = lease.token();
        assert!(
            !witness.is_cancelled(),
            "cancelling one token must not cancel the lease's other tokens"
        );
        lease.lose(LostReason::Removed);
        assert!(witness.is_cancelled());
        assert!(lease.token().is_cancelled());
    }

    #[test]
    fn a_token_created_after_the_deadline_is_cancelled_by_expire() {
        let clock = Clock::manual();
        let lease = lease(&clock, None);
        clock.advance(TTL);
        assert!(lease.is_lost());
        let token = lease.token();
        lease.expire();
        assert!(token.is_cancelled());
    }

    #[test]
    fn max_hold_ends_a_lease_that_is_renewed() {
        let clock = Clock::manual();
        let lease = lease(&clock, Some(TTL * 3 / 2));
        clock.advance(TTL / 2);
        assert!(lease.extend(clock.now() + 2 * TTL));
        assert_eq!(lease.remaining(), TTL);
        clock.advance(TTL);
        assert!(lease.is_lost());
        assert!(matches!(lease.lost_reason(), Some(LostReason::MaxHold)));
    }

    #[test]
    fn an_expired_lease_reports_the_last_renewal_error() {
        let clock = Clock::manual();
        let lease = lease(&clock, None);
        lease.set_last_error(Some(Cause::new(std::io::Error::other("cut off"))));
        clock.advance(TTL);
        lease.expire();
        lease.set_last_error(None);
        let lost = lease.ensure_held().unwrap_err();
        assert_eq!(lost.reason(), LostReason::Expired);
        let source = std::error::Error::source(&lost).unwrap();
        assert_eq!(source.to_string(), "cut off");
    }
}
