//! Nodes that have restarted at new addresses, and keep reporting the old ones for themselves.

use std::collections::{HashMap, HashSet};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use redis::{InfoDict, Value};
use redlease::{Builder, Locker};
use testkit::{
    Cluster, ClusterOptions, DEADLINE, Mode, Proxy, Server, eventually, report_skip, slot_of,
};

use crate::cluster::in_time;
use crate::common::watching::DAY;

/// The proxies reject requests for keys that end with this, which makes a locker refresh its map.
const REJECTED: &str = "rejected";

fn builder() -> Builder {
    let builder = Locker::builder().ttl(DAY);
    builder.command_timeout(DEADLINE).outage_limit(DEADLINE)
}

fn start(masters: u16, replicas: u16) -> Cluster {
    Cluster::with(&ClusterOptions {
        masters,
        replicas,
        node_timeout: DEADLINE,
        ..ClusterOptions::default()
    })
}

async fn lock_each(locker: &Locker, keys: &[String]) {
    for key in keys {
        let guard = locker.mutex(key).lock().await.unwrap();
        guard.unlock().await.unwrap();
    }
}

/// Repeats `round` until it has run several times in a row without opening a connection.
#[expect(clippy::future_not_send, reason = "the tests never spawn it")]
async fn until_settled(mut connections: impl FnMut() -> usize, round: impl AsyncFn()) {
    in_time("the locker stops opening connections", async {
        let mut quiet_rounds = 0;
        while quiet_rounds < 8 {
            let before = connections();
            round().await;
            let is_quiet = connections() == before;
            quiet_rounds = if is_quiet { quiet_rounds + 1 } else { 0 };
        }
    })
    .await;
}

#[tokio::test]
async fn the_slot_map_settles_after_all_masters_restart_at_new_addresses() {
    let hosts = [2, 3, 4].map(|number| Ipv4Addr::new(127, 0, 0, number));
    if TcpListener::bind((hosts[0], 0)).is_err() {
        return report_skip("the system has only one loopback address");
    }
    let mut cluster = start(3, 0);
    let keys = [0, 1, 2].map(|master| cluster.key_at(master));
    let seed = cluster.nodes[0].port;
    let seeds = [
        cluster.nodes[0].url(),
        format!("redis://{}:{seed}/", hosts[0]),
    ];
    let running = builder().cluster(seeds).await.unwrap();
    for (node, host) in hosts.into_iter().enumerate() {
        cluster.restart_at(node, host).await;
    }
    cluster.settled().await;
    let new = builder().cluster(cluster.urls()).await.unwrap();

    let mut clients: Vec<_> = cluster.nodes.iter().map(Server::client).collect();
    let received = |client: &mut redis::Connection| -> usize {
        let stats: InfoDict = redis::cmd("INFO").arg("stats").query(client).unwrap();
        stats.get("total_connections_received").unwrap()
    };
    let connections = || clients.iter_mut().map(received).sum();
    until_settled(connections, async || {
        lock_each(&running, &keys).await;
        lock_each(&new, &keys).await;
    })
    .await;
}

/// A locker that reaches each node through a proxy, which changes the port that the node reports for
/// itself. Test servers do not share a port, so they cannot really inherit each other's addresses.
struct Moved {
    locker: Locker,
    cluster: Cluster,
    proxies: Vec<Proxy>,
    /// The ports of the nodes that the locker has connected to by host name.
    reached_by_name: Arc<Mutex<HashSet<u16>>>,
    unused_addresses: Vec<Proxy>,
}

impl Moved {
    /// For each pair in `heirs`, the first node's old address now belongs to the second node. The
    /// other old addresses refuse connections.
    async fn connect(cluster: Cluster, heirs: &[(usize, usize)]) -> Self {
        let ports = || cluster.nodes.iter().map(|node| node.port);
        let proxies: Vec<_> = ports().map(Proxy::in_front_of).collect();
        let unused: Vec<_> = ports().map(Proxy::in_front_of).collect();
        unused.iter().for_each(Proxy::refuse);
        let mut old_ports: Vec<_> = unused.iter().map(Proxy::port).collect();
        for &(node, heir) in heirs {
            old_ports[node] = cluster.nodes[heir].port;
        }
        for ((proxy, node), old) in proxies.iter().zip(&cluster.nodes).zip(old_ports) {
            // A locker does not ask replicas for the slot map.
            if node.is_master() {
                report_old_port(proxy, node, old);
            }
            proxy.set_filter(|words| {
                let is_rejected = words.iter().any(|word| word.ends_with(REJECTED));
                is_rejected.then(|| "CLUSTERDOWN The cluster is down".to_owned())
            });
        }
        let routes: HashMap<_, _> = ports().zip(proxies.iter().map(Proxy::port)).collect();
        let reached_by_name = Arc::<Mutex<HashSet<u16>>>::default();
        let reached = Arc::clone(&reached_by_name);
        let builder = builder().address_map(move |host: &str, port| {
            if host == "localhost" {
                reached.lock().unwrap().insert(port);
            }
            ("127.0.0.1".to_owned(), *routes.get(&port).unwrap_or(&port))
        });
        Self {
            locker: builder.cluster([proxies[0].url()]).await.unwrap(),
            cluster,
            proxies,
            reached_by_name,
            unused_addresses: unused,
        }
    }

    /// Makes the locker refresh its slot map until `done` returns `true`.
    async fn refresh_until(&self, what: &str, done: impl FnMut() -> bool) {
        let lock = self.locker.mutex(REJECTED);
        tokio::select! {
            biased;
            () = eventually(what, done) => {}
            holder = lock.holder() => panic!("the request should be retried until {what}: {holder:?}"),
        }
    }

    /// Asserts that the locker comes to keep its connections to `masters`, even across refreshes.
    async fn assert_settles_on(&self, masters: &[usize]) {
        let keys = Vec::from_iter(masters.iter().map(|&master| self.cluster.key_at(master)));
        let node = &self.cluster.nodes[masters[0]];
        // Redis 6 does not count subcommands separately.
        let queries = || node.calls("cluster") + node.calls("cluster|slots");
        let connections = || self.proxies.iter().map(Proxy::accepted).sum();
        until_settled(connections, async || {
            let before = queries();
            let what = "the locker queries the slot map";
            self.refresh_until(what, || queries() > before).await;
            lock_each(&self.locker, &keys).await;
        })
        .await;
    }

    /// Makes a node keep reporting its current slot map.
    fn freeze_map(&self, node: usize) {
        let map = self.cluster.nodes[node].command(&["CLUSTER", "SLOTS"]);
        let script = format!("return {}", lua_literal(&map));
        self.proxies[node].replace("CLUSTER", &["EVAL", &script, "0"]);
    }

    fn thaw_map(&self, node: usize) {
        self.proxies[node].unblock_command("CLUSTER");
    }
}

fn report_old_port(proxy: &Proxy, node: &Server, old: u16) {
    // Include the host, because a slot number can be equal to the port.
    let [new, old] = [node.port, old].map(|port| format!("127.0.0.1\r\n:{port}\r"));
    proxy.rewrite_replies(&new, &old);
}

fn lua_literal(value: &Value) -> String {
    match value {
        Value::Int(number) => number.to_string(),
        Value::BulkString(text) => format!("'{}'", String::from_utf8_lossy(text)),
        Value::Array(items) => {
            let items: Vec<_> = items.iter().map(lua_literal).collect();
            format!("{{{}}}", items.join(","))
        }
        other => panic!("unexpected value in a slot map: {other:?}"),
    }
}

#[tokio::test]
async fn the_slot_map_settles_if_three_masters_inherit_each_others_addresses() {
    for heirs in [&[(0, 1), (1, 2), (2, 0)][..], &[(0, 1), (1, 0)]] {
        let moved = Moved::connect(start(3, 0), heirs).await;
        moved.assert_settles_on(&[0, 1, 2]).await;
    }
}

#[tokio::test]
async fn the_slot_map_settles_if_two_masters_inherit_each_others_addresses() {
    for heirs in [&[(0, 1)][..], &[(1, 0)], &[(0, 1), (1, 0)]] {
        let moved = Moved::connect(start(2, 0), heirs).await;
        moved.assert_settles_on(&[0, 1]).await;
    }
}

/// A new connection to a master then takes much longer than one to the seed, as on a busy machine.
#[tokio::test]
async fn the_slot_map_also_settles_over_a_slow_link() {
    let moved = Moved::connect(start(2, 0), &[(0, 1)]).await;
    for proxy in &moved.proxies {
        proxy.set(Mode::Pass, Mode::Delay(Duration::from_millis(40)));
    }
    moved.assert_settles_on(&[0, 1]).await;
}

#[tokio::test]
async fn a_switch_to_host_names_is_followed_although_the_ip_addresses_still_work() {
    let moved = Moved::connect(start(2, 0), &[]).await;
    moved.assert_settles_on(&[0, 1]).await;
    for (switched, proxy) in moved.proxies.iter().enumerate() {
        proxy.rewrite_replies("127.0.0.1", "localhost");
        let has_followed = || moved.reached_by_name.lock().unwrap().len() > switched;
        let what = "the locker connects to another master by name";
        moved.refresh_until(what, has_followed).await;
    }
    moved.assert_settles_on(&[0, 1]).await;
}

#[tokio::test]
async fn p13_a_manual_failover_is_followed_although_the_only_other_map_is_stale() {
    let moved = Moved::connect(start(2, 1), &[]).await;
    let cluster = &moved.cluster;
    moved.assert_settles_on(&[0, 1]).await;
    let held = moved.locker.mutex(cluster.key_at(0)).lock().await.unwrap();
    let replica = cluster.replicas_of(0)[0];
    let old = moved.unused_addresses[replica].port();
    report_old_port(&moved.proxies[replica], &cluster.nodes[replica], old);
    moved.freeze_map(1);
    cluster.failover(replica).await;
    let has_followed = || moved.proxies[replica].accepted() > 0;
    let what = "the locker connects to the new master";
    moved.refresh_until(what, has_followed).await;
    held.renew().await.unwrap();
    lock_each(&moved.locker, &[cluster.key_at(replica), cluster.key_at(1)]).await;
    moved.thaw_map(1);
    moved.assert_settles_on(&[replica, 1]).await;
    held.unlock().await.unwrap();
}

#[tokio::test]
async fn p13_a_resharding_is_followed_although_the_only_other_map_is_stale() {
    let moved = Moved::connect(start(2, 0), &[]).await;
    let cluster = &moved.cluster;
    for stale in [0, 1] {
        let key = cluster.key_at(0);
        let held = moved.locker.mutex(&key).lock().await.unwrap();
        moved.freeze_map(stale);
        cluster.move_slot(slot_of(&key), 1).run();
        held.renew().await.unwrap();
        moved.assert_settles_on(&[1 - stale, stale]).await;
        assert!(cluster.nodes[1].exists(&key));
        held.unlock().await.unwrap();
        moved.thaw_map(stale);
    }
}
