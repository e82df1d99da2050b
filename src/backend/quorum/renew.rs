//! Renews a lock on a majority of the servers, or checks whether a majority still has its key.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use crate::backend::fan_out::FanOut;
use crate::backend::quorum::Quorum;
use crate::backend::quorum::majority::majority_deadline;
use crate::backend::quorum::server::QuorumServer;
use crate::backend::server_health::Access;
use crate::backend::{Claim, LeaseRequest, LeaseStatus};
use crate::error::{Fault, LostReason};
use crate::util::clock::Moment;

/// One server's reply for several claims, in request order. An entry is `None` if that claim needs
/// a request of its own.
type Statuses = Vec<Option<LeaseStatus>>;

impl Quorum {
    /// Extends the lock on all servers. Unless the lock is lost, any servers that are missing the
    /// key are repaired, even if the renewal fails.
    pub(super) async fn renew_one(
        &self,
        claim: &Arc<Claim>,
        request: LeaseRequest,
        timeout: Duration,
    ) -> Result<LeaseStatus, Fault> {
        let mut requests = self.ask_each_server(claim, request, timeout);
        let mut tally = Tally::default();
        let count = |member, status| {
            tally.add(member, status);
            // We may have to wait for an unresponsive server until its request times out. Start the
            // repairs now, so that the other servers are ready for the next renewal by then.
            if tally.replies() >= self.majority && tally.count_without_key() <= self.minority() {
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

    /// Checks the lock on all servers, without waiting for any that are much slower than the
    /// majority.
    pub(super) async fn check_one(
        &self,
        claim: &Arc<Claim>,
        timeout: Duration,
    ) -> Result<LeaseStatus, Fault> {
        let mut requests = self.ask_each_server(claim, LeaseRequest::Check, timeout);
        let mut tally = Tally::default();
        let count = |member, status| {
            tally.add(member, status);
            is_ours(status)
        };
        match self.majority_and_stragglers(&mut requests, count).await {
            // Omitting the deadline makes the watchdog renew immediately, and that renewal repairs
            // the servers that are missing the key.
            Ok(true) if tally.removed > 0 => Ok(LeaseStatus::Ours { deadline: None }),
            Ok(true) => Ok(LeaseStatus::Ours {
                deadline: tally.deadline(self.majority),
            }),
            Ok(false) => {
                self.abandon(claim, timeout);
                Ok(LeaseStatus::Lost(tally.lost_reason()))
            }
            Err(fault) => {
                // Start the repairs here, because a failed check does not trigger a renewal and the
                // next one may be hours away.
                self.repair_removed(claim, tally.to_repair, requests, timeout);
                Err(fault)
            }
        }
    }

    fn ask_each_server(
        &self,
        claim: &Arc<Claim>,
        request: LeaseRequest,
        timeout: Duration,
    ) -> FanOut<Result<LeaseStatus, Fault>> {
        self.send_to_all(|server| {
            let claim = Arc::clone(claim);
            async move {
                let claims = slice::from_ref(&claim);
                let status = server.backend.renew_or_check(claims, request, timeout);
                let status = server.record(access_of(request), status.only().await);
                server.ensure_counts_for(&claim).and(status)
            }
        })
    }

    /// Renews or checks several locks with one request per server. Returns `None` for a lock that is
    /// missing on any server. That lock then gets a request of its own, which either detects the loss
    /// or repairs the server. If a server's reply to a renewal is too late to affect the result, this
    /// method repairs it.
    pub(super) async fn renew_or_check_many(
        &self,
        claims: &[Arc<Claim>],
        request: LeaseRequest,
        timeout: Duration,
    ) -> Result<Statuses, Fault> {
        let mut requests = self.send_to_all(|server| {
            let claims = claims.to_vec();
            async move {
                let statuses = server
                    .backend
                    .renew_or_check_many(&claims, request, timeout);
                record_statuses(&server, access_of(request), statuses.await)
            }
        });
        let mut replies = Vec::new();
        // Count every reply as a yes. The majority is worked out for each claim afterwards.
        let collect = |member, statuses| {
            replies.push((member, statuses));
            true
        };
        self.majority_and_stragglers(&mut requests, collect).await?;
        let status =
            |(index, claim): (usize, &Arc<Claim>)| self.unanimous_status(claim, index, &replies);
        let statuses: Statuses = claims.iter().enumerate().map(status).collect();
        if request == LeaseRequest::Check {
            requests.finish_in_background();
            return Ok(statuses);
        }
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

    /// Returns the status of the claim at `index` in the `replies`. This is `None` unless a
    /// majority has replied and every reply confirms the lock with a deadline.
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
        if tally.count_without_key() > 0 || tally.replies() < self.majority {
            return None;
        }
        let deadline = tally.deadline(self.majority);
        deadline.is_some().then_some(LeaseStatus::Ours { deadline })
    }

    /// Repairs the servers in `removed`, and any server whose `late` reply reports the key as
    /// missing.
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

/// The servers' replies for one claim.
#[derive(Default)]
pub(super) struct Tally {
    /// One entry per server that has the key, with the key's deadline if the server reported one.
    deadlines: Vec<Option<Moment>>,
    /// The number of servers on which the key does not exist.
    removed: usize,
    /// The number of servers on which the key belongs to another claim.
    stolen: usize,
    /// The servers that are missing the key and are not being repaired yet.
    to_repair: Vec<usize>,
}

impl Tally {
    pub(super) fn add(&mut self, member: usize, status: LeaseStatus) {
        match status {
            LeaseStatus::Ours { deadline } => self.deadlines.push(deadline),
            LeaseStatus::Lost(LostReason::Stolen) => self.stolen += 1,
            LeaseStatus::Lost(_) => {
                self.removed += 1;
                self.to_repair.push(member);
            }
        }
    }

    /// Returns how many servers do not have the claim's key.
    pub(super) fn count_without_key(&self) -> usize {
        self.removed + self.stolen
    }

    pub(super) fn replies(&self) -> usize {
        self.deadlines.len() + self.count_without_key()
    }

    /// Returns the time until which a majority will keep the key, or `None` if any server did not
    /// report a deadline.
    pub(super) fn deadline(&self, majority: usize) -> Option<Moment> {
        if self.deadlines.contains(&None) {
            return None;
        }
        let deadlines = self.deadlines.iter().flatten().copied();
        Some(majority_deadline(deadlines, majority))
    }

    pub(super) fn lost_reason(&self) -> LostReason {
        if self.stolen >= self.removed {
            LostReason::Stolen
        } else {
            LostReason::Removed
        }
    }
}

/// Records the outcome of a request for several claims in the server's health. A reply that confirms
/// none of them proves nothing, because the server may have refused it or had nothing to write.
fn record_statuses(
    server: &QuorumServer,
    access: Access,
    reply: Result<Statuses, Fault>,
) -> Result<Statuses, Fault> {
    match reply {
        Ok(statuses) if !statuses.iter().any(|status| status.is_some_and(is_ours)) => Ok(statuses),
        reply => server.record(access, reply),
    }
}

fn access_of(request: LeaseRequest) -> Access {
    match request {
        LeaseRequest::Renew | LeaseRequest::RenewUntracked => Access::Update,
        LeaseRequest::Check => Access::Read,
    }
}

fn is_ours(status: LeaseStatus) -> bool {
    matches!(status, LeaseStatus::Ours { .. })
}

/// Returns the claims that the quorum `renewed` but that one server did not extend, according to
/// that server's `statuses`. Both lists are in request order.
fn not_extended(renewed: &[Option<Arc<Claim>>], statuses: Statuses) -> Vec<Arc<Claim>> {
    renewed
        .iter()
        .zip(statuses)
        .filter(|(_, status)| !status.is_some_and(is_ours))
        .filter_map(|(claim, _)| claim.clone())
        .collect()
}
