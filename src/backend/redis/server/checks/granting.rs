//! Blocks requests that could grant a lock if the server is unsuitable, or while it is in its
//! `restart_grace` period (P15).
//!
//! Renewals, checks, releases and quorum repairs are still allowed. They only affect holders that
//! acquired their lock before the restart, or from other servers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::backend::InGrace;
use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::facts::info::ServerInfo;
use crate::backend::redis::restarts::begin_once_loaded;
use crate::backend::redis::script::{Script, ServerMode};
use crate::backend::redis::server::Server;
use crate::error::Fault;

impl Server {
    /// Fails if the script could grant a lock and this connection's server is unsuitable or still
    /// in its grace period.
    ///
    /// Nothing is sent during the grace period, so no redirection tells us if a cluster master has been
    /// demoted. Its callers can therefore keep waiting until the period ends.
    ///
    /// Returns how long a look has taken. Add that to the deadline, or the script times out on a slow link.
    pub(crate) async fn ensure_may_send(
        &self,
        script: Script,
        connection: &Arc<Connection>,
        deadline: Instant,
    ) -> Result<Duration, Fault> {
        let mut delay = Duration::ZERO;
        // A busy lock can be handed over within the process for as long as these succeed.
        let keeps = matches!(script, Script::Keep | Script::SharedKeep);
        if !keeps && !self.can_grant(script) {
            return Ok(delay);
        }
        // Loading, a promotion or a new setting does not close the connection, so look again before
        // refusing.
        let is_ready = |info: &ServerInfo| self.ensure_ready(connection, info);
        if connection
            .recent_info()
            .is_none_or(|info| is_ready(&info).is_err())
        {
            let began = Instant::now();
            is_ready(&*Box::pin(connection.look_again(deadline)).await?)?;
            delay = began.elapsed();
        }
        // A quorum also uses servers that failed the checks at connect time, so check again here.
        self.check_uptime(connection)?;
        match connection.grace.get() {
            Some(Some(grace)) if !keeps && Instant::now() < grace.end => {
                Err(Fault::temporary(connection.server(), grace.or_sooner()))
            }
            _ => Ok(delay),
        }
    }

    /// Fails if the server is unsuitable, or if its grace period cannot begin yet.
    fn ensure_ready(&self, connection: &Connection, info: &ServerInfo) -> Result<(), Fault> {
        self.ensure_suitable(connection, info)?;
        if connection.grace.get().is_none() {
            if info.is_loading {
                let cause = io::Error::other("it is loading its data");
                return Err(Fault::temporary(connection.server(), cause));
            }
            begin_once_loaded(connection, info);
        }
        Ok(())
    }

    /// Waits out the default grace period of the masters that the current runtime is connected to.
    /// Fails if one of them is unsuitable.
    pub(crate) async fn wait_until_usable(&self, timeout: Duration) -> Result<(), Fault> {
        let deadline = Instant::now() + timeout;
        let mut end = None;
        for connection in self.router.connected_masters(deadline).await? {
            let outcome = self
                .ensure_may_send(Script::Acquire, &connection, deadline)
                .await;
            if let Err(fault) = outcome {
                let grace = InGrace::of(&fault).ok_or(fault)?;
                end = end.max((!grace.is_explicit).then_some(grace.end));
            }
        }
        if let Some(end) = end {
            sleep_until(end).await;
        }
        Ok(())
    }

    /// Fails if `restart_grace` is used behind a sharding proxy, where one uptime cannot cover all
    /// of the servers.
    pub(super) fn check_uptime(&self, connection: &Connection) -> Result<(), Fault> {
        if self.options.restart_grace.is_explicit() && self.layout().is_proxied() {
            let text = "restart_grace needs the uptime of each server, which is not available \
                        through a proxy that spreads the keys over several servers";
            return Err(connection.refusal(text.to_owned()));
        }
        Ok(())
    }

    /// Returns `true` if the script can grant a lock on this server.
    fn can_grant(&self, script: Script) -> bool {
        match script {
            // In a quorum, the queue only nominates a waiter (T1). It has to stay on the same
            // server, because that is where other processes expect it.
            Script::Enqueue | Script::SharedEnqueue if self.mode == ServerMode::Quorum => false,
            _ => script.can_grant(),
        }
    }
}
