//! What the operator does to each set-up: the recipes of "Planned maintenance" in `docs/deployments.md`.

use std::time::Duration;

use testkit::{Cluster, MASTER, Proxy, Sentinels, Server, left_out};
use tokio::time::sleep;

use crate::day::figures::Cost;
use crate::day::operator::{Operator, until};
use crate::day::setup::{Setup, TTL};
use crate::day::work::{FIRST_SLOTS, SLOTS_EACH};

/// How long a master takes no writes before a failover, in milliseconds: until its replicas have left it.
const WRITE_PAUSE: &str = "5000";
/// Sentinels try to reconnect once a second, so they can take an absence of one second for a failure.
const REPLACED: &str = "restart the master, which is then replaced";

pub async fn one_server(operator: &mut Operator, server: &mut Server, setup: Setup) {
    let cost = match setup {
        Setup::Volatile => Cost::AllLeases,
        _ => Cost::Restart,
    };
    operator.begin("restart the server", cost).await;
    operator.restart(server).await;
}

pub async fn quorum(operator: &mut Operator, servers: &mut [Server]) {
    for server in servers {
        operator.begin("restart a server", Cost::Pause).await;
        operator.restart(server).await;
        // Its grace, which is up to 2 s longer than the TTL.
        sleep(TTL + Duration::from_secs(2)).await;
    }
}

pub async fn sentinel(operator: &mut Operator, set: &mut Sentinels) {
    for number in 0..set.sentinels.len() {
        operator.begin("restart a sentinel", Cost::Pause).await;
        operator.restart(&mut set.sentinels[number]).await;
        until("the sentinel is back", || set.is_settled()).await;
    }
    let first = set.master();
    restart_replicas(operator, set, &set.replicas()).await;
    operator.begin("SENTINEL FAILOVER", Cost::Pause).await;
    fail_over(set, first, &[]).await;
    until("the former master follows", || set.is_settled()).await;
    restart_replicas(operator, set, &[first]).await;
    operator
        .begin("restart the master in place", Cost::Restart)
        .await;
    let master = set.master();
    operator.restart(&mut set.servers[master]).await;
    until("the replicas follow", || set.is_settled()).await;
    if set.master() != master {
        operator.amend(REPLACED, Cost::Restart);
    }

    operator
        .begin("CLIENT PAUSE, SENTINEL FAILOVER", Cost::Pause)
        .await;
    let master = set.master();
    pause_writes(&set.servers[master]);
    fail_over(set, master, &[]).await;
    until("the former master follows", || set.is_settled()).await;

    if !has_coordinated_failover(&set.sentinels[0]) {
        return left_out("SENTINEL FAILOVER COORDINATED needs Valkey 9");
    }
    operator
        .begin("SENTINEL FAILOVER COORDINATED", Cost::Pause)
        .await;
    fail_over(set, set.master(), &["COORDINATED"]).await;
    until("the former master follows", || set.is_settled()).await;
}

/// The address leads new connections to the master that the sentinels name, and leaves the others alone.
pub async fn one_address(operator: &mut Operator, set: &mut Sentinels, address: &Proxy) {
    let first = set.master();
    restart_replicas(operator, set, &set.replicas()).await;
    operator.begin("SENTINEL FAILOVER", Cost::FreshLeases).await;
    let next = fail_over(set, first, &[]).await;
    address.lead_to(set.servers[next].port);
    until("the former master follows", || set.is_settled()).await;
    restart_replicas(operator, set, &[first]).await;
    operator
        .begin("restart the master in place", Cost::Restart)
        .await;
    operator.restart(&mut set.servers[next]).await;
    until("the replicas follow", || {
        address.lead_to(set.servers[set.master()].port);
        set.is_settled()
    })
    .await;
    let (before, next) = (next, set.master());
    if next != before {
        operator.amend(REPLACED, Cost::FreshLeases);
    }

    operator
        .begin("CLIENT PAUSE, SENTINEL FAILOVER, CLIENT KILL", Cost::Pause)
        .await;
    let master = &set.servers[next];
    pause_writes(master);
    address.lead_to(set.servers[fail_over(set, next, &[]).await].port);
    master.command::<i64>(&["CLIENT", "KILL", "TYPE", "normal"]);
    until("the former master follows", || set.is_settled()).await;
}

pub async fn cluster(operator: &mut Operator, cluster: &mut Cluster, configuration: &str) {
    for slot in FIRST_SLOTS {
        let master = cluster.master_of_slot(slot);
        let replicas = cluster.replicas_of(master);
        for &replica in &replicas {
            operator.begin("restart a replica", Cost::Pause).await;
            restart_node(operator, cluster, replica).await;
        }
        operator.begin("CLUSTER FAILOVER", Cost::Pause).await;
        cluster.nodes[replicas[0]].command::<()>(&["CLUSTER", "FAILOVER"]);
        until("the replica takes over", || {
            cluster.master_of_slot(slot) != master
        })
        .await;
        until("the former master follows", || cluster.is_settled()).await;
        operator.begin("restart a replica", Cost::Pause).await;
        restart_node(operator, cluster, master).await;
    }
    operator
        .begin("restart a master in place", Cost::Restart)
        .await;
    restart_node(operator, cluster, cluster.master_of_slot(FIRST_SLOTS[0])).await;

    operator
        .begin("add a master and its replicas", Cost::Pause)
        .await;
    let added = cluster.add(configuration, None);
    cluster.add(configuration, Some(added));
    cluster.add(configuration, Some(added));
    until("the new replicas follow", || cluster.is_settled()).await;
    operator.begin("move slots to it", Cost::Pause).await;
    for slot in FIRST_SLOTS {
        let from = cluster.master_of_slot(slot);
        cluster.reshard(from, added, SLOTS_EACH).await;
        until("all know of the move", || cluster.is_settled()).await;
        assert_eq!(cluster.master_of_slot(slot), added, "the locks have moved");
    }
}

async fn restart_node(operator: &Operator, cluster: &mut Cluster, node: usize) {
    operator.restart(&mut cluster.nodes[node]).await;
    until("the node is back", || cluster.is_settled()).await;
}

async fn restart_replicas(operator: &mut Operator, set: &mut Sentinels, replicas: &[usize]) {
    for &replica in replicas {
        operator.begin("restart a replica", Cost::Pause).await;
        operator.restart(&mut set.servers[replica]).await;
        until("the replica follows", || set.is_settled()).await;
    }
}

fn pause_writes(master: &Server) {
    master.command(&["CLIENT", "PAUSE", WRITE_PAUSE, "WRITE"])
}

/// Returns the new master, once all sentinels name it.
async fn fail_over(set: &Sentinels, from: usize, options: &[&str]) -> usize {
    set.sentinels[0].command::<()>(&[&["SENTINEL", "FAILOVER", MASTER], options].concat());
    until("the sentinels name another master", || set.master() != from).await;
    set.master()
}

fn has_coordinated_failover(sentinel: &Server) -> bool {
    let help: Vec<String> = sentinel.command(&["SENTINEL", "HELP"]);
    help.iter().any(|line| line.contains("COORDINATED"))
}
