//! Handles the push messages that a server sends over a RESP3 connection.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redis::aio::{AsyncPushSender, SendError};
use redis::{PushInfo, PushKind, Value};
use tokio::time::Instant;

use crate::backend::redis::connection::health::Health;
use crate::backend::redis::connection::replicas::ReplicaWait;
use crate::backend::{Fences, Grant, PushListener};
use crate::telemetry::events::event;
use crate::telemetry::throttle::Throttle;
use crate::util::clock::Moment;

/// How long waiters stop relying on pushes after one has been missed.
const DISTRUST_PERIOD: Duration = Duration::from_secs(10);

/// Receives the pushes for one connection. redis-rs drops it along with the task that drives the
/// connection.
pub(crate) struct PushReceiver {
    pub(crate) health: Arc<Health>,
    pub(crate) listener: Arc<dyn PushListener>,
    pub(crate) replicas: Arc<ReplicaWait>,
}

impl AsyncPushSender for PushReceiver {
    fn send(&self, push: PushInfo) -> Result<(), SendError> {
        match push.kind {
            PushKind::Disconnection => self
                .health
                .set_broken("the connection was closed by the remote end"),
            PushKind::Invalidate => self.on_invalidation(push.data.first()),
            // We never unsubscribe ourselves. The server does it when the channel's slot moves to
            // another node. redis-rs takes an `Unsubscribe` or `PUnsubscribe` that we did not ask
            // for as a reply, and after any of the three we need a new subscription.
            PushKind::Unsubscribe | PushKind::PUnsubscribe | PushKind::SUnsubscribe => {
                let why = "the reply was lost because the server gave up cluster slots, for \
                           example in a failover";
                self.health.set_out_of_sync(why);
            }
            PushKind::Message | PushKind::SMessage => {
                let _ = self.health.first_message.set(());
                if let Some(grant) = push.data.get(1).and_then(parse_grant) {
                    // The next heartbeat is going to confirm the grant.
                    self.replicas.set_taken(&grant.key, false);
                    self.listener.granted(Grant {
                        needs_confirmation: self.replicas.is_required(),
                        ..grant
                    });
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl PushReceiver {
    fn on_invalidation(&self, keys: Option<&Value>) {
        match keys {
            Some(Value::Array(keys)) => {
                for key in keys {
                    // Our keys are always valid UTF-8, so any other key can be ignored.
                    if let Value::BulkString(key) = key
                        && let Ok(key) = std::str::from_utf8(key)
                    {
                        self.listener.changed(key);
                    }
                }
            }
            // There is no key list after a `FLUSHALL`, or if the tracking table was full.
            _ => self.listener.pushes_missed(Some(self.health.id)),
        }
    }
}

impl Drop for PushReceiver {
    fn drop(&mut self) {
        self.health
            .set_broken("the connection's tokio runtime has shut down");
        // If connection setup never completed, no keys were being tracked.
        if self.health.was_opened() {
            self.listener.pushes_missed(Some(self.health.id));
        }
        self.health.report_closed();
    }
}

/// Remembers that a grant notification did not arrive, even though the server supports them. It may
/// have been lost along with a connection, or never sent at all.
#[derive(Default)]
pub(crate) struct MissingPushes {
    unreliable_until: Mutex<Option<Instant>>,
    warnings: PushWarnings,
}

impl MissingPushes {
    pub(crate) fn on_missed_grant(&self, server: &Arc<str>) {
        *self.unreliable_until.lock() = Some(Instant::now() + DISTRUST_PERIOD);
        let why = "a waiter was not notified that it had been granted a lock";
        self.warnings.warn(server, MissingPush::Grants, why);
    }

    /// Returns `true` if waiters should not currently rely on pushes.
    pub(crate) fn are_unreliable(&self) -> bool {
        let until = *self.unreliable_until.lock();
        until.is_some_and(|until| until > Instant::now())
    }
}

/// The kind of notification that a server fails to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MissingPush {
    All,
    /// The notification that another client changed a key.
    Changes,
    /// The notification that a waiter was granted a lock.
    Grants,
}

impl MissingPush {
    /// Describes the effect on locks, for use in the warning.
    fn effect(self) -> &'static str {
        match self {
            Self::All => {
                "waiters poll about every 50 ms, and a stolen lock is only detected at the next \
                 renewal"
            }
            Self::Changes => "a stolen lock is only detected at the next renewal",
            Self::Grants => "waiters poll about every 50 ms",
        }
    }
}

/// Warns once about each kind of missing notification.
#[derive(Default)]
pub(crate) struct PushWarnings(Throttle<MissingPush>);

impl PushWarnings {
    pub(crate) fn warn(&self, server: &Arc<str>, missing: MissingPush, cause: &'static str) {
        if self.0.allows(missing) {
            let server = Arc::clone(server);
            let effect = missing.effect();
            event!(warn, "no_pushes", %server, cause, effect, "no pushes from redis");
        }
    }
}

/// Parses a message published by `grant.lua`.
///
/// The message has one field per line: the first fencing token, the number of reserved tokens, the
/// timestamp, the lifetime, the value and the key. The key may itself contain newlines.
fn parse_grant(message: &Value) -> Option<Grant> {
    let Value::BulkString(message) = message else {
        return None;
    };
    let mut parts = std::str::from_utf8(message).ok()?.splitn(6, '\n');
    let mut number = || parts.next()?.parse::<u64>().ok();
    let first = number()?;
    let count = number()?;
    let stamp = number()?;
    let life = number()?;
    Some(Grant {
        fences: Fences { first, count },
        stamp: Moment::from_nanos(stamp),
        life: Duration::from_millis(life),
        needs_confirmation: false,
        value: parts.next()?.to_owned(),
        key: parts.next()?.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(message: &str) -> Option<Grant> {
        parse_grant(&Value::BulkString(message.as_bytes().to_vec()))
    }

    #[test]
    fn a_grant_is_parsed_from_its_message() {
        let grant =
            parse("1795000000000001\n3\n12345\n3000\nuuid:host/1\nkey\nwith break").unwrap();
        let fences = Fences {
            first: 1_795_000_000_000_001,
            count: 3,
        };
        assert_eq!(grant.fences, fences);
        assert_eq!(grant.stamp.nanos(), 12_345);
        assert_eq!(grant.life, Duration::from_secs(3));
        assert_eq!(grant.value, "uuid:host/1");
        assert_eq!(grant.key, "key\nwith break");
    }

    #[test]
    fn malformed_grant_messages_are_ignored() {
        for message in ["", "hello", "1\n2\n3", "1\n2\nx\n4\nv\nk"] {
            assert!(parse(message).is_none(), "should be ignored: {message:?}");
        }
    }
}
