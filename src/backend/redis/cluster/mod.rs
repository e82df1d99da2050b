//! Sends requests to the masters of a Redis Cluster, each of which has some of the slots.
//!
//! # Invariants
//!
//! * **N1** The slot map may be out of date. A server that does not have a slot redirects to the
//!   one that has it, and the map is updated at once.
//! * **N2** A slow or silent server does not delay requests to others. Each has its own
//!   connections, and the map is refreshed on the watchdog's thread ([`refresh`]).
//! * **N3** A request that a server refused was not carried out there. A request without a reply
//!   may yet be carried out, and is cleaned up on the same connection (P10).
//! * **N4** A connection to an announced address is used only if its server knows one of the nodes of
//!   the slot map ([`shard`]). Only the servers that the user named can lead to another cluster.

mod map;
mod members;
mod refresh;
mod shard;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use redis::{ConnectionAddr, ConnectionInfo};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use crate::backend::fan_out::FanOut;
use crate::backend::redis::cluster::map::{Address, SlotMap};
use crate::backend::redis::cluster::members::Members;
use crate::backend::redis::cluster::shard::Shard;
use crate::backend::redis::connection::failure::Redirection;
use crate::backend::redis::pool::Connections;
use crate::backend::redis::pool::endpoint::{Endpoint, with_same_tls};
use crate::backend::redis::pool::settings::OpeningOptions;
use crate::backend::redis::router::ClusterServers;
use crate::backend::{BackendFuture, PushListener};
use crate::error::Fault;
use crate::types::key::slot;
use crate::util::panic::catch_panic;

/// How long connecting waits for the other servers once one has replied.
const WAIT_FOR_OTHER_SERVERS: Duration = Duration::from_millis(250);

/// How long the connections to a server without slots are kept after their last request. While slots
/// move to that server, more requests usually follow.
const MAX_GUEST_IDLE: Duration = Duration::from_secs(10);

/// The slot map of a cluster, and the connections to its servers.
pub(crate) struct Cluster {
    /// The name of the cluster in messages.
    name: Arc<str>,
    /// The servers that the user named. All connections use the settings of the first seed.
    seeds: Vec<ConnectionInfo>,
    /// The connections to the seeds. They remember when they were last opened (C3), so they are reused.
    seed_connections: OnceLock<Vec<Arc<Connections>>>,
    listener: Arc<dyn PushListener>,
    options: OpeningOptions,
    topology: RwLock<Topology>,
    /// Servers without slots, to which others redirected single requests.
    guests: Mutex<HashMap<Address, Guest>>,
    /// Notifies that the slot map has changed, or that a refresh has ended.
    changes: watch::Sender<()>,
    /// Why the last refresh failed, if it did.
    fault: Mutex<Option<Fault>>,
    /// Wakes the task that refreshes the slot map.
    refresh_needed: Notify,
    this: Weak<Self>,
}

/// The slot map, and the connections to the masters.
struct Topology {
    slots: SlotMap,
    /// The masters and replicas that were reported with the map.
    members: Members,
    /// The connections to each master, in the order of the map.
    connections: Vec<Arc<Connections>>,
}

/// A server without slots, to which single requests were redirected.
struct Guest {
    connections: Arc<Connections>,
    last_used: Instant,
}

/// A server that the user named, which is only asked for the slot map.
struct Seed;

impl Endpoint for Seed {
    /// Subscribing tries out a `PUBLISH`, which waits while the server pauses writes.
    fn wants_pushes(&self) -> bool {
        false
    }
}

impl Cluster {
    pub(crate) fn new(
        seeds: Vec<ConnectionInfo>,
        listener: Arc<dyn PushListener>,
        options: OpeningOptions,
    ) -> Arc<Self> {
        let names: Vec<_> = seeds.iter().map(|seed| seed.addr().to_string()).collect();
        let name = names.join(", ").into();
        Arc::new_cyclic(|this| Self {
            name,
            seeds,
            seed_connections: OnceLock::new(),
            listener,
            options,
            topology: RwLock::new(Topology {
                slots: SlotMap::empty(),
                members: Members::default(),
                connections: Vec::new(),
            }),
            guests: Mutex::default(),
            changes: watch::Sender::new(()),
            fault: Mutex::default(),
            refresh_needed: Notify::new(),
            this: Weak::clone(this),
        })
    }

    /// The connections to the servers that the user named.
    fn seed_connections(&self) -> &[Arc<Connections>] {
        self.seed_connections.get_or_init(|| {
            let seeds = self.seeds.iter().cloned();
            seeds.map(|seed| self.connections(seed, Seed)).collect()
        })
    }

    /// Creates connections to a server, without opening one.
    fn connections(&self, info: ConnectionInfo, endpoint: impl Endpoint) -> Arc<Connections> {
        let listener = Arc::clone(&self.listener);
        let options = self.options.clone();
        Arc::new(Connections::new(
            info,
            Box::new(endpoint),
            listener,
            options,
        ))
    }

    /// Creates connections to a server that the cluster has announced, without opening one.
    fn connections_to(&self, address: &Address) -> Arc<Connections> {
        let endpoint = Shard {
            cluster: Weak::clone(&self.this),
            address: address.clone(),
        };
        let info = self.seeds[0].clone();
        let address = with_same_tls(info.addr(), address.host.clone(), address.port);
        self.connections(info.set_addr(address), endpoint)
    }

    /// Replaces the slot map.
    fn update(&self, slots: SlotMap, members: Members) {
        let mut topology = self.topology.write();
        let reused = |master: &Address| {
            // Connections to a master that had no slots have no channel in one of its slots, so they
            // are not reused.
            topology.slots.slot_of(master)?;
            let index = topology.slots.position(master)?;
            Some(Arc::clone(&topology.connections[index]))
        };
        let connections = slots
            .masters
            .iter()
            .map(|master| reused(master).unwrap_or_else(|| self.connections_to(master)));
        let connections = connections.collect();
        let before = std::mem::replace(
            &mut *topology,
            Topology {
                slots,
                members,
                connections,
            },
        );
        drop(topology);
        // Dropping the old topology closes the unused connections, so the lock is released first.
        drop(before);
        let mut guests = self.guests.lock();
        guests.retain(|_, guest| guest.last_used.elapsed() < MAX_GUEST_IDLE);
    }

    /// Closes all connections. The next cluster may announce the same host names as the one that they lead to.
    fn close_connections(&self) {
        let masters = self.topology.read().connections.clone();
        let guests = std::mem::take(&mut *self.guests.lock());
        let guests = guests.into_values().map(|guest| guest.connections);
        for connections in masters.into_iter().chain(guests) {
            connections.close();
        }
    }

    /// The connections to a server to which a single request was redirected.
    fn guest(&self, address: Address) -> Arc<Connections> {
        let topology = self.topology.read();
        if let Some(index) = topology.slots.position(&address) {
            return Arc::clone(&topology.connections[index]);
        }
        drop(topology);
        let mut guests = self.guests.lock();
        let guest = guests.entry(address).or_insert_with_key(|address| Guest {
            connections: self.connections_to(address),
            last_used: Instant::now(),
        });
        guest.last_used = Instant::now();
        Arc::clone(&guest.connections)
    }

    /// Assigns a slot to a master. Returns `false` if that master already had the slot.
    fn assign(&self, slot: usize, master: &Address) -> bool {
        let mut topology = self.topology.write();
        let is_new = topology.slots.assign(slot, master.clone());
        if topology.slots.masters.len() > topology.connections.len() {
            topology.connections.push(self.connections_to(master));
        }
        is_new
    }

    /// Notifies the requests that wait for a change of the slot map.
    fn notify_of_change(&self) {
        // A waker may be the user's code. Its panic must not reach the request that found the change,
        // which may be renewing somebody else's lock.
        catch_panic(|| self.changes.send_replace(()));
    }

    /// Waits until the slots are known. Returns the connections to their masters.
    async fn wait_for_topology(&self, deadline: Instant) -> Result<Vec<Arc<Connections>>, Fault> {
        let mut changes = self.changes.subscribe();
        // A slow server is waited for until the deadline. Servers that cannot be reached are retried
        // only for the timeout of one command.
        let retry_until = deadline.min(Instant::now() + self.options.command_timeout);
        self.refresh();
        loop {
            let connections = self.topology.read().connections.clone();
            if !connections.is_empty() {
                return Ok(connections);
            }
            if retry_until < Instant::now()
                || timeout_at(deadline, changes.changed()).await.is_err()
            {
                return Err(self.no_map_fault());
            }
            // A server may accept now what it refused earlier, so the fault is read only after a refresh.
            if let Some(fault) = self.fault.lock().take_if(|fault| fault.permanent) {
                return Err(fault);
            }
            self.refresh();
        }
    }

    /// The fault of a request while there is no slot map.
    fn no_map_fault(&self) -> Fault {
        let fault = self.fault.lock().clone();
        fault.unwrap_or_else(|| Fault::no_reply(&self.name, "the cluster has not replied"))
    }

    /// Connects to all masters. Succeeds if one can be reached, and none refuses permanently.
    async fn connect(&self, watchdog: &Handle, mut deadline: Instant) -> Result<(), Fault> {
        let servers = self.wait_for_topology(deadline).await?;
        let mut opened = FanOut::new();
        for (number, connections) in servers.into_iter().enumerate() {
            let watchdog = watchdog.clone();
            let opening = async move { connections.connect(&watchdog, deadline).await };
            opened.push(number, opening);
        }
        let mut outcome = Err(self.no_map_fault());
        while let Ok(Some((_, connected))) = timeout_at(deadline, opened.next()).await {
            match connected {
                Ok(()) => {
                    deadline = deadline.min(Instant::now() + WAIT_FOR_OTHER_SERVERS);
                    outcome = Ok(());
                }
                Err(fault) if fault.permanent => return Err(fault),
                Err(fault) if outcome.is_err() => outcome = Err(fault),
                Err(_) => {}
            }
        }
        opened.finish_in_background();
        outcome
    }
}

impl ClusterServers for Cluster {
    fn name(&self) -> &Arc<str> {
        &self.name
    }

    fn signals(&self) -> &Arc<dyn PushListener> {
        &self.listener
    }

    fn connect<'a>(&'a self, watchdog: &'a Handle, deadline: Instant) -> BackendFuture<'a, ()> {
        Box::pin(self.connect(watchdog, deadline))
    }

    fn owner_of(&self, key: &str) -> Result<Arc<Connections>, Fault> {
        let topology = self.topology.read();
        match topology.slots.owner(slot(key)) {
            Some(index) => Ok(Arc::clone(&topology.connections[index])),
            None if topology.connections.is_empty() => Err(self.no_map_fault()),
            None => Err(Fault::no_reply(
                &self.name,
                "no server has the slot of the key",
            )),
        }
    }

    fn any(&self, key: &str) -> Option<Arc<Connections>> {
        let all = self.topology.read().connections.clone();
        let mut candidates = self.owner_of(key).ok().into_iter().chain(all);
        candidates.find(|known| known.replying().is_some())
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    fn refresh(&self) {
        self.refresh_needed.notify_one();
    }

    fn redirected(&self, key: &str, to: &Redirection, by: &str) -> Arc<Connections> {
        let host = match to.host.as_str() {
            "" => host_of(by),
            host => host,
        };
        let address = Address {
            host: host.to_owned(),
            port: to.port,
        };
        if !to.is_ask && self.assign(slot(key), &address) {
            self.notify_of_change();
            self.refresh();
        }
        self.guest(address)
    }
}

impl Address {
    fn of(address: &ConnectionAddr) -> Self {
        let (host, port) = match address {
            ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
                (host.clone(), *port)
            }
            other => (other.to_string(), 0),
        };
        Self { host, port }
    }
}

/// The host in the name of a connection's server.
fn host_of(server: &str) -> &str {
    server.rsplit_once(':').map_or(server, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Wake, Waker};

    use redis::IntoConnectionInfo;

    use super::*;
    use crate::backend::Grant;
    use crate::config::tls::{Certificates, Tls};

    #[derive(Debug)]
    struct NoListener;

    impl PushListener for NoListener {
        fn changed(&self, _key: &str) {}

        fn pushes_missed(&self, _connection: Option<u64>) {}

        fn granted(&self, _grant: Grant) {}
    }

    /// A waker of the user's own.
    struct Panicking;

    impl Wake for Panicking {
        fn wake(self: Arc<Self>) {
            panic!("on purpose");
        }
    }

    #[test]
    fn p13_a_waker_that_panics_ends_no_request_that_is_redirected() {
        let seed = "redis://127.0.0.1/".into_connection_info().expect("a url");
        let options = OpeningOptions {
            command_timeout: Duration::from_secs(1),
            credentials: None,
            tls: Arc::new(Tls::new(&Certificates::default()).expect("no certificates")),
            address_map: None,
            restart_grace: None,
            required_replicas: None,
        };
        let cluster = Cluster::new(vec![seed], Arc::new(NoListener), options);
        let mut changes = cluster.changes();
        let mut change = pin!(changes.changed());
        let waker = Waker::from(Arc::new(Panicking));
        let polled = change.as_mut().poll(&mut Context::from_waker(&waker));
        assert!(polled.is_pending());

        let to = Redirection {
            host: "127.0.0.1".to_owned(),
            port: 1,
            is_ask: false,
        };
        let named = cluster.redirected("a", &to, "127.0.0.1:6379");
        assert!(Arc::ptr_eq(
            &named,
            &cluster.owner_of("a").expect("a server")
        ));
        let polled = change.poll(&mut Context::from_waker(Waker::noop()));
        assert!(polled.is_ready());
    }
}
