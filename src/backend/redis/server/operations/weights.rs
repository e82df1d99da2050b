//! Checks that a writer, or a holder of several permits, still has its weight.
//!
//! Weights are stored in a separate key, which Redis can evict while keeping the holders. Other
//! clients could then acquire the lock alongside such a holder. To preserve exclusion (P1), every
//! request for a lease includes the expected weight, and the scripts treat a holder without that
//! weight as lost.
//!
//! A downgrade removes the weight deliberately, and can overtake an earlier request. That request
//! is then retried with the new weight.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::errors::class::is_split_by_migration;
use crate::backend::redis::errors::failure::Failure;
use crate::backend::redis::script::{Argument, Script};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::call::{CallProgress, ScriptCall};
use crate::backend::redis::server::operations::renew::{count_renewal, renewal_status};
use crate::backend::redis::server::reply::Reply;
use crate::backend::{Claim, LeaseStatus, PatientClaim};
use crate::error::{Fault, LostReason};

impl Server {
    /// Calls a script that operates on leases of shared locks. The script receives the keys of each
    /// lock, then `arguments`, then the weight of each claim.
    pub(super) async fn call_with_weights(
        &self,
        script: Script,
        claims: &[Arc<Claim>],
        mut arguments: Vec<Argument<'_>>,
        patient: Option<&[PatientClaim]>,
        timeout: Duration,
        on_progress: impl Fn(CallProgress<'_>) + Copy + Send + Sync,
    ) -> Result<Reply, Fault> {
        let keys: Vec<_> = claims.iter().flat_map(|claim| claim.key.shared()).collect();
        let total_weight = || claims.iter().map(|claim| claim.weight()).sum::<u64>();
        let before_weights = arguments.len();
        loop {
            let weight_when_sent = total_weight();
            arguments.truncate(before_weights);
            arguments.extend(claims.iter().map(|claim| Argument::Number(claim.weight())));
            let call = ScriptCall {
                has_fallback: true,
                patient,
                ..ScriptCall::new(script, &keys, &arguments)
            };
            let reply = match self.call_with(call, timeout, on_progress).await {
                Err(Failure::Fault(fault))
                    if claims.len() == 1 && is_split_by_migration(&fault) =>
                {
                    let keys = keys_during_migration(&claims[0]);
                    let call = ScriptCall {
                        patient,
                        ..ScriptCall::new(script, &keys, &arguments)
                    };
                    self.call_with(call, timeout, on_progress).await?
                }
                reply => reply?,
            };
            // If the weight has changed, a downgrade may have overtaken the request, so retry it.
            if total_weight() == weight_when_sent {
                return Ok(reply);
            }
        }
    }

    /// Downgrades a writer to a reader.
    ///
    /// The weight is checked in a separate request first. A retried downgrade could not tell
    /// whether the weight was lost or was removed by its own first attempt.
    pub(crate) async fn downgrade(
        &self,
        claim: &Arc<Claim>,
        timeout: Duration,
    ) -> Result<LeaseStatus, Fault> {
        let deadline = Instant::now() + timeout;
        if claim.weight() > 1 {
            let status = self.check_shared(claim, timeout).await?;
            if let LeaseStatus::Lost(_) = status {
                return Ok(status);
            }
            claim.set_downgraded();
        }
        let keys = claim.key.shared();
        let mut arguments = self.holder_arguments(claim).to_vec();
        arguments.push(Argument::Number(claim.ttl_millis()));
        let call = ScriptCall::new(Script::SharedDowngrade, &keys, &arguments);
        let timeout = deadline.saturating_duration_since(Instant::now());
        let on_progress =
            |progress: CallProgress<'_>| count_renewal(slice::from_ref(claim), progress);
        let reply = self.call_with(call, timeout, on_progress).await?;
        renewal_status(&reply, claim.ttl, deadline).await
    }

    /// Removes a lost claim from the holders in the background, if it had a weight.
    ///
    /// The claim may have lost only its weight and still be listed as a holder, and a lost guard
    /// does not release anything. If the removal fails, the lease expires with its TTL.
    ///
    /// A claim that is still waiting is left alone. It will retry with the same value, and the
    /// removal could run after its next grant, which would break exclusion (P1).
    pub(super) fn remove_if_lost(
        &self,
        connection: &Arc<Connection>,
        claim: &Arc<Claim>,
        status: LeaseStatus,
    ) {
        let is_removed = matches!(status, LeaseStatus::Lost(LostReason::Removed));
        if is_removed && claim.weight() > 1 && claim.was_held() {
            self.leave_in_background(Arc::clone(connection), claim);
        }
    }

    /// Releases a claim that lost its weight or its lease before it found out about its grant, and
    /// returns a temporary fault so that the caller retries.
    ///
    /// The retry has to use a new claim, because this release could time out and then run after the
    /// next grant, which would break exclusion (P1).
    pub(super) async fn refuse_lost_grant(
        &self,
        connection: &Connection,
        claim: &Arc<Claim>,
        timeout: Duration,
    ) -> Fault {
        claim.set_spent();
        let text = "the server granted the lock, but then lost the lease or its entry in the lock-weights key";
        match Box::pin(self.leave_one(claim, timeout)).await {
            Ok(_) => Fault::no_reply(connection.server(), text),
            Err(fault) => fault,
        }
    }
}

/// Returns the keys for a renewal or a check during a slot migration, when every declared key has
/// to exist. The lock key is substituted for the optional keys. As a result, the fencing counter is
/// not extended, but that can wait.
fn keys_during_migration(claim: &Claim) -> [&str; 5] {
    let [lock, _, _, _, weights] = claim.key.shared();
    let last = if claim.weight() > 1 { weights } else { lock };
    [lock, lock, lock, lock, last]
}
