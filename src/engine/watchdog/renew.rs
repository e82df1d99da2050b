//! Renews leases, from sending the request to recording the new deadline.
//!
//! 1. The loop in `mod.rs` takes the requests that are due from the lock table. A *renewal*
//!    extends the key (`renew.lua`), while a *check* only finds out whether the key is still ours.
//! 2. Requests that are due together are passed to the backend in one call, which batches them into
//!    as few requests as possible.
//! 3. The reply either moves the deadline or ends the lease (`loss.rs`). After a failure, the lock
//!    table schedules the next attempt. A timeout can also start a patient renewal (`patient.rs`).
//!
//! A holder can also renew its own lease, in which case it retries on its own task. That code is at
//! the end of this file.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use tokio::time;

use crate::backend::retry::RetryBudget;
use crate::backend::{Access, Claim, LeaseRequest, LeaseStatus, Replies};
use crate::engine::LockerCore;
use crate::engine::reports::{report_failed_renewal, report_renewed};
use crate::error::{Error, Fault, Lost};
use crate::table::{DueRequest, LeaseRef, Requester};
use crate::types::options::MAX_DURATION;

/// The maximum number of leases that one task renews or checks. This is bounded because deadlines
/// cannot be enforced while such a task is running (D4).
const MAX_LEASES_PER_TASK: usize = 256;

type LeaseReply = Result<LeaseStatus, Fault>;

/// Leases that are renewed or checked in a single backend call.
pub(crate) struct DueBatch {
    pub(crate) request: LeaseRequest,
    pub(crate) leases: Vec<LeaseRef>,
    /// The timeout of the most urgent lease.
    pub(crate) timeout: Duration,
}

/// Why a holder's attempt to extend its lease failed.
pub(crate) enum HolderFailure {
    Lost(Lost),
    /// The store gave no usable reply for this key.
    NoReply(Arc<str>, Fault),
}

// Sending.
impl LockerCore {
    /// Sends the renewals and checks that are due.
    pub(super) fn send_due(self: &Arc<Self>, due: Vec<DueRequest>) {
        for due in group_by_urgency(due, MAX_LEASES_PER_TASK) {
            let core = Arc::clone(self);
            if due.request == LeaseRequest::Check {
                self.spawn(core.check(due));
            } else {
                self.spawn(core.renew(due));
            }
        }
    }

    async fn renew(self: Arc<Self>, due: DueBatch) {
        // A renewal may need to be followed by a release (`release/cleanup.rs`), so `close` waits
        // for it.
        let _pending = self.releases.enter();
        let began = Instant::now();
        let claims = claims_of(&due.leases);
        let replies = self
            .backend
            .renew_or_check(&claims, due.request, due.timeout);
        let on_reply = |held: &_, reply| self.on_renewal_reply(held, reply, began.elapsed());
        self.receive(&due.leases, replies, on_reply).await;
    }

    async fn check(self: Arc<Self>, due: DueBatch) {
        let claims = claims_of(&due.leases);
        let replies = self
            .backend
            .renew_or_check(&claims, due.request, due.timeout);
        let on_reply = |held: &_, reply| self.on_check_reply(held, reply);
        self.receive(&due.leases, replies, on_reply).await;
    }
}

// Replies.
impl LockerCore {
    /// Passes each reply to `on_reply`. Leases whose requests time out together can share a patient
    /// renewal, but do not wait for the other requests.
    async fn receive(
        self: &Arc<Self>,
        leases: &[LeaseRef],
        replies: Replies<'_, LeaseStatus>,
        on_reply: impl Fn(&LeaseRef, LeaseReply) + Send,
    ) {
        let sent = self.clock.now();
        let mut replies = replies.ready_chunks(leases.len());
        while let Some(ready) = replies.next().await {
            let failed = ready
                .iter()
                .filter_map(|(index, reply)| Some((&leases[*index], reply.as_ref().err()?)));
            self.start_patient_renewals(failed, sent);
            for (index, reply) in ready {
                let has_replied = reply.is_ok();
                on_reply(&leases[index], reply);
                if has_replied {
                    self.on_reply(leases[index].claim.key.name(), Access::Update);
                }
            }
        }
    }

    fn on_renewal_reply(self: &Arc<Self>, held: &LeaseRef, reply: LeaseReply, latency: Duration) {
        match reply {
            Ok(LeaseStatus::Ours {
                deadline: Some(deadline),
            }) => {
                self.table.renewed(held, deadline, Requester::Watchdog);
                report_renewed(held, latency);
                self.on_lease(held.claim.key.name(), Access::Update);
            }
            Ok(LeaseStatus::Ours { deadline: None }) => self.table.checked(held, None),
            Ok(LeaseStatus::Lost(reason)) => self.lose(held, reason, Requester::Watchdog),
            Err(fault) => self.on_failure(held, fault),
        }
        self.after_renewal(&held.claim);
    }

    fn on_check_reply(&self, held: &LeaseRef, reply: LeaseReply) {
        match reply {
            Ok(LeaseStatus::Ours { deadline }) => self.table.checked(held, deadline),
            Ok(LeaseStatus::Lost(reason)) => self.lose(held, reason, Requester::Watchdog),
            Err(fault) => self.on_failure(held, fault),
        }
    }

    /// Records a failed renewal or check. The lease still remains valid until its deadline (P13).
    fn on_failure(&self, held: &LeaseRef, fault: Fault) {
        if let Some((held, silent)) = self.table.unanswered(held, fault.cause.clone()) {
            self.on_outage(held.claim.key.name(), Access::Update, &fault, silent);
            report_failed_renewal(held, fault);
        }
    }
}

// Renewals that a holder waits for.
impl LockerCore {
    /// Extends the lease of one key, or the common lease of several, to its full TTL.
    pub(crate) async fn renew_now(&self, leases: &[LeaseRef]) -> Result<(), Error> {
        leases[0].lease.ensure_held()?;
        for held in leases {
            held.claim.clear_owed_ttl();
        }
        self.retry_for_holder(&leases[0], |timeout| self.renew_once(leases, timeout))
            .await
    }

    /// Like [`renew_now`](Self::renew_now), but makes only one attempt.
    pub(crate) async fn renew_once(
        &self,
        leases: &[LeaseRef],
        timeout: Duration,
    ) -> Result<(), HolderFailure> {
        let claims = claims_of(leases);
        // Keys that share a request are always tracked, so track the guard's other keys too.
        let request = if claims.len() > 1 {
            LeaseRequest::Renew
        } else {
            LeaseRequest::RenewUntracked
        };
        let mut replies = self.backend.renew_or_check(&claims, request, timeout);
        let mut outcome = Ok(());
        while let Some((index, reply)) = replies.next().await {
            if let Err(failure) = self.on_holder_reply(&leases[index], reply) {
                outcome = Err(failure);
            }
        }
        outcome
    }

    /// Downgrades a writer to a reader, and extends its lease to the full TTL.
    pub(crate) async fn downgrade(&self, held: &LeaseRef) -> Result<(), Error> {
        held.lease.ensure_held()?;
        // Do this before the request. Once it is sent, the lease may be a reader's, and must not be
        // handed to another local writer.
        self.table.begin_downgrade(held);
        held.claim.clear_owed_ttl();
        let attempt = |timeout| async move {
            let reply = self.backend.downgrade(&held.claim, timeout).await;
            self.on_holder_reply(held, reply)
        };
        self.retry_for_holder(held, attempt).await
    }

    /// Retries an attempt while the store is not replying (P13). Returns immediately if the lease
    /// is lost.
    async fn retry_for_holder<F>(
        &self,
        held: &LeaseRef,
        attempt: impl Fn(Duration) -> F + Send + Sync,
    ) -> Result<(), Error>
    where
        F: Future<Output = Result<(), HolderFailure>> + Send,
    {
        let lease = &held.lease;
        // Stop retrying halfway through the remaining lease, so that the holder has time to wrap up
        // its work after it learns of the outage. The first attempt is not limited by this.
        let end = time::Instant::now() + lease.remaining() / 2;
        let mut budget =
            RetryBudget::for_caller(self.holder_outage_limit(held)).with_deadline(Some(end));
        let attempts = async {
            let mut timeout = self.holder_timeout(held);
            loop {
                let (key, fault) = match attempt(timeout).await {
                    Ok(()) => return Ok(()),
                    Err(HolderFailure::Lost(lost)) => return Err(lost.into()),
                    Err(HolderFailure::NoReply(key, fault)) => (key, fault),
                };
                let Some(retry_at) = budget.next_try(&fault) else {
                    return Err(fault.into_error(Some(&key)));
                };
                time::sleep_until(retry_at).await;
                // A campaign may release its lock while a term is renewing it. The value may then
                // belong to the next holder (P6).
                if lease.was_released() {
                    return Err(lease.released().into());
                }
                lease.ensure_held()?;
                timeout = budget.request_timeout(self.holder_timeout(held));
            }
        };
        let outcome = tokio::select! {
            biased;
            outcome = attempts => outcome,
            // `ensure_held` below returns the loss.
            () = lease.token().cancelled_owned() => Ok(()),
        };
        lease.ensure_held()?;
        outcome
    }

    /// Returns the outage limit for a renewal by the holder. A campaign never gives up, but
    /// `Term::renew` must return eventually, so it uses the locker's limit.
    fn holder_outage_limit(&self, held: &LeaseRef) -> Duration {
        match self.table.outage_limit(held) {
            MAX_DURATION => self.settings.options.outage_limit,
            limit => limit,
        }
    }

    /// Returns how long a holder waits for a renewal. A reply after the deadline would be useless.
    pub(crate) fn holder_timeout(&self, held: &LeaseRef) -> Duration {
        self.settings.command_timeout.min(held.lease.remaining())
    }

    fn on_holder_reply(&self, held: &LeaseRef, reply: LeaseReply) -> Result<(), HolderFailure> {
        let key = || Arc::clone(held.claim.key.name());
        match reply {
            Ok(LeaseStatus::Ours { deadline }) => {
                if let Some(deadline) = deadline {
                    self.table.renewed(held, deadline, Requester::Holder);
                }
                Ok(())
            }
            Ok(LeaseStatus::Lost(reason)) => {
                self.lose(held, reason, Requester::Holder);
                // The lease may not be marked as lost yet, if the watchdog is about to report the
                // same loss.
                Err(HolderFailure::Lost(Lost::new(key(), reason, None)))
            }
            Err(fault) => Err(HolderFailure::NoReply(key(), fault)),
        }
    }
}

fn claims_of(leases: &[LeaseRef]) -> Vec<Arc<Claim>> {
    leases.iter().map(|held| Arc::clone(&held.claim)).collect()
}

/// Groups requests of the same kind into batches of up to `max_len`. A batch uses the timeout of
/// its most urgent request, so requests with much less time than the rest get their own batch
/// (P13).
pub(crate) fn group_by_urgency(mut requests: Vec<DueRequest>, max_len: usize) -> Vec<DueBatch> {
    requests.sort_by_key(|due| (due.request == LeaseRequest::Renew, due.timeout));
    let mut groups: Vec<DueBatch> = Vec::new();
    for due in requests {
        if let Some(group) = groups.last_mut()
            && group.request == due.request
            && group.leases.len() < max_len
            && due.timeout <= 2 * group.timeout
        {
            group.leases.push(due.held);
        } else {
            groups.push(DueBatch {
                request: due.request,
                leases: vec![due.held],
                timeout: due.timeout,
            });
        }
    }
    groups
}
