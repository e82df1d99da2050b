//! A master with replicas, and nobody who appoints another.

use crate::launch::Launch;
use crate::replication::replicated;
use crate::server::Server;
use crate::wait::eventually_blocking;

/// A master with replicas. All of them end with the value.
#[derive(Debug)]
#[non_exhaustive]
pub struct Replicated {
    /// The master and the replicas, the first master first.
    pub servers: Vec<Server>,
}

impl Replicated {
    /// Starts a master and so many replicas, and waits until they confirm its writes.
    pub fn start(replicas: usize) -> Self {
        Self::with(replicas, Launch::default())
    }

    /// The same, with further arguments or in a [`Network`](crate::Network).
    pub fn with(replicas: usize, launch: Launch) -> Self {
        let launch = launch.and(&["--repl-diskless-sync-delay", "0"]);
        let servers = Launch::start_all(vec![launch; replicas + 1]);
        let (master, replicas) = servers.split_first().expect("a master");
        for replica in replicas {
            replica.replicate(master);
        }
        // A replica that has copied its master gets further writes up to a second later.
        let mut client = master.client();
        eventually_blocking("the replicas confirm a write", || {
            let mut write = redis::pipe();
            write.set("testkit", "").ignore().del("testkit").ignore();
            write.cmd("WAIT").arg(replicas.len()).arg(100);
            let (confirmed,): (usize,) = write.query(&mut client).expect("a master");
            confirmed == replicas.len()
        });
        Self { servers }
    }

    /// Waits until the other running servers have all that this master has written by now.
    pub async fn replicated(&self, master: usize) {
        let master = &self.servers[master];
        let others = self.servers.iter().filter(|one| one.port != master.port);
        let running: Vec<_> = others.filter(|one| one.is_running()).collect();
        replicated(master, &running).await;
    }
}
