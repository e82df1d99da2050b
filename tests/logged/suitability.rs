//! The checks that run on connecting, which detect a server that has only some of the keys or that
//! may lose locks.

use std::error::Error as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::join_all;
use redlease::{Error, Locker, blocking};
use testkit::*;

use crate::common::waiters::*;
use crate::common::{logs, rules};

const EVICTION: &str = "may evict locks";

/// Starts a cluster with one server for each entry in `shares`, which lists the first and last
/// slot of each of that server's ranges.
async fn cluster(shares: &[&[(u16, u16)]]) -> Vec<Server> {
    let mut servers: Vec<Server> = Vec::new();
    for (number, share) in shares.iter().enumerate() {
        let server = Server::with(&["--cluster-enabled", "yes"]);
        let slots = share.iter().flat_map(|&(first, last)| first..=last);
        let slots: Vec<String> = slots.map(|slot| slot.to_string()).collect();
        let mut words = vec!["CLUSTER", "ADDSLOTS"];
        words.extend(slots.iter().map(String::as_str));
        server.command::<()>(&words);
        let epoch = (number + 1).to_string();
        server.command::<()>(&["CLUSTER", "SET-CONFIG-EPOCH", &epoch]);
        if let Some(first) = servers.first() {
            let port = first.port.to_string();
            server.command::<()>(&["CLUSTER", "MEET", "127.0.0.1", &port]);
        }
        servers.push(server);
    }
    let known = format!("cluster_size:{}", shares.len());
    for server in &servers {
        eventually("the cluster is up", || {
            let info: String = server.command(&["CLUSTER", "INFO"]);
            info.contains("cluster_state:ok") && info.contains(&known)
        })
        .await;
    }
    servers
}

fn assert_names_cluster(error: &Error) {
    assert!(matches!(error, Error::Refused { .. }), "{error:?}");
    let why = error
        .source()
        .expect("the error should have a source")
        .to_string();
    assert!(why.contains("`Locker::cluster`"), "{why}");
}

#[tokio::test]
async fn connect_refuses_a_node_of_a_cluster_with_several_masters() {
    let layouts = [
        [&[(0, 8191)][..], &[(8192, 16383)]],
        [&[(0, 5000), (12000, 16383)], &[(5001, 11999)]],
        [&[(0, 0)], &[(1, 16383)]],
    ];
    for servers in join_all(layouts.iter().map(|shares| cluster(shares))).await {
        for server in &servers {
            for query in ["", "?protocol=2"] {
                let url = format!("{}{query}", bare(server.url()));
                let error = Locker::connect(&url).await.expect_err(
                    "a cluster node that owns only some of the slots should be refused",
                );
                assert_names_cluster(&error);
            }
            let url = server.url();
            let twin = tokio::task::spawn_blocking(move || blocking::Locker::connect(url));
            assert_names_cluster(
                &twin.await.unwrap().expect_err(
                    "a cluster node that owns only some of the slots should be refused",
                ),
            );
            let lazily = Locker::builder().connect_lazily(server.url()).unwrap();
            for _ in 0..3 {
                let outcome = lazily.mutex(unique_key()).lock().await;
                assert_names_cluster(&outcome.expect_err(
                    "a cluster node that owns only some of the slots should be refused",
                ));
            }
        }
    }
}

#[tokio::test]
async fn connect_accepts_a_cluster_node_that_owns_the_slot_of_the_prefix() {
    let servers = cluster(&[&[(0, 8191)], &[(8192, 16383)]]).await;
    let slot: u16 = servers[0].command(&["CLUSTER", "KEYSLOT", "{app}"]);
    let (with, without) = match slot {
        0..=8191 => (&servers[0], &servers[1]),
        _ => (&servers[1], &servers[0]),
    };
    let builder = || Locker::builder().prefix("{app}:");
    let locker = builder().connect(with.url()).await.unwrap();
    for _ in 0..5 {
        drop(locker.mutex(unique_key()).lock().await.unwrap());
    }
    let error = builder().connect(without.url()).await;
    assert_names_cluster(
        &error.expect_err("a cluster node that does not own the prefix's slot should be refused"),
    );
}

fn name(server: &Server) -> String {
    format!("127.0.0.1:{}", server.port)
}

#[tokio::test]
async fn a_server_that_may_evict_locks_causes_one_warning() {
    logs::capture();
    for (policy, limit, times) in [
        ("allkeys-lru", "100mb", 1),
        ("volatile-lfu", "100mb", 1),
        ("noeviction", "100mb", 0),
        ("allkeys-lru", "0", 0),
    ] {
        let arguments = ["--maxmemory", limit, "--maxmemory-policy", policy];
        let server = Server::with(&arguments);
        if !server.has_hello() {
            return;
        }
        let locker = connect(&server).await;
        let lock = locker.mutex(unique_key());
        for _ in 0..3 {
            for kind in ["normal", "pubsub"] {
                server.command::<i64>(&["CLIENT", "KILL", "TYPE", kind]);
            }
            drop(lock.lock().await.unwrap());
        }
        let warnings = logs::server_lines(&name(&server), EVICTION);
        assert_eq!(warnings.len(), times, "{policy}, {limit}: {warnings:?}");
        let is_named = |warning: &String| warning.contains(policy) && warning.contains(" WARN ");
        assert!(warnings.iter().all(is_named), "{warnings:?}");
        let lazily = Locker::builder().connect_lazily(server.url()).unwrap();
        drop(lazily.mutex(unique_key()).lock().await.unwrap());
        let info = server.calls("info");
        drop(lazily.mutex(unique_key()).lock().await.unwrap());
        assert_eq!(logs::count(&name(&server), EVICTION), 2 * times);
        // Counting the calls sends an `INFO` of its own.
        assert_eq!(
            server.calls("info"),
            info + 1,
            "a locker should only send INFO once, not for every acquire"
        );
    }
}

#[tokio::test]
async fn a_user_without_the_right_to_info_is_told_once_what_cannot_be_checked() {
    logs::capture();
    let Some(server) = Server::with_command("ACL") else {
        return;
    };
    server.command::<()>(&["CONFIG", "SET", "maxmemory", "100mb"]);
    server.command::<()>(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    server.add_user("ann", &["~*", "&*", "+@all", "-info"]);
    let url = server.url().replace("127.0.0.1", "ann:pw@127.0.0.1");
    let unchecked = Locker::builder().allow_eviction(true).wait_for_replicas(0);
    for (builder, count) in [(unchecked, 0), (Locker::builder(), 1)] {
        let locker = builder.connect(&url).await.unwrap();
        skip_time(Duration::from_secs(61)).await;
        drop(locker.mutex(unique_key()).lock().await.unwrap());
        let warnings = logs::server_lines(&name(&server), " WARN ");
        assert_eq!(warnings.len(), count, "{warnings:?}");
        let is_named =
            |line: &String| line.contains("cannot_check_server") && line.contains("+info");
        assert!(warnings.iter().all(is_named), "{warnings:?}");
    }
}

#[tokio::test]
async fn a_later_change_of_the_policy_or_the_clock_causes_a_warning() {
    logs::capture();
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let there = UNIX_EPOCH.elapsed().unwrap().as_secs() - 600;
    let info = format!("role:master maxmemory_policy:allkeys-lru server_time_usec:{there}000000");
    proxy.replace("INFO", &["ECHO", &info.replace(' ', "\r\n")]);
    proxy.replace(
        "TIME",
        &["EVAL", &format!("return {{'{there}', '0'}}"), "0"],
    );
    for _ in 0..2 {
        skip_time(Duration::from_secs(61)).await;
        drop(locker.mutex(unique_key()).lock().await.unwrap());
        assert_eq!(logs::count(&proxy.server(), EVICTION), 1);
        assert_eq!(logs::count(&proxy.server(), "clocks_differ"), 1);
    }
}

#[tokio::test]
async fn clock_skew_against_the_server_causes_a_warning() {
    logs::capture();
    let server = Server::start();
    if !server.has_hello() {
        return;
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    for (there, clock) in [
        (now.as_secs() - 600, "ahead"),
        (now.as_secs() + 600, "behind"),
    ] {
        let proxy = Proxy::in_front_of(server.port);
        let time = format!("return {{'{there}', '0'}}");
        proxy.replace("TIME", &["EVAL", &time, "0"]);
        let locker = Locker::connect(proxy.url()).await.unwrap();
        drop(locker.mutex(unique_key()).lock().await.unwrap());
        let warnings = logs::server_lines(&proxy.server(), "differ by more than a minute");
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(
            warnings[0].contains(&format!("clock=\"{clock}\" ")),
            "{warnings:?}"
        );
    }
    connect(&server).await;
    assert_eq!(
        logs::count(&name(&server), "differ by more than a minute"),
        0
    );
}

#[tokio::test]
async fn a_user_with_the_documented_acl_rule_gets_the_eviction_warning() {
    logs::capture();
    let server = Server::with(&["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"]);
    rules::set_acl_rule(&server, &rules::rule("One server"), "");
    Locker::connect(rules::url_of_ann(&server)).await.unwrap();
    eventually("the eviction warning is logged", || {
        logs::count(&name(&server), EVICTION) == 1
    })
    .await;
}
