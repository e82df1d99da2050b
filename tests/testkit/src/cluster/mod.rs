//! A Redis Cluster.

mod migration;
mod quick_start;
mod view;

use std::collections::HashSet;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use crate::kvrocks;
use crate::launch::Launch;
use crate::replication::{Switch, replicated};
use crate::server::Server;
use crate::slots::{SLOTS, key_in, slot_of};
use crate::wait::{eventually_blocking, eventually_converged, eventually_converged_fast};

pub use migration::Move;
use view::{NodeLine, NodeSummary, summarize, view};

/// How long a node tries to take over after it is told to. The attempt may fail, and telling the
/// node again starts a new one.
const FAILOVER_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The configuration of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// The number of masters. Defaults to 3.
    pub masters: u16,
    /// The number of replicas per master. Defaults to 1.
    pub replicas: u16,
    /// How long a node must be unresponsive before another node considers it down. Defaults to 2 s.
    pub node_timeout: Duration,
    /// Whether all nodes refuse requests while any slot has no master
    /// (`cluster-require-full-coverage`). Defaults to `true`, as it does in the server.
    pub full_coverage: bool,
    /// Additional arguments, TLS settings and environment variables for all nodes.
    pub launch: Launch,
}

impl ClusterOptions {
    /// Returns the default options, but without replicas.
    pub fn three_masters() -> Self {
        Self {
            replicas: 0,
            ..Self::default()
        }
    }
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            masters: 3,
            replicas: 1,
            node_timeout: Duration::from_secs(2),
            full_coverage: true,
            launch: Launch::default(),
        }
    }
}

/// The nodes of a cluster. All of them are killed on drop.
#[derive(Debug)]
pub struct Cluster {
    /// The nodes, starting with the initial masters.
    pub nodes: Vec<Server>,
    /// The cluster ID of each node.
    ids: Vec<String>,
}

impl Cluster {
    /// Starts 3 masters with one replica each, and waits until they serve all slots.
    pub fn start() -> Self {
        Self::with(&ClusterOptions::default())
    }

    /// Like [`Self::start`], but without replicas.
    pub fn three_masters() -> Self {
        Self::with(&ClusterOptions::three_masters())
    }

    /// Like [`Self::start`], but with the given options.
    pub fn with(options: &ClusterOptions) -> Self {
        if kvrocks::is_selected() {
            return Self::start_kvrocks(options);
        }
        let (nodes, masters) = (start_nodes(options), usize::from(options.masters));
        for (node, slots) in nodes.iter().zip(split_slots(masters)) {
            quick_start::promote(node, slots);
        }
        let cluster = Self::from_started(nodes, masters);
        if options.full_coverage {
            let masters = cluster.nodes[..masters].iter();
            masters.for_each(quick_start::require_full_coverage);
        }
        cluster
    }

    fn start_kvrocks(options: &ClusterOptions) -> Self {
        assert_eq!(
            options.replicas, 0,
            "a Kvrocks cluster must have no replicas, because nothing would promote them"
        );
        let launch = options.launch.clone().and(&["--cluster-enabled", "yes"]);
        let nodes = Launch::start_all(vec![launch; options.masters.into()]);
        let ids = kvrocks::form_cluster(&nodes, split_slots(nodes.len()));
        Self { nodes, ids }
    }

    /// Starts 3 masters with 2 replicas each, all [plain](Launch::plain) and with this
    /// configuration.
    pub fn plain(configuration: &str) -> Self {
        let nodes = Launch::start_all(vec![plain_node(configuration); 9]);
        for (node, slots) in nodes.iter().zip(split_slots(3)) {
            node.own_slots(slots);
        }
        Self::from_started(nodes, 3)
    }

    fn from_started(nodes: Vec<Server>, masters: usize) -> Self {
        let id = |node: &Server| node.command(&["CLUSTER", "MYID"]);
        let ids = nodes.iter().map(id).collect();
        let started = Self { nodes, ids };
        started.bootstrap(masters);
        eventually_blocking("the cluster serves all slots", || started.is_settled());
        started
    }

    /// Adds a [plain](Launch::plain) node and returns its index. The node is a replica of `master`
    /// if that is given, and otherwise a master without slots.
    pub fn add(&mut self, configuration: &str, master: Option<usize>) -> usize {
        let node = plain_node(configuration)
            .start()
            .expect("the new node should start");
        self.ids.push(node.command(&["CLUSTER", "MYID"]));
        self.nodes.push(node);
        let added = self.nodes.len() - 1;
        self.meet(added);
        if let Some(master) = master {
            self.nodes[added].command::<()>(&["CLUSTER", "REPLICATE", &self.ids[master]]);
        }
        added
    }

    /// Restarts a node at another loopback address, like a pod that keeps its volume, and waits
    /// until the other nodes know that address. Adding nodes and migrating slots only work while all
    /// nodes are at 127.0.0.1.
    pub async fn restart_at(&mut self, node: usize, host: Ipv4Addr) {
        self.nodes[node].command::<()>(&["CLUSTER", "SAVECONFIG"]);
        self.nodes[node].restart_at(host);
        let address = format!("{host}:");
        eventually_converged("the other nodes know the new address", || {
            let lines = self.nodes.iter().flat_map(view);
            lines
                .filter(|line| line.id == self.ids[node] && !line.has_flag("myself"))
                .all(|line| line.address.starts_with(&address))
        })
        .await;
    }

    /// Returns the TCP URLs of the nodes.
    pub fn urls(&self) -> Vec<String> {
        self.nodes.iter().map(Server::url).collect()
    }

    /// Returns the index of the master that owns a key's slot.
    pub fn master_of(&self, key: &str) -> usize {
        self.master_of_slot(slot_of(key))
    }

    /// Returns the index of the running node that claims to be the master of a slot, waiting until
    /// there is one. If several nodes claim it, returns the one that was promoted last.
    pub fn master_of_slot(&self, slot: u16) -> usize {
        let mut owner = None;
        eventually_blocking("a node is master of the slot", || {
            owner = self.owner(slot);
            owner.is_some()
        });
        owner.expect("the slot should have a master after the wait")
    }

    /// Returns a unique key in one of a master's slots.
    pub fn key_at(&self, master: usize) -> String {
        let slots = self.slots_of(master);
        key_in(
            *slots
                .first()
                .expect("the master should own at least one slot"),
        )
    }

    /// Returns the slots that a node claims to own as a master.
    pub fn slots_of(&self, node: usize) -> Vec<u16> {
        let line = self.own_line(node).filter(NodeLine::is_master);
        let ranges = line.into_iter().flat_map(|line| line.slots);
        ranges.flatten().collect()
    }

    /// Returns the running nodes that claim to be replicas of `master`.
    pub fn replicas_of(&self, master: usize) -> Vec<usize> {
        let follows = |&node: &usize| {
            let line = self.own_line(node);
            line.is_some_and(|line| line.master == self.ids[master])
        };
        (0..self.nodes.len()).filter(follows).collect()
    }

    /// Waits until the running replicas have everything that `master` has written so far.
    pub async fn replicated(&self, master: usize) {
        let replicas = self.replicas_of(master);
        let replicas: Vec<_> = replicas.iter().map(|&node| &self.nodes[node]).collect();
        replicated(&self.nodes[master], &replicas).await;
    }

    /// Promotes a replica with `CLUSTER FAILOVER`. The old master stays up.
    pub async fn failover(&self, replica: usize) -> Switch {
        let mut requested_at: Option<Instant> = None;
        eventually_converged_fast("the replica takes over", || {
            if requested_at
                .is_none_or(|requested_at| requested_at.elapsed() > FAILOVER_RETRY_INTERVAL)
            {
                let answer = self.nodes[replica].query::<()>(&["CLUSTER", "FAILOVER"]);
                requested_at = answer.ok().map(|()| Instant::now());
            }
            !self.slots_of(replica).is_empty()
        })
        .await;
        Switch {
            master: replica,
            at: Instant::now(),
        }
    }

    /// Waits until a running node other than `from` is the master of a slot and serves it.
    pub async fn switched(&self, slot: u16, from: usize) -> Switch {
        let mut master = from;
        eventually_converged_fast("another node serves the slot", || {
            master = self.owner(slot).unwrap_or(from);
            master != from && self.serves(master)
        })
        .await;
        Switch {
            master,
            at: Instant::now(),
        }
    }

    /// Waits until all running nodes agree on who owns each slot, all slots are served, and every
    /// replica is connected to its master.
    pub async fn settled(&self) {
        eventually_converged("the cluster serves all slots", || self.is_settled()).await;
    }

    /// Like [`Self::master_of_slot`], but does not wait.
    fn owner(&self, slot: u16) -> Option<usize> {
        let own = (0..self.nodes.len()).filter_map(|node| Some((self.own_line(node)?, node)));
        let owners = own.filter(|(line, _)| line.is_master() && line.has(slot));
        let last = owners.max_by_key(|(line, _)| line.epoch);
        last.map(|(_, node)| node)
    }

    /// Returns what a running node reports about itself.
    fn own_line(&self, node: usize) -> Option<NodeLine> {
        let mut lines = view(&self.nodes[node]).into_iter();
        lines.find(|line| line.flags.contains("myself"))
    }

    fn serves(&self, node: usize) -> bool {
        let state = self.nodes[node].info(&["CLUSTER", "INFO"], "cluster_state");
        state.is_some_and(|state| state == "ok")
    }

    /// Returns whether the condition that [`Self::settled`] waits for holds.
    pub fn is_settled(&self) -> bool {
        let numbers = 0..self.nodes.len();
        let running: Vec<_> = numbers
            .filter(|&node| self.nodes[node].is_running())
            .collect();
        let views = running
            .iter()
            .map(|&node| summarize(view(&self.nodes[node])));
        let views: HashSet<_> = views.collect();
        let is_complete = |view: &Vec<NodeSummary>| {
            let slots = view
                .iter()
                .flat_map(|(_, _, slots)| slots.clone())
                .flatten();
            view.len() == running.len() && slots.count() == usize::from(SLOTS)
        };
        let is_healthy = |&node: &usize| {
            let server = &self.nodes[node];
            self.serves(node) && (server.is_master() || server.is_replicating())
        };
        views.len() == 1 && views.iter().all(is_complete) && running.iter().all(is_healthy)
    }

    /// Joins separate nodes into a cluster, faster than redis-cli would. The first `masters` nodes
    /// must already have their slots.
    fn bootstrap(&self, masters: usize) {
        for (number, node) in self.nodes.iter().enumerate() {
            let epoch = (number + 1).to_string();
            node.command::<()>(&["CLUSTER", "SET-CONFIG-EPOCH", &epoch]);
        }
        self.meet(0);
        for (number, replica) in self.nodes[masters..].iter().enumerate() {
            let master = &self.ids[number % masters];
            replica.command::<()>(&["CLUSTER", "REPLICATE", master]);
        }
        // Nodes only learn each other's slots and roles from the next ping, which can take half of
        // the node timeout. Meeting again makes them exchange a ping now.
        for node in &self.nodes {
            for other in self.nodes.iter().filter(|other| other.port != node.port) {
                introduce(node, other);
            }
        }
    }

    /// Introduces the nodes from index `first` onwards to all other nodes.
    fn meet(&self, first: usize) {
        for (number, node) in self.nodes.iter().enumerate().skip(first) {
            for other in &self.nodes[..number] {
                introduce(node, other);
            }
        }
        eventually_blocking("the nodes know each other", || {
            let mut views = self.nodes.iter().map(view);
            views.all(|view| {
                view.len() == self.nodes.len() && view.iter().all(NodeLine::is_connected)
            })
        });
    }
}

/// Divides the slots among the given number of masters.
fn split_slots(masters: usize) -> impl Iterator<Item = RangeInclusive<u16>> {
    let share = usize::from(SLOTS).div_ceil(masters);
    (0..masters).map(move |number| {
        let end = usize::from(SLOTS).min((number + 1) * share);
        let slot = |slot: usize| u16::try_from(slot).expect("a slot number should fit in a u16");
        slot(number * share)..=slot(end - 1)
    })
}

fn introduce(node: &Server, other: &Server) {
    let port = other.announced_port().to_string();
    node.command(&["CLUSTER", "MEET", "127.0.0.1", &port])
}

fn plain_node(configuration: &str) -> Launch {
    Launch::plain(configuration).and(&["--cluster-enabled", "yes"])
}

fn start_nodes(options: &ClusterOptions) -> Vec<Server> {
    let timeout = options.node_timeout.as_millis().to_string();
    let full_coverage = if options.full_coverage { "yes" } else { "no" };
    let launch = options.launch.clone().and(&[
        "--cluster-enabled",
        "yes",
        "--cluster-node-timeout",
        &timeout,
        "--cluster-require-full-coverage",
        full_coverage,
        "--cluster-replica-validity-factor",
        "0",
        "--repl-diskless-sync",
        "yes",
        "--repl-diskless-sync-delay",
        "0",
    ]);
    let count = options.masters * (1 + options.replicas);
    let mut launches = vec![quick_start::future_master(launch.clone()); options.masters.into()];
    launches.resize(count.into(), launch);
    Launch::start_all(launches)
}
