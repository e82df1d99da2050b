//! Releases locks and removes waiters from the queue.
//!
//! A lock can stay taken for a while after it is released. See [`Claim::set_min_hold`].

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use redis::{Cmd, Value};
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::batch::BatchOp;
use crate::backend::redis::router::ConnectionChoice;
use crate::backend::redis::script::{self, Argument, ServerMode};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::call::ScriptCall;
use crate::backend::redis::server::reply::Reply;
use crate::backend::{Claim, FollowUpRelease, Freed};
use crate::error::Fault;
use crate::types::kind::Kind;

/// Returned by the release scripts if the claim did not hold the lock.
const NOT_OURS: i64 = 0;
/// Returned by the release scripts if they gave the claim's mutex to a waiter.
const PASSED_ON: i64 = 2;
/// How long the keys of a shared lock may outlive its last lease. This must match
/// `expire_earlier.lua`.
const MAX_SURPLUS: Duration = Duration::from_secs(60 * 60);

impl Server {
    /// Releases a lock, making it available immediately.
    pub(crate) async fn release_one(
        &self,
        claim: &Arc<Claim>,
        timeout: Duration,
    ) -> Result<Freed, Fault> {
        let deadline = Instant::now() + timeout;
        let choice = ConnectionChoice::Any { timeout };
        let family = script::family(claim.kind);
        let keys = &claim.key.shared()[..family.keys];
        let connection = self.router.get(keys[0], choice, deadline).await?;

        let has_unused_tokens = self.to_give_back(claim).is_some();
        let in_flight = connection.batches.begin();
        if in_flight.is_busy && self.fits_in_batch(claim) {
            let batch = self.run_in_batch(&connection, claim, BatchOp::Release, deadline);
            if let Some(reply) = batch.await? {
                return self.on_release_reply(claim, &reply);
            }
        }

        let [value, channel, used, reserved] = self.holder_arguments(claim);
        let weight = Argument::Number(claim.weight());
        // Every argument costs server time, so pass only the ones that the script needs.
        let arguments: &[_] = if claim.weight() > 1 {
            &[value, channel, used, reserved, weight]
        } else if has_unused_tokens || self.may_prolong_shared_keys(claim) {
            &[value, channel, used, reserved]
        } else if claim.has_waited() {
            // If we had to wait, others are probably waiting too, and the script then needs the
            // channel.
            &[value, channel]
        } else {
            &[value]
        };
        let call = ScriptCall::new(family.release, keys, arguments);
        let called = self.call_on(connection, choice, call, deadline, |_| ());
        self.on_release_reply(claim, &called.await?)
    }

    /// Returns `true` if this lease may be keeping a shared lock's keys alive long after all other
    /// leases have expired.
    fn may_prolong_shared_keys(&self, claim: &Claim) -> bool {
        claim.kind != Kind::Mutex && self.renewal_ttl(claim) > MAX_SURPLUS
    }

    /// Returns `true` if `batch.lua` can fully release this claim. The same rule applies to claims
    /// that are released in one call and to those that a connection collects from several calls.
    pub(crate) fn fits_in_batch(&self, claim: &Claim) -> bool {
        claim.kind == Kind::Mutex
            && !claim.has_waited()
            && !claim.has_failed_in_batch()
            && self.to_give_back(claim).is_none()
            && self.min_hold_millis(claim).is_none()
    }

    /// Releases a lock but keeps it taken for another `min_hold_millis`. Also removes the claim
    /// from the queue.
    pub(crate) async fn release_with_min_hold(
        &self,
        claim: &Arc<Claim>,
        min_hold_millis: u64,
        timeout: Duration,
    ) -> Result<Freed, Fault> {
        let deadline = Instant::now() + timeout;
        let family = script::family(claim.kind);
        let keys = &claim.key.shared()[..family.keys];
        let [used, reserved] = self.give_back_arguments(claim);
        let arguments = [
            Argument::Text(&claim.value),
            Argument::Number(min_hold_millis),
            used,
            reserved,
            Argument::Number(claim.weight()),
        ];
        let call = ScriptCall::new(family.retire, keys, &arguments);
        // Leave retries to the caller, so that it knows an earlier attempt may have freed the key.
        let reply = self.call_without_retry(call, timeout).await;
        if claim.kind == Kind::Mutex {
            // The first waiter needs to fetch the new expiry. Notify it ourselves, because the
            // server does not report our own writes.
            self.router.push_listener().changed(claim.key.name());
        }
        let reply = reply?;
        let freed = self.on_release_reply(claim, &reply)?;
        if freed == Freed::Freed {
            // The lock may now outlive its original lease, so the replicas need this write.
            reply.confirm(deadline).await?;
        }
        Ok(freed)
    }

    /// Removes the claim from the queue, and releases the lock if the claim holds it.
    pub(crate) async fn leave_one(
        &self,
        claim: &Arc<Claim>,
        timeout: Duration,
    ) -> Result<Freed, Fault> {
        let family = script::family(claim.kind);
        let keys = &claim.key.shared()[..family.keys];
        let (value, weight) = (
            Argument::Text(&claim.value),
            Argument::Number(claim.weight()),
        );
        let arguments: &[_] = if self.mode == ServerMode::Quorum && claim.was_held() {
            &[value, weight, Argument::Text("held")]
        } else {
            &[value, weight]
        };
        let call = ScriptCall::new(family.leave, keys, arguments);
        // Leave retries to the caller, so that it knows an earlier attempt may have freed the key.
        let reply = self.call_without_retry(call, timeout).await?;
        self.on_release_reply(claim, &reply)
    }

    /// Undoes a request in doubt in the background, so that it leaves no key behind (P10).
    ///
    /// The release is sent on the same connection as that request, so it is guaranteed to run after
    /// it. Reserved fencing tokens are not given back.
    pub(crate) fn release_in_doubt_on(
        &self,
        connection: Arc<Connection>,
        claim: &Arc<Claim>,
    ) -> FollowUpRelease {
        let Some(min_hold_millis) = self.min_hold_millis(claim) else {
            return self.leave_in_background(connection, claim);
        };
        let family = script::family(claim.kind);
        let keys = &claim.key.shared()[..family.keys];
        let arguments = [
            Argument::Text(&claim.value),
            Argument::Number(min_hold_millis),
        ];
        let code = self.scripts.get(family.retire);
        send_release_now(connection, code.eval(keys, &arguments, ""), claim.ttl)
    }

    /// Like [`release_in_doubt_on`](Self::release_in_doubt_on), but ignores any minimum hold time.
    pub(super) fn leave_in_background(
        &self,
        connection: Arc<Connection>,
        claim: &Claim,
    ) -> FollowUpRelease {
        let family = script::family(claim.kind);
        let keys = &claim.key.shared()[..family.keys];
        let arguments = [Argument::Text(&claim.value)];
        let code = self.scripts.get(family.leave);
        send_release_now(connection, code.eval(keys, &arguments, ""), claim.ttl)
    }

    /// Returns how many milliseconds the lock has to stay taken if it is released now. Returns
    /// `None` if it can be freed immediately, which is always the case if it was never held (P10).
    pub(crate) fn min_hold_millis(&self, claim: &Claim) -> Option<u64> {
        let rest = claim.min_hold_left(self.clock.now())?;
        // Round up, so that the lock is not freed too early.
        u64::try_from(rest.as_nanos().div_ceil(1_000_000)).ok()
    }

    /// Parses the reply to a release. The release has undone the claim's earlier requests on the
    /// same connection, so they are no longer in doubt.
    fn on_release_reply(&self, claim: &Arc<Claim>, reply: &Reply) -> Result<Freed, Fault> {
        self.in_doubt
            .mark_replied(slice::from_ref(claim), &reply.connection);
        reply.number().map(release_outcome)
    }
}

/// Interprets a reply code from a release script.
pub(super) fn release_outcome(number: i64) -> Freed {
    match number {
        NOT_OURS => Freed::NotOurs,
        PASSED_ON => Freed::PassedOn,
        _ => Freed::Freed,
    }
}

/// Sends a release immediately, so that the caller's next attempt does not find the lock taken by
/// its previous one (P13). The command includes the script's source, so it cannot fail with
/// `NOSCRIPT` and need a second request.
fn send_release_now(connection: Arc<Connection>, command: Cmd, ttl: Duration) -> FollowUpRelease {
    // Wait for up to a TTL. A hung server may still run the acquire when it recovers, and the key
    // would then live that long.
    let reply = connection.send_cleanup(command, ttl);
    let runtime = connection.transport.runtime.clone();
    runtime.spawn(async move {
        // This fails if the slot has moved. As with any failure, the watchdog then retries the
        // release, which goes to the new server.
        match reply.await? {
            Value::Int(number) => Ok(release_outcome(number)),
            other => Err(connection.unexpected(&other)),
        }
    })
}
