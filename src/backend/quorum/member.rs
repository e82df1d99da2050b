//! Defines `Member`, the operations that a quorum needs from each of its servers.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::backend::redis::script::{Argument, Script};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::call::ScriptCall;
use crate::backend::{Backend, BackendFuture, Claim, Fences};
use crate::error::Fault;
use crate::types::key::Key;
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

/// A backend that can be a server of a quorum.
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

    /// Takes the lock from its holder, so that the holder cannot [restore](Self::restore) it here.
    /// Returns whether there was a holder.
    fn revoke<'a>(&'a self, key: &'a Arc<Key>, timeout: Duration) -> BackendFuture<'a, bool>;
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
            request.mark_answered();
            Ok(restoration)
        })
    }

    fn revoke<'a>(&'a self, key: &'a Arc<Key>, timeout: Duration) -> BackendFuture<'a, bool> {
        Box::pin(async move {
            let [lock, fence, owner, queue, waiters] = key.quorum_keys();
            // `force_release.lua` takes the keys in the order of the scripts for one server.
            let keys = [lock, fence, queue, waiters, owner];
            let call = ScriptCall::new(Script::ForceRelease, &keys, &[Argument::Text("quorum")]);
            let called = self.call_at_most_once(call, Duration::ZERO, timeout);
            Ok(called.await?.number()? > 0)
        })
    }
}
