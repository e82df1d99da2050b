//! Derives a single fencing token from the tokens that a majority of the servers granted.
//!
//! Each server stores the counter and the value of the acquisition that last wrote it. A grant
//! returns the next token or the client's requested minimum, whichever is larger. All servers are
//! sent the same minimum, so they usually return the same token. In that case a majority has
//! already reserved it, and there is nothing more to do. Otherwise the largest token is written
//! back.
//!
//! A vote that was kept from an earlier ballot also needs a write-back, which only succeeds if the
//! server still has our key. `force_release` may have deleted it in the meantime, and another claim
//! may have won a majority that includes this server.
//!
//! Tokens always increase because a token is stored on a majority of the servers before the acquire
//! returns. The majority for any later acquire includes at least one of those servers, and that
//! server returns a larger token.
//!
//! Tokens are unique because the majorities of any two holders also have a server in common. That
//! server only accepts a token if it is greater than the counter, or if the same acquisition wrote
//! the counter and the token is not less than it. (The same acquisition can have written a larger
//! token if one of its grants ran late, after another acquisition got the smaller token.) The model
//! in `tests/models/` finds a counterexample if any of these rules is removed.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::backend::fan_out::FanOut;
use crate::backend::quorum::Quorum;
use crate::backend::quorum::claim_state::{Vote, state_of};
use crate::backend::quorum::majority::majority_deadline;
use crate::backend::quorum::server::QuorumServer;
use crate::backend::server_health::Access;
use crate::backend::timeout::pause_aware_timeout;
use crate::backend::{Attempt, Claim, Fences};
use crate::error::Fault;
use crate::telemetry::events::event;

impl Quorum {
    /// Combines the votes of a majority into one grant with a single fencing token. `new_voters`
    /// are the servers that voted in the current ballot.
    pub(super) async fn agree_on_token(
        &self,
        claim: &Arc<Claim>,
        votes: &[Vote],
        new_voters: &[usize],
        wanted: Fences,
        timeout: Duration,
    ) -> Result<Attempt, Fault> {
        let deadline = majority_deadline(votes.iter().map(|vote| vote.deadline), self.majority);
        let largest = votes.iter().map(|vote| vote.fences.first).max();
        let fences = Fences {
            first: largest.unwrap_or(wanted.first),
            count: wanted.count,
        };
        let agreeing: Vec<_> = votes
            .iter()
            .filter(|vote| vote.fences.first == fences.first)
            .map(|vote| vote.member)
            .filter(|member| new_voters.contains(member))
            .collect();
        if agreeing.len() < self.majority {
            if votes.iter().any(|vote| vote.fences.first != fences.first) {
                report_write_back(Arc::clone(claim), fences.first);
            }
            if !self.write_back(claim, fences, &agreeing, timeout).await? {
                return Ok(Attempt::NotGranted {
                    ttl: Some(Duration::ZERO),
                    holder: None,
                });
            }
        }
        state_of(claim).set_granted(fences);
        Ok(Attempt::Granted { fences, deadline })
    }

    /// Raises the token of a held claim. Returns `false` if too many servers refuse.
    pub(super) async fn raise(
        &self,
        claim: &Arc<Claim>,
        fence: u64,
        timeout: Duration,
    ) -> Result<bool, Fault> {
        let fences = Fences::one(fence);
        let is_raised = self.write_back(claim, fences, &[], timeout).await?;
        if is_raised {
            // Later repairs must write the new token.
            state_of(claim).set_granted(fences);
        }
        Ok(is_raised)
    }

    /// Writes the tokens to every server except the `agreeing` ones, which already have them, and
    /// waits until a majority has them. Returns `false` if too many servers refuse.
    async fn write_back(
        &self,
        claim: &Arc<Claim>,
        fences: Fences,
        agreeing: &[usize],
        timeout: Duration,
    ) -> Result<bool, Fault> {
        let mut raising = FanOut::new();
        for server in &self.servers {
            if !agreeing.contains(&server.member) {
                let request = raise_on(Arc::clone(server), Arc::clone(claim), fences, timeout);
                raising.push(server.member, request);
            }
        }
        let is_raised = self
            .majority_including(agreeing, &mut raising, |_, is_raised| is_raised)
            .await?;
        if is_raised {
            raising.finish_in_background();
        }
        Ok(is_raised)
    }
}

/// Writes the tokens to one server, once it has replied to the request for its vote.
///
/// A server that got the key from its queue would accept the tokens before it votes. The vote would
/// then find that our value has written the counter, as it does on a duplicate server (S5).
async fn raise_on(
    server: Arc<QuorumServer>,
    claim: Arc<Claim>,
    fences: Fences,
    timeout: Duration,
) -> Result<bool, Fault> {
    let state = state_of(&claim);
    let deadline = Instant::now() + timeout;
    let voted = pause_aware_timeout(deadline, state.vote_finished(server.member));
    if voted.await.is_none() {
        return Err(Fault::no_reply(&server.backend.server(), "no vote in time"));
    }
    if state.has_ended() {
        return Ok(false);
    }
    let time_left = deadline.saturating_duration_since(Instant::now());
    let is_raised = server.backend.raise(&claim, fences, time_left).await;
    let is_raised = server.record(Access::Update, is_raised);
    server.ensure_counts_for(&claim).and(is_raised)
}

fn report_write_back(claim: Arc<Claim>, fence: u64) {
    event!(
        debug,
        "quorum_fence_raised",
        lock = %claim.key.name(),
        owner = %claim.owner(),
        fence,
        "the servers granted different fencing tokens; writing back the largest"
    );
}
