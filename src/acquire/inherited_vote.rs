//! Lets the next local waiter finish the vote of a call that is cancelled while a quorum has nominated
//! it.
//!
//! Collecting the votes takes a round trip or two. In a backlog, the contender is the call with the
//! least time left, so on a distant quorum most turns would otherwise be wasted.
//!
//! The cancelled call offers its claim together with the heartbeat that is collecting the votes
//! (`engine/release/offered_votes.rs`). The next contender continues to poll that heartbeat, so the
//! quorum sees one call that was never cancelled. It only does so if it wants the same lease and can
//! wait for the replies, and otherwise undoes the claim (P10).

use std::mem::DropGuard;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::acquire::Contender;
use crate::acquire::wait::Wait;
use crate::backend::{Claim, Fences, HeartbeatReply, InheritedPlace};
use crate::engine::{OfferedVote, QuorumHeartbeat, is_exiting};
use crate::error::Fault;
use crate::types::value::Rank;

impl Contender<'_> {
    /// Returns whether this call can offer and inherit votes. A campaign cannot, because its requests
    /// are throttled (D4).
    pub(super) fn shares_votes(&self) -> bool {
        self.core.backend.voting().is_some() && !matches!(self.wait, Wait::Campaign)
    }

    pub(super) fn new_quorum_heartbeat(
        &self,
        place: Option<InheritedPlace>,
        fences: Fences,
        timeout: Duration,
    ) -> QuorumHeartbeat {
        let (backend, claim) = (Arc::clone(&self.core.backend), Arc::clone(&self.claim));
        let reply = async move {
            backend
                .enqueue(&claim, place.as_ref(), fences, timeout)
                .await
        };
        QuorumHeartbeat {
            reply: Box::pin(reply),
            sent: Instant::now(),
            timeout,
            runtime: Handle::current().id(),
        }
    }

    /// Waits for the reply to a heartbeat.
    ///
    /// # Cancel safety
    ///
    /// Cancelling this may give the claim away, so the contender must be dropped too.
    pub(super) async fn finish_or_offer(
        &mut self,
        heartbeat: QuorumHeartbeat,
    ) -> Result<HeartbeatReply, Fault> {
        let mut heartbeat = DropGuard::new(heartbeat, |it| self.offer_if_nominated(it));
        let reply = heartbeat.reply.as_mut().await;
        DropGuard::dismiss(heartbeat);
        reply
    }

    fn offer_if_nominated(&mut self, heartbeat: QuorumHeartbeat) {
        // A heartbeat that has panicked cannot be polled again, and an exit does not wait for the next call.
        if thread::panicking() || is_exiting() || self.core.is_forked() {
            return;
        }
        let voting = self.core.backend.voting();
        if voting.is_some_and(|it| it.is_nominated(&self.claim)) && self.state().has_waiters() {
            self.owns_claim = false;
            self.core.table.disown_claim(self.waiter());
            self.core.offer_vote(OfferedVote {
                claim: Arc::clone(&self.claim),
                options: self.waiter().options.clone(),
                heartbeat,
            });
        }
    }

    /// Continues with the claim that a cancelled call has offered, if possible. Returns its heartbeat.
    pub(super) fn inherit_vote(&mut self) -> Option<QuorumHeartbeat> {
        self.core.backend.voting()?;
        let vote = self
            .core
            .take_vote(&self.claim.key, |vote| self.can_inherit(vote))?;
        self.undo_requests();
        self.claim = vote.claim;
        self.waiter().set_claim(&self.claim);
        self.is_queued = true;
        Some(vote.heartbeat)
    }

    /// Returns whether this call can finish the vote that a cancelled call has offered.
    ///
    /// Calls that use `all`, or differ in their options or runtime, cannot share a vote. If they are
    /// cancelled a few round trips apart, none of them may be served.
    fn can_inherit(&self, vote: &OfferedVote) -> bool {
        let (waiter, heartbeat) = (self.waiter(), &vote.heartbeat);
        let has_rank = |claim: &Claim| Rank::of(claim.value.as_bytes()).is_some();
        let limit = self.core.settings.command_timeout;
        let reply_by = Instant::now() + self.retry_budget.request_timeout(limit);
        self.shares_votes()
            && vote.options.wants_same_lease_as(&waiter.options)
            // No call is placed before its own start (K13).
            && waiter.arrived <= heartbeat.sent
            && heartbeat.sent + heartbeat.timeout <= reply_by
            // A rank tells rivals that the call may give up soon.
            && has_rank(&vote.claim) == has_rank(&self.claim)
            && heartbeat.runtime == Handle::current().id()
    }
}
