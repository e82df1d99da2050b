//! Sets up a new connection to wait for replicas, and acts as the witness for its master.

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::facts::info::Role;
use crate::backend::redis::connection::replicas::Setting;
use crate::backend::redis::connection::replicas::automatic::{Automatic, Witness};
use crate::backend::redis::connection::replicas::state::Answer;
use crate::backend::redis::connection::replicas::wait::RequiredReplicas;
use crate::backend::redis::dial::connector::Connector;
use crate::backend::redis::errors::class::is_protocol_mismatch;
use crate::error::Fault;

impl Connector {
    /// Returns how a new connection waits for replicas.
    pub(super) fn replica_setting(&self, speaks_resp3: bool) -> Setting {
        let command_timeout = self.options.command_timeout;
        match self.options.replicas {
            _ if !self.endpoint.wants_pushes() => Setting::Off,
            Some(count @ 1..) => Setting::Explicit(RequiredReplicas {
                count,
                command_timeout,
            }),
            None if speaks_resp3 => Setting::Automatic(Automatic::new(&self.masters)),
            // A RESP2 server may be a proxy that closes the connection on an unknown command.
            None | Some(0) => Setting::Off,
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

    /// Without sentinels or a cluster, all that we can ask is where the address leads now.
    async fn ask_address(&self, old: &Connection) -> Result<Answer, Fault> {
        let new = self.open().await?;
        let deadline = Instant::now() + self.options.command_timeout;
        let info = new.info();
        let is_same = match (&info.run_id, &old.info().run_id) {
            (Some(new), Some(old)) => Some(new == old),
            _ if old.receives_grants => new.shares_server_with(old, deadline).await,
            _ => share_an_interpreter(&new, old, deadline).await,
        };
        let role = match info.role {
            None => new.fetch_role(deadline).await?,
            known => known,
        };
        let no = |why| Fault::no_reply(old.server(), why);
        Ok(match (is_same, role) {
            // A slow login or lookup comes before the question, and does not age the answer.
            (Some(true), Some(Role::Master)) => Answer::Master(new.dialled_at),
            (Some(false), _) => Answer::Replaced(no("its address leads to another server")),
            (_, Some(Role::Replica)) => Answer::Replaced(old.not_master()),
            _ => Answer::Unknown(no("the server does not tell who it is")),
        })
    }
}

/// Compares the servers of a user who may neither run `INFO` nor use channels.
async fn share_an_interpreter(
    new: &Connection,
    old: &Connection,
    deadline: Instant,
) -> Option<bool> {
    // The operating system randomizes this address.
    let address = redis::cmd("EVAL")
        .arg("return tostring(redis)")
        .arg(0)
        .take();
    let (new, old) = tokio::join!(
        new.request(&address, deadline),
        old.request(&address, deadline)
    );
    Some(new.ok()? == old.ok()?)
}

impl Witness for Connector {
    fn ask<'a>(&'a self, connection: &'a Connection) -> BoxFuture<'a, Answer> {
        Box::pin(async move {
            let answer = match self.endpoint.monitors() {
                Some(monitors) => {
                    let timeout = self.options.command_timeout;
                    let vouched = monitors.vouch_for(connection.server(), timeout).await;
                    vouched.map(Answer::Master)
                }
                None => self.ask_address(connection).await,
            };
            answer.unwrap_or_else(Answer::Unknown)
        })
    }

    fn watchdog(&self) -> Option<Handle> {
        self.options.watchdog.get().cloned()
    }
}
