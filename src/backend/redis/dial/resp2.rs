//! Opens a RESP2 connection, which looks at its server unless that is known to close it.
//!
//! Proxies such as twemproxy close the connection on a command that they lack. A crash looks the same, so
//! we only give up the default protections on proof: a look has closed two connections in a row, each right
//! after a `PING` had worked, at an address that has never survived one. For the next [`RETRY_AFTER`], setup
//! only sends `PING` and what the URL requires.

use std::sync::Arc;

use parking_lot::Mutex;
use redis::{ProtocolVersion, RedisConnectionInfo};
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::dial::auth::{log_in, select};
use crate::backend::redis::dial::connector::{Connector, Target};
use crate::backend::redis::dial::protocol::RETRY_AFTER;
use crate::backend::redis::errors::class::is_protocol_mismatch;
use crate::error::Fault;
use crate::telemetry::events::event;
use crate::telemetry::throttle::Throttle;

const HANG_UPS_FOR_PROOF: u32 = 2;

/// What a connector knows about RESP2 at its address.
#[derive(Default)]
pub(super) struct Resp2 {
    tolerance: Mutex<Tolerance>,
    /// Throttles the warning that the server does not support user names.
    user_warning: Throttle,
    unprotected_warning: Throttle,
}

/// Whether the server keeps a connection open during a look, even if it refuses the commands.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Tolerance {
    #[default]
    Unknown,
    HangsUp {
        until: Instant,
    },
    Survives,
}

impl Resp2 {
    pub(super) fn on_look_survived(&self) {
        *self.tolerance.lock() = Tolerance::Survives;
    }

    fn hangs_up(&self) -> bool {
        matches!(*self.tolerance.lock(), Tolerance::HangsUp { until } if Instant::now() < until)
    }
}

impl Connector {
    pub(super) async fn open_resp2(
        &self,
        target: &Target,
        deadline: Instant,
    ) -> Result<Connection, Fault> {
        let (known, mut hang_ups) = (&self.resp2, 0);
        let needs_look = self.options.has_default_wait() && self.endpoint.wants_pushes();
        while needs_look && !known.hangs_up() {
            let connection = self.dial_resp2(target, true, deadline).await?;
            let Err(fault) = first_look(&connection, deadline).await else {
                known.on_look_survived();
                return Ok(connection);
            };
            let mut tolerance = known.tolerance.lock();
            if !is_protocol_mismatch(&fault) || *tolerance == Tolerance::Survives {
                return Err(fault);
            }
            hang_ups += 1;
            if hang_ups == HANG_UPS_FOR_PROOF {
                let until = Instant::now() + RETRY_AFTER;
                *tolerance = Tolerance::HangsUp { until };
            }
        }
        let connection = self.dial_resp2(target, false, deadline).await?;
        if needs_look && known.unprotected_warning.allows(()) {
            report_unprotected(Arc::clone(connection.server()));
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
        log_in(&connection, wanted, &self.resp2.user_warning, deadline).await?;
        select(&connection, wanted.db(), deadline).await?;
        connection.ping(deadline).await?;
        Ok(connection)
    }
}

/// Looks at the server, and tries `WAIT` even without a replica. If that only closed the connection once a
/// replica appears, it would be an outage without an end.
async fn first_look(connection: &Connection, deadline: Instant) -> Result<(), Fault> {
    let (look, role) =
        tokio::join!(biased; connection.look(deadline), connection.role_from_wait(deadline));
    let look = role.and(look)?;
    // A look tolerates the failure of some of its requests.
    if let Some(fault) = connection.health.broken_by() {
        return Err(fault.clone());
    }
    connection.record(look);
    Ok(())
}

fn report_unprotected(server: Arc<str>) {
    event!(
        warn,
        "protections_off",
        %server,
        cause = "the server closes the connection on a command such as INFO or WAIT",
        "locks cannot wait for a replica or for a server that has just started, so a failover or a \
         restart could give a lock two holders: connect to redis directly, or accept that by \
         setting wait_for_replicas and restart_grace to 0"
    );
}
