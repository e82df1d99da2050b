//! Sets up a new connection to wait for replicas, and acts as the witness for its master.

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::error_class::is_protocol_mismatch;
use crate::backend::redis::connection::replicas::automatic::{Automatic, Witness};
use crate::backend::redis::connection::replicas::{ReplicaWait, RequiredReplicas};
use crate::backend::redis::pool::connector::Connector;
use crate::error::Fault;

impl Connector {
    /// Returns how a new connection waits for replicas.
    pub(super) fn replica_wait(&self, speaks_resp3: bool) -> ReplicaWait {
        let command_timeout = self.options.command_timeout;
        match self.options.replicas {
            _ if !self.endpoint.wants_pushes() => ReplicaWait::Off,
            Some(count @ 1..) => ReplicaWait::Explicit(RequiredReplicas {
                count,
                command_timeout,
            }),
            None if speaks_resp3 => {
                ReplicaWait::Automatic(Automatic::new(&self.master, command_timeout))
            }
            // A RESP2 server may be a proxy that closes the connection on an unknown command.
            None | Some(0) => ReplicaWait::Off,
        }
    }

    /// Fails if a proxy fakes `WAIT` or hangs up on it. Every connection for locks is checked,
    /// because an address can lead to a different proxy or version each time.
    pub(super) async fn check_wait(
        &self,
        connection: &Connection,
        deadline: Instant,
    ) -> Result<(), Fault> {
        let Err(fault) = connection.refuse_fake_wait(deadline).await else {
            return Ok(());
        };
        // An error confirms nothing, and the connection can still release locks.
        if fault.is_error_reply() && !connection.is_broken() {
            return Ok(());
        }
        // Once a connection has passed, a closed one is an ordinary outage (P13).
        if !self.was_reached() && !connection.speaks_resp3 && is_protocol_mismatch(&fault) {
            let why = "sending it closed the connection, which happens with some proxies";
            return Err(connection.missing_wait(why));
        }
        Err(fault)
    }
}

impl Witness for Connector {
    fn vouches_for<'a>(&'a self, connection: &'a Connection) -> BoxFuture<'a, bool> {
        let deadline = Instant::now() + self.options.command_timeout;
        match self.endpoint.monitors() {
            Some(monitors) => monitors.vouch_for(connection.server(), deadline),
            // All that we can ask is where the address leads now. Connecting may take longer than a
            // command, in which case the answer serves the callers' retries.
            None => Box::pin(async move {
                matches!(self.open().await, Ok(new) if new.info.run_id == connection.info.run_id)
            }),
        }
    }
}
