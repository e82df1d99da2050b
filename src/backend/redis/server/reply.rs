//! Defines `Reply`, the reply of a script. The file of each operation knows what its numbers mean.
//!
//! A lease gets its deadline from a [`Confirmed`], and only [`Reply::confirm`] makes one: with
//! `wait_for_replicas`, once the replicas have what the script wrote (P14).
//!
//! From Redis 7.2 on, `WAIT` waits only for the last write of its own connection. So a script whose reply
//! is confirmed has to write, even if it finds its work done by an earlier attempt or by another client.
//! Replicas get writes in order, so they then have the earlier ones as well.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use redis::Value;
use tokio::time::Instant;

use crate::backend::Claim;
use crate::backend::redis::connection::Connection;
use crate::error::Fault;
use crate::types::options::lease_time;
use crate::util::clock::Moment;

/// The reply of a script, and where and when the script was sent.
pub(in crate::backend) struct Reply {
    pub(super) connection: Arc<Connection>,
    /// When the request was sent: read before it was handed to the connection.
    pub(super) sent: Moment,
    /// The time that the call got beyond its deadline, because a failover held it back.
    pub(super) extra_time: Duration,
    pub(super) value: Value,
}

/// Proof that the required replicas have what the script wrote (P14). A lease can only be counted from
/// this.
#[derive(Clone, Copy)]
pub(super) struct Confirmed {
    sent: Moment,
}

impl Confirmed {
    /// Until when the lease lasts that the reply began or extended (P3).
    pub(super) fn lease_deadline(self, claim: &Claim) -> Moment {
        claim.deadline(self.sent)
    }

    /// The same for a renewal that has asked for `ttl`.
    pub(super) fn renewal_deadline(self, ttl: Duration) -> Moment {
        self.sent + lease_time(ttl)
    }
}

impl Reply {
    /// Waits for the required replicas, if there are any. After a fault the script has run, but a
    /// failover may undo it.
    pub(super) async fn confirm(&self, deadline: Instant) -> Result<Confirmed, Fault> {
        if let Some(required) = self.connection.required_replicas {
            let deadline = deadline + self.extra_time;
            // Boxed, so that it does not enlarge the future of every request.
            Box::pin(self.connection.wait_for_replicas(required, deadline)).await?;
        }
        Ok(Confirmed { sent: self.sent })
    }

    pub(in crate::backend) fn number(&self) -> Result<i64, Fault> {
        match self.value {
            Value::Int(number) => Ok(number),
            _ => Err(self.unexpected()),
        }
    }

    pub(super) fn pair(&self) -> Result<(i64, i64), Fault> {
        match self.items() {
            [Value::Int(first), Value::Int(second)] => Ok((*first, *second)),
            _ => Err(self.unexpected()),
        }
    }

    /// A number for each of `count` locks.
    pub(super) fn numbers(&self, count: usize) -> Result<Vec<i64>, Fault> {
        let items = self.items();
        if items.len() != count {
            return Err(self.unexpected());
        }
        let numbers = items.iter().map(|item| match item {
            Value::Int(number) => Ok(*number),
            _ => Err(self.unexpected()),
        });
        numbers.collect()
    }

    /// The items of an array. Any other reply counts as the only item.
    pub(super) fn items(&self) -> &[Value] {
        match &self.value {
            Value::Array(items) => items,
            item => slice::from_ref(item),
        }
    }

    pub(super) fn text(&self) -> Option<&str> {
        match &self.value {
            Value::BulkString(text) => std::str::from_utf8(text).ok(),
            _ => None,
        }
    }

    /// The fault if the fencing counter holds no number, or has no room for more tokens (P8).
    pub(in crate::backend) fn bad_counter(&self, claim: &Claim) -> Fault {
        let counter = claim.key.fence();
        let text = format!(
            "the fencing counter {counter:?} holds no number, or one too close to 2^53: if another \
             lock has that name, rename one of the two"
        );
        Fault::wrong_type(self.connection.server(), text)
    }

    /// The fault for a reply that the script never returns. The reply may be that of another request, so
    /// the connection is given up.
    pub(super) fn unexpected(&self) -> Fault {
        let why = "it has sent a reply that fits no request";
        self.connection.health.set_out_of_step(why);
        self.connection.unexpected(&self.value)
    }
}

/// The result of `PTTL`. `None` if it is negative: the key does not expire.
pub(super) fn remaining(pttl: i64) -> Option<Duration> {
    u64::try_from(pttl).ok().map(Duration::from_millis)
}
