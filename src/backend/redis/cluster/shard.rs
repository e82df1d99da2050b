//! `Shard`: the endpoint of the connections to one server that a cluster has announced.

use std::sync::{Arc, Weak};

use redis::{ConnectionInfo, Value};
use tokio::time::Instant;

use crate::backend::BackendFuture;
use crate::backend::redis::cluster::Cluster;
use crate::backend::redis::cluster::map::Address;
use crate::backend::redis::cluster::members::Members;
use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::error_class::{declines, server_error};
use crate::backend::redis::connection::server_error::ServerError;
use crate::backend::redis::pool::endpoint::Endpoint;
use crate::error::Fault;
use crate::types::key::number_in;

/// One server of a cluster.
pub(super) struct Shard {
    pub(super) cluster: Weak<Cluster>,
    pub(super) address: Address,
}

impl Shard {
    fn is_at(&self, seed: &ConnectionInfo) -> bool {
        Address::of(seed.addr()) == self.address
    }

    /// The nodes of which the server has to know one (N4). `None` if any server will do.
    fn expected_members(&self) -> Option<Members> {
        let cluster = self.cluster.upgrade()?;
        // The only server that the user named is no stranger. It may be a service whose proxies each have
        // an ID of their own.
        if cluster.seeds.iter().all(|seed| self.is_at(seed)) {
            return None;
        }
        let members = cluster.topology.read().members.clone();
        (!members.is_empty()).then_some(members)
    }
}

impl Endpoint for Shard {
    fn admit<'a>(&'a self, connection: &'a Connection, deadline: Instant) -> BackendFuture<'a, ()> {
        Box::pin(async move {
            match self.expected_members() {
                Some(members) if !knows_one_of(&members, connection, deadline).await? => {
                    let why = "the server at this address does not belong to the cluster";
                    Err(Fault::no_reply(connection.server(), why))
                }
                _ => Ok(()),
            }
        })
    }

    fn announced_by(&self) -> Option<Arc<str>> {
        let cluster = self.cluster.upgrade()?;
        let is_seed = cluster.seeds.iter().any(|seed| self.is_at(seed));
        (!is_seed).then(|| Arc::clone(&cluster.name))
    }

    fn tag(&self) -> Option<String> {
        let cluster = self.cluster.upgrade()?;
        let slot = cluster.topology.read().slots.slot_of(&self.address)?;
        Some(number_in(slot).to_string())
    }

    fn on_moved_tag(&self) {
        if let Some(cluster) = self.cluster.upgrade() {
            cluster.refresh_needed.notify_one();
        }
    }
}

/// Whether a server is in a cluster with one of these nodes.
async fn knows_one_of(
    members: &Members,
    connection: &Connection,
    deadline: Instant,
) -> Result<bool, Fault> {
    let ask = async |what: &str| {
        let command = redis::cmd("CLUSTER").arg(what).take();
        connection.request(&command, deadline).await
    };
    match ask("SLOTS").await {
        Ok(slots) if members.may_be_with(&Members::with_slots(&slots)) => return Ok(true),
        // A node that was reset can keep its ID.
        Ok(Value::Array(ranges)) if ranges.is_empty() => return Ok(false),
        Ok(_) => {}
        Err(fault) => {
            return match server_error(&fault) {
                // Also the reply of a server that is in no cluster.
                ServerError::MissingCommand => Ok(false),
                // Locks do not need the permission once there is a slot map.
                ServerError::NoPermission(_) => Ok(true),
                _ => Err(fault),
            };
        }
    }
    // All slots may have moved to new masters. This command is asked second, since users need not have
    // the permission.
    match ask("NODES").await {
        Ok(nodes) => Ok(members.may_be_with(&Members::all(&nodes))),
        Err(fault) if declines(&fault) => Ok(false),
        Err(fault) => Err(fault),
    }
}
