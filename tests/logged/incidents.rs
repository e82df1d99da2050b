//! The events that explain an incident: that the master has changed, how long an outage has lasted, and
//! that it is over.

use std::time::{Duration, Instant};

use redlease::{Lock, Locker};
use testkit::*;

use crate::common::logs;
use crate::common::waiters::{done, until_renewed, wait_for};

const CHANGED: &str = "event=\"master_changed\"";
const RECOVERED: &str = "event=\"server_recovered\"";
const SECOND: Duration = Duration::from_secs(1);

fn name(server: &Server) -> String {
    format!("127.0.0.1:{}", server.port)
}

fn changes_from(address: &str) -> Vec<String> {
    logs::lines(&[CHANGED, &format!("from={address}")])
}

async fn connect(url: String) -> Locker {
    logs::capture();
    let builder = Locker::builder().outage_limit(2 * DEADLINE);
    builder.connect(url).await.unwrap()
}

async fn until_event(event: &str, server: &str) -> Vec<String> {
    logs::until_lines(&[event, &format!("server={server} ")]).await
}

async fn lock_once(lock: &Lock) {
    lock.lock().await.unwrap().unlock().await.unwrap();
}

#[tokio::test]
async fn a_failover_behind_one_address_is_logged_once_and_not_as_dropped_connections() {
    let set = Replicated::start(1);
    let (old, new) = (&set.servers[0], &set.servers[1]);
    let address = Proxy::in_front_of(old.port);
    let lock = connect(address.url()).await.mutex("k");
    lock_once(&lock).await;
    old.command::<()>(&["FAILOVER"]);
    eventually("the roles have changed", || old.is_replicating()).await;
    let (call, connections) = (wait_for(&lock), address.accepted());
    let keeps_trying = || address.accepted() > connections + 6;
    eventually("the locker keeps reaching the old master", keeps_trying).await;
    address.redirect_to(new.port);
    done(call).await.unlock().await.unwrap();
    address.cut();
    lock_once(&lock).await;

    logs::until_lines(&[CHANGED, &address.server()]).await;
    assert_eq!(changes_from(&address.server()).len(), 1);
    assert_eq!(logs::count(&address.server(), "connections_dropped"), 0);
}

#[tokio::test]
async fn an_address_that_flaps_between_two_old_servers_is_logged_once_in_each_direction() {
    let servers = Servers::start(2);
    let address = Proxy::in_front_of(servers.0[0].port);
    let script = "return (redis.call('INFO'):gsub('uptime_in_seconds:', '%01000'))";
    address.replace("INFO", &["EVAL", script, "0"]);
    let lock = connect(address.url()).await.mutex("k");
    let began = Instant::now();
    for round in 1..=6 {
        address.redirect_to(servers.0[round % 2].port);
        address.cut();
        lock_once(&lock).await;
    }
    let most = 2 * (1 + began.elapsed().as_secs() as usize / 10);
    let changes = changes_from(&address.server());
    assert!((2..=most).contains(&changes.len()), "{changes:?}");
}

#[tokio::test]
async fn a_restart_is_not_a_change_of_master() {
    let mut set = Replicated::start(1);
    let lock = connect(set.servers[0].url()).await.mutex("k");
    // The snapshot has the replication ID, so the server continues its old history like a promoted replica.
    set.servers[0].save();
    set.servers[0].restart();
    lock_once(&lock).await;
    assert_eq!(changes_from(&name(&set.servers[0])), [""; 0]);
}

#[tokio::test]
async fn a_failover_in_a_cluster_is_logged_once() {
    logs::capture();
    let cluster = Cluster::start();
    let locker = Locker::cluster(cluster.urls()).await.unwrap();
    let lock = locker.mutex(cluster.key_at(0));
    let replica = cluster.replicas_of(0)[0];
    cluster.failover(replica).await;
    cluster.settled().await;
    lock_once(&lock).await;

    let (old, new) = (name(&cluster.nodes[0]), name(&cluster.nodes[replica]));
    let lines = logs::until_lines(&[CHANGED, &format!("from={old} to={new} ")]).await;
    assert_eq!(lines.len(), 1);
    assert_eq!(changes_from(&name(&cluster.nodes[1])), [""; 0]);
}

#[tokio::test]
async fn an_outage_that_outlasts_each_call_is_logged_and_so_is_its_end() {
    let server = Server::start();
    let lock = connect(server.url()).await.mutex("k");
    server.freeze();
    let began = Instant::now();
    while logs::count(&name(&server), "server_silent") == 0 {
        assert!(began.elapsed() < DEADLINE, "the outage should be logged");
        lock.try_lock_for(SECOND / 4).await.unwrap_err();
    }
    server.thaw();
    lock_once(&lock).await;
    lock_once(&lock).await;
    assert_eq!(logs::count(&name(&server), RECOVERED), 1);
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn a_repeated_warning_has_the_length_of_the_outage() {
    let mut server = Server::start();
    let lock = connect(server.url()).await.mutex("k");
    server.kill();
    let warnings = || logs::server_lines(&name(&server), "server_silent");
    let began = Instant::now();
    while warnings().len() < 2 {
        assert!(began.elapsed() < DEADLINE, "the warning should be repeated");
        lock.try_lock_for(2 * SECOND).await.unwrap_err();
    }
    let warning = warnings().remove(1);
    let (_, silent) = warning.split_once("silent=").unwrap();
    let silent: f64 = silent.trim().strip_suffix('s').unwrap().parse().unwrap();
    assert!(silent >= 10.0, "{warning}");
}

#[tokio::test]
async fn an_outage_that_was_too_short_for_a_warning_has_no_end_either() {
    let mut server = Server::start();
    let lock = connect(server.url()).await.mutex("k");
    server.kill();
    lock.try_lock_for(SECOND / 4).await.unwrap_err();
    server.restart();
    lock_once(&lock).await;
    let count = |event| logs::count(&name(&server), event);
    assert_eq!(count(RECOVERED), count("server_silent"));
}

#[tokio::test]
async fn a_full_server_has_not_recovered_because_it_renews_leases() {
    let server = Server::start();
    let locker = connect(server.url()).await;
    let held = locker.mutex("held").ttl(DEADLINE).renew_every(SECOND / 10);
    let guard = held.lock().await.unwrap();
    server.command::<()>(&["CONFIG", "SET", "maxmemory", "1"]);
    let call = wait_for(&locker.mutex("k"));
    until_event("writes_refused", &name(&server)).await;
    until_renewed([&guard], SECOND / 2).await;
    assert_eq!(logs::count(&name(&server), RECOVERED), 0);
    server.command::<()>(&["CONFIG", "SET", "maxmemory", "0"]);
    drop(done(call).await);
    assert_eq!(logs::count(&name(&server), RECOVERED), 1);
}

#[tokio::test]
async fn a_master_without_its_replica_has_not_recovered_because_it_refuses_a_lock() {
    let set = Replicated::start(1);
    let (master, replica) = (&set.servers[0], &set.servers[1]);
    let locker = connect(master.url() + "&wait_for_replicas=1").await;
    master.command::<()>(&["SET", "taken", "by another client"]);
    replica.freeze();
    let call = wait_for(&locker.mutex("k"));
    until_event("too_few_replicas", &name(master)).await;
    assert!(locker.mutex("taken").try_lock().await.unwrap().is_none());
    assert_eq!(logs::count(&name(master), RECOVERED), 0);
    replica.thaw();
    drop(done(call).await);
    assert_eq!(logs::count(&name(master), RECOVERED), 1);
}

#[tokio::test]
async fn a_holder_logs_the_end_of_an_outage_too() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let lock = connect(link.url()).await.mutex("k").ttl(4 * DEADLINE);
    let _guard = lock.lock().await.unwrap();
    link.refuse();
    until_event("server_silent", &link.server()).await;
    link.pass();
    assert_eq!(until_event(RECOVERED, &link.server()).await.len(), 1);
}

#[tokio::test]
async fn a_clusters_master_has_not_recovered_because_another_one_grants_a_lock() {
    logs::capture();
    let cluster = Cluster::three_masters();
    let builder = Locker::builder().outage_limit(2 * DEADLINE);
    let locker = builder.cluster(cluster.urls()).await.unwrap();
    let full = &cluster.nodes[0];
    full.command::<()>(&["CONFIG", "SET", "maxmemory", "1"]);
    let call = wait_for(&locker.mutex(cluster.key_at(0)));
    until_event("writes_refused", &name(full)).await;
    lock_once(&locker.mutex(cluster.key_at(1))).await;
    assert_eq!(logs::count(&name(full), RECOVERED), 0);
    full.command::<()>(&["CONFIG", "SET", "maxmemory", "0"]);
    drop(done(call).await);
    assert_eq!(logs::count(&name(full), RECOVERED), 1);
}
