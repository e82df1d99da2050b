//! Sends requests that operate on several locks at once.

use std::sync::Arc;
use std::time::Duration;

use redis::Value;
use tokio::time::Instant;

use crate::backend::grouping::GroupReply;
use crate::backend::redis::connection::batch::keys_by_type;
use crate::backend::redis::script::{Argument, Script};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::call::ScriptCall;
use crate::backend::redis::server::operations::release::release_outcome;
use crate::backend::redis::server::reply::Reply;
use crate::backend::reply::MultiKeyReply;
use crate::backend::{Claim, Freed, IfTaken};
use crate::error::Fault;
use crate::types::key::{Key, slot};

/// Returned by `acquire_all.lua` instead of a count if a fencing counter is invalid.
const BAD_COUNTER: i64 = -1;
/// Returned by `raise_all.lua` if we still hold all of the locks.
const RAISED: i64 = 1;

impl Server {
    /// Returns a number that is equal for all keys that can share a request. In a cluster, this is
    /// the key's slot.
    ///
    /// Returns `None` behind a sharding proxy, where keys in the same slot can be on different
    /// servers.
    pub(in crate::backend) fn slot(&self, key: &Key) -> Option<usize> {
        match self.layout() {
            layout if layout.is_proxied() => None,
            layout if layout.has_slots() => Some(slot(key.name())),
            _ => Some(0),
        }
    }

    pub(crate) async fn acquire_all(
        &self,
        claims: &[Arc<Claim>],
        floor: u64,
        if_taken: IfTaken,
        timeout: Duration,
    ) -> Result<MultiKeyReply, Fault> {
        let deadline = Instant::now() + timeout;
        let keys = keys_by_type(claims.iter(), Key::mutex_keys);
        let is_all_or_none = if_taken == IfTaken::TakeNone;
        let first_arguments = [
            Argument::Number(claims[0].ttl_millis()),
            Argument::Number(floor),
            Argument::Number(is_all_or_none.into()),
        ];
        let arguments = with_values(&first_arguments, claims);
        let call = ScriptCall::new(Script::AcquireAll, &keys, &arguments);
        let (reply, request) = self.send_acquire(claims, call, timeout).await?;
        let outcome = reply.pair()?;
        (reply.connection.replicas).set_taken(keys[0], outcome.0 == 0);
        let taken = match outcome {
            (BAD_COUNTER, position) => Err(bad_counter_at(&reply, claims, position)),
            (count, fence) => match usize::try_from(count) {
                Ok(0) => Ok(MultiKeyReply {
                    count: 0,
                    fence: 0,
                    deadline: reply.sent,
                }),
                Ok(count) if count <= claims.len() => {
                    let confirmed = reply.confirm(deadline).await?;
                    Ok(MultiKeyReply {
                        count,
                        fence: fence.unsigned_abs(),
                        deadline: confirmed.lease_deadline(&claims[0]),
                    })
                }
                _ => return Err(reply.unexpected()),
            },
        };
        request.mark_replied();
        taken
    }

    /// Releases several mutexes. The result is `None` for each one that was not freed, which then
    /// needs its own request, because some proxies route a script by its first key to a server that
    /// does not have the others.
    pub(crate) async fn release_many(
        &self,
        claims: &[Arc<Claim>],
        timeout: Duration,
    ) -> GroupReply<Freed> {
        let keys = keys_by_type(claims.iter(), Key::mutex_keys);
        // This batch has no acquires, and therefore no TTL.
        let first_arguments = [Argument::Number(0), Argument::Number(0), Argument::Channel];
        let arguments = with_values(&first_arguments, claims);
        let call = ScriptCall {
            has_fallback: true,
            ..ScriptCall::new(Script::Batch, &keys, &arguments)
        };
        let reply = match self.call_without_retry(call, timeout).await {
            // A proxy may reject this many keys with an error that looks temporary.
            Err(fault) if fault.is_error_reply() => return Ok(vec![None; claims.len()]),
            reply => reply?,
        };
        self.in_doubt.mark_replied(claims, &reply.connection);
        let numbers = match reply.value {
            // A single number applies to all of the locks.
            Value::Int(number) => vec![number; claims.len()],
            _ => reply.numbers(claims.len())?,
        };
        let outcomes = numbers.into_iter().map(release_outcome);
        let if_freed = |outcome| (outcome != Freed::NotOurs).then_some(outcome);
        Ok(outcomes.map(if_freed).collect())
    }

    /// Raises the counters of several locks to their common fencing token. Returns `false` if we no
    /// longer hold one of the locks.
    pub(crate) async fn raise_many(
        &self,
        claims: &[Arc<Claim>],
        fence: u64,
        timeout: Duration,
    ) -> Result<bool, Fault> {
        let deadline = Instant::now() + timeout;
        let mut keys = Vec::with_capacity(2 * claims.len());
        for claim in claims {
            keys.extend([&**claim.key.name(), claim.key.fence()]);
        }
        let arguments = with_values(&[Argument::Number(fence)], claims);
        let reply = self.call(Script::RaiseAll, &keys, &arguments, timeout);
        let reply = reply.await?;
        if reply.number()? != RAISED {
            return Ok(false);
        }
        reply.confirm(deadline).await?;
        Ok(true)
    }
}

/// Creates the fault for an invalid fencing counter. `position` is the lock's 1-based Lua index.
fn bad_counter_at(reply: &Reply, claims: &[Arc<Claim>], position: i64) -> Fault {
    let index = usize::try_from(position - 1).unwrap_or(0);
    reply.bad_counter(claims.get(index).unwrap_or(&claims[0]))
}

/// Returns `first`, followed by the value of each claim.
fn with_values<'a>(first: &[Argument<'a>], claims: &'a [Arc<Claim>]) -> Vec<Argument<'a>> {
    let values = claims.iter().map(|claim| Argument::Text(&claim.value));
    first.iter().copied().chain(values).collect()
}
