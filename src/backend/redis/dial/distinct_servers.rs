//! Prevents a server from joining a quorum under two names, which would give it two votes.
//!
//! A host name can start pointing to a different server at any time, so every new connection asks
//! its server for its `run_id`. The connection is rejected if another member of the quorum has a
//! working connection to the same server.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::BackendFuture;
use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::health::Health;
use crate::backend::redis::dial::endpoint::Endpoint;
use crate::backend::redis::vetting::identity::{Identity, Sameness};
use crate::error::Fault;

/// The error for a quorum member that turns out to be the same server as another member.
#[derive(Debug, thiserror::Error)]
#[error("the server is already in this quorum under another name")]
pub(crate) struct DuplicateServer;

impl DuplicateServer {
    pub(crate) fn fault(server: &Arc<str>) -> Fault {
        Fault::permanent(server, Self)
    }
}

/// The connections of all members of a quorum. Each member uses a clone as its endpoint.
#[derive(Clone, Default)]
pub(crate) struct DistinctServers {
    connections: Arc<Mutex<Vec<Admitted>>>,
}

/// A connection that has been accepted into the quorum.
struct Admitted {
    identity: Identity,
    health: Weak<Health>,
}

impl Admitted {
    /// Returns the server name that the connection was opened with, or `None` if the connection no
    /// longer works.
    fn name(&self) -> Option<Arc<str>> {
        let health = self.health.upgrade().filter(|health| !health.is_broken())?;
        Some(Arc::clone(&health.server))
    }
}

impl Endpoint for DistinctServers {
    fn admit<'a>(
        &'a self,
        connection: &'a Connection,
        _deadline: Instant,
    ) -> BackendFuture<'a, ()> {
        Box::pin(async move {
            let identity = connection.facts().identity.clone();
            let is_same = |it: &&Admitted| identity.compare(&it.identity) == Sameness::Proven(true);
            let mut connections = self.connections.lock();
            connections.retain(|other| other.name().is_some());
            let mut names = connections
                .iter()
                .filter(is_same)
                .filter_map(Admitted::name);
            if names.any(|name| name != *connection.server()) {
                return Err(DuplicateServer::fault(connection.server()));
            }
            let health = Arc::downgrade(&connection.health);
            connections.push(Admitted { identity, health });
            Ok(())
        })
    }
}
