//! Replication helpers that are shared by the Sentinel and cluster fixtures.

use std::time::Instant;

use redis::Value;

use crate::server::Server;
use crate::wait::{eventually, eventually_blocking};

/// A completed failover, in which another server became the master.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Switch {
    /// The index of the new master.
    pub master: usize,
    /// When the switch was first observed. It was not yet visible at the previous poll.
    pub at: Instant,
}

impl Server {
    /// Makes this server a replica of `master`.
    pub fn replicate(&self, master: &Self) {
        let port = master.announced_port().to_string();
        self.command(&["REPLICAOF", "127.0.0.1", &port])
    }

    /// Promotes a replica to master. The old master also remains a master.
    pub fn promote(&self) {
        self.command(&["REPLICAOF", "NO", "ONE"])
    }

    /// Waits until a replica confirms writes, and this master reports it as online. The master must own
    /// `key`.
    pub fn until_confirming(&self, key: &str) {
        let mut client = self.client();
        // The first `WAIT` can succeed before the replica has received anything.
        for _ in 0..2 {
            eventually_blocking("a replica confirms a write", || {
                let mut write = redis::pipe();
                write.set(key, 1).ignore().cmd("WAIT").arg(1).arg(100);
                matches!(write.query::<(u32,)>(&mut client), Ok((1..,)))
            });
        }
    }

    /// Returns whether the server reports that it is a master.
    pub fn is_master(&self) -> bool {
        self.role().first().is_some_and(|role| role == "master")
    }

    /// Returns whether the server is a replica that is connected to its master.
    pub fn is_replicating(&self) -> bool {
        self.master_port().is_some()
    }

    /// Returns the port of the master that the server is connected to.
    pub(crate) fn master_port(&self) -> Option<u16> {
        match &self.role()[..] {
            [_, _, port, state, ..] if state == "connected" => port.parse().ok(),
            _ => None,
        }
    }

    /// Returns the reply to `ROLE`. Elements that are not strings or numbers are left empty.
    fn role(&self) -> Vec<String> {
        let answer: Vec<Value> = self.query(&["ROLE"]).unwrap_or_default();
        let word = |value| redis::from_redis_value(value).unwrap_or_default();
        answer.into_iter().map(word).collect()
    }

    /// Returns the replication offset: how much the server has written, or received from its
    /// master.
    pub fn offset(&self) -> Option<u64> {
        let offset = self.info(&["INFO", "replication"], "master_repl_offset")?;
        offset.parse().ok()
    }
}

/// Waits until the replicas have everything that the master has written so far.
pub(crate) async fn replicated(master: &Server, replicas: &[&Server]) {
    let written = master
        .offset()
        .expect("the master should report its replication offset");
    eventually("the replicas have caught up with the master", || {
        let mut replicas = replicas.iter();
        replicas.all(|replica| replica.is_replicating() && replica.offset() >= Some(written))
    })
    .await;
}
