//! Releases locks: when a guard is dropped, by `unlock`, and after an acquire that was cancelled.
//!
//! # The usual path: a guard is dropped
//!
//! | file | function | what it does |
//! |---|---|---|
//! | `on_drop.rs` | `HeldLock::drop` | takes the lease out of the lock table, so that it is no longer renewed |
//! | | [`Release::queue_for_watchdog`] | passes the release to `enqueue`; then the drop returns |
//! | `sender.rs` | [`LockerCore::enqueue`] | appends it to the release queue, and starts `send_queued` |
//! | | `send_queued` | takes the queue in rounds, on the watchdog's thread |
//! | | `carry_out` | sends a round, and retries until the TTL has freed the keys |
//! | this one | [`Release::send`] | makes one attempt, by `Backend::release` |
//! | `backend/redis/server/release.rs` | `release_one` | runs `release.lua`: deletes the key if it has our value |
//!
//! Several mutexes of one round go to Redis together, by `release_many` and `batch.lua`.
//!
//! # Who sends a release
//!
//! | who | how | file |
//! |---|---|---|
//! | the watchdog | as above. Also after an `unlock` that failed or was cancelled | `sender.rs` |
//! | a holder that calls `unlock` | on its own task, and retries for a short time | `unlock.rs` |
//! | the next acquire of the key | makes one attempt, right before its own request | `ahead.rs` |
//! | a quorum, to one server that missed the release | from a queue for that server, until the TTL is over | `backend/quorum/backlog.rs` |
//!
//! # The other files
//!
//! | file | subject |
//! |---|---|
//! | `queue.rs` | the release queue, and the limits on sending it |
//! | `keep_or_pass_on.rs` | a task of this process waits for the lock, and another process may wait as well |
//! | `late_requests.rs` | a request without a reply may still set the key |
//! | `clean_up.rs`, `unfinished.rs` | a release has to be repeated later, or was given up |
//! | `exit.rs`, `awaited.rs` | the end of the program waits for releases |

pub(super) mod ahead;
pub(super) mod awaited;
mod clean_up;
pub(super) mod exit;
mod keep_or_pass_on;
mod late_requests;
mod on_drop;
pub(super) mod queue;
mod sender;
pub(super) mod unfinished;
mod unlock;

use std::sync::Arc;

use futures_util::StreamExt;
use smallvec::SmallVec;

use crate::backend::clean_up_plan::Event;
use crate::backend::{Claim, Freed};
use crate::error::{Fault, LostReason};
use crate::table::{HeldLease, RemovedLease, Requester};
use crate::watchdog::LockerCore;
use crate::watchdog::loss::ReleaseAttempt;
use crate::watchdog::release::queue::{Action, PendingRelease};

/// The release of one or several claims, from its first request until the next task of this process may ask
/// for their keys.
pub(super) struct Release {
    core: Arc<LockerCore>,
    /// Whose runtime sends the requests.
    requester: Requester,
    /// All have the same [`Action`].
    pending: SmallVec<[PendingRelease; 1]>,
    attempt: ReleaseAttempt,
    /// The first claim whose key was not ours, and the attempt that found that out.
    not_ours: Option<(Arc<Claim>, ReleaseAttempt)>,
    /// A subscriber may stall, so the loss is reported after everything that others wait for (D3).
    loss_to_report: Option<HeldLease>,
}

// Beginning.
impl Release {
    /// Creates a release without claims, for their holder.
    fn new(core: &Arc<LockerCore>) -> Self {
        Self::of(core, Requester::Holder, SmallVec::new())
    }

    /// Creates the release of claims that have the same [`Action`].
    fn of(
        core: &Arc<LockerCore>,
        requester: Requester,
        pending: SmallVec<[PendingRelease; 1]>,
    ) -> Self {
        Self {
            core: Arc::clone(core),
            requester,
            pending,
            attempt: ReleaseAttempt::First,
            not_ours: None,
            loss_to_report: None,
        }
    }

    /// Adds the claim of a lease that was removed from the lock table.
    fn add(&mut self, held: &HeldLease, removed: RemovedLease) {
        if removed.was_keep_requested {
            // That request may have passed the lock on (K8).
            self.attempt = ReleaseAttempt::Repeated;
        }
        let mut release = PendingRelease::new(Arc::clone(&held.claim), Action::Release);
        release.has_expired =
            !held.lease.was_released() && held.lease.lost_reason() == Some(LostReason::Expired);
        self.pending.push(release.ending_turn_of(removed.holder));
    }

    /// Adds the claim of a removed lease whose key is somebody else's, or is released by `close`.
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
    fn report_loss_at_end(&mut self, held: &HeldLease) {
        self.core.note_loss(&held.lease);
        self.loss_to_report = Some(held.clone());
    }
}

// Sending.
impl Release {
    /// Makes one attempt at the claims without a reply, and keeps those that fail. Calls `on_reply` for each
    /// claim that is released.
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
            ..
        } = self;
        let claims = pending.iter().map(|release| Arc::clone(&release.claim));
        let claims: SmallVec<[_; 1]> = claims.collect();
        let timeout = core.settings.command_timeout;
        for claim in &claims {
            core.follow_plan(claim, Event::ReleaseSent);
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
                    if freed == Freed::NotOurs && not_ours.is_none() {
                        *not_ours = Some((Arc::clone(&release.claim), *attempt));
                    }
                }
                Err(fault) => {
                    if *requester == Requester::Watchdog {
                        // Its retries can take a TTL. The next waiter finds out itself whether
                        // Redis responds (P11).
                        release.end_turn(&core.table);
                    }
                    // A fault that may pass is preferred, so that one refusal does not end the
                    // retries of all.
                    failure = failure.filter(|first| !first.permanent).or(Some(fault));
                }
            }
        }
        pending.retain(|release| !release.is_finished());
        *attempt = ReleaseAttempt::Repeated;
        failure.map_or(Ok(()), Err)
    }

    /// What the requests do; `None` if no claim is left.
    fn action(&self) -> Option<Action> {
        self.pending.first().map(|release| release.action)
    }

    /// The claims that had no reply in the last attempt.
    fn claims(&self) -> impl ExactSizeIterator<Item = &Arc<Claim>> {
        self.pending.iter().map(|release| &release.claim)
    }

    /// Leaves the remaining keys to their TTL. Their turns have ended with the first failure.
    fn give_up(mut self) {
        self.pending.clear();
    }
}

/// Leaves to the watchdog what an `unlock` or `into_lease` that failed or was cancelled has not released.
impl Drop for Release {
    fn drop(&mut self) {
        // The locks belong to the parent.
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
    // P10: an earlier request of this value may still be in flight on another connection.
    core.undo_requests_in_doubt(&release.claim);
    release.end_turn(&core.table);
}
