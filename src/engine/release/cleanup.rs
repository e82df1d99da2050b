//! Repeats a release in cases where one may not be enough. `CleanupPlan` lists those cases and
//! makes the decisions. This module reports events to the plan and performs the actions it returns.

use std::mem::DropGuard;
use std::sync::Arc;

use tokio::time::{Instant, sleep};

use crate::backend::Claim;
use crate::backend::cleanup_plan::{Event, Next};
use crate::engine::LockerCore;
use crate::error::Fault;
use crate::table::Requester;
use crate::util::clock::Moment;

// Events.
impl LockerCore {
    /// Called when a renewal has finished or been abandoned.
    pub(in crate::engine) fn after_renewal(self: &Arc<Self>, claim: &Arc<Claim>) {
        self.handle_cleanup_event(claim, Event::RenewalEnded);
    }

    /// Called on the requester's runtime when a release that was sent at `sent` gets its reply.
    pub(super) fn after_release(
        self: &Arc<Self>,
        claim: &Arc<Claim>,
        requester: Requester,
        sent: Moment,
    ) {
        // An earlier request with this value may still be in flight on another connection, and
        // could set the key again (P10).
        self.send_behind(claim);
        self.await_outstanding_servers(claim, requester);
        let min_hold_left = |_| claim.min_hold_left(self.clock.now()).unwrap_or_default();
        let remaining_min_hold = claim.min_hold_left(sent).map(min_hold_left);
        // Do this last, because `close` may return as soon as the plan knows about the reply.
        self.handle_cleanup_event(claim, Event::ReleaseReplied { remaining_min_hold });
    }

    /// Called when a release that began at `began` will no longer be retried.
    pub(super) fn after_giving_up(
        self: &Arc<Self>,
        claim: &Arc<Claim>,
        was_held: bool,
        began: Instant,
        fault: &Fault,
    ) {
        self.send_behind(claim);
        let next = self.record(claim, Event::GivenUp { was_held });
        self.unfinished.set_failure(claim, began, fault);
        if next == Next::Warn {
            self.report_unconfirmed(claim, fault);
        }
    }

    /// Resends the releases that depend on a caller's runtime, so that they count as pending, and
    /// undoes the votes that are waiting for a caller.
    pub(super) fn take_over_unfinished(self: &Arc<Self>) {
        self.withdraw_offered_votes();
        for claim in self.unfinished.claims() {
            self.handle_cleanup_event(&claim, Event::CallerShuttingDown);
        }
    }

    /// Makes sure that a quorum release also reaches the servers that have not replied yet.
    ///
    /// A release returns once a majority has replied. The remaining requests continue on the
    /// runtime that sent them, but a caller's runtime may be blocked or shut down before they
    /// finish.
    fn await_outstanding_servers(self: &Arc<Self>, claim: &Arc<Claim>, requester: Requester) {
        let voting = self.backend.voting();
        let Some(remaining_replies) = voting.and_then(|voting| voting.remaining_replies(claim))
        else {
            return;
        };
        if requester == Requester::Watchdog {
            let is_awaited = self.exit_wait.contains(claim);
            let exit_wait = is_awaited.then(|| self.exit_wait.add(claim));
            let pending = (self.releases.enter(), exit_wait);
            return self.spawn(async move {
                remaining_replies.await;
                drop(pending);
            });
        }
        self.handle_cleanup_event(claim, Event::ServersOutstanding);
        if self.table.is_closed() {
            return self.handle_cleanup_event(claim, Event::CallerShuttingDown);
        }
        let owned = (Arc::clone(self), Arc::clone(claim));
        let if_runtime_ends = DropGuard::new(owned, |(core, claim)| {
            core.handle_cleanup_event(&claim, Event::CallerShuttingDown);
        });
        tokio::spawn(async move {
            remaining_replies.await;
            let (core, claim) = DropGuard::dismiss(if_runtime_ends);
            core.handle_cleanup_event(&claim, Event::AllServersReplied);
        });
    }
}

// Consequences.
impl LockerCore {
    /// Records an event and performs the resulting action. Does nothing in a forked child, where
    /// the plan's mutex may stay locked forever.
    pub(in crate::engine) fn handle_cleanup_event(
        self: &Arc<Self>,
        claim: &Arc<Claim>,
        event: Event,
    ) {
        if self.is_forked() {
            return;
        }
        match self.record(claim, event) {
            Next::Nothing | Next::Warn => {}
            Next::Release => self.queue_release(Arc::clone(claim)),
            Next::Leave => self.queue_leave(Arc::clone(claim)),
            Next::LeaveAfter(wait, timer) => {
                let (core, claim) = (Arc::clone(self), Arc::clone(claim));
                self.spawn(async move {
                    sleep(wait).await;
                    core.handle_cleanup_event(&claim, Event::TimerFired(timer));
                });
            }
        }
    }

    /// Records an event, and adds the claim to or removes it from the unfinished releases as its
    /// plan requires.
    fn record(&self, claim: &Arc<Claim>, event: Event) -> Next {
        let mut plan = claim.cleanup.lock();
        let was_unfinished = plan.is_unfinished();
        let next = plan.on(event);
        match (was_unfinished, plan.is_unfinished()) {
            (false, true) => self.unfinished.insert(claim),
            (true, false) => self.unfinished.remove(claim),
            _ => {}
        }
        next
    }
}
