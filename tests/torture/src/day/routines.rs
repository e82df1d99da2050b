//! The operator's routine for each setup, following "How to restart it" on its page of the guide.
//!
//! The effect of every command is awaited or checked, because the locks could look healthy simply
//! because a command did nothing.

use std::time::Duration;

use testkit::{Cluster, MASTER, Proxy, Sentinels, Server, report_skip};
use tokio::time::sleep;

use crate::day::operator::{Operator, until};
use crate::day::setup::{RESTART_GRACE, Setup};
use crate::day::stats::Cost;
use crate::day::work::{FIRST_SLOTS, SLOTS_EACH};

/// How long writes are paused on a master before a failover, in milliseconds. The pause lasts until
/// its replicas have stopped following it.
const WRITE_PAUSE: &str = "5000";
/// The restart grace period lasts up to 1 % and 2 s longer than the setting.
const GRACE: Duration = Duration::from_secs(RESTART_GRACE.as_secs() + 3);
/// After this long, a replica's restart no longer delays locks on a new master behind one address.
const AFTER_REPLICA_RESTART: Duration = Duration::from_secs(10);
/// A cluster node that has been up for a minute grants locks as soon as it is promoted. Its uptime is
/// reported in whole seconds.
const BEFORE_PROMOTION: Duration = Duration::from_secs(62);
const PAUSED: &str = "the old master accepts no writes during the failover";
/// The client types to disconnect from the old master. With RESP3, a locker counts as a subscriber.
const KILLED_CLIENT_TYPES: [&str; 2] = ["normal", "pubsub"];
/// Sentinels try to reconnect once a second, so they can mistake one second of downtime for a
/// failure.
const REPLACED: &str = "restart the master, which caused an unplanned failover";

pub async fn one_server(operator: &mut Operator, server: &mut Server, setup: Setup) {
    let cost = match setup {
        Setup::Volatile => Cost::AllLeases,
        _ => Cost::Restart,
    };
    operator.begin("restart the server", cost).await;
    server.command::<()>(&["SET", "marker", ""]);
    operator.restart(server).await;
    until("the server has loaded its data", || {
        server.query::<()>(&["PING"]).is_ok()
    })
    .await;
    let has_data = server.exists("marker");
    let effect = "the server keeps its data if and only if it has persistence";
    operator.check(effect, has_data == (setup == Setup::Persistent));
    if setup == Setup::Volatile {
        sleep(GRACE).await;
    }
}

pub async fn quorum(operator: &mut Operator, servers: &mut [Server]) {
    for number in 0..servers.len() {
        operator
            .begin("restart one server of the quorum", Cost::Pause)
            .await;
        for other in (0..servers.len()).filter(|other| *other != number) {
            let () = servers[other].command(&["SET", "redlease-probe:restart", "1", "PX", "1000"]);
        }
        let server = &mut servers[number];
        operator.restart(server).await;
        sleep(GRACE).await;
        until("the restarted server grants locks again", || {
            server.command::<u64>(&["DBSIZE"]) > 0
        })
        .await;
    }
}

pub async fn sentinel(operator: &mut Operator, set: &mut Sentinels) {
    for number in 0..set.sentinels.len() {
        operator.begin("restart a sentinel", Cost::Pause).await;
        operator.restart(&mut set.sentinels[number]).await;
        until("the restarted sentinel has rejoined", || set.is_settled()).await;
    }
    let first = set.master();
    restart_replicas(operator, set, &set.replicas()).await;
    operator
        .begin(
            "fail over with SENTINEL FAILOVER, without pausing writes",
            Cost::Restart,
        )
        .await;
    fail_over(set, first, &[]).await;
    until("the old master has become a replica", || set.is_settled()).await;
    restart_replicas(operator, set, &[first]).await;
    operator
        .begin(
            "restart the master without failing over first",
            Cost::Restart,
        )
        .await;
    let master = set.master();
    operator.restart(&mut set.servers[master]).await;
    until("the replicas are in sync with the master", || {
        set.is_settled()
    })
    .await;
    if set.master() != master {
        operator.amend(REPLACED, Cost::Restart);
    }

    operator
        .begin(
            "fail over with CLIENT PAUSE and SENTINEL FAILOVER",
            Cost::Restart,
        )
        .await;
    let master = set.master();
    let offset = pause_writes(&set.servers[master]);
    fail_over(set, master, &[]).await;
    operator.check(PAUSED, set.servers[master].offset() == offset);
    until("the old master has become a replica", || set.is_settled()).await;

    if !has_coordinated_failover(&set.sentinels[0]) {
        return report_skip("SENTINEL FAILOVER COORDINATED needs Valkey 9");
    }
    operator
        .begin(
            "fail over with SENTINEL FAILOVER COORDINATED",
            Cost::Restart,
        )
        .await;
    fail_over(set, set.master(), &["COORDINATED"]).await;
    until("the old master has become a replica", || set.is_settled()).await;
}

/// The address routes new connections to the master that the sentinels report. Existing connections
/// are not affected.
pub async fn one_address(operator: &mut Operator, set: &mut Sentinels, address: &Proxy) {
    let first = set.master();
    restart_replicas(operator, set, &set.replicas()).await;
    operator
        .begin(
            "fail over with SENTINEL FAILOVER, without pausing writes",
            Cost::FreshLeases,
        )
        .await;
    let next = fail_over(set, first, &[]).await;
    move_address(operator, address, &set.servers[next]);
    until("the old master has become a replica", || set.is_settled()).await;
    restart_replicas(operator, set, &[first]).await;
    operator
        .begin(
            "restart the master without failing over first",
            Cost::Restart,
        )
        .await;
    operator.restart(&mut set.servers[next]).await;
    until("the replicas are in sync with the master", || {
        address.redirect_to(set.servers[set.master()].port);
        set.is_settled()
    })
    .await;
    let (before, next) = (next, set.master());
    if next != before {
        operator.amend(REPLACED, Cost::FreshLeases);
    }

    sleep(AFTER_REPLICA_RESTART).await;
    operator
        .begin(
            "fail over with CLIENT PAUSE, SENTINEL FAILOVER and CLIENT KILL",
            Cost::Restart,
        )
        .await;
    let master = &set.servers[next];
    let offset = pause_writes(master);
    let successor = fail_over(set, next, &[]).await;
    move_address(operator, address, &set.servers[successor]);
    close_connections(operator, master);
    operator.check(PAUSED, master.offset() == offset);
    until("the old master has become a replica", || set.is_settled()).await;
}

pub async fn cluster(operator: &mut Operator, cluster: &mut Cluster, configuration: &str) {
    for slot in FIRST_SLOTS {
        // The guide gives the pause with and without the wait, so one master is enough for each.
        let (wait, name, cost) = if slot == FIRST_SLOTS[0] {
            (
                BEFORE_PROMOTION,
                "fail over with CLUSTER FAILOVER",
                Cost::Pause,
            )
        } else {
            (
                Duration::ZERO,
                "fail over to a node that has just restarted",
                Cost::Restart,
            )
        };
        let master = cluster.master_of_slot(slot);
        let replicas = cluster.replicas_of(master);
        for &replica in &replicas {
            operator.begin("restart a replica", Cost::Pause).await;
            restart_node(operator, cluster, replica).await;
        }
        sleep(wait).await;
        operator.begin(name, cost).await;
        promote_node(operator, cluster, slot, replicas[0], replicas[1]).await;
        operator.begin("restart a replica", Cost::Pause).await;
        restart_node(operator, cluster, master).await;
        sleep(wait).await;
        operator.begin(name, cost).await;
        promote_node(operator, cluster, slot, master, replicas[1]).await;
    }
    operator
        .begin("restart a master without failing over first", Cost::Restart)
        .await;
    restart_node(operator, cluster, cluster.master_of_slot(FIRST_SLOTS[0])).await;

    operator
        .begin("add a master and its replicas", Cost::Pause)
        .await;
    let added = cluster.add(configuration, None);
    cluster.add(configuration, Some(added));
    cluster.add(configuration, Some(added));
    until("the new replicas are in sync with their master", || {
        cluster.is_settled()
    })
    .await;
    let replicas = cluster.replicas_of(added);
    operator.check("the new master has two replicas", replicas.len() == 2);
    operator
        .begin("move slots to the new master", Cost::Restart)
        .await;
    for slot in FIRST_SLOTS {
        let from = cluster.master_of_slot(slot);
        cluster.reshard(from, added, SLOTS_EACH).await;
        until("all nodes agree on who owns the slots", || {
            cluster.is_settled()
        })
        .await;
        let has_moved = |slot| cluster.master_of_slot(slot) == added;
        let mut slots = slot..slot + SLOTS_EACH;
        operator.check(
            "the locks' slots belong to the new master",
            slots.all(has_moved),
        );
    }
}

/// Makes `replica` the master of `slot`, and makes sure that the `other` replica follows it.
async fn promote_node(
    operator: &mut Operator,
    cluster: &Cluster,
    slot: u16,
    replica: usize,
    other: usize,
) {
    let old = &cluster.nodes[cluster.master_of_slot(slot)];
    let (new, other) = (&cluster.nodes[replica], &cluster.nodes[other]);
    new.command::<()>(&["CLUSTER", "FAILOVER"]);
    until("the old master has become a replica", || {
        new.is_master() && old.is_replicating()
    })
    .await;
    if other.info(&["INFO", "replication"], "master_port") != Some(new.port.to_string()) {
        let id: String = new.command(&["CLUSTER", "MYID"]);
        other.command::<()>(&["CLUSTER", "REPLICATE", &id]);
    }
    until("the cluster has settled", || cluster.is_settled()).await;
    let has_both = cluster.replicas_of(replica).len() == 2;
    operator.check("the new master has two replicas", has_both);
}

async fn restart_node(operator: &mut Operator, cluster: &mut Cluster, node: usize) {
    operator.restart(&mut cluster.nodes[node]).await;
    until("the restarted node has rejoined the cluster", || {
        cluster.is_settled()
    })
    .await;
}

async fn restart_replicas(operator: &mut Operator, set: &mut Sentinels, replicas: &[usize]) {
    for &replica in replicas {
        operator.begin("restart a replica", Cost::Pause).await;
        operator.restart(&mut set.servers[replica]).await;
        until("the restarted replica is in sync with the master", || {
            set.is_settled()
        })
        .await;
    }
}

/// Pauses writes, and returns the master's replication offset at that point.
fn pause_writes(master: &Server) -> Option<u64> {
    master.command::<()>(&["CLIENT", "PAUSE", WRITE_PAUSE, "WRITE"]);
    master.offset()
}

fn move_address(operator: &mut Operator, address: &Proxy, master: &Server) {
    address.redirect_to(master.port);
    let port = || -> redis::RedisResult<Option<u16>> {
        let mut connection = redis::Client::open(address.url())?.get_connection()?;
        let info: redis::InfoDict = redis::cmd("INFO").query(&mut connection)?;
        Ok(info.get("tcp_port"))
    };
    let has_moved = port().is_ok_and(|port| port == Some(master.port));
    operator.check("the address routes to the new master", has_moved);
}

fn close_connections(operator: &mut Operator, master: &Server) {
    let before = connections_of_lockers(master);
    operator.check(
        "lockers are connected to the old master before CLIENT KILL",
        before > 0,
    );
    for kind in KILLED_CLIENT_TYPES {
        master.command::<i64>(&["CLIENT", "KILL", "TYPE", kind]);
    }
    let left = connections_of_lockers(master);
    operator.check(
        "no locker is connected to the old master after CLIENT KILL",
        left == 0,
    );
}

/// Counts the lockers' connections. They are the only clients that use key tracking.
fn connections_of_lockers(server: &Server) -> usize {
    let clients: String = server.command(&["CLIENT", "LIST"]);
    let is_tracking = |field: &str| field.starts_with("flags=") && field.contains('t');
    let lockers = clients
        .lines()
        .filter(|client| client.split(' ').any(is_tracking));
    lockers.count()
}

/// Triggers a failover, and returns the new master once all sentinels report it.
async fn fail_over(set: &Sentinels, from: usize, options: &[&str]) -> usize {
    set.sentinels[0].command::<()>(&[&["SENTINEL", "FAILOVER", MASTER], options].concat());
    until("the sentinels report a new master", || set.master() != from).await;
    set.master()
}

fn has_coordinated_failover(sentinel: &Server) -> bool {
    let help: Vec<String> = sentinel.command(&["SENTINEL", "HELP"]);
    help.iter().any(|line| line.contains("COORDINATED"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_commands_match_the_guide() {
        // A command ends with its code span, or with its part of a shell command line.
        let pages = concat!(
            include_str!("../../../../docs/sentinel.md"),
            include_str!("../../../../docs/one_address.md"),
        );
        let pieces = pages.split(['`', '&', '\n']);
        let commands = pieces.filter_map(|piece| Some(piece[piece.find("CLIENT ")?..].trim_end()));
        let in_guide: Vec<_> = commands.collect();
        let mut sent = vec![format!("CLIENT PAUSE {WRITE_PAUSE} WRITE")];
        sent.extend(KILLED_CLIENT_TYPES.map(|kind| format!("CLIENT KILL TYPE {kind}")));
        assert_eq!(in_guide, sent);
    }
}
