//! Routes each request to the Redis Cluster master that owns the key's slot.
//!
//! # Invariants
//!
//! * **N1** The slot map may be stale. A server that does not own a slot redirects us to the one
//!   that does, and we update the map immediately.
//! * **N2** A slow or unresponsive server does not delay requests to other servers. Each server has
//!   its own connections, and the map is refreshed on the watchdog thread (see [`refresh`]).
//! * **N3** If a server rejects a request, it has not executed it. A request that gets no reply may
//!   still be executed, so its cleanup is sent on the same connection (P10).
//! * **N4** We only use a connection to an announced address if the server knows at least one node
//!   from our slot map (see [`shard`]). Only the seeds provided by the user can move us to a
//!   different cluster.

mod map;
mod members;
mod own_address;
mod refresh;
mod shard;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use redis::ConnectionInfo;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use crate::backend::PushListener;
use crate::backend::fan_out::FanOut;
use crate::backend::redis::cluster::map::{Address, SlotMap};
use crate::backend::redis::cluster::members::Members;
use crate::backend::redis::cluster::shard::Shard;
use crate::backend::redis::dial::endpoint::{Endpoint, with_same_tls};
use crate::backend::redis::dial::lookups::Lookups;
use crate::backend::redis::dial::settings::ConnectOptions;
use crate::backend::redis::errors::failure::Redirection;
use crate::backend::redis::pool::Connections;
use crate::backend::redis::vetting::warnings::report_master_change;
use crate::error::Fault;
use crate::types::key::{slot, tag_for_slot};
use crate::util::panic::catch_panic;

/// When connecting, how long to wait for the remaining servers after the first one has replied.
const WAIT_FOR_OTHER_SERVERS: Duration = Duration::from_millis(250);

/// How long to keep idle connections to a server that owns no slots. While slots are being migrated
/// to that server, more requests are likely to follow.
const MAX_REDIRECT_TARGET_IDLE: Duration = Duration::from_secs(10);

/// A cluster's slot map and the connections to its servers.
pub(crate) struct Cluster {
    /// How the cluster is named in errors and logs.
    pub(super) name: Arc<str>,
    /// The servers provided by the user. All connections use the settings of the first seed.
    seeds: Vec<ConnectionInfo>,
    /// The connections to the seeds. We keep them between refreshes because they track when they
    /// were last opened, which limits how often we reconnect (C3).
    seed_connections: Vec<Arc<Connections>>,
    pub(super) listener: Arc<dyn PushListener>,
    options: ConnectOptions,
    topology: RwLock<Topology>,
    /// Servers that own no slots, but to which individual requests have been redirected.
    redirect_targets: Mutex<HashMap<Address, RedirectTarget>>,
    /// Signaled when the slot map changes or a refresh finishes.
    changes: watch::Sender<()>,
    /// The error from the last refresh, if it failed.
    fault: Mutex<Option<Fault>>,
    /// Wakes the task that refreshes the slot map.
    refresh_needed: Notify,
    /// Whether `connect` has succeeded, which shows that the announced addresses lead to Redis.
    has_connected: AtomicBool,
    /// When the masters last answered as a witness, and when they were asked if they said yes. The lock is
    /// held during a question.
    last_answer: tokio::sync::Mutex<Option<(std::time::Instant, Option<std::time::Instant>)>>,
    this: Weak<Self>,
}

/// The slot map and the connections to its masters.
struct Topology {
    slots: SlotMap,
    /// The masters and replicas that were reported along with the map.
    members: Members,
    /// The connections to each master, in the same order as `slots.masters`.
    connections: Vec<Arc<Connections>>,
}

/// A server that owns no slots, but to which individual requests have been redirected.
struct RedirectTarget {
    connections: Arc<Connections>,
    last_used: Instant,
}

/// The endpoint for a seed, which we only use to fetch the slot map.
struct Seed;

impl Endpoint for Seed {
    /// Subscribing sends a test `PUBLISH`, which would block while the server has paused writes.
    fn wants_pushes(&self) -> bool {
        false
    }
}

impl Cluster {
    pub(crate) fn new(
        seeds: Vec<ConnectionInfo>,
        listener: Arc<dyn PushListener>,
        options: ConnectOptions,
    ) -> Arc<Self> {
        let names: Vec<_> = seeds.iter().map(|seed| seed.addr().to_string()).collect();
        let name = names.join(", ").into();
        let connections_to_seed =
            |seed| Connections::new(seed, Arc::new(Seed), Arc::clone(&listener), options.clone());
        let seed_connections = seeds.iter().cloned().map(connections_to_seed).collect();
        Arc::new_cyclic(|this| Self {
            name,
            seeds,
            seed_connections,
            listener,
            options,
            topology: RwLock::new(Topology {
                slots: SlotMap::empty(),
                members: Members::default(),
                connections: Vec::new(),
            }),
            redirect_targets: Mutex::default(),
            changes: watch::Sender::new(()),
            fault: Mutex::default(),
            refresh_needed: Notify::new(),
            has_connected: AtomicBool::new(false),
            last_answer: tokio::sync::Mutex::default(),
            this: Weak::clone(this),
        })
    }

    /// Connects to all masters from both the current runtime and the watchdog. Succeeds if at least
    /// one is reachable and none of them fails with a permanent error.
    pub(super) async fn connect(
        &self,
        watchdog: &Handle,
        mut deadline: Instant,
    ) -> Result<(), Fault> {
        let servers = self.wait_for_topology(deadline).await?;
        let mut opened = FanOut::new();
        for (number, connections) in servers.iter().cloned().enumerate() {
            let watchdog = watchdog.clone();
            let opening = async move { connections.connect(&watchdog, deadline).await };
            opened.push(number, opening);
        }
        let mut outcome = Err(None);
        while let Ok(Some((_, connected))) = timeout_at(deadline, opened.next()).await {
            match connected {
                Ok(()) => {
                    deadline = deadline.min(Instant::now() + WAIT_FOR_OTHER_SERVERS);
                    outcome = Ok(());
                }
                Err(fault) if fault.permanent => return Err(fault),
                Err(fault) if outcome.is_err() => outcome = Err(Some(fault)),
                Err(_) => {}
            }
        }
        opened.finish_in_background();
        self.has_connected
            .fetch_or(outcome.is_ok(), Ordering::Relaxed);
        outcome.map_err(|fault| fault.unwrap_or_else(|| self.fault_while_waiting_for(&servers)))
    }

    /// Returns the connections to the key's last known owner.
    pub(super) fn owner_of(&self, key: &str) -> Result<Arc<Connections>, Fault> {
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

    /// Returns `true` if the keys have the same last known owner.
    pub(super) fn shares_server(&self, one: &str, other: &str) -> bool {
        let slots = &self.topology.read().slots;
        slots.owner(slot(one)) == slots.owner(slot(other))
    }

    /// Returns the connections to each master.
    pub(super) fn masters(&self) -> Vec<Arc<Connections>> {
        self.topology.read().connections.clone()
    }

    /// Returns the connections to any server that is serving on the current runtime, preferring
    /// the key's owner.
    pub(super) fn any(&self, key: &str) -> Option<Arc<Connections>> {
        let mut candidates = self.owner_of(key).ok().into_iter().chain(self.masters());
        candidates.find(|known| known.serving().is_some())
    }

    /// Returns a receiver that is notified when the result of [`owner_of`](Self::owner_of) may have
    /// changed.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Refreshes the slot map in the background. Call this when it may be stale.
    pub(super) fn refresh(&self) {
        self.refresh_needed.notify_one();
    }

    /// Records that the server named `by` redirected a request for the key, and returns the
    /// connections to the target.
    pub(super) fn redirected(&self, key: &str, to: &Redirection, by: &str) -> Arc<Connections> {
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
        self.redirect_target(address)
    }

    /// Creates the connection pool for a server announced by the cluster. No connection is opened
    /// yet.
    fn connections_to(&self, address: &Address) -> Arc<Connections> {
        let endpoint = Shard {
            cluster: Weak::clone(&self.this),
            address: address.clone(),
        };
        let seed = &self.seeds[0];
        let address = with_same_tls(seed.addr(), address.host.clone(), address.port);
        let info = seed.clone().set_addr(address);
        let listener = Arc::clone(&self.listener);
        Connections::new(info, Arc::new(endpoint), listener, self.options.clone())
    }

    /// Replaces the slot map.
    fn update(&self, slots: SlotMap, members: Members) {
        let mut topology = self.topology.write();
        let reused = |master: &Address| {
            // If the master had no slots before, its connections are not subscribed to a channel in
            // one of its slots, so we cannot reuse them.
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
        self.report_replaced_masters(&before);
        // Dropping the old topology closes unused connections, so do that after releasing the lock.
        drop(before);
        let mut redirect_targets = self.redirect_targets.lock();
        redirect_targets.retain(|_, redirect_target| {
            redirect_target.last_used.elapsed() < MAX_REDIRECT_TARGET_IDLE
        });
    }

    /// Reports each master that has lost all of its slots since `before`.
    fn report_replaced_masters(&self, before: &Topology) {
        for (address, old) in before.slots.masters.iter().zip(&before.connections) {
            let is_gone = self.topology.read().slots.position(address).is_none();
            if is_gone
                && let Some(slot) = before.slots.slot_of(address)
                && let Ok(new) = self.owner_of(&tag_for_slot(slot).to_string())
            {
                report_master_change(Arc::clone(old.server()), Arc::clone(new.server()));
            }
        }
    }

    /// Closes all connections when we switch to another cluster. The new cluster may announce the
    /// same host names, while the open connections still lead to the old one.
    fn close_connections(&self) {
        let masters = self.masters();
        let redirect_targets = std::mem::take(&mut *self.redirect_targets.lock());
        let redirect_targets = redirect_targets
            .into_values()
            .map(|redirect_target| redirect_target.connections);
        for connections in masters.into_iter().chain(redirect_targets) {
            connections.close();
        }
    }

    /// Returns the connections to a server that a request has been redirected to.
    fn redirect_target(&self, address: Address) -> Arc<Connections> {
        let topology = self.topology.read();
        if let Some(index) = topology.slots.position(&address) {
            return Arc::clone(&topology.connections[index]);
        }
        drop(topology);
        let mut redirect_targets = self.redirect_targets.lock();
        let redirect_target = redirect_targets
            .entry(address)
            .or_insert_with_key(|address| RedirectTarget {
                connections: self.connections_to(address),
                last_used: Instant::now(),
            });
        redirect_target.last_used = Instant::now();
        Arc::clone(&redirect_target.connections)
    }

    /// Assigns `slot` to `master`. Returns `false` if that master already owned it.
    fn assign(&self, slot: usize, master: &Address) -> bool {
        let mut topology = self.topology.write();
        let is_new = topology.slots.assign(slot, master.clone());
        if topology.slots.masters.len() > topology.connections.len() {
            topology.connections.push(self.connections_to(master));
        }
        is_new
    }

    /// Wakes the requests that are waiting for the slot map to change.
    fn notify_of_change(&self) {
        // Wakers can run user code. A panic there must not propagate into the request that detected
        // the change, because that request may be renewing an unrelated lock.
        catch_panic(|| self.changes.send_replace(()));
    }

    /// Waits until we have a slot map, and returns the connections to its masters.
    async fn wait_for_topology(&self, deadline: Instant) -> Result<Vec<Arc<Connections>>, Fault> {
        let mut changes = self.changes();
        // We wait for a slow server until the deadline, but only retry unreachable servers for one
        // command timeout.
        let retry_until = deadline.min(Instant::now() + self.options.command_timeout);
        self.refresh();
        loop {
            let connections = self.masters();
            if !connections.is_empty() {
                return Ok(connections);
            }
            if retry_until < Instant::now()
                || timeout_at(deadline, changes.changed()).await.is_err()
            {
                return Err(self.no_map_fault());
            }
            // Only check the fault after a refresh, because a server that rejected us earlier may
            // accept us now.
            if let Some(fault) = self.fault.lock().take_if(|fault| fault.permanent) {
                return Err(fault);
            }
            self.refresh();
        }
    }

    /// Returns the fault to report for a request while there is no slot map.
    fn no_map_fault(&self) -> Fault {
        self.fault_while_waiting_for(&self.seed_connections)
    }

    /// Returns the fault for a caller that has run out of time while waiting for any of `servers`.
    fn fault_while_waiting_for(&self, servers: &[Arc<Connections>]) -> Fault {
        // A lookup that was late in the last refresh may have been answered since.
        let mut last = self
            .fault
            .lock()
            .clone()
            .filter(|fault| !fault.is_late_lookup());
        last.take_if(|fault| fault.permanent)
            .or_else(|| Lookups::late(servers.iter().flat_map(|server| server.lookups())))
            .or(last)
            .unwrap_or_else(|| Fault::no_reply(&self.name, "the cluster has not replied"))
    }
}

/// Extracts the host from a server name of the form `host:port`.
fn host_of(server: &str) -> &str {
    server.rsplit_once(':').map_or(server, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Wake, Waker};

    use redis::IntoConnectionInfo;

    use super::*;
    use crate::backend::tests::NoopListener;
    use crate::util::dns::Resolver;

    /// A user-provided waker that panics.
    struct Panicking;

    impl Wake for Panicking {
        fn wake(self: Arc<Self>) {
            panic!("this waker panics on purpose");
        }
    }

    #[test]
    fn p13_a_panicking_waker_does_not_fail_a_redirected_request() {
        let seed = "redis://127.0.0.1/".into_connection_info().unwrap();
        let options = ConnectOptions::for_tests(Duration::from_secs(1), Resolver::default());
        let cluster = Cluster::new(vec![seed], Arc::new(NoopListener), options);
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
            &cluster
                .owner_of("a")
                .expect("the key's slot should have an owner after the redirection")
        ));
        let polled = change.poll(&mut Context::from_waker(Waker::noop()));
        assert!(polled.is_ready());
    }
}
