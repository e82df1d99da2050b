//! Finds the set of masters that together hold all keys, and detects changes to it.
//!
//! A scan sees every key that stays on its server. It can miss a key that moves during the scan,
//! from a server that has not been scanned yet to one that has. `CLUSTER SLOTS` does not show
//! migrations in progress, so we read each master's own line of `CLUSTER NODES` instead.

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::errors::class::is_rejection;
use crate::backend::redis::router::{ConnectionChoice, Router, cluster_node_fault};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::call::MAX_CONNECTIONS_TRIED;
use crate::error::Fault;
use crate::types::key::{SLOTS, slot, tag_for_slot};

/// A master to scan. A scan has to stay on one connection, because its cursor is not valid on
/// another server or after a restart.
pub(super) struct ConnectedMaster {
    pub(super) connection: Arc<Connection>,
    /// `None` outside a cluster, or if the only server does not report its slots.
    owned_slots: Option<OwnedSlots>,
}

impl ConnectedMaster {
    /// Returns `true` if this master serves the key. An aborted slot migration can leave keys on a
    /// master that does not serve them, where no client can use them.
    pub(super) fn serves(&self, key: &str) -> bool {
        let owned_slots = self.owned_slots.as_ref();
        owned_slots.is_none_or(|owned_slots| owned_slots.has(slot(key)))
    }
}

/// What a cluster master reports about its own slots.
#[derive(Debug, PartialEq, Eq)]
struct OwnedSlots {
    /// The config epoch. It usually increases when the master gains a slot, which lets us detect a
    /// slot that moved away and came back.
    epoch: String,
    slots: Vec<RangeInclusive<usize>>,
    /// A slot that is being migrated to or from this master, if any.
    open_slot: Option<usize>,
}

impl Server {
    /// Returns the masters. Fails if any slot is being migrated or has no responsive master.
    pub(super) async fn masters(&self, timeout: Duration) -> Result<Vec<ConnectedMaster>, Fault> {
        if let Router::One(_) = self.router {
            let connection = self.live_connection("", timeout).await?;
            let owned_slots = self.slots_of_single_server(&connection, timeout).await?;
            return Ok(vec![ConnectedMaster {
                connection,
                owned_slots,
            }]);
        }
        let deadline = Instant::now() + timeout;
        loop {
            match self.masters_of_cluster(timeout).await {
                Err(fault) if !fault.permanent && self.router.wait_to_retry(deadline).await => {}
                outcome => return outcome,
            }
        }
    }

    /// Checks that a master still owns the same keys as when it was found.
    pub(super) async fn ensure_unchanged(
        &self,
        master: &ConnectedMaster,
        timeout: Duration,
    ) -> Result<(), Fault> {
        let connection = &master.connection;
        match &master.owned_slots {
            None if self.router.current_server() != *connection.server() => Err(incomplete(
                connection,
                "another server has become the master",
            )),
            Some(before) if *before != OwnedSlots::fetch(connection, timeout).await? => Err(
                incomplete(connection, "the slots of the server have changed"),
            ),
            _ => Ok(()),
        }
    }

    /// Returns the slots of a single-server locker's server. Fails if that server is one of several
    /// masters, which can happen if the cluster has grown since the locker connected.
    ///
    /// The probe only covers the first, middle and last slots, so it misses any others that have moved.
    async fn slots_of_single_server(
        &self,
        connection: &Connection,
        timeout: Duration,
    ) -> Result<Option<OwnedSlots>, Fault> {
        if !self.layout().has_slots() || self.layout().is_proxied() {
            return Ok(None);
        }
        let owned_slots = match OwnedSlots::fetch(connection, timeout).await {
            // Either the user lacks permission, or the server has slots but is not part of a
            // cluster.
            Err(fault) if fault.permanent || is_rejection(&fault) => {
                self.check_slots(connection, Instant::now() + timeout)
                    .await?;
                return Ok(None);
            }
            owned_slots => owned_slots?,
        };
        if !(0..SLOTS).all(|slot| owned_slots.has(slot)) {
            return Err(cluster_node_fault(connection));
        }
        owned_slots.ensure_stable(connection)?;
        Ok(Some(owned_slots))
    }

    async fn masters_of_cluster(&self, timeout: Duration) -> Result<Vec<ConnectedMaster>, Fault> {
        let mut masters = Vec::new();
        let mut is_covered = vec![false; SLOTS];
        while let Some(slot) = is_covered.iter().position(|is_covered| !is_covered) {
            let key = tag_for_slot(slot).to_string();
            let connection = self.live_connection(&key, timeout).await?;
            let owned_slots = OwnedSlots::fetch(&connection, timeout).await?;
            for slots in &owned_slots.slots {
                is_covered[slots.clone()].fill(true);
            }
            owned_slots.ensure_stable(&connection)?;
            if !is_covered[slot] {
                let why = format!("the server no longer has slot {slot}");
                return Err(incomplete(&connection, &why));
            }
            let owned_slots = Some(owned_slots);
            masters.push(ConnectedMaster {
                connection,
                owned_slots,
            });
        }
        Ok(masters)
    }

    /// Returns a connection to the key's server, after checking that the server has not closed it
    /// while it was idle.
    async fn live_connection(
        &self,
        key: &str,
        timeout: Duration,
    ) -> Result<Arc<Connection>, Fault> {
        let deadline = Instant::now() + timeout;
        let choice = ConnectionChoice::Any { timeout };
        let mut tries_left = MAX_CONNECTIONS_TRIED;
        loop {
            tries_left -= 1;
            let connection = self.router.get(key, choice, deadline).await?;
            match connection.ping(deadline).await {
                Err(_) if tries_left > 0 && connection.is_broken() => {}
                outcome => return outcome.map(|()| connection),
            }
        }
    }
}

impl OwnedSlots {
    async fn fetch(connection: &Connection, timeout: Duration) -> Result<Self, Fault> {
        let command = redis::cmd("CLUSTER").arg("NODES").take();
        let deadline = Instant::now() + timeout;
        let reply = connection.request(&command, deadline).await?;
        let nodes: Option<String> = redis::from_redis_value_ref(&reply).ok();
        let owned_slots = nodes.and_then(|nodes| nodes.lines().find_map(Self::parse));
        owned_slots.ok_or_else(|| connection.unexpected(&reply))
    }

    fn has(&self, slot: usize) -> bool {
        self.slots.iter().any(|slots| slots.contains(&slot))
    }

    /// Fails if a slot is being migrated to or from this master.
    fn ensure_stable(&self, connection: &Connection) -> Result<(), Fault> {
        let Some(slot) = self.open_slot else {
            return Ok(());
        };
        let cause = io::Error::other(format!(
            "slot {slot} is moving, so the list could be incomplete: try again when the migration \
             has finished, or run `redis-cli --cluster fix` if it was interrupted"
        ));
        Err(Fault::temporary(connection.server(), cause))
    }

    /// Parses a line of `CLUSTER NODES`. Returns `None` if the line is malformed or describes
    /// another node.
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [
            _id,
            _address,
            flags,
            _master,
            _ping,
            _pong,
            epoch,
            _link,
            slots @ ..,
        ] = &fields[..]
        else {
            return None;
        };
        flags.split(',').find(|flag| *flag == "myself")?;
        // A migrating slot has an extra entry in brackets: `[77->-id]` or `[77-<-id]`.
        let (moving, owned): (Vec<&str>, _) = slots.iter().partition(|text| text.starts_with('['));
        let open_slot = match moving.first() {
            Some(text) => Some(text[1..].split_once('-')?.0.parse().ok()?),
            None => None,
        };
        Some(Self {
            epoch: (*epoch).to_owned(),
            slots: owned.into_iter().map(parse_slots).collect::<Option<_>>()?,
            open_slot,
        })
    }
}

/// Parses one slot, or a range such as `0-5460`.
fn parse_slots(text: &str) -> Option<RangeInclusive<usize>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);
    (first <= last && last < SLOTS).then_some(first..=last)
}

fn incomplete(connection: &Connection, why: &str) -> Fault {
    let cause = io::Error::other(format!("{why}, so the list could be incomplete"));
    Fault::temporary(connection.server(), cause)
}
