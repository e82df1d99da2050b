//! Renews held locks, and checks whether they are still held.
//!
//! `patient` is only set for a patient renewal (`patient.rs`), and then has the same claims.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use redis::Value;
use tokio::time::Instant;

use crate::backend::grouping::GroupReply;
use crate::backend::redis::script::{Argument, Script};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::call::{CallProgress, ScriptCall};
use crate::backend::redis::server::reply::{Confirmed, Reply, remaining};
use crate::backend::{Claim, LeaseRequest, LeaseStatus, PatientClaim};
use crate::error::{Fault, LostReason};
use crate::types::kind::Kind;
use crate::types::options::whole_millis;

// Reply codes of the renewal scripts.
const EXTENDED: i64 = 1;
const RENEW_STOLEN: i64 = 0;
// Reply codes of the check scripts, which otherwise return a TTL.
const CHECK_REMOVED: i64 = -2;
const CHECK_STOLEN: i64 = -3;
const UNREADABLE: i64 = -4;

impl Server {
    /// Returns a value that is the same for claims that can share a request.
    pub(crate) fn lease_group(
        &self,
        claim: &Claim,
        request: LeaseRequest,
    ) -> Option<(usize, bool)> {
        let is_mutex = claim.kind == Kind::Mutex;
        // We get no change notifications for shared locks, so they are rarely checked.
        if request == LeaseRequest::Check && !is_mutex {
            return None;
        }
        Some((self.slot(&claim.key)?, is_mutex))
    }

    /// Sends one request for the claims of a [`lease_group`](Self::lease_group).
    pub(in crate::backend) async fn renew_or_check_group(
        &self,
        claims: &[Arc<Claim>],
        request: LeaseRequest,
        patient: Option<&[PatientClaim]>,
        timeout: Duration,
    ) -> GroupReply<LeaseStatus> {
        match (request, claims[0].kind) {
            (LeaseRequest::Check, _) => self.check_mutexes(claims, timeout).await,
            (_, Kind::Mutex) => self.renew_mutexes(claims, patient, timeout).await,
            _ => self.renew_shared(claims, patient, timeout).await,
        }
    }

    /// Extends a lease if the claim still holds the lock.
    pub(crate) async fn renew_one(
        &self,
        claim: &Arc<Claim>,
        request: LeaseRequest,
        patient: Option<&[PatientClaim]>,
        timeout: Duration,
    ) -> Result<LeaseStatus, Fault> {
        let claims = slice::from_ref(claim);
        if claim.kind != Kind::Mutex {
            let statuses = Box::pin(self.renew_shared(claims, patient, timeout)).await?;
            return Ok(statuses[0].expect("only the loss of another lease leaves a status open"));
        }
        let deadline = Instant::now() + timeout;
        let keys = [&**claim.key.name()];
        let ttl = self.renewal_ttl(claim);
        let arguments = value_and_ttl(claim, ttl);
        let call = ScriptCall {
            wants_tracking: request == LeaseRequest::Renew,
            patient,
            ..ScriptCall::new(Script::Renew, &keys, &arguments)
        };
        let on_progress = |progress: CallProgress<'_>| {
            count_renewal(claims, progress);
            if call.wants_tracking {
                record_tracking(claims, progress);
            }
        };
        let reply = self.call_with(call, timeout, on_progress).await?;
        renewal_status(&reply, ttl, deadline).await
    }

    /// Renews several mutexes. The result is `None` for each one that was not extended, because the
    /// script does not determine why.
    async fn renew_mutexes(
        &self,
        claims: &[Arc<Claim>],
        patient: Option<&[PatientClaim]>,
        timeout: Duration,
    ) -> GroupReply<LeaseStatus> {
        let deadline = Instant::now() + timeout;
        let keys = lock_keys(claims);
        let ttls = self.renewal_ttls(claims);
        let arguments = values_and_ttls(claims, &ttls);
        let call = ScriptCall {
            wants_tracking: true,
            has_fallback: true,
            patient,
            ..ScriptCall::new(Script::RenewMany, &keys, &arguments)
        };
        let on_progress = |progress: CallProgress<'_>| {
            count_renewal(claims, progress);
            record_tracking(claims, progress);
        };
        let reply = self.call_with(call, timeout, on_progress).await?;
        let statuses = renewal_statuses(&reply, &ttls, deadline).await?;
        let is_ours = |status: &LeaseStatus| matches!(status, LeaseStatus::Ours { .. });
        let statuses = statuses.into_iter().map(|status| status.filter(is_ours));
        Ok(statuses.collect())
    }

    /// Renews leases on shared locks. The result is `None` for each one that needs its own request.
    ///
    /// This does not track the keys, because every renewal would then notify all of the other holders.
    async fn renew_shared(
        &self,
        claims: &[Arc<Claim>],
        patient: Option<&[PatientClaim]>,
        timeout: Duration,
    ) -> GroupReply<LeaseStatus> {
        let deadline = Instant::now() + timeout;
        let ttls = self.renewal_ttls(claims);
        let arguments = values_and_ttls(claims, &ttls);
        let on_progress = |progress: CallProgress<'_>| count_renewal(claims, progress);
        let script = Script::SharedRenew;
        let called =
            self.call_with_weights(script, claims, arguments, patient, timeout, on_progress);
        let reply = called.await?;
        let statuses = renewal_statuses(&reply, &ttls, deadline).await?;
        // The caller is going to discard the other replies (M3).
        let is_wanted = |index: usize| patient.is_none_or(|claims| claims[index].is_wanted());
        for (index, status) in statuses.iter().enumerate() {
            if let Some(status) = status
                && is_wanted(index)
            {
                self.remove_if_lost(&reply.connection, &claims[index], *status);
            }
        }
        Ok(statuses)
    }

    /// Returns the TTL that a renewal should request now.
    ///
    /// The value changes over time, and the lease's deadline must be computed from the TTL that was
    /// actually sent (P3), so call this only once per request.
    pub(in crate::backend) fn renewal_ttl(&self, claim: &Claim) -> Duration {
        claim.renewal_ttl(self.clock.now())
    }

    fn renewal_ttls(&self, claims: &[Arc<Claim>]) -> Vec<Duration> {
        claims.iter().map(|claim| self.renewal_ttl(claim)).collect()
    }

    /// Checks whether a mutex's key still holds the claim's value, and for how much longer.
    pub(crate) async fn check_mutex(
        &self,
        claim: &Arc<Claim>,
        timeout: Duration,
    ) -> Result<LeaseStatus, Fault> {
        let keys = [&**claim.key.name()];
        let arguments = [Argument::Text(&claim.value)];
        let call = ScriptCall {
            wants_tracking: true,
            ..ScriptCall::new(Script::Check, &keys, &arguments)
        };
        let claims = slice::from_ref(claim);
        let on_progress = |progress: CallProgress<'_>| record_tracking(claims, progress);
        let reply = self.call_with(call, timeout, on_progress).await?;
        Ok(check_status(&reply, reply.number()?))
    }

    /// Checks several mutexes. The result is `None` for each one whose key could not be read.
    async fn check_mutexes(
        &self,
        claims: &[Arc<Claim>],
        timeout: Duration,
    ) -> GroupReply<LeaseStatus> {
        let keys = lock_keys(claims);
        let values = claims.iter().map(|claim| Argument::Text(&claim.value));
        let arguments: Vec<_> = values.collect();
        let call = ScriptCall {
            wants_tracking: true,
            has_fallback: true,
            ..ScriptCall::new(Script::CheckMany, &keys, &arguments)
        };
        let on_progress = |progress: CallProgress<'_>| record_tracking(claims, progress);
        let reply = self.call_with(call, timeout, on_progress).await?;
        let numbers = reply.numbers(claims.len())?.into_iter();
        let statuses = numbers.map(|number| match number {
            UNREADABLE => None,
            _ => Some(check_status(&reply, number)),
        });
        Ok(statuses.collect())
    }

    /// Checks whether a claim still holds its shared lock, and for how much longer.
    pub(crate) async fn check_shared(
        &self,
        claim: &Arc<Claim>,
        timeout: Duration,
    ) -> Result<LeaseStatus, Fault> {
        let claims = slice::from_ref(claim);
        let arguments = vec![Argument::Text(&claim.value)];
        let reply = self
            .call_with_weights(
                Script::SharedCheck,
                claims,
                arguments,
                None,
                timeout,
                |_| (),
            )
            .await?;
        let status = check_status(&reply, reply.number()?);
        self.remove_if_lost(&reply.connection, claim, status);
        Ok(status)
    }
}

/// Interprets the reply to a request that renewed one lease for `ttl`.
pub(super) async fn renewal_status(
    reply: &Reply,
    ttl: Duration,
    deadline: Instant,
) -> Result<LeaseStatus, Fault> {
    match reply.items() {
        [Value::Int(EXTENDED)] => Ok(extended(reply.confirm(deadline).await?, ttl)),
        [Value::Int(number)] => Ok(not_extended(*number)),
        _ => Err(reply.unexpected()),
    }
}

/// Interprets the reply to a request that renewed several leases.
///
/// A loss must be reported promptly (P4), so we don't wait for replicas if any lease was lost. The
/// result is then `None` for the leases that still need confirmation.
async fn renewal_statuses(
    reply: &Reply,
    ttls: &[Duration],
    deadline: Instant,
) -> GroupReply<LeaseStatus> {
    let numbers = reply.numbers(ttls.len())?;
    let confirmed = if numbers.iter().all(|number| *number == EXTENDED) {
        Some(reply.confirm(deadline).await?)
    } else if numbers.contains(&EXTENDED) {
        reply.confirm(deadline).now_or_never().and_then(Result::ok)
    } else {
        None
    };
    let status = |(number, ttl): (i64, &Duration)| match number {
        EXTENDED => confirmed.map(|confirmed| extended(confirmed, *ttl)),
        _ => Some(not_extended(number)),
    };
    Ok(numbers.into_iter().zip(ttls).map(status).collect())
}

fn extended(confirmed: Confirmed, ttl: Duration) -> LeaseStatus {
    LeaseStatus::Ours {
        deadline: Some(confirmed.renewal_deadline(ttl)),
    }
}

/// Interprets a renewal reply code other than [`EXTENDED`].
fn not_extended(number: i64) -> LeaseStatus {
    match number {
        RENEW_STOLEN => LeaseStatus::Lost(LostReason::Stolen),
        _ => LeaseStatus::Lost(LostReason::Removed),
    }
}

/// Interprets a reply code or TTL from a check script.
fn check_status(reply: &Reply, number: i64) -> LeaseStatus {
    match number {
        CHECK_STOLEN => LeaseStatus::Lost(LostReason::Stolen),
        CHECK_REMOVED => LeaseStatus::Lost(LostReason::Removed),
        ttl => LeaseStatus::Ours {
            deadline: remaining(ttl).map(|ttl| reply.sent + ttl),
        },
    }
}

/// Updates each claim's count of renewals that may still run.
pub(super) fn count_renewal(claims: &[Arc<Claim>], progress: CallProgress<'_>) {
    for claim in claims {
        match progress {
            CallProgress::Sending(_) => claim.on_renewal_sent(),
            CallProgress::Refused | CallProgress::Replied => claim.on_renewal_reply(),
        }
    }
}

/// Records which connection is tracking changes to the lock keys.
fn record_tracking(claims: &[Arc<Claim>], progress: CallProgress<'_>) {
    if let CallProgress::Sending(connection) = progress {
        for claim in claims {
            claim.pushes.set_tracked_on(connection.id());
        }
    }
}

fn lock_keys(claims: &[Arc<Claim>]) -> Vec<&str> {
    claims.iter().map(|claim| &**claim.key.name()).collect()
}

fn values_and_ttls<'a>(claims: &'a [Arc<Claim>], ttls: &[Duration]) -> Vec<Argument<'a>> {
    let renewals = claims.iter().zip(ttls);
    let arguments = renewals.flat_map(|(claim, ttl)| value_and_ttl(claim, *ttl));
    arguments.collect()
}

fn value_and_ttl(claim: &Claim, ttl: Duration) -> [Argument<'_>; 2] {
    [
        Argument::Text(&claim.value),
        Argument::Number(whole_millis(ttl)),
    ]
}
