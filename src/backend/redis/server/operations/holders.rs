//! Lists the holders of a lock, and releases a lock by force.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use redis::Value;

use crate::backend::redis::script::{self, Argument, ServerMode};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::call::ScriptCall;
use crate::backend::redis::server::reply::{Reply, remaining};
use crate::error::Fault;
use crate::types::holder::{Holder, Holders, Waiter};
use crate::types::key::Key;
use crate::types::kind::Kind;

impl Server {
    pub(crate) async fn holders(
        &self,
        key: &Arc<Key>,
        kind: Kind,
        max_waiters: usize,
        timeout: Duration,
    ) -> Result<Holders, Fault> {
        let family = script::family(kind);
        let keys = &key.shared()[..family.keys];
        // The mutex script ignores the first argument.
        let arguments = [
            Argument::Text(kind.value_prefix()),
            Argument::Number(max_waiters as u64),
        ];
        let failure = match self.call(family.holder, keys, &arguments, timeout).await {
            Ok(reply) => return parse_holders(&reply),
            Err(failure) => failure,
        };
        let keys = [key];
        Err(self.explain_wrong_type(&keys, kind, failure, timeout).await)
    }

    /// Takes the lock away from all holders, or from those with the label `owner`. Returns `true` if
    /// there were any.
    pub(crate) async fn force_release(
        &self,
        key: &Arc<Key>,
        kind: Kind,
        owner: Option<&str>,
        timeout: Duration,
    ) -> Result<bool, Fault> {
        let family = script::family(kind);
        let script = match owner {
            None => family.force_release,
            Some(_) => family.force_release_owner,
        };
        let [lock, fence, fence_owner, queue, waiters] = key.quorum_keys();
        let (keys, mode): (&[_], _) = match self.mode {
            ServerMode::Standalone => (&key.shared()[..family.keys], ""),
            // The script leaves a marker, which stops the holder from restoring its key.
            ServerMode::Quorum => (&[lock, fence, queue, waiters, fence_owner], "quorum"),
        };
        let arguments = [mode, owner.unwrap_or_default()].map(Argument::Text);
        let call = ScriptCall::new(script, keys, &arguments);
        let max_idle = Duration::ZERO;
        match self.call_at_most_once(call, max_idle, timeout).await {
            Ok(reply) => Ok(reply.number()? > 0),
            Err(failure) => Err(self
                .explain_wrong_type(&[key], kind, failure, timeout)
                .await),
        }
    }
}

/// Parses the reply of `holder.lua` or `shared_holder.lua`.
pub(super) fn parse_holders(reply: &Reply) -> Result<Holders, Fault> {
    let [Value::Array(queue), holders @ ..] = reply.items() else {
        return Err(reply.unexpected());
    };
    let [Value::Int(waiting), waiters @ ..] = &queue[..] else {
        return Err(reply.unexpected());
    };
    let holders: Option<_> = holders.chunks(3).map(parse_holder).collect();
    let waiters: Option<_> = waiters.chunks(2).map(parse_waiter).collect();
    Ok(Holders {
        holders: holders.ok_or_else(|| reply.unexpected())?,
        waiting: waiting.unsigned_abs(),
        waiters: waiters.ok_or_else(|| reply.unexpected())?,
    })
}

fn parse_holder(fields: &[Value]) -> Option<Holder> {
    match fields {
        [
            Value::BulkString(value),
            Value::Int(ttl),
            Value::BulkString(since),
        ] => {
            let mut holder = Holder::new(value.clone(), remaining(*ttl));
            // Other programs don't update the counter, so for a foreign value it would describe an
            // earlier holder.
            if holder.owner.is_some() {
                holder.since = parse_time(since);
            }
            Some(holder)
        }
        [
            Value::BulkString(value),
            Value::Int(weight),
            Value::Int(ttl),
        ] => {
            let ttl = Duration::from_millis(ttl.unsigned_abs());
            Some(Holder::shared(value.clone(), weight.unsigned_abs(), ttl))
        }
        _ => None,
    }
}

fn parse_waiter(fields: &[Value]) -> Option<Waiter> {
    let [Value::BulkString(value), Value::BulkString(since)] = fields else {
        return None;
    };
    Some(Waiter::new(value, parse_time(since)))
}

/// Parses a Unix time in microseconds. Redis may format a sorted set score with an exponent.
fn parse_time(micros: &[u8]) -> Option<SystemTime> {
    let micros: f64 = str::from_utf8(micros).ok()?.parse().ok()?;
    let since_epoch = Duration::try_from_secs_f64(micros / 1e6).ok()?;
    SystemTime::UNIX_EPOCH.checked_add(since_epoch)
}
