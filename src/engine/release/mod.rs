//! Releases locks when a guard is dropped, when `unlock` is called, and after an acquire is
//! cancelled.
//!
//! # The usual path: a guard is dropped
//!
//! | file | function | what it does |
//! |---|---|---|
//! | `on_drop.rs` | `OwnedLock::drop` | removes the lease from the lock table, so that it is no longer renewed |
//! | | [`Release::queue_for_watchdog`] | passes the release to `enqueue`, after which the drop returns |
//! | `sender.rs` | [`LockerCore::enqueue`] | appends it to the release queue and starts `send_queued` |
//! | | `send_queued` | drains the queue in waves, on the watchdog's thread |
//! | | `send_with_retries` | sends a wave, and retries until the keys have expired |
//! | this file | [`Release::send`] | makes one attempt, using `Backend::release` |
//! | `backend/redis/server/operations/release.rs` | `release_one` | runs `release.lua`, which deletes the key if it has our value |
//!
//! If a wave contains several mutexes, they are sent together using `release_many` and
//! `batch.lua`.
//!
//! # Who sends a release
//!
//! | who | how | file |
//! |---|---|---|
//! | the watchdog | as above, and also after an `unlock` fails or is cancelled | `sender.rs` |
//! | a holder that calls `unlock` | on its own task (the watchdog's, to store a minimum hold), retrying for a short time | `unlock.rs` |
//! | the next acquire of the key | in a single attempt, pipelined before its own request | `pipelined.rs` |
//! | a quorum, to a server that missed the release | from a per-server queue, until the TTL expires | `backend/quorum/backlog.rs` |
//!
//! # The other files
//!
//! | file | subject |
//! |---|---|
//! | `queue.rs` | the release queue and its rate limits |
//! | `keep_or_pass_on.rs` | choosing between a local waiter and a waiter in another process |
//! | `late_requests.rs` | undoing requests that got no reply and may still set the key |
//! | `late_unlocks.rs` | telling a real loss from a key that expired while `unlock` was blocked |
//! | `offered_votes.rs` | undoing a cancelled call's vote on a quorum, unless the next call takes it |
//! | `cleanup.rs`, `unfinished.rs` | releases that must be repeated later, or were abandoned |
//! | `exit.rs`, `exit_wait.rs` | waiting for releases at the end of the program |

mod cleanup;
pub(super) mod exit;
pub(super) mod exit_wait;
mod keep_or_pass_on;
mod late_requests;
pub(super) mod late_unlocks;
pub(super) mod offered_votes;
mod on_drop;
pub(super) mod outage_losses;
pub(super) mod pipelined;
pub(super) mod queue;
mod sender;
pub(super) mod unfinished;
mod unlock;

use std::sync::Arc;

use futures_util::StreamExt;
use smallvec::SmallVec;

use crate::backend::cleanup_plan::Event;
use crate::backend::{Claim, Freed};
use crate::engine::LockerCore;
use crate::engine::release::queue::{Action, PendingRelease};
use crate::engine::watchdog::loss::ReleaseAttempt;
use crate::error::{Fault, LostReason};
use crate::table::{LeaseRef, RemovedLease, Requester};

/// The release of one or more claims. It lasts from the first request until the next local task may
/// ask for their keys.
pub(super) struct Release {
    core: Arc<LockerCore>,
    /// Whose runtime sends the requests.
    requester: Requester,
    /// The claims to release, which all have the same [`Action`].
    pending: SmallVec<PendingRelease, 1>,
    attempt: ReleaseAttempt,
    /// The first claim whose key turned out not to be ours, and the attempt that discovered it.
    not_ours: Option<(Arc<Claim>, ReleaseAttempt)>,
    /// Whether the store has freed a key without being able to tell whether it was still ours.
    is_unverified: bool,
    /// A loss to report at the very end. A subscriber may block, so it must not be called before
    /// the steps that other tasks are waiting for (D3).
    loss_to_report: Option<LeaseRef>,
}

// Construction.
impl Release {
    /// Creates an empty release that will be sent by the holder.
    fn new(core: &Arc<LockerCore>) -> Self {
        Self::of(core, Requester::Holder, SmallVec::new())
    }

    /// Creates the release of claims that have the same [`Action`].
    fn of(
        core: &Arc<LockerCore>,
        requester: Requester,
        pending: SmallVec<PendingRelease, 1>,
    ) -> Self {
        Self {
            core: Arc::clone(core),
            requester,
            pending,
            attempt: ReleaseAttempt::First,
            not_ours: None,
            is_unverified: false,
            loss_to_report: None,
        }
    }

    /// Adds the claim of a lease that was removed from the lock table.
    fn add(&mut self, held: &LeaseRef, removed: RemovedLease) {
        if removed.was_keep_requested {
            // That request may have passed the lock on (K8).
            self.attempt = ReleaseAttempt::Repeated;
        }
        let mut release = PendingRelease::new(Arc::clone(&held.claim), Action::Release);
        release.has_expired =
            !held.lease.was_released() && held.lease.lost_reason() == Some(LostReason::Expired);
        self.pending.push(release.ending_turn_of(removed.holder));
    }

    /// Adds the claim of a removed lease whose key is no longer ours, or is being released by
    /// `close`.
    fn add_lost(&mut self, claim: &Arc<Claim>, removed: RemovedLease) {
        let release = PendingRelease::new(Arc::clone(claim), Action::Release);
        finish_without_request(&self.core, release.ending_turn_of(removed.holder));
        self.not_ours = Some((Arc::clone(claim), ReleaseAttempt::First));
    }

    /// Records that another request has passed the locks on, so that nothing is left to send.
    pub(super) fn set_passed_on(&mut self) {
        for release in self.pending.drain(..) {
            finish_without_request(&self.core, release);
        }
    }

    /// Reports the loss of a lease when this is dropped.
    fn report_loss_at_end(&mut self, held: &LeaseRef) {
        self.core.record_loss(&held.lease, &held.claim);
        self.loss_to_report = Some(held.clone());
    }
}

// Sending.
impl Release {
    /// Makes one attempt to release the remaining claims, and keeps the ones that fail. Calls
    /// `on_reply` for each claim that is released.
    async fn send(&mut self, on_reply: impl Fn()) -> Result<(), Fault> {
        let Some(action) = self.action() else {
            return Ok(());
        };
        let Self {
            core,
            requester,
            pending,
            attempt,
            not_ours,
            is_unverified,
            ..
        } = self;
        let claims = pending.iter().map(|release| Arc::clone(&release.claim));
        let claims: SmallVec<_, 1> = claims.collect();
        let timeout = core.settings.command_timeout;
        for claim in &claims {
            core.handle_cleanup_event(claim, Event::ReleaseSent);
        }
        let sent = core.clock.now();
        let mut replies = match action {
            Action::Release => core.backend.release(&claims, timeout),
            Action::Leave => core.backend.leave(&claims, timeout),
        };
        let mut failure: Option<Fault> = None;
        while let Some((index, reply)) = replies.next().await {
            let release = &mut pending[index];
            match reply {
                Ok(freed) => {
                    core.after_release(&release.claim, *requester, sent);
                    release.finish(&core.table);
                    on_reply();
                    *is_unverified |= freed == Freed::Unverified;
                    if freed == Freed::NotOurs && not_ours.is_none() {
                        *not_ours = Some((Arc::clone(&release.claim), *attempt));
                    }
                }
                Err(fault) => {
                    if *requester == Requester::Watchdog {
                        // The watchdog may retry for a whole TTL, so end the turn now. The next
                        // waiter finds out for itself whether Redis is responding (P11).
                        release.end_turn(&core.table);
                    }
                    // Prefer a transient fault, so that one permanent refusal does not stop the
                    // retries for all claims.
                    failure = failure.filter(|first| !first.permanent).or(Some(fault));
                }
            }
        }
        pending.retain(|release| !release.is_finished());
        *attempt = ReleaseAttempt::Repeated;
        failure.map_or(Ok(()), Err)
    }

    /// Returns the action to perform, or `None` if no claims are left.
    fn action(&self) -> Option<Action> {
        self.pending.first().map(|release| release.action)
    }

    /// The claims that had no reply in the last attempt.
    fn claims(&self) -> impl ExactSizeIterator<Item = &Arc<Claim>> {
        self.pending.iter().map(|release| &release.claim)
    }

    /// Leaves the remaining keys to expire. Their turns already ended at the first failure.
    fn give_up(mut self) {
        self.pending.clear();
    }
}

/// If `unlock` or `into_lease` fails or is cancelled, this hands the remaining claims to the
/// watchdog.
impl Drop for Release {
    fn drop(&mut self) {
        // The locks belong to the parent process.
        if self.core.is_forked() {
            return;
        }
        self.queue_pending();
        if let Some(held) = self.loss_to_report.take() {
            self.core.report_lease_lost(&held);
        }
    }
}

/// Ends the turn of a claim that no longer has its key.
fn finish_without_request(core: &Arc<LockerCore>, mut release: PendingRelease) {
    // An earlier request with this value may still be in flight on another connection, and could
    // set the key again (P10).
    core.undo_requests_in_doubt(&release.claim);
    release.end_turn(&core.table);
}
