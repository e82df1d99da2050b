//! Derives one fencing token from the tokens that a majority has granted.
//!
//! A server keeps the counter and the value of the acquisition that wrote it. A grant returns the next
//! token, or the smallest one that the client accepts, if that is larger. All servers are told the same
//! smallest token, so they usually return the same token. Then a majority has reserved the token, and
//! nothing is left to do. (A server whose grant was kept from an earlier attempt may have reserved fewer
//! tokens than the others: then the rest is written back, too.)
//!
//! Why tokens grow: a token is at a majority of the servers before the acquire returns. The
//! majority of any later acquire includes one of these servers, which returns a larger token.
//!
//! Why tokens are unique: the majorities of two holders share a server as well. That server accepts a
//! token only if it is above the counter, or if the same acquisition wrote the counter and the token is not
//! below it. (A larger token of the same acquisition can come from a grant that ran late, after another
//! had the smaller token.) The model in `models/` searches for a counterexample, and finds one when any
//! of these rules is removed.

use std::sync::Arc;
use std::time::Duration;

use crate::backend::fan_out::FanOut;
use crate::backend::quorum::Quorum;
use crate::backend::quorum::claim_state::{Vote, state_of};
use crate::backend::quorum::majority::majority_deadline;
use crate::backend::{Attempt, Claim, Fences};
use crate::error::Fault;
use crate::telemetry::events::{emit_debug, event};

impl Quorum {
    /// Turns the votes of a majority into one grant, with one fencing token.
    pub(super) async fn agree_on_token(
        &self,
        claim: &Arc<Claim>,
        votes: &[Vote],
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
            .filter(|vote| vote.fences.first == fences.first && vote.fences.count >= fences.count)
            .map(|vote| vote.member)
            .collect();
        if agreeing.len() < self.majority {
            report_write_back(Arc::clone(claim), fences.first);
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

    /// Raises the token of a held claim. Returns false if too many servers refuse.
    pub(super) async fn raise(
        &self,
        claim: &Arc<Claim>,
        fence: u64,
        timeout: Duration,
    ) -> Result<bool, Fault> {
        let fences = Fences::one(fence);
        let is_raised = self.write_back(claim, fences, &[], timeout).await?;
        if is_raised {
            // Later repairs have to write the new token.
            state_of(claim).set_granted(fences);
        }
        Ok(is_raised)
    }

    /// Writes the tokens to all servers but the `agreeing` ones, which have them already, and waits
    /// until a majority has them. Returns false if too many servers refuse.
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
                let server = Arc::clone(server);
                let claim = Arc::clone(claim);
                raising.push(server.member, async move {
                    let is_raised = server.backend.raise(&claim, fences, timeout).await;
                    server.ensure_counts_for(&claim).and(is_raised)
                });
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

fn report_write_back(claim: Arc<Claim>, fence: u64) {
    emit_debug(move || {
        event!(
            debug,
            "quorum_fence_raised",
            lock = %claim.key.name(),
            owner = %claim.owner(),
            fence,
            "the servers granted different fencing numbers; the largest is written back"
        );
    });
}
