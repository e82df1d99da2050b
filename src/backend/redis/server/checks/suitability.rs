//! Refuses a server whose role, settings or clock make locks unsafe.

use std::io;

use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::facts::info::{Role, ServerInfo};
use crate::backend::redis::connection::facts::server_time::ClockError;
use crate::backend::redis::server::Server;
use crate::error::{Fault, RefusalReason};
use crate::util::abbreviate::Abbreviated;

/// The policies under which a renewal makes a key less likely to be evicted.
const POLICIES_BY_USE: [&str; 6] = [
    "volatile-lru",
    "volatile-lfu",
    "volatile-lrm",
    "allkeys-lru",
    "allkeys-lfu",
    "allkeys-lrm",
];

impl Server {
    pub(crate) async fn is_replica(&self, deadline: Instant) -> Result<bool, Fault> {
        let connection = self.router.any(&self.prefix, deadline).await?;
        Ok(connection.fetch_role(deadline).await? == Some(Role::Replica))
    }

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
            && !POLICIES_BY_USE.contains(&&**policy)
            && !self.options.allows_eviction
        {
            let policy = Abbreviated::name(policy);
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
}
