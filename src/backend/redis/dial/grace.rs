//! Gives a new connection its grace period.
//!
//! A restarted server may have lost keys whose holders still consider their leases valid. All of those
//! leases expire within one TTL of the old process exiting, so with `restart_grace`, the server is safe to
//! use once it has been up for that long (P15). A restart closes the connection, so one `INFO` for each
//! connection is enough. `vetting/address.rs` has the much shorter default.

use std::sync::Arc;

use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::dial::connector::Connector;
use crate::backend::redis::errors::class::{is_forbidden, is_protocol_mismatch};
use crate::backend::redis::vetting::address::{Meeting, until_expired};
use crate::backend::redis::vetting::verdict::Grace;
use crate::backend::redis::vetting::warnings::{report_grace, report_master_change};
use crate::backend::{GraceCause, InGrace};
use crate::error::Fault;

impl Connector {
    pub(super) async fn set_grace(&self, new: &Connection, deadline: Instant) -> Result<(), Fault> {
        let explicit = self.explicit_grace(new, deadline).await?;
        // Sentinels and clusters name their masters.
        if let Some(Meeting::Replaced(old)) = new.begin_grace(explicit)
            && let Some(id) = new.facts().identity.run_id.known()
            && self.endpoint.monitors().is_none()
        {
            let name = |id| format!("{}#{id}", new.server()).into();
            report_master_change(name(&old), name(id));
        }
        Ok(())
    }

    async fn explicit_grace(&self, new: &Connection, deadline: Instant) -> Result<Grace, Fault> {
        let Some(ttl) = self.options.safety.explicit_grace() else {
            return Ok(None);
        };
        let refuse = |why: &str| Err(new.refusal(format!("restart_grace needs {why}")));
        let facts = match new.facts() {
            facts if facts.identity.uptime.known().is_some() => Ok(facts),
            _ => new.read_info(deadline).await.map(Arc::new),
        };
        // Some proxies close the connection on an unknown command. That looks the same as a crash, which
        // we assume if the address has worked before.
        let may_lack_info = !new.has_looked() && !self.is_address_proven();
        let identity = match facts {
            Err(fault) if is_forbidden(&fault) => {
                let why = "the server does not support it or does not allow this user to run it";
                return refuse(&format!("INFO, but {why}: {}", fault.cause));
            }
            Err(fault) if may_lack_info && is_protocol_mismatch(&fault) => {
                let why = "sending it closed the connection, which happens with some proxies";
                return refuse(&format!("INFO, but {why}"));
            }
            facts => facts?.identity.clone(),
        };
        let Some(remaining) = identity.uptime.known().map(|it| until_expired(ttl, *it)) else {
            return refuse("uptime_in_seconds, but the server's INFO does not report it");
        };
        // Count from the reply, because the server read its clock at some point before that.
        let grace = InGrace::until(Instant::now() + remaining, true, GraceCause::Start);
        let start = (Arc::clone(new.server()), identity.run_id.known().cloned());
        if !remaining.is_zero() && self.reported_starts.allows(start) {
            report_grace(Arc::clone(new.server()), grace);
        }
        Ok(Some(grace))
    }
}
