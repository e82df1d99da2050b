//! Transfers a lock from one holder to another without freeing it. This happens when a
//! handover needs a request, and when a lease is adopted.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::backend::redis::script::{self, Argument};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::call::ScriptCall;
use crate::backend::{Adoption, Claim, Fences, IfWaiters, KeepReply};
use crate::error::{Fault, LostReason};
use crate::types::options::whole_millis;

// Reply codes of `keep.lua`.
const KEPT: i64 = 1;
const PASSED_ON: i64 = 0;
// Reply codes of `adopt.lua`.
const ADOPTED: i64 = 1;
const STOLEN: i64 = 0;
// Returned by both scripts.
const BAD_COUNTER: i64 = 3;

impl Server {
    /// Extends the lease and reserves `fences`, unless the lock is passed on to another process.
    pub(crate) async fn keep(
        &self,
        claim: &Claim,
        fences: Fences,
        if_waiters: IfWaiters,
        timeout: Duration,
    ) -> Result<KeepReply, Fault> {
        let deadline = Instant::now() + timeout;
        let family = script::family(claim.kind);
        let keys = &claim.key.shared()[..family.keys];
        let mut arguments = self.holder_arguments(claim).to_vec();
        arguments.extend([
            Argument::Number(fences.first),
            Argument::Number(claim.ttl_millis()),
            Argument::Number(fences.count),
            Argument::Number(claim.weight()),
        ]);
        if if_waiters == IfWaiters::Keep {
            arguments.push(Argument::Text("keep"));
        }
        // If this call is cancelled or gets no reply, the claim is released (K8), which has to give
        // these tokens back. It only does so if the counter is at the last of them.
        claim.reserved.set(fences);
        let call = ScriptCall::new(family.keep, keys, &arguments);
        let reply = self.call_without_retry(call, timeout).await?;
        match reply.pair()? {
            (KEPT, first) => Ok(KeepReply::Ours {
                fences: fences.granted_from(first),
                deadline: reply.confirm(deadline).await?.lease_deadline(claim),
            }),
            (PASSED_ON, _) => Ok(KeepReply::PassedOn),
            (BAD_COUNTER, _) => Err(reply.bad_counter(claim)),
            _ => Ok(KeepReply::NotOurs),
        }
    }

    /// Transfers the lock from the holder whose value is `from` to `claim`.
    pub(crate) async fn adopt(
        &self,
        claim: &Arc<Claim>,
        from: &str,
        timeout: Duration,
    ) -> Result<Adoption, Fault> {
        let deadline = Instant::now() + timeout;
        let fences = Fences::floor(1);
        let family = script::family(claim.kind);
        let keys = &claim.key.shared()[..family.keys];
        let [used, reserved] = self.give_back_arguments(claim);
        let arguments = [
            Argument::Text(&claim.value),
            Argument::Number(whole_millis(self.renewal_ttl(claim))),
            Argument::Number(fences.first),
            Argument::Text(from),
            used,
            reserved,
            Argument::Number(claim.weight()),
        ];
        let call = ScriptCall::new(family.adopt, keys, &arguments);
        let (reply, request) = self
            .send_acquire(slice::from_ref(claim), call, timeout)
            .await?;
        let adoption = match reply.pair()? {
            (ADOPTED, first) => Ok(Adoption::Adopted {
                fences: fences.granted_from(first),
                deadline: reply.confirm(deadline).await?.lease_deadline(claim),
            }),
            (STOLEN, _) => Ok(Adoption::Lost(LostReason::Stolen)),
            (BAD_COUNTER, _) => Err(reply.bad_counter(claim)),
            _ => Ok(Adoption::Lost(LostReason::Removed)),
        };
        request.mark_replied();
        adoption
    }
}
