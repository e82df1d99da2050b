//! Defines `Reply`, the reply from a script. Each operation's module interprets its own reply
//! codes.
//!
//! A lease gets its deadline from a [`Confirmed`], which only [`Reply::confirm`] can create. If
//! we wait for replicas, this ensures that a lease starts only after the replicas have received the
//! script's writes (P14).
//!
//! Since Redis 7.2, `WAIT` only waits for the last write made on its own connection. A script whose
//! reply will be confirmed must therefore always write something, even if an earlier attempt or
//! another client has already done its work. Replicas apply writes in order, so confirming that
//! write confirms the earlier ones too.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redis::Value;
use tokio::time::Instant;
use uuid::Uuid;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::replicas::wait::WaitResult;
use crate::backend::redis::connection::replicas::{Deadlines, Proof};
use crate::backend::{Claim, MIN_FIRST_CONNECT_TIMEOUT};
use crate::error::Fault;
use crate::types::options::lease_time;
use crate::types::value::mutex_uuid;
use crate::util::abbreviate::Abbreviated;
use crate::util::clock::Moment;

/// A script's reply, along with where and when the script was sent.
pub(in crate::backend) struct Reply {
    pub(super) connection: Arc<Connection>,
    /// When the request was sent, measured before it was handed to the connection.
    pub(super) sent: Moment,
    /// How much the call's deadline was extended because a failover or a look held it back.
    pub(super) extra_time: Duration,
    pub(super) patience: Patience,
    pub(super) value: Value,
    /// The `WAIT` that has followed the script, until [`confirm`](Self::confirm) takes it.
    pub(super) early_wait: Mutex<Option<WaitResult>>,
}

/// How long a reply may wait to be confirmed.
#[derive(Clone, Copy)]
pub(super) enum Patience {
    Deadline,
    /// A commit cannot be repeated, so it also waits for a witness that is slow to connect.
    SlowWitness,
    /// For a patient renewal.
    Unlimited,
}

/// Proof that the required replicas have received the script's writes (P14). This is the only way
/// to compute the deadline of a new or extended lease.
#[derive(Clone, Copy)]
pub(super) struct Confirmed {
    sent: Moment,
}

impl Confirmed {
    /// Returns the deadline of the lease that this reply started or extended (P3).
    pub(super) fn lease_deadline(self, claim: &Claim) -> Moment {
        claim.deadline(self.sent)
    }

    /// Returns the deadline after a renewal that requested `ttl`.
    pub(super) fn renewal_deadline(self, ttl: Duration) -> Moment {
        self.sent + lease_time(ttl)
    }
}

impl Reply {
    /// Waits for the required replicas, if any. If this fails, the script has still run, but a
    /// failover may undo it.
    pub(super) async fn confirm(&self, deadline: Instant) -> Result<Confirmed, Fault> {
        let connection = &self.connection;
        connection.look_if_useful();
        let mut proof = Proof::NoReplica;
        if connection.replicas.is_required() {
            let (early, deadlines) = (self.early_wait.lock().take(), self.deadlines(deadline));
            // Box this future, so that it doesn't bloat the future of every request.
            proof = Box::pin(connection.wait_for_replicas(early, deadlines)).await?;
        }
        if proof == Proof::Replica {
            connection.on_write_confirmed();
        }
        connection.on_lease_written(proof);
        Ok(Confirmed { sent: self.sent })
    }

    pub(super) fn deadlines(&self, deadline: Instant) -> Option<Deadlines> {
        let replicas = deadline + self.extra_time;
        let witness = match self.patience {
            Patience::Deadline => replicas,
            Patience::SlowWitness => replicas + MIN_FIRST_CONNECT_TIMEOUT,
            Patience::Unlimited => return None,
        };
        Some(Deadlines { replicas, witness })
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

    /// Parses the reply as one number for each of `count` locks.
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

    /// Returns the items of an array reply. Any other reply is treated as a single item.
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

    /// Creates the fault for a fencing counter that is not a number or has run out of tokens (P8).
    pub(in crate::backend) fn bad_counter(&self, claim: &Claim) -> Fault {
        let counter = Abbreviated::key(claim.key.fence());
        let text = format!(
            "the fencing counter {counter:?} holds no number, or one too close to 2^53: if another \
             lock has that name, rename one of the two"
        );
        Fault::wrong_type(self.connection.server(), text)
    }

    /// Creates the fault for a reply that the script never returns. The reply may belong to another
    /// request, so this also marks the connection as unusable.
    pub(super) fn unexpected(&self) -> Fault {
        let why = "the server sent a reply that does not match the request";
        self.connection.health.set_out_of_sync(why);
        self.connection.unexpected(&self.value)
    }
}

/// Converts a `PTTL` result. Returns `None` if the key has no expiry.
pub(super) fn remaining(pttl: i64) -> Option<Duration> {
    match pttl {
        // The key has expired since the script read it.
        -2 => Some(Duration::ZERO),
        _ => u64::try_from(pttl).ok().map(Duration::from_millis),
    }
}

/// Parses the item that a quorum server appends to a refusal.
pub(super) fn holder_uuid(last_items: &[Value]) -> Option<Uuid> {
    match last_items {
        [Value::BulkString(value)] => mutex_uuid(value),
        _ => None,
    }
}
