//! Tests of the `Network` fixture, which simulates partitions between real servers.

use std::time::Duration;

use redis::{Commands, Connection};
use testkit::{
    Cluster, ClusterOptions, DEADLINE, Launch, Network, Replicated, SentinelOptions, Sentinels,
    Server, eventually, slot_of,
};

/// How long to watch a link that is expected to stay silent.
const SILENCE: Duration = Duration::from_millis(200);

fn connect(network: &Network, server: &Server, client: &str) -> Connection {
    let client = redis::Client::open(network.url(server, client)).unwrap();
    let connection = client.get_connection_with_timeout(DEADLINE).unwrap();
    connection.set_read_timeout(Some(DEADLINE)).unwrap();
    connection
}

/// Returns whether a new connection hangs, neither getting a reply nor being closed.
fn hangs(network: &Network, server: &Server, client: &str) -> bool {
    let client = redis::Client::open(network.url(server, client)).unwrap();
    let connection = client.get_connection_with_timeout(SILENCE);
    connection.is_err_and(|error| error.is_timeout())
}

fn replication(server: &Server, name: &str) -> String {
    server.info(&["INFO", "replication"], name).unwrap()
}

#[tokio::test]
async fn a_partition_silently_blocks_traffic_until_it_heals() {
    let network = Network::new();
    let set = Replicated::with(2, Launch::default().network(&network));
    let [master, near, far] = &set.servers[..] else {
        panic!("the set should have three servers");
    };
    let mut inside = connect(&network, master, "inside");
    let mut outside = connect(&network, master, "outside");
    network.partition(&[master, near], &["inside"]);

    let set_late = redis::cmd("SET").arg("late").arg(1).get_packed_command();
    outside.send_packed_command(&set_late).unwrap();
    let () = inside.set("key", 1).unwrap();
    eventually("the replica on the master's side has the key", || {
        near.exists("key")
    })
    .await;
    assert!(hangs(&network, master, "outside"));
    assert!(hangs(&network, far, "inside"));
    connect(&network, master, "inside");
    connect(&network, far, "outside");
    assert!(!far.exists("key") && !master.exists("late"));
    assert_eq!(replication(master, "connected_slaves"), "2");
    assert_eq!(replication(far, "master_link_status"), "up");

    network.heal();
    assert_eq!(outside.recv_response().unwrap(), redis::Value::Okay);
    set.replicated(0).await;
    assert!(far.exists("key") && far.exists("late"));
}

#[tokio::test]
async fn a_crash_is_not_noticed_across_a_partition() {
    let network = Network::new();
    let mut set = Replicated::with(1, Launch::default().network(&network));
    network.partition(&[&set.servers[1]], &[]);
    set.servers[1].kill();
    assert!(hangs(&network, &set.servers[1], "outside"));
    let replicas = || replication(&set.servers[0], "connected_slaves");
    assert_eq!(replicas(), "1");
    network.heal();
    eventually("the master notices that its replica is gone", || {
        replicas() == "0"
    })
    .await;
}

#[tokio::test]
async fn sentinels_replace_a_partitioned_master_that_keeps_serving_its_side() {
    let network = Network::new();
    let set = Sentinels::with(&SentinelOptions {
        launch: Launch::default().network(&network),
        ..SentinelOptions::default()
    });
    let old = &set.servers[0];
    network.partition(&[old], &["inside"]);
    let new = &set.servers[set.switched(0).await.master];
    let () = connect(&network, old, "inside").set("old", 1).unwrap();
    let () = connect(&network, new, "outside").set("new", 1).unwrap();
    assert!(hangs(&network, &set.sentinels[0], "inside"));

    network.heal();
    set.settled().await;
    assert!(old.exists("new") && !old.exists("old"));
}

#[tokio::test]
async fn a_cluster_replaces_a_partitioned_master_without_its_knowledge() {
    let network = Network::new();
    let cluster = Cluster::with(&ClusterOptions {
        launch: Launch::default().network(&network),
        ..ClusterOptions::default()
    });
    let (key, old) = (cluster.key_at(0), &cluster.nodes[0]);
    network.partition(&[old], &["inside"]);
    let new = cluster.switched(slot_of(&key), 0).await.master;
    let mut outside = connect(&network, &cluster.nodes[new], "outside");
    let () = outside.set(&key, 1).unwrap();
    assert!(hangs(&network, &cluster.nodes[new], "inside"));
    assert_eq!(replication(old, "role"), "master");

    network.heal();
    cluster.settled().await;
    assert_eq!(cluster.replicas_of(new), [0]);
}
