//! The target of the faults, and their schedule: which fault hits what, when, and for how long. The
//! schedule is seeded and recorded.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use testkit::{Launch, Mode, Network, Proxy};
use tokio::sync::MutexGuard;

use crate::deployment::{Deployment, Side};
use crate::engine::Engine;
use crate::failover::Replicas;
use crate::faults::{Class, Fault, Kind};
use crate::history::{Disturbance, History, Record, now};
use crate::links::Links;
use crate::protection::Protection;
use crate::server::Server;
use crate::slow_replies::outlast_leases;
use crate::workers::Workers;

/// How long it takes for workers to hold some locks after they are told to keep them.
pub const HEAD_START: Duration = Duration::from_millis(100);
/// The pause after a failover, so that the locks are in use again when the next one happens.
const PAUSE_AFTER_FAILOVER: Duration = Duration::from_secs(1);
/// How long to wait for a leader after a fault. This is longer than the checker allows.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(6);

/// A server and the links to it.
pub struct Node {
    pub server: tokio::sync::Mutex<Server>,
    pub links: Links,
}

pub struct Target {
    pub engine: Engine,
    /// Independent servers.
    pub nodes: Vec<Node>,
    /// The single server's replicas, if it has any.
    pub replicas: Option<tokio::sync::Mutex<Replicas>>,
    /// The Sentinel or Cluster deployment, if the run uses one.
    pub deployment: Option<tokio::sync::Mutex<Deployment>>,
    /// How to start a server, including its network if a fault needs one.
    pub launch: Launch,
    pub network: Network,
    pub protection: Protection,
    pub workers: Arc<Workers>,
    pub history: Arc<History>,
    pub outages: Mutex<Vec<Outage>>,
}

/// The effect of a fault on the quorum.
#[derive(Clone, Copy, Debug)]
pub struct Outage {
    pub from: u64,
    pub until: u64,
    /// Whether every worker could still reach a majority of working servers.
    pub spares_a_majority: bool,
}

/// What a fault affects. This is chosen at random before the fault starts.
pub struct Scope {
    pub lanes: Vec<usize>,
    /// Servers, in ascending order.
    pub nodes: Vec<usize>,
    /// Links, as pairs of lane and server.
    pub links: Vec<(usize, usize)>,
    pub length: Duration,
}

pub type Outcome = Result<(), Box<dyn std::error::Error + Send + Sync>>;

impl Target {
    /// Injects randomly chosen faults, one at a time, until `until`.
    pub async fn disturb(&self, faults: &[Fault], seed: u64, until: u64) -> Outcome {
        let mut random = fastrand::Rng::with_seed(seed);
        let pause = |random: &mut fastrand::Rng| Duration::from_millis(random.u64(150..700));
        tokio::time::sleep(pause(&mut random)).await;
        while !faults.is_empty() && now() < until {
            let fault = faults[random.usize(..faults.len())];
            // Fork the generator, so that one fault's random choices do not affect the next fault.
            let forked = random.fork();
            if fault == Fault::SlowReplies {
                self.with_slow_replies(forked, outlast_leases()).await?;
            } else if faults.contains(&Fault::SlowReplies) {
                let other = self.run_fault(fault, forked, until);
                self.with_slow_replies(random.fork(), other).await?;
            } else {
                self.run_fault(fault, forked, until).await?;
            }
            let rest = if fault.is_failover() {
                PAUSE_AFTER_FAILOVER
            } else {
                Duration::ZERO
            };
            tokio::join!(
                tokio::time::sleep(rest + pause(&mut random)),
                self.wait_for_leader()
            );
        }
        Ok(())
    }

    /// Waits until there is a leader. Otherwise, the next fault would excuse a failure to elect one
    /// after this fault.
    async fn wait_for_leader(&self) {
        let since = now();
        let is_led = |record: &mut Record| record.terms.iter().any(|term| term.until > since);
        while !self.history.with(is_led) && Duration::from_nanos(now() - since) < ELECTION_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn run_fault(&self, fault: Fault, mut random: fastrand::Rng, until: u64) -> Outcome {
        let scope = self.scope(fault, &mut random);
        let deployment = self.deployment_for(fault).await;
        let from = now();
        if from > until {
            return Ok(());
        }
        match deployment {
            Some(mut deployment) => {
                self.inject_into_deployment(&mut deployment, fault, &scope, random)
                    .await?
            }
            None => self.inject(fault, &scope, &mut random).await?,
        }
        // The fault counts as active until the server is allowed to grant locks again.
        let grace = self.protection.grace_after(fault, self.engine);
        if !grace.is_zero() {
            tokio::time::sleep(grace).await;
        }
        self.record(fault, &scope, from);
        Ok(())
    }

    /// Records a fault that began at `from` and has just ended.
    pub fn record(&self, fault: Fault, scope: &Scope, from: u64) {
        let until = now();
        if let Ok(mut outages) = self.outages.lock() {
            outages.push(Outage {
                from,
                until,
                spares_a_majority: self.spares_a_majority(fault, scope),
            });
        }
        self.history.with(|record| {
            let whom: Vec<Option<usize>> = match fault.kind() {
                Kind::Links | Kind::Workers => scope.lanes.iter().copied().map(Some).collect(),
                _ => vec![None],
            };
            for lane in whom {
                record.disturbances.push(Disturbance {
                    name: fault.name(),
                    from,
                    until,
                    lane,
                });
            }
        });
    }

    /// If the fault targets the deployment, locks it to exclude other faults.
    async fn deployment_for(&self, fault: Fault) -> Option<MutexGuard<'_, Deployment>> {
        match (&self.deployment, fault.kind()) {
            (_, Kind::Workers) | (None, _) => None,
            (Some(deployment), _) => Some(deployment.lock().await),
        }
    }

    async fn inject_into_deployment(
        &self,
        deployment: &mut Deployment,
        fault: Fault,
        scope: &Scope,
        mut random: fastrand::Rng,
    ) -> Outcome {
        if fault.class() == Class::Unsafe {
            self.workers.linger(&scope.lanes);
        }
        let side = Side {
            network: &self.network,
            workers: &self.workers,
            lanes: &scope.lanes,
        };
        deployment
            .inject(fault, scope.length, &side, &mut random)
            .await
    }

    pub fn scope(&self, fault: Fault, random: &mut fastrand::Rng) -> Scope {
        // Lengths range from a fraction of a TTL to several TTLs.
        let length = Duration::from_millis(match random.u32(..3) {
            0 => random.u64(50..300),
            1 => random.u64(300..900),
            _ => random.u64(900..2000),
        });
        let mut lanes: Vec<usize> = (0..self.workers.count()).collect();
        random.shuffle(&mut lanes);
        lanes.truncate(random.usize(1..=self.workers.count() * 3 / 4));
        let minority = self.minority();
        let is_small = random.u32(..6) < if fault.class() == Class::Safe { 4 } else { 2 };
        let hit = match self.nodes.len() {
            few @ (0 | 1) => few,
            // Promoting a stale replica is harmless if a majority still has the key.
            all if fault == Fault::Promote => random.usize(minority + 1..=all),
            _ if fault == Fault::Lag => 1,
            _ if is_small => random.usize(1..=minority),
            all => random.usize(minority + 1..=all),
        };
        let nodes = self.random_nodes(hit, random);
        // Half of the time, a worker loses all servers. Otherwise, it only loses some.
        let lost = match self.nodes.len() {
            count if fault == Fault::SlowReplies => count,
            count if count > 1 && (fault == Fault::CutLinks || random.bool()) => {
                random.usize(1..count)
            }
            count => count,
        };
        Scope {
            links: self.links(&lanes, lost, random),
            lanes,
            nodes,
            length,
        }
    }

    /// Picks the links from each of `lanes` to `lost` random servers.
    pub fn links(
        &self,
        lanes: &[usize],
        lost: usize,
        random: &mut fastrand::Rng,
    ) -> Vec<(usize, usize)> {
        let mut links = Vec::new();
        for &lane in lanes {
            links.extend(
                self.random_nodes(lost, random)
                    .into_iter()
                    .map(|node| (lane, node)),
            );
        }
        links
    }

    fn random_nodes(&self, count: usize, random: &mut fastrand::Rng) -> Vec<usize> {
        let mut nodes: Vec<usize> = (0..self.nodes.len()).collect();
        random.shuffle(&mut nodes);
        nodes.truncate(count);
        nodes.sort_unstable();
        nodes
    }

    /// Returns how many servers can fail while leaving a majority.
    pub fn minority(&self) -> usize {
        self.nodes.len().saturating_sub(1) / 2
    }

    fn spares_a_majority(&self, fault: Fault, scope: &Scope) -> bool {
        let lost = |lane| scope.links.iter().filter(move |(l, _)| *l == lane).count();
        match fault.kind() {
            _ if fault == Fault::SlowReplies => false,
            Kind::Servers => scope.nodes.len() <= self.minority(),
            Kind::Links => scope
                .lanes
                .iter()
                .all(|&lane| lost(lane) <= self.minority()),
            _ => false,
        }
    }

    /// Collects the keys that `find` returns for each independent server or current master.
    pub async fn keys_on_masters(
        &self,
        find: impl Fn(&testkit::Server) -> redis::RedisResult<Vec<String>> + Send + Sync,
    ) -> redis::RedisResult<Vec<String>> {
        let mut keys = Vec::new();
        for node in &self.nodes {
            keys.extend(find(&*node.server.lock().await)?);
        }
        if let Some(deployment) = &self.deployment {
            for master in deployment.lock().await.masters() {
                keys.extend(find(master)?);
            }
        }
        Ok(keys)
    }

    /// Calls `change` on the proxy of each link.
    pub fn change(&self, links: &[(usize, usize)], change: impl Fn(&Proxy)) {
        for &(lane, node) in links {
            change(self.nodes[node].links.lane(lane));
        }
    }

    pub fn set(&self, links: &[(usize, usize)], requests: Mode, replies: Mode) {
        self.change(links, |proxy| proxy.set(requests, replies));
    }

    pub fn restore_links(&self, links: &[(usize, usize)]) {
        self.change(links, Proxy::pass);
    }
}
