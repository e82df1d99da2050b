//! Renews a lock at a majority of the servers, or checks whether a majority has its key.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use crate::backend::fan_out::FanOut;
use crate::backend::quorum::Quorum;
use crate::backend::quorum::majority::majority_deadline;
use crate::backend::{Claim, LeaseStatus, Listen};
use crate::error::{Fault, LostReason};
use crate::util::clock::Moment;

/// One server's reply about several claims, in the order of the request. `None` for a claim that needs
/// a request of its own.
type Statuses = Vec<Option<LeaseStatus>>;

impl Quorum {
    /// Extends the lock at all servers. Unless the lock is lost, the servers that lack its key are
    /// repaired, even if the renewal fails.
    pub(super) async fn renew_one(
        &self,
        claim: &Arc<Claim>,
        listen: Listen,
        timeout: Duration,
    ) -> Result<LeaseStatus, Fault> {
        let mut requests = self.send_to_all(|server| {
            let claim = Arc::clone(claim);
            async move {
                let claims = slice::from_ref(&claim);
                let status = server.backend.renew(claims, listen, timeout).only().await;
                server.ensure_counts_for(&claim).and(status)
            }
        });
        let mut tally = Tally::default();
        let count = |member, status| {
            tally.add(member, status);
            // A silent server is waited for until its request times out. The repairs begin now, so
            // that the other servers are ready for the next renewal by then.
            if tally.replies() >= self.majority && tally.lacking() <= self.minority() {
                for member in tally.to_repair.drain(..) {
                    self.repair(member, claim, timeout);
                }
            }
            is_ours(status)
        };
        match self.majority_of(&mut requests, count).await {
            Ok(true) => {
                let deadline = tally.deadline(self.majority);
                self.repair_removed(claim, tally.to_repair, requests, timeout);
                Ok(LeaseStatus::Ours { deadline })
            }
            Ok(false) => {
                self.abandon(claim, timeout);
                Ok(LeaseStatus::Lost(tally.lost_reason()))
            }
            Err(fault) => {
                self.repair_removed(claim, tally.to_repair, requests, timeout);
                Err(fault)
            }
        }
    }

    /// Checks the lock at all servers. Does not wait for a server that replies much later than the
    /// majority.
    pub(super) async fn check_one(
        &self,
        claim: &Arc<Claim>,
        timeout: Duration,
    ) -> Result<LeaseStatus, Fault> {
        let mut requests = self.send_to_all(|server| {
            let claim = Arc::clone(claim);
            async move {
                let claims = slice::from_ref(&claim);
                let status = server.backend.check(claims, timeout).only().await;
                server.ensure_counts_for(&claim).and(status)
            }
        });
        let mut tally = Tally::default();
        let count = |member, status| {
            tally.add(member, status);
            is_ours(status)
        };
        match self.majority_and_stragglers(&mut requests, count).await {
            // A reply without a deadline makes the watchdog renew at once, and the renewal repairs the
            // servers that lack the key.
            Ok(true) if tally.removed > 0 => Ok(LeaseStatus::Ours { deadline: None }),
            Ok(true) => Ok(LeaseStatus::Ours {
                deadline: tally.deadline(self.majority),
            }),
            Ok(false) => {
                self.abandon(claim, timeout);
                Ok(LeaseStatus::Lost(tally.lost_reason()))
            }
            Err(fault) => {
                // No renewal follows a check that fails, and the next one may be hours away. So the
                // repairs begin here.
                self.repair_removed(claim, tally.to_repair, requests, timeout);
                Err(fault)
            }
        }
    }

    /// Extends several locks by one request to each server. Returns `None` for a lock that one of the
    /// servers does not have: a renewal of that lock alone then finds the loss, or repairs the server.
    /// A server whose reply comes too late for the result is repaired from here.
    pub(super) async fn renew_many(
        &self,
        claims: &[Arc<Claim>],
        timeout: Duration,
    ) -> Result<Statuses, Fault> {
        let mut requests = self.send_to_all(|server| {
            let claims = claims.to_vec();
            async move { server.backend.renew_many(&claims, timeout).await }
        });
        let statuses = self.collect_statuses(claims, &mut requests).await?;
        let renewed: Vec<_> = claims
            .iter()
            .zip(&statuses)
            .map(|(claim, status)| status.is_some().then(|| Arc::clone(claim)))
            .collect();
        let missing_claims = move |late_reply| match late_reply {
            Ok(statuses) => not_extended(&renewed, statuses),
            Err(_) => Vec::new(),
        };
        self.repair_late(requests, missing_claims, Duration::ZERO, timeout);
        Ok(statuses)
    }

    /// Checks several locks by one request to each server. Returns `None` for a lock that one of the
    /// servers does not have, and that needs a check of its own.
    pub(super) async fn check_many(
        &self,
        claims: &[Arc<Claim>],
        timeout: Duration,
    ) -> Result<Statuses, Fault> {
        let mut requests = self.send_to_all(|server| {
            let claims = claims.to_vec();
            async move { server.backend.check_many(&claims, timeout).await }
        });
        let statuses = self.collect_statuses(claims, &mut requests).await?;
        requests.finish_in_background();
        Ok(statuses)
    }

    /// Waits for a majority of the servers and for the stragglers, and combines their replies.
    async fn collect_statuses(
        &self,
        claims: &[Arc<Claim>],
        requests: &mut FanOut<Result<Statuses, Fault>>,
    ) -> Result<Statuses, Fault> {
        let mut replies = Vec::new();
        // Every reply counts as a yes: the majority is decided for each claim afterwards.
        let collect = |member, statuses| {
            replies.push((member, statuses));
            true
        };
        self.majority_and_stragglers(requests, collect).await?;
        let status =
            |(index, claim): (usize, &Arc<Claim>)| self.unanimous_status(claim, index, &replies);
        Ok(claims.iter().enumerate().map(status).collect())
    }

    /// The status of the claim at `index` in each of the `replies`. `None` unless a majority has
    /// replied, and every reply confirms the lock with a deadline.
    fn unanimous_status(
        &self,
        claim: &Claim,
        index: usize,
        replies: &[(usize, Statuses)],
    ) -> Option<LeaseStatus> {
        let mut tally = Tally::default();
        for (member, statuses) in replies {
            if self.servers[*member].ensure_counts_for(claim).is_ok() {
                tally.add(*member, statuses[index]?);
            }
        }
        if tally.lacking() > 0 || tally.replies() < self.majority {
            return None;
        }
        let deadline = tally.deadline(self.majority);
        deadline.is_some().then_some(LeaseStatus::Ours { deadline })
    }

    /// Repairs the servers in `removed`, and each server whose `late` reply says that it has no such key.
    fn repair_removed(
        &self,
        claim: &Arc<Claim>,
        removed: Vec<usize>,
        late: FanOut<Result<LeaseStatus, Fault>>,
        timeout: Duration,
    ) {
        let is_removed = |reply: &_| matches!(reply, Ok(LeaseStatus::Lost(LostReason::Removed)));
        self.repair_all(claim, removed, late, is_removed, Duration::ZERO, timeout);
    }
}

/// What the servers have replied about one claim.
#[derive(Default)]
struct Tally {
    /// One entry for each server that has the key: the key's deadline there, if the server has reported
    /// one.
    deadlines: Vec<Option<Moment>>,
    /// How many servers have no such key.
    removed: usize,
    /// How many servers have the key of another claim.
    stolen: usize,
    /// The servers without a key whose repair has not begun.
    to_repair: Vec<usize>,
}

impl Tally {
    fn add(&mut self, member: usize, status: LeaseStatus) {
        match status {
            LeaseStatus::Ours { deadline } => self.deadlines.push(deadline),
            LeaseStatus::Lost(LostReason::Stolen) => self.stolen += 1,
            LeaseStatus::Lost(_) => {
                self.removed += 1;
                self.to_repair.push(member);
            }
        }
    }

    /// How many servers do not have the claim's key.
    fn lacking(&self) -> usize {
        self.removed + self.stolen
    }

    fn replies(&self) -> usize {
        self.deadlines.len() + self.lacking()
    }

    /// Until when a majority keeps the key. `None` if one of the servers has named no deadline.
    fn deadline(&self, majority: usize) -> Option<Moment> {
        if self.deadlines.contains(&None) {
            return None;
        }
        let deadlines = self.deadlines.iter().flatten().copied();
        Some(majority_deadline(deadlines, majority))
    }

    fn lost_reason(&self) -> LostReason {
        if self.stolen >= self.removed {
            LostReason::Stolen
        } else {
            LostReason::Removed
        }
    }
}

fn is_ours(status: LeaseStatus) -> bool {
    matches!(status, LeaseStatus::Ours { .. })
}

/// The claims that the quorum has `renewed`, but that one server has not extended, according to its
/// `statuses`. Both lists are in the order of the request.
fn not_extended(renewed: &[Option<Arc<Claim>>], statuses: Statuses) -> Vec<Arc<Claim>> {
    renewed
        .iter()
        .zip(statuses)
        .filter(|(_, status)| !status.is_some_and(is_ours))
        .filter_map(|(claim, _)| claim.clone())
        .collect()
}
