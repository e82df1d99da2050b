//! Starts the servers of a case, and the links between them and their clients.

use std::io;

use anyhow::Result;
use testkit::{Cluster, ClusterOptions, Launch, MASTER, Replicated, Server, eventually_blocking};

use crate::link::Link;
use crate::measure::Case;

/// Everything is stopped on drop.
pub struct Deployment {
    /// The servers that clients use. Only their requests and CPU time are counted.
    pub masters: Vec<Server>,
    /// The URL of each master, which leads through its link if it has one.
    pub urls: Vec<String>,
    /// A sentinel that directs clients to `urls[0]`, if that is a single server with a replica.
    pub sentinel: Option<Server>,
    _replicas: Vec<Server>,
    _links: Vec<Link>,
}

impl Deployment {
    pub fn start(case: &Case) -> Result<Self> {
        let mut masters = start_servers(case)?;
        let replicas = masters.split_off(case.servers);
        let links = match case.delay {
            None => Vec::new(),
            Some(delay) => masters
                .iter()
                .map(|master| Link::in_front_of(master.port, delay))
                .collect::<io::Result<_>>()?,
        };
        if case.is_cluster {
            announce(&masters, &links)?;
        }
        let ports: Vec<_> = match case.delay {
            None => masters.iter().map(|master| master.port).collect(),
            Some(_) => links.iter().map(Link::port).collect(),
        };
        for ((master, replica), port) in masters.iter().zip(&replicas).zip(&ports) {
            // A cluster's replica follows the port that its master announces.
            if !case.is_cluster {
                replica.query::<()>(&["REPLICAOF", "127.0.0.1", &port.to_string()])?;
            }
            wait_for_replication(master, replica, *port);
        }
        let sentinel = (case.has_replica && !case.is_cluster)
            .then(|| start_sentinel(ports[0]))
            .transpose()?;
        let urls = match case.delay {
            None => masters.iter().map(Server::url).collect(),
            Some(_) => links.iter().map(Link::url).collect(),
        };
        Ok(Self {
            masters,
            urls,
            sentinel,
            _replicas: replicas,
            _links: links,
        })
    }
}

/// Returns the masters, followed by their replicas in the same order.
fn start_servers(case: &Case) -> Result<Vec<Server>> {
    let launch = Launch::with(case.server_arguments);
    Ok(if case.is_cluster {
        let options = ClusterOptions {
            masters: u16::try_from(case.servers)?,
            replicas: case.has_replica.into(),
            launch,
            ..ClusterOptions::default()
        };
        Cluster::with(&options).nodes
    } else if case.has_replica {
        Replicated::with(1, launch).servers
    } else {
        (0..case.servers)
            .map(|_| launch.clone().start())
            .collect::<io::Result<_>>()?
    })
}

/// Makes a cluster's masters announce the ports of their links, which clients would otherwise bypass.
fn announce(masters: &[Server], links: &[Link]) -> Result<()> {
    for (master, link) in masters.iter().zip(links) {
        let port = link.port().to_string();
        master.query::<()>(&["CONFIG", "SET", "cluster-announce-port", &port])?;
    }
    for link in links {
        let address = format!(":{}@", link.port());
        eventually_blocking("every master knows the port of the link", || {
            let mut views = masters
                .iter()
                .map(|master| master.command::<String>(&["CLUSTER", "NODES"]));
            views.all(|nodes| nodes.contains(&address))
        });
    }
    Ok(())
}

/// Waits until the replica confirms a write that it has received through `port`. That can take a
/// second after its initial sync, and until then redlease continues without it.
fn wait_for_replication(master: &Server, replica: &Server, port: u16) {
    let mut client = master.client();
    let mut write = redis::pipe();
    // The server is still empty, and a write without a key works on any master of a cluster.
    write.cmd("FLUSHALL").ignore().cmd("WAIT").arg(1).arg(100);
    eventually_blocking("the replica confirms a write", || {
        replica.info(&["INFO", "replication"], "master_port") == Some(port.to_string())
            && replica.is_replicating()
            && write
                .query(&mut client)
                .is_ok_and(|(count,): (u8,)| count == 1)
    });
}

fn start_sentinel(master_port: u16) -> io::Result<Server> {
    // A lone sentinel cannot reach a quorum of 2, so it never starts a failover under load.
    let configuration = format!("sentinel monitor {MASTER} 127.0.0.1 {master_port} 2\n");
    Launch::with(&["--sentinel"])
        .configuration(configuration)
        .start()
}
