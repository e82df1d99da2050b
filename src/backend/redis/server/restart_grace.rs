//! Holds back the requests that can grant a lock, while their server is in its `restart_grace` (P15).
//!
//! Renewals, checks, releases, and the repairs of a quorum pass. They serve only those who held their
//! lock before the restart, or got it from other servers.

use tokio::time::Instant;

use crate::backend::InGrace;
use crate::backend::redis::connection::Connection;
use crate::backend::redis::script::{Script, ServerMode};
use crate::backend::redis::server::Server;
use crate::error::Fault;

impl Server {
    /// Fails if the script can grant a lock, and the server of this connection may not do so yet.
    pub(super) fn ensure_may_send(
        &self,
        script: Script,
        connection: &Connection,
    ) -> Result<(), Fault> {
        let Some(end) = connection.grace_end.filter(|_| self.can_grant(script)) else {
            return Ok(());
        };
        // A quorum also uses a server that failed the checks on connecting, so this one is repeated here.
        self.check_uptime(connection)?;
        if Instant::now() < end {
            let cause = InGrace::until_at_most(end);
            return Err(Fault::temporary(connection.server(), cause));
        }
        Ok(())
    }

    /// Fails if there is a grace, and a proxy spreads the keys: the uptime is not that of each server.
    pub(super) fn check_uptime(&self, connection: &Connection) -> Result<(), Fault> {
        if connection.grace_end.is_some() && self.sharding.get().is_some() {
            let text = "restart_grace needs the uptime of each server, but a proxy spreads the keys \
                        over several";
            return Err(connection.refusal(text.to_owned()));
        }
        Ok(())
    }

    /// Whether the reply to a script can make its caller a holder, or be a vote for that.
    fn can_grant(&self, script: Script) -> bool {
        match script {
            Script::Acquire
            | Script::AcquireAll
            | Script::AcquireMember
            | Script::Adopt
            | Script::SharedAcquire
            | Script::SharedAdopt => true,
            // The queue of a quorum only says whose turn it is (T1). It stays at its server, where the
            // other processes expect it.
            Script::Enqueue | Script::SharedEnqueue => self.mode == ServerMode::Standalone,
            _ => false,
        }
    }
}
