//! Warns if a server's settings or clock make locks unsafe. This is checked at connect time, and for
//! a quorum also when a server joins late or is replaced.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use redis::Value;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::error_class::is_rejection;
use crate::backend::redis::connection::info::ACTIVE_REPLICA;
use crate::backend::redis::pool::endpoint::Endpoint;
use crate::backend::redis::server::Server;
use crate::error::Fault;
use crate::telemetry::events::{emit, event};
use crate::types::options::CLOCK_TOLERANCE;

/// The risks to locks on a server, as far as the user has permission to see them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Risks {
    /// The `maxmemory-policy`, if the server may evict locks.
    eviction: Option<String>,
    is_writable_replica: bool,
    /// Whether this machine's clock is ahead of or behind the server's, and by how much. `None` if
    /// the difference is small.
    clock: Option<(&'static str, Duration)>,
}

impl Risks {
    /// Queries the server's settings and clock. Settings that the server does not reveal are
    /// assumed to be safe.
    pub(super) async fn of(connection: &Connection, deadline: Instant) -> Self {
        // A RESP2 server may be a proxy that closes the connection on an unknown command.
        if !connection.speaks_resp3 {
            return Self::default();
        }
        let clock = async {
            let sent = SystemTime::now();
            let reply = connection.send(&redis::cmd("TIME"), deadline).await.ok()?;
            let (seconds, _) = redis::from_redis_value::<(u64, u64)>(reply).ok()?;
            let there = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))?;
            clock_error(there, sent, SystemTime::now())
        };
        Self {
            eviction: connection.info.eviction.clone(),
            is_writable_replica: connection.info.is_writable_replica,
            clock: clock.await,
        }
    }

    /// Emits a warning for each risk.
    pub(super) fn warn(self, server: &Arc<str>) {
        if let Some(policy) = self.eviction {
            let server = Arc::clone(server);
            emit(move || {
                event!(
                    warn,
                    "eviction_possible",
                    %server,
                    policy,
                    "redis may evict locks that are held when its memory is full: if it is also a \
                     cache, give the locks their own server; otherwise, set its maxmemory-policy \
                     to noeviction"
                );
            });
        }
        if self.is_writable_replica {
            let server = Arc::clone(server);
            emit(move || {
                event!(
                    warn,
                    "writable_replica",
                    %server,
                    "redis is a replica that takes writes: the server that it replicates can grant \
                     the same locks, and overwrite them at any time: connect to a master"
                );
            });
        }
        if let Some((clock, by)) = self.clock {
            let server = Arc::clone(server);
            emit(move || {
                event!(
                    warn,
                    "clocks_differ",
                    %server,
                    clock,
                    ?by,
                    "the clocks of this machine and redis differ by more than a minute: \
                     synchronize them, or fencing tokens may be issued out of order"
                );
            });
        }
    }
}

/// If this machine's clock differs from the server's by more than the tolerance, returns the
/// direction and the amount. `there` is the server's time, read between `sent` and `replied`.
fn clock_error(
    there: SystemTime,
    sent: SystemTime,
    replied: SystemTime,
) -> Option<(&'static str, Duration)> {
    let (direction, by) = match sent.duration_since(there) {
        Ok(by) => ("ahead", by),
        Err(_) => ("behind", there.duration_since(replied).ok()?),
    };
    (by > CLOCK_TOLERANCE).then_some((direction, by))
}

impl Server {
    /// Returns `true` if the caller should [check the risks](Self::check_risks), because the server
    /// missed the check at connect time, or has been restarted or replaced since.
    pub(crate) fn take_due_risk_check(&self) -> bool {
        let endpoint = self.router.endpoint();
        let has_changed = endpoint.is_some_and(Endpoint::take_process_change);
        self.has_unchecked_risks.swap(false, Ordering::Relaxed) || has_changed
    }

    /// Warns about the server's risks. If it does not reply, the check becomes due again.
    pub(crate) async fn check_risks(&self, deadline: Instant) {
        if let Ok(connection) = self.router.any(&self.prefix, deadline).await {
            let risks = Risks::of(&connection, deadline).await;
            if !connection.is_broken() && !connection.health.is_unresponsive() {
                return risks.warn(connection.server());
            }
        }
        self.has_unchecked_risks.store(true, Ordering::Relaxed);
    }

    /// Returns `true` if the server reports that it is a replica. This uses `HELLO`, which needs no
    /// permissions after Redis 6.0.
    pub(crate) async fn is_replica(&self, deadline: Instant) -> Result<bool, Fault> {
        let connection = self.router.any(&self.prefix, deadline).await?;
        if !connection.speaks_resp3 {
            return Ok(false);
        }
        let hello = redis::cmd("HELLO").arg(3).take();
        let text = |text: &str| Value::BulkString(text.into());
        match connection.request(&hello, deadline).await {
            Ok(Value::Map(fields)) => {
                let has_role = |role| fields.contains(&(text("role"), text(role)));
                Ok(has_role("replica") || has_role(ACTIVE_REPLICA))
            }
            Err(fault) if !is_rejection(&fault) => Err(fault),
            _ => Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_is_tolerated_up_to_a_minute_plus_the_round_trip() {
        let second = Duration::from_secs(1);
        let sent = SystemTime::now();
        let replied = sent + 10 * second;
        let error = |there| clock_error(there, sent, replied);
        assert_eq!(error(sent - 60 * second), None);
        assert_eq!(error(replied + 60 * second), None);
        assert_eq!(error(sent - 61 * second), Some(("ahead", 61 * second)));
        assert_eq!(error(replied + 61 * second), Some(("behind", 61 * second)));
    }
}
