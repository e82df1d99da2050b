//! Defines the *witness*, which can say that a server is still the master while no replica confirms.
//!
//! With Sentinel or Cluster, that is the other servers. Otherwise, all that we can ask is where the
//! address leads now. The connector asks both (`dial/witness.rs`), because that takes new connections.

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::facts::info::Role;
use crate::backend::redis::connection::replicas::state::Answer;
use crate::error::Fault;

/// Whoever decides on failovers.
pub(crate) trait Witness: Send + Sync {
    /// Asks whether the connection's server is still the master.
    fn ask<'a>(&'a self, connection: &'a Connection) -> BoxFuture<'a, Result<Answer, Fault>>;

    /// Returns the watchdog's runtime, once the locker has tried to connect.
    fn watchdog(&self) -> Option<Handle>;
}

/// Returns what a `new` connection to the same address says about the server of an `old` one.
pub(crate) async fn ask_address(
    new: &Connection,
    old: &Connection,
    deadline: Instant,
) -> Result<Answer, Fault> {
    let info = new.info();
    let is_same = match (&info.run_id, &old.info().run_id) {
        (Some(new), Some(old)) => Some(new == old),
        _ if old.receives_grants => new.shares_server_with(old, deadline).await,
        _ => has_same_hint(new, old, deadline).await,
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

async fn has_same_hint(new: &Connection, old: &Connection, deadline: Instant) -> Option<bool> {
    let hint = match new.info().start_hint.clone() {
        Some(hint) => hint,
        None => new.start_hint(deadline).await?,
    };
    old.has_hint(&hint, deadline).await
}
