//! Defines `Member`, the operations that a quorum needs from each of its servers.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::backend::grouping::{GroupReply, unsettled_if_refused};
use crate::backend::redis::script::{Argument, Script};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::call::ScriptCall;
use crate::backend::{Backend, BackendFuture, Claim, Fences, LeaseStatus};
use crate::error::Fault;
use crate::types::options::whole_millis;

// The replies of `raise.lua`.
const RAISED: i64 = 1;
const BAD_COUNTER: i64 = -1;
// The replies of `restore.lua`.
const RESTORED: i64 = 1;
const REVOKED: i64 = -1;

/// The outcome of a request to set a claim's key again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Restoration {
    Restored,
    /// Another claim has the key.
    Taken,
    /// The lock was taken from this claim by force.
    Revoked,
}

/// A backend that can be a server of a quorum. After its [`force_release`](Backend::force_release), the
/// holder cannot [restore](Self::restore) the key here.
pub(crate) trait Member: Backend {
    /// Fails if the server is a replica.
    fn ensure_not_replica(&self, timeout: Duration) -> BackendFuture<'_, ()>;

    /// Writes the fencing tokens of a grant, if the lock is ours here and no other claim has reserved
    /// as high a token. Returns whether the tokens were written, or were there already.
    fn raise<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, bool>;

    /// Sets the claim's key if the lock is free here, and raises the fencing counter if it is behind.
    fn restore<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, Restoration>;

    /// Renews several mutexes in one request, and sends no other: the quorum decides what to do about
    /// a claim that the reply does not settle.
    fn renew_many<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        timeout: Duration,
    ) -> BoxFuture<'a, GroupReply<LeaseStatus>>;

    /// Checks several mutexes in the same way.
    fn check_many<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        timeout: Duration,
    ) -> BoxFuture<'a, GroupReply<LeaseStatus>>;
}

/// The cause of a fault of a member that is a replica.
#[derive(Debug, thiserror::Error)]
#[error("it is a replica, and a quorum needs masters that do not replicate each other")]
struct IsReplica;

impl Member for Server {
    fn ensure_not_replica(&self, timeout: Duration) -> BackendFuture<'_, ()> {
        Box::pin(async move {
            if self.is_replica(Instant::now() + timeout).await? {
                return Err(Fault::permanent(&self.server(), IsReplica));
            }
            Ok(())
        })
    }

    fn raise<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        Box::pin(async move {
            let arguments = [
                Argument::Text(&claim.value),
                Argument::Number(fences.first),
                Argument::Number(fences.last()),
            ];
            let keys = claim.key.quorum_keys();
            let reply = self.call(Script::Raise, &keys, &arguments, timeout).await?;
            match reply.number()? {
                BAD_COUNTER => Err(reply.bad_counter(claim)),
                outcome => Ok(outcome == RAISED),
            }
        })
    }

    fn restore<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, Restoration> {
        Box::pin(async move {
            let arguments = [
                Argument::Text(&claim.value),
                Argument::Number(whole_millis(self.renewal_ttl(claim))),
                Argument::Number(fences.first),
                Argument::Number(fences.last()),
            ];
            let keys = claim.key.quorum_keys();
            let call = ScriptCall::new(Script::Restore, &keys, &arguments);
            let (reply, request) = self.create(slice::from_ref(claim), call, timeout).await?;
            let restoration = match reply.number()? {
                RESTORED => Restoration::Restored,
                REVOKED => Restoration::Revoked,
                _ => Restoration::Taken,
            };
            request.mark_replied();
            Ok(restoration)
        })
    }

    fn renew_many<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        timeout: Duration,
    ) -> BoxFuture<'a, GroupReply<LeaseStatus>> {
        let request = self.renew_mutexes(claims, timeout);
        Box::pin(send_if_possible(self, claims, request))
    }

    fn check_many<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        timeout: Duration,
    ) -> BoxFuture<'a, GroupReply<LeaseStatus>> {
        let request = self.check_mutexes(claims, timeout);
        Box::pin(send_if_possible(self, claims, request))
    }
}

/// A quorum groups its claims without regard to slots or proxies, so a server may be unable to take a
/// group in one request. Then no claim of the group gets a status from that server.
async fn send_if_possible(
    server: &Server,
    claims: &[Arc<Claim>],
    request: impl Future<Output = GroupReply<LeaseStatus>>,
) -> GroupReply<LeaseStatus> {
    if server.slot(&claims[0].key).is_none() {
        return Ok(vec![None; claims.len()]);
    }
    unsettled_if_refused(request.await, claims.len())
}
