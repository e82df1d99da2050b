//! Refuses or warns about a server whose settings or clock make locks unsafe.
//!
//! The connection's newest `INFO` is checked before each request that can grant a lock. The warnings are
//! only logged at connect time, and for a quorum also when a server joins late or is replaced.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::info::{Role, ServerInfo};
use crate::backend::redis::connection::server_time::ClockError;
use crate::backend::redis::pool::endpoint::Endpoint;
use crate::backend::redis::server::Server;
use crate::error::{Fault, RefusalReason};
use crate::telemetry::events::{emit, event};

/// The policies that evict a key however recently it was renewed.
const BLIND_POLICIES: [&str; 3] = ["volatile-ttl", "volatile-random", "allkeys-random"];

/// Emits a warning for each risk that the server revealed when the connection was opened.
pub(super) fn warn_about_risks(connection: &Connection) {
    let info = connection.info();
    if let Some(policy) = info.eviction.clone() {
        let server = Arc::clone(connection.server());
        emit(move || {
            event!(
                warn,
                "eviction_possible",
                %server,
                policy,
                "redis may evict locks that are held when its memory is full: if it is also a \
                 cache, give the locks their own server; otherwise, set its maxmemory-policy to \
                 noeviction"
            );
        });
    }
    if let Some(ClockError { direction, by }) = info.clock_error {
        let server = Arc::clone(connection.server());
        emit(move || {
            event!(
                warn,
                "clocks_differ",
                %server,
                clock = direction,
                ?by,
                "the clocks of this machine and redis differ by more than a minute: synchronize \
                 them, or fencing tokens may be issued out of order"
            );
        });
    }
}

impl Server {
    /// Fails if locks do not work on the connection's server.
    pub(super) fn ensure_suitable(
        &self,
        connection: &Connection,
        info: &ServerInfo,
    ) -> Result<(), Fault> {
        if info.is_writable_replica {
            // Unlike a read-only replica, it never tells us to reconnect (C7).
            connection.health.set_may_be_demoted(true);
            let cause = io::Error::other(
                "it is a replica that takes writes, so its master could grant the same locks: \
                 connect to the master",
            );
            return Err(Fault::temporary(connection.server(), cause));
        }
        if let Some(policy) = &info.eviction
            && BLIND_POLICIES.contains(&&**policy)
            && !self.options.allows_eviction
        {
            let fault = connection.refusal(format!("maxmemory-policy is {policy}"));
            return Err(fault.because(RefusalReason::Eviction));
        }
        // Two clients' clocks could otherwise be further apart than the counter lives (P8).
        if let Some(ClockError { direction, by }) = info.clock_error
            && by > self.scripts.counter_ttl / 2
        {
            let text = format!("this machine's clock is {}s {direction}", by.as_secs());
            return Err(connection.refusal(text).because(RefusalReason::Clock));
        }
        Ok(())
    }

    /// Returns `true` if the caller should [check the risks](Self::check_risks), because the server
    /// missed the check at connect time, or has been restarted or replaced since.
    pub(crate) fn take_due_risk_check(&self) -> bool {
        let endpoint = self.router.endpoint();
        let has_changed = endpoint.is_some_and(Endpoint::take_process_change);
        self.has_unchecked_risks.swap(false, Ordering::Relaxed) || has_changed
    }

    /// Warns about the server's risks. If it does not reply, the check becomes due again.
    pub(crate) async fn check_risks(&self, deadline: Instant) {
        match self.router.any(&self.prefix, deadline).await {
            Ok(connection) => warn_about_risks(&connection),
            Err(_) => self.has_unchecked_risks.store(true, Ordering::Relaxed),
        }
    }

    /// Returns `true` if the server reports that it is a replica.
    pub(crate) async fn is_replica(&self, deadline: Instant) -> Result<bool, Fault> {
        let connection = self.router.any(&self.prefix, deadline).await?;
        Ok(connection.fetch_role(deadline).await? == Some(Role::Replica))
    }
}
