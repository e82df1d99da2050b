//! Opens a RESP2 connection, which looks at its server unless that is known to close it.
//!
//! Proxies such as twemproxy close the connection on a command that they lack. A crash looks the same, so
//! we only give up the default protections on proof: a look has closed two connections in a row, each right
//! after a `PING` had worked, at an address that has never survived one. For the next [`RETRY_AFTER`], setup
//! only sends `PING` and what the URL requires.

use std::sync::atomic::Ordering;

use redis::{ProtocolVersion, RedisConnectionInfo};
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::dial::auth::log_in;
use crate::backend::redis::dial::connector::{Connector, Target};
use crate::backend::redis::dial::protocol::RETRY_AFTER;
use crate::backend::redis::errors::class::is_protocol_mismatch;
use crate::backend::redis::vetting::facts::{Facts, Why};
use crate::error::Fault;

impl Connector {
    pub(super) async fn open_resp2(
        &self,
        target: &Target,
        deadline: Instant,
    ) -> Result<Connection, Fault> {
        let (known, mut hang_ups) = (&self.protocols, 0);
        let has_survived = || known.has_survived_look.load(Ordering::Relaxed);
        let needs_look = self.options.safety.has_default_wait() && self.endpoint.wants_pushes();
        while needs_look && (has_survived() || *known.hangs_up_until.lock() < Some(Instant::now()))
        {
            let connection = self.dial_resp2(target, true, deadline).await?;
            match first_look(&connection, deadline).await {
                Err(fault) if is_protocol_mismatch(&fault) && !has_survived() => hang_ups += 1,
                Err(fault) => return Err(fault),
                Ok(()) => {
                    known.has_survived_look.store(true, Ordering::Relaxed);
                    return Ok(connection);
                }
            }
            if hang_ups == 2 {
                *known.hangs_up_until.lock() = Some(Instant::now() + RETRY_AFTER);
            }
        }
        let connection = self.dial_resp2(target, false, deadline).await?;
        if needs_look {
            connection.warn_about(&Facts::hidden(&Why::HangsUp));
        }
        Ok(connection)
    }

    /// Returns a connection that has just answered a `PING`.
    async fn dial_resp2(
        &self,
        target: &Target,
        will_look: bool,
        deadline: Instant,
    ) -> Result<Connection, Fault> {
        let settings = RedisConnectionInfo::default()
            .set_protocol(ProtocolVersion::RESP2)
            .set_skip_set_lib_name();
        let connection = self.connect(target, settings, will_look, deadline).await?;
        let connection = connection.map_err(|error| self.fault(error))?;
        let wanted = target.dialler.info.redis_settings();
        log_in(&connection, wanted, &self.protocols.user_warning, deadline).await?;
        connection.select(wanted.db(), deadline).await?;
        connection.ping(deadline).await?;
        Ok(connection)
    }
}

/// Looks at the server, and tries `WAIT` even without a replica. If that only closed the connection once a
/// replica appears, it would be an outage without an end.
async fn first_look(connection: &Connection, deadline: Instant) -> Result<(), Fault> {
    let wait = connection.role_from_wait(deadline);
    let (look, _) = tokio::try_join!(connection.look(deadline), wait)?;
    // A look tolerates the failure of some of its requests.
    if let Some(fault) = connection.health.broken_by() {
        return Err(fault.clone());
    }
    connection.record(look);
    Ok(())
}
