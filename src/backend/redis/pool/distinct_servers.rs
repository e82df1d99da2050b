//! Keeps a server from being in a quorum under two names, where it would count twice.
//!
//! A name can come to lead to another server at any time, so each new connection asks its server for its
//! `run_id`. The connection is refused while another member has a working connection to that server.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use redis::InfoDict;
use tokio::time::Instant;

use crate::backend::BackendFuture;
use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::error_class::declines;
use crate::backend::redis::connection::health::Health;
use crate::backend::redis::pool::endpoint::Endpoint;
use crate::error::Fault;

const RUN_ID_LENGTH: usize = 40;

/// The cause of the fault when a member leads to the same server as another member.
#[derive(Debug, thiserror::Error)]
#[error("it is already in this quorum, under another name")]
pub(crate) struct SecondName;

impl SecondName {
    pub(crate) fn fault(server: &Arc<str>) -> Fault {
        Fault::permanent(server, Self)
    }
}

/// The endpoint that the members of one quorum share: all clones see the same list of connections.
#[derive(Clone, Default)]
pub(crate) struct DistinctServers {
    connections: Arc<Mutex<Vec<Admitted>>>,
}

/// A connection whose replies count.
struct Admitted {
    run_id: String,
    health: Weak<Health>,
}

impl Admitted {
    /// The name under which the connection was opened, if it still works.
    fn name(&self) -> Option<Arc<str>> {
        let health = self.health.upgrade().filter(|health| !health.is_broken())?;
        Some(Arc::clone(&health.server))
    }
}

impl Endpoint for DistinctServers {
    fn admit<'a>(&'a self, connection: &'a Connection, deadline: Instant) -> BackendFuture<'a, ()> {
        Box::pin(async move {
            let Some(run_id) = run_id(connection, deadline).await? else {
                return Ok(());
            };
            let mut connections = self.connections.lock();
            connections.retain(|other| other.name().is_some());
            let same_server = connections.iter().filter(|other| other.run_id == run_id);
            let mut names = same_server.filter_map(Admitted::name);
            if names.any(|name| name != *connection.server()) {
                return Err(SecondName::fault(connection.server()));
            }
            let health = Arc::downgrade(&connection.health);
            connections.push(Admitted { run_id, health });
            Ok(())
        })
    }
}

/// The random number that the server chose when it started. `None` if the server does not report one.
async fn run_id(connection: &Connection, deadline: Instant) -> Result<Option<String>, Fault> {
    // Over RESP2, a proxy may close the connection when it gets an unknown command.
    if !connection.speaks_resp3 {
        return Ok(None);
    }
    let command = redis::cmd("INFO").arg("server").take();
    let reply = match connection.request(&command, deadline).await {
        Err(fault) if declines(&fault) => return Ok(None),
        reply => reply?,
    };
    let info: Option<InfoDict> = redis::from_redis_value(reply).ok();
    let run_id: Option<String> = info.and_then(|info| info.get("run_id"));
    // A placeholder would be the same for different servers, and make them look like one.
    Ok(run_id.filter(|id| id.len() == RUN_ID_LENGTH && id.bytes().any(|digit| digit != b'0')))
}
