//! Defines the *witness*, which can say that a server is still the master while no replica confirms.
//!
//! With Sentinel or Cluster, that is the other servers. Otherwise, all that we can ask is where the
//! address leads now. The connector asks both (`dial/witness.rs`), because that takes new connections.

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::replicas::state::Answer;
use crate::backend::redis::vetting::facts::Role;
use crate::backend::redis::vetting::identity::Sameness;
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
    // A wrong yes could give a lock two holders, so no channel overrules two different `run_id`s here.
    let is_same = match new.facts().identity.compare(&old.facts().identity) {
        Sameness::Proven(is_same) => Some(is_same),
        _ => match new.reaches_channel_of(old, deadline).await {
            None => new.has_same_hint(old, deadline).await,
            proven => proven,
        },
    };
    let role = match new.facts().role.known().copied() {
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
