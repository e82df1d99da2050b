//! Combines the replies of several servers into a majority decision.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::backend::InGrace;
use crate::backend::fan_out::FanOut;
use crate::backend::quorum::Quorum;
use crate::backend::quorum::server::QuorumServer;
use crate::error::Fault;
use crate::util::clock::Moment;

/// Once a majority has replied, we wait for the other servers for this multiple of the time that
/// the majority took, plus [`MIN_STRAGGLER_WAIT`].
const STRAGGLER_FACTOR: u32 = 4;
const MIN_STRAGGLER_WAIT: Duration = Duration::from_millis(2);
/// A consistently slow server gets this multiple of its usual reply time instead, if that is
/// longer.
const USUAL_REPLY_TIME_FACTOR: u32 = 2;

/// How to treat outstanding replies that could still change the outcome after a majority has
/// replied.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Stragglers {
    /// Wait until their requests time out.
    Await,
    /// Count them as failed after the [`straggler_deadline`](Quorum::straggler_deadline).
    Skip,
}

impl Quorum {
    /// Sends a request to each server.
    pub(super) fn send_to_all<T, Request>(
        &self,
        request: impl Fn(Arc<QuorumServer>) -> Request,
    ) -> FanOut<Result<T, Fault>>
    where
        Request: Future<Output = Result<T, Fault>> + Send + 'static,
    {
        let mut requests = FanOut::new();
        for server in &self.servers {
            requests.push(server.member, request(Arc::clone(server)));
        }
        requests
    }

    /// Waits until it is clear whether a majority says yes. `is_yes` is called with each server's
    /// index and reply. A server that was not sent a request counts as a no. Returns an error if so
    /// many requests have failed that the outstanding replies cannot decide the outcome.
    pub(super) async fn majority_of<T>(
        &self,
        requests: &mut FanOut<Result<T, Fault>>,
        is_yes: impl FnMut(usize, T) -> bool,
    ) -> Result<bool, Fault> {
        self.majority_including(&[], requests, is_yes).await
    }

    /// Like [`majority_of`](Self::majority_of), but the `agreeing` servers count as a yes without
    /// having been sent a request.
    pub(super) async fn majority_including<T>(
        &self,
        agreeing: &[usize],
        requests: &mut FanOut<Result<T, Fault>>,
        mut is_yes: impl FnMut(usize, T) -> bool,
    ) -> Result<bool, Fault> {
        let mut yes = agreeing.len();
        let mut no = self.servers.len() - agreeing.len() - requests.outstanding();
        let mut faults = Vec::new();
        while yes < self.majority && no <= self.minority() {
            if !self.can_be_decided(yes, no, requests.outstanding()) {
                return Err(self.no_majority(&faults));
            }
            if let Some((member, reply)) = requests.next().await {
                match reply.map(|reply| is_yes(member, reply)) {
                    Ok(true) => yes += 1,
                    Ok(false) => no += 1,
                    Err(fault) => faults.push(fault),
                }
            }
        }
        Ok(yes >= self.majority)
    }

    /// Returns whether the `outstanding` replies can complete a majority, or rule one out.
    pub(super) fn can_be_decided(&self, yes: usize, no: usize, outstanding: usize) -> bool {
        yes + outstanding >= self.majority || no + outstanding > self.minority()
    }

    /// Like [`majority_of`](Self::majority_of), but if a majority says yes, `is_yes` is also called
    /// for any replies that arrive before the [`straggler_deadline`](Self::straggler_deadline).
    pub(super) async fn majority_and_stragglers<T>(
        &self,
        requests: &mut FanOut<Result<T, Fault>>,
        mut is_yes: impl FnMut(usize, T) -> bool,
    ) -> Result<bool, Fault> {
        let start = Instant::now();
        let is_majority = self.majority_of(requests, &mut is_yes).await?;
        if is_majority {
            let deadline = self.straggler_deadline(start, requests);
            while let Ok(Some((member, reply))) = timeout_at(deadline, requests.next()).await {
                if let Ok(reply) = reply {
                    is_yes(member, reply);
                }
            }
        }
        Ok(is_majority)
    }

    /// Returns when to stop waiting for the remaining replies after a majority has replied. `start`
    /// is when the requests were sent. The wait is kept short because a claim without a majority
    /// still has keys that prevent other contenders from winning one.
    pub(super) fn straggler_deadline<T>(&self, start: Instant, requests: &FanOut<T>) -> Instant {
        let slowest_usual = requests
            .servers()
            .map(|member| self.servers[member].usual_reply_time())
            .max()
            .unwrap_or_default();
        let majority_took = start.elapsed();
        let extra = majority_took * STRAGGLER_FACTOR + MIN_STRAGGLER_WAIT;
        start + (majority_took + extra).max(slowest_usual * USUAL_REPLY_TIME_FACTOR)
    }

    /// Combines the faults of individual servers into one fault for the quorum. It is permanent if
    /// the permanent faults are enough to rule out a majority.
    pub(super) fn no_majority(&self, faults: &[Fault]) -> Fault {
        if let Some(grace) = self.grace_before_majority(faults) {
            return Fault::temporary(&self.name, grace);
        }
        let permanent = faults.iter().filter(|fault| fault.permanent).count();
        let reason = |fault: &Fault| format!("{}: {}", fault.server, fault.cause);
        let cause = NoMajority {
            needed: self.majority,
            reasons: faults.iter().map(reason).collect(),
        };
        let mut refusals = faults.iter().filter(|fault| fault.permanent);
        let refusal_reason = refusals.find_map(Fault::reason);
        Fault::new(permanent > self.minority(), &self.name, cause)
            .because(refusal_reason)
            .combining(faults)
    }

    /// If a majority is only unavailable because some servers are in their `restart_grace` period,
    /// returns when enough of those periods will have ended.
    fn grace_before_majority(&self, faults: &[Fault]) -> Option<InGrace> {
        let mut graces: Vec<_> = faults.iter().filter_map(InGrace::of).collect();
        graces.sort_unstable_by_key(|grace| grace.end);
        let missing = faults.len().saturating_sub(self.minority());
        let last = *graces.get(missing.checked_sub(1)?)?;
        if graces.len() == faults.len() {
            Some(InGrace::until(last.end, last.is_explicit, last.cause))
        } else {
            // A server that failed for another reason may recover sooner and complete the majority.
            Some(last.or_sooner())
        }
    }
}

/// The error for a quorum without a majority. It lists the fault of each server that failed.
#[derive(Debug, thiserror::Error)]
#[error("too many servers failed ({needed} are needed): {}", reasons.join("; "))]
struct NoMajority {
    needed: usize,
    reasons: Vec<String>,
}

/// Returns the time until which a majority of the servers will still have the key. `deadlines` must
/// contain at least `majority` entries.
pub(super) fn majority_deadline(
    deadlines: impl Iterator<Item = Moment>,
    majority: usize,
) -> Moment {
    let mut deadlines: Vec<_> = deadlines.collect();
    deadlines.sort_unstable_by(|a, b| b.cmp(a));
    deadlines[majority - 1]
}

/// Returns the `rank`-th smallest TTL, counting from 1. A key without a TTL (`None`) sorts last.
pub(super) fn nth_smallest_ttl(mut ttls: Vec<Option<Duration>>, rank: usize) -> Option<Duration> {
    ttls.sort_unstable_by_key(|ttl| ttl.unwrap_or(Duration::MAX));
    ttls.get(rank - 1).copied().flatten()
}
