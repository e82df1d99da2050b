//! A single server with replicas, behind an address that always points to the current master, as in
//! a managed service.

use std::io;
use std::time::Duration;

use testkit::{Launch, eventually};
use tokio::sync::MutexGuard;
use tokio::time::sleep;

use crate::primitive::LONGEST_TTL;
use crate::protection::REPLICAS;
use crate::server::Server;
use crate::target::{HEAD_START, Outcome, Scope, Target};

/// The longest time, in milliseconds, that a master keeps running while its replicas receive
/// nothing.
const MAX_LAG: u64 = 300;

/// The replicas of a single server.
pub struct Replicas {
    servers: Vec<Server>,
}

impl Replicas {
    /// Starts replicas for a master, and waits until they are in sync.
    pub async fn start(master: &Server, launch: &Launch) -> io::Result<Self> {
        let servers = (0..REPLICAS).map(|_| Server::start(launch.clone()));
        let servers = servers.collect::<io::Result<_>>()?;
        let replicas = Self { servers };
        replicas.follow(master).await;
        Ok(replicas)
    }

    /// Points all replicas at `master`, and waits until they reach its current offset.
    async fn follow(&self, master: &Server) {
        for replica in &self.servers {
            replica.replicate(master);
        }
        let written = master.offset();
        let has_all = |replica: &Server| replica.is_replicating() && replica.offset() >= written;
        eventually("the replicas have caught up with the master", || {
            self.servers.iter().all(has_all)
        })
        .await;
    }

    /// Promotes the most up-to-date replica, which has every write that any replica confirmed.
    fn promote(&mut self) -> Server {
        self.servers.sort_by_cached_key(|replica| replica.offset());
        let master = self
            .servers
            .pop()
            .expect("the master should have a replica");
        master.promote();
        for replica in &self.servers {
            replica.replicate(&master);
        }
        master
    }
}

impl Target {
    /// Silently partitions the master together with some workers, which it keeps serving. The other
    /// workers are redirected to a promoted replica.
    pub async fn partition(&self, scope: &Scope, random: &mut fastrand::Rng) -> Outcome {
        let (mut master, mut replicas) = self.master_and_replicas().await?;
        self.cut_off_replicas(&master, scope, random).await;
        let old = std::mem::replace(&mut *master, replicas.promote());
        self.lead_others_to(&master, &old, scope);
        // Wait until the leases known to the replica have expired, and then some more.
        sleep(LONGEST_TTL + scope.length).await;
        self.rejoin(old, &master, &mut replicas).await;
        Ok(())
    }

    /// Kills the master while it has unreplicated writes. Some workers are cut off and do not
    /// notice.
    pub async fn kill_master(&self, scope: &Scope, random: &mut fastrand::Rng) -> Outcome {
        let (mut master, mut replicas) = self.master_and_replicas().await?;
        self.cut_off_replicas(&master, scope, random).await;
        let links = self.isolate_holders(&scope.lanes).await;
        master.kill();
        let mut old = std::mem::replace(&mut *master, replicas.promote());
        self.lead_others_to(&master, &old, scope);
        sleep(scope.length).await;
        old.restart()?;
        self.restore_links(&links);
        self.rejoin(old, &master, &mut replicas).await;
        Ok(())
    }

    /// Waits until the replicas, if any, are in sync with the current master.
    pub async fn restore_replicas(&self) {
        if let Ok((master, replicas)) = self.master_and_replicas().await {
            replicas.follow(&master).await;
        }
    }

    async fn master_and_replicas(
        &self,
    ) -> Result<(MutexGuard<'_, Server>, MutexGuard<'_, Replicas>), &'static str> {
        let replicas = self
            .replicas
            .as_ref()
            .ok_or("this fault needs replicas, but the server has none")?;
        Ok((self.nodes[0].server.lock().await, replicas.lock().await))
    }

    /// Cuts off the replicas. The workers in `scope` keep holding locks that they acquired either
    /// before or after the cut.
    async fn cut_off_replicas(&self, master: &Server, scope: &Scope, random: &mut fastrand::Rng) {
        if random.bool() {
            self.workers.linger(&scope.lanes);
            sleep(HEAD_START).await;
        }
        // The workers' links bypass the network.
        self.network.partition(&[master], &[]);
        sleep(Duration::from_millis(random.u64(..MAX_LAG))).await;
        self.workers.linger(&scope.lanes);
    }

    /// Redirects all workers to the new master, except those in `scope`.
    fn lead_others_to(&self, master: &Server, old: &Server, scope: &Scope) {
        let links = &self.nodes[0].links;
        links.redirect_to(master.port);
        for lane in 0..self.workers.count() {
            if scope.lanes.contains(&lane) {
                links.lane(lane).redirect_to(old.port);
            } else {
                links.lane(lane).cut();
            }
        }
    }

    /// Turns the old master into a replica. Its workers have to notice that by themselves.
    async fn rejoin(&self, old: Server, master: &Server, replicas: &mut Replicas) {
        self.network.heal();
        self.nodes[0].links.redirect_to(master.port);
        replicas.servers.push(old);
        replicas.follow(master).await;
    }
}
