//! Blocks requests that could grant a lock while the server is in its `restart_grace` period (P15).
//!
//! Renewals, checks, releases and quorum repairs are still allowed. They only affect holders that
//! acquired their lock before the restart, or from other servers.

use tokio::time::Instant;

use crate::backend::InGrace;
use crate::backend::redis::connection::Connection;
use crate::backend::redis::script::{Script, ServerMode};
use crate::backend::redis::server::Server;
use crate::error::Fault;

impl Server {
    /// Fails if the script could grant a lock and this connection's server is still in its grace
    /// period.
    ///
    /// Nothing is sent during the grace period, so no redirection tells us if a cluster master has been
    /// demoted. Its callers can therefore keep waiting until the period ends.
    pub(super) fn ensure_may_send(
        &self,
        script: Script,
        connection: &Connection,
    ) -> Result<(), Fault> {
        let Some(end) = connection
            .grace_end
            .filter(|_| self.waits_for_grace(script))
        else {
            return Ok(());
        };
        // A quorum also uses servers that failed the checks at connect time, so check again here.
        self.check_uptime(connection)?;
        if Instant::now() < end {
            let cause = InGrace::until_at_most(end);
            return Err(Fault::temporary(connection.server(), cause));
        }
        Ok(())
    }

    /// Fails if `restart_grace` is used behind a sharding proxy, where one uptime cannot cover all
    /// of the servers.
    pub(super) fn check_uptime(&self, connection: &Connection) -> Result<(), Fault> {
        if connection.grace_end.is_some() && self.sharding.get().is_some() {
            let text = "restart_grace needs the uptime of each server, which is not available \
                        through a proxy that spreads the keys over several servers";
            return Err(connection.refusal(text.to_owned()));
        }
        Ok(())
    }

    /// Returns `true` if the script has to wait for the grace period to end.
    fn waits_for_grace(&self, script: Script) -> bool {
        match script {
            // In a quorum, the queue only nominates a waiter (T1). It has to stay on the same
            // server, because that is where other processes expect it.
            Script::Enqueue | Script::SharedEnqueue if self.mode == ServerMode::Quorum => false,
            _ => script.can_grant(),
        }
    }
}
