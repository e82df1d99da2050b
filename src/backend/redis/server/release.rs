//! Releases locks, and leaves the queue. A lock can stay taken for a while after its release: see
//! [`Claim::set_min_hold`].

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use redis::{Cmd, Value};
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::batch::BatchOp;
use crate::backend::redis::router::ConnectionChoice;
use crate::backend::redis::script::{self, Argument};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::call::ScriptCall;
use crate::backend::redis::server::reply::Reply;
use crate::backend::{Claim, Freed, SentBehind};
use crate::error::Fault;
use crate::types::kind::Kind;

/// The reply of the scripts that release, if the claim did not have the lock.
const NOT_OURS: i64 = 0;
/// By how much the keys of a shared lock may outlive its last lease, as in `expire_earlier.lua`.
const MAX_SURPLUS: Duration = Duration::from_secs(60 * 60);

impl Server {
    /// Releases a lock that is free from then on.
    pub(super) async fn release_one(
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
        // Each argument costs the server time, so the script gets no more than it needs.
        let arguments: &[_] = if claim.weight() > 1 {
            &[value, channel, used, reserved, weight]
        } else if has_unused_tokens || self.keeps_shared_keys_for_long(claim) {
            &[value, channel, used, reserved]
        } else if claim.has_waited() {
            // Others often wait, too. The script then needs the channel.
            &[value, channel]
        } else {
            &[value]
        };
        let call = ScriptCall::new(family.release, keys, arguments);
        let called = self.call_over(connection, choice, call, deadline, |_| ());
        self.on_release_reply(claim, &called.await?)
    }

    /// Whether the keys of a shared lock may be due to expire with this lease, long after all others.
    fn keeps_shared_keys_for_long(&self, claim: &Claim) -> bool {
        claim.kind != Kind::Mutex && self.renewal_ttl(claim) > MAX_SURPLUS
    }

    /// Whether `batch.lua` does all that the release of a claim needs. The rule for all batches: for the claims
    /// of one call, and for those that a connection collects from several.
    pub(super) fn fits_in_batch(&self, claim: &Claim) -> bool {
        claim.kind == Kind::Mutex
            && !claim.has_waited()
            && !claim.has_failed_in_batch()
            && self.to_give_back(claim).is_none()
            && self.min_hold_millis(claim).is_none()
    }

    /// Releases a lock that stays taken for `min_hold_millis`, and leaves the queue.
    pub(super) async fn retire(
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
        // The caller repeats the request, and so knows that the first attempt may have freed the key.
        let reply = self.call_unrepeated(call, timeout).await;
        if claim.kind == Kind::Mutex {
            // The first waiter has to ask for the new expiry, and the server does not notify us of
            // our own writes.
            self.router.signals().changed(claim.key.name());
        }
        let reply = reply?;
        let freed = self.on_release_reply(claim, &reply)?;
        if freed == Freed::Freed {
            // The lock may now stay taken for longer than its lease would have lasted.
            reply.confirm(deadline).await?;
        }
        Ok(freed)
    }

    /// Leaves the queue, and frees the lock if the claim has it.
    pub(super) async fn leave_one(
        &self,
        claim: &Arc<Claim>,
        timeout: Duration,
    ) -> Result<Freed, Fault> {
        let family = script::family(claim.kind);
        let keys = &claim.key.shared()[..family.keys];
        let arguments = [
            Argument::Text(&claim.value),
            Argument::Number(claim.weight()),
        ];
        let call = ScriptCall::new(family.leave, keys, &arguments);
        // The caller repeats the request, and so knows that the first attempt may have freed the key.
        let reply = self.call_unrepeated(call, timeout).await?;
        self.on_release_reply(claim, &reply)
    }

    /// Undoes a request in doubt (P10), in the background. The release goes over the connection of that
    /// request, and so runs after it. Reserved fencing tokens are not given back.
    pub(super) fn release_behind(
        &self,
        connection: Arc<Connection>,
        claim: &Arc<Claim>,
    ) -> SentBehind {
        let Some(min_hold_millis) = self.min_hold_millis(claim) else {
            return self.leave_behind(connection, claim);
        };
        let family = script::family(claim.kind);
        let keys = &claim.key.shared()[..family.keys];
        let arguments = [
            Argument::Text(&claim.value),
            Argument::Number(min_hold_millis),
        ];
        let code = self.scripts.get(family.retire);
        send_behind(connection, code.in_full(keys, &arguments, ""), claim.ttl)
    }

    /// Like [`release_behind`](Self::release_behind), but the lock is always free at once.
    pub(super) fn leave_behind(&self, connection: Arc<Connection>, claim: &Claim) -> SentBehind {
        let family = script::family(claim.kind);
        let keys = &claim.key.shared()[..family.keys];
        let arguments = [Argument::Text(&claim.value)];
        let code = self.scripts.get(family.leave);
        send_behind(connection, code.in_full(keys, &arguments, ""), claim.ttl)
    }

    /// For how many milliseconds a lock that is released now stays taken. `None` if it is free at
    /// once, as always if it was never held (P10).
    pub(super) fn min_hold_millis(&self, claim: &Claim) -> Option<u64> {
        let rest = claim.min_hold_left(self.clock.now())?;
        // Rounded up, so that the lock is not free too early.
        u64::try_from(rest.as_nanos().div_ceil(1_000_000)).ok()
    }

    /// Parses the reply to a release, which has undone the claim's earlier requests on its connection.
    fn on_release_reply(&self, claim: &Arc<Claim>, reply: &Reply) -> Result<Freed, Fault> {
        self.in_doubt
            .mark_replied(slice::from_ref(claim), &reply.connection);
        reply.number().map(release_outcome)
    }
}

/// What one number in the reply to a release means.
pub(super) fn release_outcome(number: i64) -> Freed {
    match number {
        NOT_OURS => Freed::NotOurs,
        _ => Freed::Freed,
    }
}

/// Sends a release at once, so that the caller's next attempt does not find the lock taken by its last
/// one (P13). The command has the text of its script, so that no second request is needed if the server
/// does not know the script.
fn send_behind(connection: Arc<Connection>, command: Cmd, ttl: Duration) -> SentBehind {
    // A server that hangs may run the acquire when it recovers, and the key would then live for a TTL.
    let reply = connection.send_clean_up(command, ttl);
    let runtime = connection.transport.runtime.clone();
    runtime.spawn(async move {
        // If the slot has moved, this fails, and the watchdog releases the claim on the new server, as
        // after every failure.
        match reply.await? {
            Value::Int(number) => Ok(release_outcome(number)),
            other => Err(connection.unexpected(&other)),
        }
    })
}
