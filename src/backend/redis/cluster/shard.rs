//! `Shard`, the connection endpoint for a server announced by a cluster.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use redis::{ConnectionAddr, ConnectionInfo, Value};
use tokio::time::Instant;

use crate::backend::BackendFuture;
use crate::backend::fan_out::half_agree;
use crate::backend::redis::cluster::Cluster;
use crate::backend::redis::cluster::map::Address;
use crate::backend::redis::cluster::members::Members;
use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::replicas::state::VOUCHED_FOR;
use crate::backend::redis::dial::endpoint::{Endpoint, Monitors};
use crate::backend::redis::errors::class::{is_rejection, server_error};
use crate::backend::redis::errors::server_error::ServerError;
use crate::backend::redis::vetting::facts::Role;
use crate::error::Fault;
use crate::types::key::tag_for_slot;

/// A single server in a cluster.
pub(super) struct Shard {
    pub(super) cluster: Weak<Cluster>,
    pub(super) address: Address,
}

impl Shard {
    fn is_at(&self, seed: &ConnectionInfo) -> bool {
        match seed.addr() {
            ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
                *host == self.address.host && *port == self.address.port
            }
            _ => false,
        }
    }

    /// Returns the nodes that identify our cluster. The server must know at least one of them
    /// before we use it (N4). Returns `None` if any server is acceptable.
    fn expected_members(&self) -> Option<Members> {
        let cluster = self.cluster.upgrade()?;
        // If this is the only server the user provided, trust it. It may be a managed service
        // behind several proxies that each report a different ID.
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

    fn monitors(&self) -> Option<&dyn Monitors> {
        Some(self)
    }

    fn announced_by(&self) -> Option<Arc<str>> {
        let cluster = self.cluster.upgrade()?;
        let is_seed = cluster.seeds.iter().any(|seed| self.is_at(seed));
        (!is_seed).then(|| Arc::clone(&cluster.name))
    }

    fn is_in_connected_cluster(&self) -> bool {
        let cluster = self.cluster.upgrade();
        cluster.is_some_and(|cluster| cluster.has_connected.load(Ordering::Relaxed))
    }

    fn tag(&self) -> Option<String> {
        let cluster = self.cluster.upgrade()?;
        let slot = cluster.topology.read().slots.slot_of(&self.address)?;
        Some(tag_for_slot(slot).to_string())
    }

    fn on_moved_tag(&self) {
        if let Some(cluster) = self.cluster.upgrade() {
            cluster.refresh();
        }
    }
}

impl Monitors for Shard {
    /// A master that is cut off only refuses writes after `cluster-node-timeout`, so check that we are
    /// not cut off with it. It counts towards the half itself.
    fn vouch_for<'a>(
        &'a self,
        server: &'a Arc<str>,
        timeout: Duration,
    ) -> BackendFuture<'a, std::time::Instant> {
        Box::pin(async move {
            let no = || Fault::no_reply(server, "fewer than half of the cluster's masters answer");
            let cluster = self.cluster.upgrade().ok_or_else(no)?;
            let asked = cluster.ask_masters(timeout).await;
            // A master that is importing its first slot is not in the map.
            let is_in_map = cluster
                .topology
                .read()
                .slots
                .position(&self.address)
                .is_some();
            if !is_in_map && !cluster.redirect_targets.lock().contains_key(&self.address) {
                return Err(Fault::no_reply(server, "the cluster has replaced it"));
            }
            asked.ok_or_else(no)
        })
    }
}

impl Cluster {
    /// Refreshes the map, and returns when the masters were asked if half of them still are masters.
    /// One answer serves all masters that lack a replica.
    async fn ask_masters(&self, timeout: Duration) -> Option<std::time::Instant> {
        let needed = std::time::Instant::now();
        let mut last = self.last_answer.lock().await;
        if let Some((answered, asked)) = *last
            && (needed <= answered || asked.is_some_and(|asked| needed < asked + VOUCHED_FOR))
        {
            return asked;
        }
        // Nothing else tells us of changes to the masters that have none of our locks (N1).
        let mut changes = self.changes();
        self.refresh();
        let _ = tokio::time::timeout(timeout, changes.changed()).await;
        let (asked, deadline) = (std::time::Instant::now(), Instant::now() + timeout);
        let answers = self.masters().into_iter().map(|master| async move {
            let role = async { master.open(deadline).await?.fetch_role(deadline).await };
            matches!(role.await, Ok(Some(Role::Master)))
        });
        let asked = half_agree(answers.collect()).await.then_some(asked);
        *last = Some((std::time::Instant::now(), asked));
        asked
    }
}

/// Returns `true` if the server is in the same cluster as at least one of `members`.
async fn knows_one_of(
    members: &Members,
    connection: &Connection,
    deadline: Instant,
) -> Result<bool, Fault> {
    let query = async |what: &str| {
        let command = redis::cmd("CLUSTER").arg(what).take();
        connection.request(&command, deadline).await
    };
    match query("SLOTS").await {
        Ok(slots) if members.may_be_same_cluster(&Members::from_slots_reply(&slots)) => {
            return Ok(true);
        }
        // A node that has been reset has no slots, but may have kept its ID.
        Ok(Value::Array(ranges)) if ranges.is_empty() => return Ok(false),
        Ok(_) => {}
        Err(fault) => {
            return match server_error(&fault) {
                // Servers that do not have cluster mode enabled also reply this way.
                ServerError::MissingCommand => Ok(false),
                // Once we have a slot map, locking works without this permission.
                ServerError::NoPermission(_) => Ok(true),
                _ => Err(fault),
            };
        }
    }
    // All slots may have moved to new masters, so check the full node list. We only use
    // `CLUSTER NODES` as a fallback because the user may not be allowed to run it.
    match query("NODES").await {
        Ok(nodes) => Ok(members.may_be_same_cluster(&Members::all(&nodes))),
        Err(fault) if is_rejection(&fault) => Ok(false),
        Err(fault) => Err(fault),
    }
}
