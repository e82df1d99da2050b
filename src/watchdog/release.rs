//! `Release`: the release of one or several claims, from its first request to the end of their turns.
//!
//! | who carries it out | how | file |
//! |---|---|---|
//! | a holder that calls `unlock` | awaits it on its own task, and retries for a short time | this one |
//! | the watchdog | takes it from the release queue, and retries until the TTL is over | `sender.rs` |
//! | the next acquire of the key | makes one attempt, right before its own request | `release_ahead.rs` |
//!
//! Dropping a `Release` puts its claims without a reply into the release queue. So a guard that is dropped, an
//! `unlock` that is cancelled and one that fails all end in the same way, and none of them waits (P12).

use std::sync::Arc;

use futures_util::StreamExt;
use smallvec::SmallVec;

use crate::backend::clean_up_plan::Event;
use crate::backend::retry::RetryBudget;
use crate::backend::{Claim, Freed};
use crate::error::{Error, Fault};
use crate::lease::Lease;
use crate::table::{HeldLease, RemovedLease, Requester};
use crate::watchdog::LockerCore;
use crate::watchdog::loss::ReleaseAttempt;
use crate::watchdog::release_queue::{Action, PendingRelease};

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
    pub(super) fn new(core: &Arc<LockerCore>) -> Self {
        Self::of(core, Requester::Holder, SmallVec::new())
    }

    /// Creates the release of claims that have the same [`Action`].
    pub(super) fn of(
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
    pub(super) fn add(&mut self, claim: &Arc<Claim>, removed: RemovedLease) {
        if removed.was_keep_requested {
            // That request may have passed the lock on (K8).
            self.attempt = ReleaseAttempt::Repeated;
        }
        let mut release = PendingRelease::new(Arc::clone(claim), Action::Release);
        // Without a holder, the lease was removed earlier: by its loss, or by `close`.
        release.is_of_lost_lease = removed.is_lost || removed.holder.is_none();
        self.pending.push(release.ending_turn_of(removed.holder));
    }

    /// Adds the claim of a removed lease whose key is somebody else's, or is released by `close`.
    pub(super) fn add_lost(&mut self, claim: &Arc<Claim>, removed: RemovedLease) {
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
    pub(super) fn report_loss_at_end(&mut self, held: &HeldLease) {
        self.core.note_loss(&held.lease);
        self.loss_to_report = Some(held.clone());
    }
}

// Sending.
impl Release {
    /// Leaves the claims without a reply to the watchdog, and to the next acquire of their keys.
    pub(super) fn continue_in_background(self) {
        for release in &self.pending {
            if let Some(holder) = &release.holder
                && !self.core.is_forked()
            {
                self.core.table.set_dropped(holder, &release.claim);
            }
        }
    }

    /// Retries for as long as a holder waits. [`Error::Lost`] if one of the keys was no longer ours.
    pub(super) async fn wait(mut self, lease: &Lease) -> Result<(), Error> {
        if let Err(fault) = self.send(|| ()).await {
            let ttl = self.pending[0].claim.ttl;
            let retry = RetryBudget::for_caller(ttl.min(self.core.settings.command_timeout));
            let retries = retry.repeat(fault, &mut self, |release| Box::pin(release.send(|| ())));
            // The rare steps are boxed, so that they do not enlarge the future of every `unlock`.
            if let Err(fault) = Box::pin(retries).await {
                return Err(fault.into_error(Some(self.pending[0].claim.key.name())));
            }
        }
        let Some((claim, attempt)) = self.not_ours.take() else {
            return Ok(());
        };
        let core = Arc::clone(&self.core);
        drop(self);
        Box::pin(core.check_loss(lease, &claim, attempt)).await
    }

    /// Makes one attempt at the claims without a reply, and keeps those that fail. Calls `on_reply` for each
    /// claim that is released.
    pub(super) async fn send(&mut self, on_reply: impl Fn()) -> Result<(), Fault> {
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
    pub(super) fn action(&self) -> Option<Action> {
        self.pending.first().map(|release| release.action)
    }

    /// The claims that had no reply in the last attempt.
    pub(super) fn claims(&self) -> impl ExactSizeIterator<Item = &Arc<Claim>> {
        self.pending.iter().map(|release| &release.claim)
    }

    /// Leaves the remaining keys to their TTL. Their turns have ended with the first failure.
    pub(super) fn give_up(mut self) {
        self.pending.clear();
    }
}

impl Drop for Release {
    fn drop(&mut self) {
        // The locks belong to the parent.
        if self.core.is_forked() {
            return;
        }
        self.pending.retain(|release| !release.is_finished());
        if !self.pending.is_empty() {
            self.core.enqueue(self.pending.drain(..));
        }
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
