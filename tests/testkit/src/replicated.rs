//! A master with replicas, without automatic failover.

use crate::launch::Launch;
use crate::replication::replicated;
use crate::server::Server;
use crate::wait::eventually_blocking;

/// A master with replicas. All of them are killed on drop.
#[derive(Debug)]
#[non_exhaustive]
pub struct Replicated {
    /// The initial master, followed by the replicas.
    pub servers: Vec<Server>,
}

impl Replicated {
    /// Starts a master and the given number of replicas, and waits until they acknowledge its
    /// writes.
    pub fn start(replicas: usize) -> Self {
        Self::with(replicas, Launch::default())
    }

    /// Like [`Self::start`], but with additional arguments or in a [`Network`](crate::Network).
    pub fn with(replicas: usize, launch: Launch) -> Self {
        let launch = launch.and(&["--repl-diskless-sync-delay", "0"]);
        let servers = Launch::start_all(vec![launch; replicas + 1]);
        let (master, replicas) = servers
            .split_first()
            .expect("there should be at least one server");
        for replica in replicas {
            replica.replicate(master);
        }
        // After the initial sync, it can take up to a second before a replica receives further
        // writes.
        let mut client = master.client();
        eventually_blocking("the replicas confirm a write", || {
            let mut write = redis::pipe();
            write.set("testkit", "").ignore().del("testkit").ignore();
            write.cmd("WAIT").arg(replicas.len()).arg(100);
            let (confirmed,): (usize,) = write
                .query(&mut client)
                .expect("the master should accept the write and WAIT");
            confirmed == replicas.len()
        });
        Self { servers }
    }

    /// Waits until the other running servers have everything that `master` has written so far.
    pub async fn replicated(&self, master: usize) {
        let master = &self.servers[master];
        let others = self.servers.iter().filter(|one| one.port != master.port);
        let running: Vec<_> = others.filter(|one| one.is_running()).collect();
        replicated(master, &running).await;
    }
}
