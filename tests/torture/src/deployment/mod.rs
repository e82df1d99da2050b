//! Deployments that elect their own masters: Sentinel and Cluster. The workers connect without
//! proxies, using the addresses that the servers announce.

mod cluster;
mod sentinels;
mod steps;
mod view;

use std::time::Duration;

use testkit::{Cluster, ClusterOptions, Launch, SentinelOptions, Sentinels, Server};

use crate::deployment::steps::Error;
use crate::engine::Engine;
use crate::faults::{Class, Fault};
use crate::history::key;
use crate::observer::Observer;
use crate::plan::Plan;
use crate::primitive::{Keys, TTLS};
use crate::protection::REPLICAS;

pub use steps::Side;

/// How long a master may be unresponsive before it is replaced. The safe timeout is longer than any
/// safe fault lasts on a busy machine. The unsafe one, for runs whose faults wait for a failover,
/// is about one TTL.
const SAFE_FAILURE_TIMEOUT: Duration = Duration::from_secs(3);
const UNSAFE_FAILURE_TIMEOUT: Duration = Duration::from_secs(1);
/// After a failed election, sentinels wait for twice this long.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(4);

pub enum Deployment {
    Sentinels(Sentinels),
    Cluster(Cluster),
}

impl Deployment {
    /// Starts the plan's deployment. Returns `None` if the plan uses independent servers.
    pub fn start(plan: &Plan, launch: &Launch) -> Option<Self> {
        let failure_timeout = if plan.loses_keys() {
            UNSAFE_FAILURE_TIMEOUT
        } else {
            SAFE_FAILURE_TIMEOUT
        };
        match plan.engine {
            Engine::Server | Engine::Quorum => None,
            Engine::Sentinel => Some(Self::Sentinels(Sentinels::with(&SentinelOptions {
                down_after: failure_timeout,
                failover_timeout: FAILOVER_TIMEOUT,
                replicas: REPLICAS.into(),
                launch: launch.clone(),
                ..SentinelOptions::default()
            }))),
            Engine::Cluster => {
                let cluster = Cluster::with(&ClusterOptions {
                    node_timeout: failure_timeout,
                    full_coverage: false,
                    replicas: REPLICAS,
                    launch: launch.clone(),
                    ..ClusterOptions::default()
                });
                let on = |master| (0..TTLS.len()).any(|n| cluster.master_of(&key(n)) == master);
                assert!(
                    (0..3).all(on),
                    "each master should own at least one of the lock keys"
                );
                Some(Self::Cluster(cluster))
            }
        }
    }

    /// Returns the ports that the workers are given.
    pub fn ports(&self) -> Vec<u16> {
        let servers = match self {
            Self::Sentinels(sentinels) => &sentinels.sentinels,
            Self::Cluster(cluster) => &cluster.nodes,
        };
        servers.iter().map(Server::announced_port).collect()
    }

    /// Returns the masters and their replicas.
    pub fn servers(&self) -> &[Server] {
        match self {
            Self::Sentinels(sentinels) => &sentinels.servers,
            Self::Cluster(cluster) => &cluster.nodes,
        }
    }

    /// Starts observers that watch each key on its current master.
    pub fn observers(&self, keys: &Keys) -> Vec<Observer> {
        match self {
            Self::Sentinels(_) => {
                let master = sentinels::follow_master(self.ports());
                vec![Observer::of_server(master, *keys)]
            }
            Self::Cluster(_) => {
                let view = |index| view::Slot::new(index, keys[index], self.ports());
                (0..TTLS.len())
                    .map(|index| Observer::start(view(index)))
                    .collect()
            }
        }
    }

    /// Returns the servers that are currently masters.
    pub fn masters(&self) -> Vec<&Server> {
        match self {
            Self::Sentinels(sentinels) => vec![&sentinels.servers[sentinels.master()]],
            Self::Cluster(cluster) => {
                let nodes = (0..cluster.nodes.len()).filter(|&n| !cluster.slots_of(n).is_empty());
                nodes.map(|node| &cluster.nodes[node]).collect()
            }
        }
    }

    /// Waits until all servers are running and know about each other.
    pub async fn settled(&self) {
        match self {
            Self::Sentinels(sentinels) => sentinels.settled().await,
            Self::Cluster(cluster) => cluster.settled().await,
        }
    }

    /// Injects a fault, and waits until the servers have recovered.
    pub async fn inject(
        &mut self,
        fault: Fault,
        length: Duration,
        side: &Side<'_>,
        random: &mut fastrand::Rng,
    ) -> Result<(), Error> {
        let before = self.master_ports();
        match self {
            _ if fault == Fault::ClientKill => {
                for kind in ["normal", "pubsub"] {
                    self.send_to_masters(&["CLIENT", "KILL", "TYPE", kind, "SKIPME", "yes"])?;
                }
            }
            _ if fault == Fault::ScriptFlush => self.send_to_masters(&["SCRIPT", "FLUSH"])?,
            Self::Sentinels(sentinels) => {
                sentinels::inject(sentinels, fault, length, side, random).await?
            }
            Self::Cluster(cluster) => cluster::inject(cluster, fault, length, side, random).await?,
        }
        self.settled().await;
        let is_meant = fault.class() == Class::Unsafe || fault == Fault::ClusterFailover;
        if !is_meant && self.master_ports() != before {
            let name = fault.name();
            return Err(format!(
                "the fault {name} caused an unintended failover, because the machine is too slow; \
                 run the test again on an idle machine"
            )
            .into());
        }
        Ok(())
    }

    fn master_ports(&self) -> Vec<u16> {
        self.masters().iter().map(|server| server.port).collect()
    }

    fn send_to_masters(&self, words: &[&str]) -> redis::RedisResult<()> {
        self.masters()
            .iter()
            .try_for_each(|server| server.query::<redis::Value>(words).map(drop))
    }
}
