//! Explains errors caused by keys that hold unexpected data.
//!
//! Lock names can conflict: one lock can have the same name as a companion key of another, such as
//! its fencing counter. In that case, the error mentions both.

use std::sync::Arc;
use std::time::Duration;

use crate::backend::redis::errors::failure::Failure;
use crate::backend::redis::script::{Script, ServerMode};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::operations::holders::parse_holders;
use crate::backend::redis::server::reply::Reply;
use crate::error::Fault;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::util::abbreviate::Abbreviated;

/// The number of digits in a fencing token.
const TOKEN_DIGITS: usize = 16;

impl Server {
    /// Converts the failure of a request for one or more locks of the same kind into a fault. If a
    /// lock key holds the wrong type, the message says what it holds, which the server's error does
    /// not.
    pub(super) async fn explain_wrong_type(
        &self,
        keys: &[&Arc<Key>],
        kind: Kind,
        failure: Failure,
        timeout: Duration,
    ) -> Fault {
        let Failure::WrongType(fault) = failure else {
            return failure.into();
        };
        let wanted = Content::of_lock(kind);
        for &key in keys {
            let name = &**key.name();
            let Ok(reply) = self.call(Script::Kind, &[name], &[], timeout).await else {
                return fault;
            };
            if let Some(found) = Content::parse(&reply)
                && found != wanted
            {
                let which = match keys.len() {
                    1 => "the key".to_owned(),
                    _ => format!("the key {:?}", Abbreviated::name(name)),
                };
                let text = format!(
                    "{which} holds {}, not {}{}",
                    found.description(),
                    wanted.description(),
                    conflict_hint(key)
                );
                return Fault::wrong_type(reply.connection.server(), text);
            }
        }
        // All lock keys have the right type, so either a companion key is at fault or the key has
        // been deleted since.
        if let [key] = keys
            && let Some(explained) = self.explain_companion_keys(key, timeout).await
        {
            return explained;
        }
        fault
    }

    /// Fails if a mutex only appears to be taken because its key is another lock's fencing counter,
    /// which would never be released.
    pub(super) async fn ensure_not_a_counter(
        &self,
        key: &Key,
        timeout: Duration,
    ) -> Result<(), Fault> {
        let Some(other) = key.colliding_lock() else {
            return Ok(());
        };
        let keys = key.mutex_keys();
        let Ok(reply) = Box::pin(self.call(Script::Holder, &keys, &[], timeout)).await else {
            return Ok(());
        };
        match parse_holders(&reply)?.holders.first() {
            Some(holder) if is_token(&holder.value) => Err(Fault::wrong_type(
                reply.connection.server(),
                format!(
                    "the key is the fencing counter of the lock {:?}: rename one of the two locks",
                    Abbreviated::name(other)
                ),
            )),
            _ => Ok(()),
        }
    }

    /// If one of the lock's companion keys holds the wrong type, returns a fault that names it.
    async fn explain_companion_keys(&self, key: &Key, timeout: Duration) -> Option<Fault> {
        let [_, _, queue, waiters, weights] = key.shared();
        let [_, _, owner, ..] = key.quorum_keys();
        let last = match self.mode {
            ServerMode::Standalone => weights,
            ServerMode::Quorum => owner,
        };
        for name in [queue, waiters, last] {
            let keys = [name];
            let reply = Box::pin(self.call(Script::Kind, &keys, &[], timeout));
            let reply = reply.await.ok()?;
            let Some(found) = Content::parse(&reply) else {
                continue;
            };
            let has_right_type = if name == queue {
                found.is_sorted_set()
            } else if name == owner {
                found == Content::Mutex
            } else {
                found == Content::Hash
            };
            if !has_right_type {
                return Some(Fault::wrong_type(
                    reply.connection.server(),
                    format!(
                        "this lock uses the key {:?} internally, but that key holds {}: if it \
                         is another lock, rename one of the two",
                        Abbreviated::key(name),
                        found.description()
                    ),
                ));
            }
        }
        None
    }
}

/// What a key holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Content {
    /// Any string.
    Mutex,
    ReadWriteLock,
    Semaphore,
    OtherSortedSet,
    Hash,
    Other,
}

impl Content {
    /// Parses the reply of `kind.lua`. Returns `None` if the key does not exist.
    fn parse(reply: &Reply) -> Option<Self> {
        match reply.text()? {
            "nothing" => None,
            "string" => Some(Self::Mutex),
            "rwlock" => Some(Self::ReadWriteLock),
            "semaphore" => Some(Self::Semaphore),
            "zset" => Some(Self::OtherSortedSet),
            "hash" => Some(Self::Hash),
            _ => Some(Self::Other),
        }
    }

    fn of_lock(kind: Kind) -> Self {
        match kind {
            Kind::Mutex => Self::Mutex,
            Kind::Reader | Kind::Writer => Self::ReadWriteLock,
            Kind::Permits { .. } => Self::Semaphore,
        }
    }

    fn is_sorted_set(self) -> bool {
        matches!(
            self,
            Self::ReadWriteLock | Self::Semaphore | Self::OtherSortedSet
        )
    }

    fn description(self) -> &'static str {
        match self {
            Self::Mutex => "a mutex",
            Self::ReadWriteLock => "a read-write lock",
            Self::Semaphore => "a semaphore",
            Self::OtherSortedSet => "a sorted set that is not a lock",
            Self::Hash => "a hash",
            Self::Other => "a value of another type",
        }
    }
}

/// Returns a hint to append to a wrong-type error. It names the lock that the key probably belongs
/// to, judging by the key's name.
fn conflict_hint(key: &Key) -> String {
    match key.colliding_lock().map(Abbreviated::name) {
        Some(other) => {
            format!(": the lock {other:?} uses this key internally, so rename one of the two")
        }
        None => String::new(),
    }
}

fn is_token(value: &[u8]) -> bool {
    value.len() == TOKEN_DIGITS && value.iter().all(u8::is_ascii_digit)
}
