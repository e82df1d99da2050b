//! Decides by majority what the replies of several servers mean.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::backend::InGrace;
use crate::backend::fan_out::FanOut;
use crate::backend::quorum::Quorum;
use crate::backend::quorum::server::QuorumServer;
use crate::error::Fault;
use crate::util::clock::Moment;

/// Once a majority has replied, the other servers get this many times the time that the majority took,
/// plus [`MIN_STRAGGLER_WAIT`].
const STRAGGLER_FACTOR: u32 = 4;
const MIN_STRAGGLER_WAIT: Duration = Duration::from_millis(2);
/// A server that is always slow gets this many times its usual reply time, if that is longer.
const USUAL_REPLY_TIME_FACTOR: u32 = 2;

/// What to do about the outstanding replies once a majority has replied, if they could change the outcome.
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

    /// Waits until it is clear whether a majority says yes. `is_yes` gets each reply with the number of
    /// its server. A server that got no request counts as a no. Returns an error if so many requests
    /// have failed that the outstanding replies cannot decide.
    pub(super) async fn majority_of<T>(
        &self,
        requests: &mut FanOut<Result<T, Fault>>,
        is_yes: impl FnMut(usize, T) -> bool,
    ) -> Result<bool, Fault> {
        self.majority_including(&[], requests, is_yes).await
    }

    /// Like [`majority_of`](Self::majority_of), but the `agreeing` servers, which got no request, count
    /// as a yes.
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
            let outstanding = requests.outstanding();
            let can_be_yes = yes + outstanding >= self.majority;
            let can_be_no = no + outstanding > self.minority();
            if !can_be_yes && !can_be_no {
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

    /// Like [`majority_of`](Self::majority_of). If a majority says yes, `is_yes` also gets the replies
    /// that arrive by the [`straggler_deadline`](Self::straggler_deadline).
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

    /// When to stop waiting for the outstanding replies, once a majority has replied. The requests were
    /// sent at `start`. The wait is short, because the keys of a claim without a majority keep other
    /// contenders from getting one.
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

    /// Combines the faults of single servers into the fault of the quorum, which is permanent if the
    /// permanent faults alone rule out a majority.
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
        Fault::new(permanent > self.minority(), &self.name, cause).because(refusal_reason)
    }

    /// If a majority is missing only until enough servers have ended their restart grace, returns when
    /// that will be.
    fn grace_before_majority(&self, faults: &[Fault]) -> Option<InGrace> {
        let graces = faults.iter().filter_map(InGrace::of);
        let mut ends: Vec<_> = graces.map(|grace| grace.end).collect();
        ends.sort_unstable();
        let missing = faults.len().saturating_sub(self.minority());
        let end = *ends.get(missing.checked_sub(1)?)?;
        if ends.len() == faults.len() {
            Some(InGrace::until(end))
        } else {
            // A server that failed for another reason may be back sooner, and complete the majority.
            Some(InGrace::until_at_most(end))
        }
    }
}

/// The cause of a quorum's fault. It lists the fault of each server that failed.
#[derive(Debug, thiserror::Error)]
#[error("no majority of {needed}: {}", reasons.join("; "))]
struct NoMajority {
    needed: usize,
    reasons: Vec<String>,
}

/// When the key stops being at a majority. `deadlines` must have an entry for at least `majority` servers.
pub(super) fn majority_deadline(
    deadlines: impl Iterator<Item = Moment>,
    majority: usize,
) -> Moment {
    let mut deadlines: Vec<_> = deadlines.collect();
    deadlines.sort_unstable_by(|a, b| b.cmp(a));
    deadlines[majority - 1]
}

/// The `rank`-th smallest TTL, counted from 1. `None`, a key without a TTL, counts as the largest.
pub(super) fn nth_smallest_ttl(mut ttls: Vec<Option<Duration>>, rank: usize) -> Option<Duration> {
    ttls.sort_unstable_by_key(|ttl| ttl.unwrap_or(Duration::MAX));
    ttls.get(rank - 1).copied().flatten()
}
