//! Defines `Member`, the operations that a quorum needs from each of its servers.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::backend::grouping::{GroupReply, unanswered_if_refused};
use crate::backend::redis::script::{Argument, Script};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::call::ScriptCall;
use crate::backend::{Backend, BackendFuture, Claim, Fences, LeaseRequest, LeaseStatus};
use crate::error::Fault;
use crate::types::options::whole_millis;

// The replies of `raise.lua`.
const RAISED: i64 = 1;
const BAD_COUNTER: i64 = -1;
// The replies of `restore.lua`.
const RESTORED: i64 = 1;
const REVOKED: i64 = -1;

/// The result of a request to restore a claim's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Restoration {
    Restored,
    /// Another claim has the key.
    Taken,
    /// The claim's lock was force-released.
    Revoked,
}

/// A backend that can act as one server of a quorum. After
/// [`force_release`](Backend::force_release) has run on it, the old holder cannot
/// [restore](Self::restore) its key there.
pub(crate) trait Member: Backend {
    /// Fails if the server is a replica.
    fn ensure_not_replica(&self, timeout: Duration) -> BackendFuture<'_, ()>;

    /// Writes a grant's fencing tokens, provided that we hold the lock on this server and no other
    /// claim has reserved a token that high. Returns `true` if the tokens were written or were
    /// already there.
    fn raise<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, bool>;

    /// Sets the claim's key if the lock is free on this server, and raises the fencing counter if
    /// it is behind.
    fn restore<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, Restoration>;

    /// Renews or checks several mutexes in a single request. It never falls back to individual
    /// requests, because the quorum decides what to do about claims that the reply leaves unanswered.
    fn renew_or_check_many<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        request: LeaseRequest,
        timeout: Duration,
    ) -> BoxFuture<'a, GroupReply<LeaseStatus>>;
}

/// The error for a quorum server that turns out to be a replica.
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
            let (reply, request) = self
                .send_acquire(slice::from_ref(claim), call, timeout)
                .await?;
            let restoration = match reply.number()? {
                RESTORED => Restoration::Restored,
                REVOKED => Restoration::Revoked,
                _ => Restoration::Taken,
            };
            request.mark_replied();
            Ok(restoration)
        })
    }

    fn renew_or_check_many<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        request: LeaseRequest,
        timeout: Duration,
    ) -> BoxFuture<'a, GroupReply<LeaseStatus>> {
        Box::pin(async move {
            // The quorum forms its groups without considering slots or proxies.
            if self.slot(&claims[0].key).is_none() {
                return Ok(vec![None; claims.len()]);
            }
            let reply = self.renew_or_check_group(claims, request, None, timeout);
            unanswered_if_refused(reply.await, claims.len())
        })
    }
}
