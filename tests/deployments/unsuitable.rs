//! Servers on which locks do not work.

use std::assert_matches;
use std::error::Error as _;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::try_join_all;
use redis::pipe;
use redlease::{Error, Locker, blocking};
use testkit::*;

use crate::common::waiters::*;

fn set_policy(server: &Server, policy: &str) {
    server.command::<()>(&["CONFIG", "SET", "maxmemory", "100mb"]);
    server.command::<()>(&["CONFIG", "SET", "maxmemory-policy", policy]);
}

/// Makes the lockers check the server again without waiting for a minute.
fn disconnect_lockers(server: &Server) {
    for kind in ["normal", "pubsub"] {
        server.command::<i64>(&["CLIENT", "KILL", "TYPE", kind]);
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(outcome: Result<T, Error>, words: &str) {
    let error = outcome.unwrap_err();
    assert_matches!(error, Error::Refused { .. });
    assert!(error.to_string().contains(words), "{error}");
}

#[tokio::test]
async fn a_policy_that_evicts_held_locks_is_refused_unless_it_is_allowed() {
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    for policy in ["volatile-ttl", "volatile-random", "allkeys-random"] {
        set_policy(&server, policy);
        assert_refused(Locker::connect(server.url()).await, "`allow_eviction`");
        let lazy = Locker::builder().connect_lazily(server.url()).unwrap();
        for lock in each_kind(&lazy) {
            assert_refused(lock.lock().await, "maxmemory-policy");
        }
        assert!(lazy.list("").await.unwrap().is_empty());

        let by_setter = Locker::builder().allow_eviction(true).connect(server.url());
        let by_url = Locker::connect(format!("{}&allow_eviction=true", server.url()));
        for locker in [by_setter.await.unwrap(), by_url.await.unwrap()] {
            locker.mutex(unique_key()).run(async |_| ()).await.unwrap();
        }
    }
    let url = server.url();
    let builder = blocking::Locker::builder().allow_eviction(true);
    done(tokio::task::spawn_blocking(|| builder.connect(url)))
        .await
        .unwrap();
    let unclear = Locker::connect(format!("{}&allow_eviction=maybe", server.url())).await;
    assert_matches!(unclear, Err(Error::Invalid { .. }));
}

#[tokio::test]
async fn the_other_policies_and_a_server_without_a_limit_are_accepted() {
    let server = Server::with(&["--maxmemory-policy", "volatile-ttl"]);
    connect(&server).await;
    for policy in [
        "noeviction",
        "volatile-lru",
        "volatile-lfu",
        "allkeys-lru",
        "allkeys-lfu",
    ] {
        set_policy(&server, policy);
        connect(&server).await;
    }
}

#[tokio::test]
async fn an_unknown_policy_is_refused_and_so_is_a_known_one_with_a_hidden_limit() {
    let server = Server::start();
    for (fields, is_refused) in [
        ("maxmemory:100 maxmemory_policy:optimistic-volatile", true),
        ("maxmemory_policy:volatile-ttl", true),
        ("maxmemory:0 maxmemory_policy:optimistic-volatile", false),
        ("maxmemory:100 maxmemory_policy:volatile-lrm", false),
        ("maxmemory_policy:noeviction", false),
    ] {
        let proxy = Proxy::in_front_of(server.port);
        let info = format!("role:master {fields}").replace(' ', "\r\n");
        proxy.replace("INFO", &["ECHO", &info]);
        match Locker::connect(proxy.url()).await {
            outcome if is_refused => assert_refused(outcome, "`allow_eviction`"),
            outcome => drop(outcome.expect(fields)),
        }
        let builder = Locker::builder().allow_eviction(true);
        builder.connect(proxy.url()).await.expect(fields);
    }
}

#[tokio::test]
async fn a_failed_read_of_info_does_not_clear_a_refusal() {
    let server = Server::start();
    set_policy(&server, "volatile-ttl");
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::builder().connect_lazily(proxy.url()).unwrap();
    let lock = locker.mutex("k").outage_limit(Duration::from_millis(500));
    let is_refused = async { while !matches!(lock.lock().await, Err(Error::Refused { .. })) {} };
    within(DEADLINE, "the server is refused", is_refused).await;

    proxy.answer("INFO", "ERR upstream failure");
    assert_matches!(lock.lock().await, Err(Error::Unavailable { .. }));
    proxy.cut();
    assert_matches!(lock.lock().await, Err(Error::Unavailable { .. }));
    proxy.unblock_command("INFO");
    let lock = lock.outage_limit(DEADLINE);
    assert_refused(lock.lock().await, "maxmemory-policy");
    proxy.answer("INFO", "NOPERM this user may not run this command");
    assert_refused(lock.lock().await, "maxmemory-policy");
}

#[tokio::test]
async fn a_change_is_noticed_within_a_minute_on_the_same_connection() {
    let demote = |server: &Server| {
        server.command::<()>(&["CONFIG", "SET", "replica-read-only", "no"]);
        server.command::<()>(&["REPLICAOF", "127.0.0.1", "1"]);
    };
    let evict = |server: &Server| set_policy(server, "volatile-ttl");
    let changes: [(fn(&Server), _); 2] = [(demote, "takes writes"), (evict, "maxmemory-policy")];
    for (change, cause) in changes {
        let server = Server::start();
        let builder = Locker::builder().wait_for_replicas(0);
        let locker = builder.connect(server.url()).await.unwrap();
        change(&server);
        skip_time(Duration::from_secs(61)).await;
        for lock in each_kind(&locker) {
            let error = lock.outage_limit(Duration::ZERO).lock().await.unwrap_err();
            let found = error.source().unwrap().to_string();
            assert!(found.contains(cause), "{found}");
        }
    }
}

#[tokio::test]
async fn a_change_also_stops_a_lock_that_stays_in_the_process() {
    let server = Server::start();
    let builder = Locker::builder().ttl(Duration::from_hours(24));
    let locker = builder.connect(server.url()).await.unwrap();
    let lock = locker.mutex("k").handover_for(Duration::from_nanos(1));
    let guard = lock.lock().await.unwrap();
    let heir = wait_for(&lock);
    tokio::task::yield_now().await;
    set_policy(&server, "volatile-ttl");
    skip_time(Duration::from_secs(61)).await;
    guard.unlock().await.unwrap();
    assert!(heir.await.is_err(), "the next task's acquire should fail");
}

#[tokio::test]
async fn a_thousand_tasks_share_one_look_a_minute_and_an_idle_locker_sends_none() {
    let server = Server::start();
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.connect(server.url()).await.unwrap();
    let connections = server.calls("subscribe");
    let before = server.calls("info");
    for _ in 0..3 {
        skip_time(Duration::from_secs(61)).await;
    }
    // Reading the count is an `INFO` too.
    assert_eq!(server.calls("info") - before, 1);
    let cycle = async |key: usize| locker.mutex(key.to_string()).run(async |_| ()).await;
    for _ in 0..2 {
        try_join_all((0..1000).map(cycle)).await.unwrap();
    }
    let looks = server.calls("info") - before - 2;
    // If the idle connection replies late, the locker tries a spare one, which looks and subscribes.
    let spares = server.calls("subscribe") - connections;
    assert!((1..=1 + spares).contains(&looks), "{looks} looks");
    assert!(spares < 10, "{spares} spare connections");
}

#[tokio::test]
async fn after_connecting_only_acquires_are_refused_and_only_until_the_server_is_fixed() {
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    let locker = connect(&server).await;
    let guard = locker.mutex("held").ttl(TTL).lock().await.unwrap();
    set_policy(&server, "volatile-ttl");
    disconnect_lockers(&server);

    for lock in each_kind(&locker) {
        assert_refused(lock.lock().await, "maxmemory-policy");
    }
    guard.renew().await.unwrap();
    guard.commit::<()>(pipe().set("data", 1)).await.unwrap();
    assert!(locker.mutex("held").holder().await.unwrap().is_some());
    assert_eq!(locker.list("held").await.unwrap().len(), 1);
    guard.unlock().await.unwrap();

    set_policy(&server, "noeviction");
    drop(locker.mutex("mutex").lock().await.unwrap());
}

#[tokio::test]
async fn p1_a_writable_replica_grants_nothing_until_it_is_promoted() {
    let master = Server::start();
    let Some(replica) = Server::with_command("HELLO") else {
        return;
    };
    replica.command::<()>(&["CONFIG", "SET", "replica-read-only", "no"]);
    replica.command::<()>(&["REPLICAOF", "127.0.0.1", &master.port.to_string()]);
    let error = Locker::connect(replica.url()).await.unwrap_err();
    assert_matches!(error, Error::Unavailable { .. });
    let cause = error.source().unwrap().to_string();
    assert!(cause.contains("a replica that takes writes"), "{cause}");

    let lock = Locker::builder()
        .connect_lazily(replica.url())
        .unwrap()
        .mutex("key");
    let at_once = lock.clone().outage_limit(Duration::ZERO);
    assert_matches!(at_once.lock().await, Err(Error::Unavailable { .. }));
    replica.command::<()>(&["REPLICAOF", "NO", "ONE"]);
    drop(lock.lock().await.unwrap());
}

#[tokio::test]
async fn p8_clocks_that_differ_by_over_half_of_the_counters_ttl_are_refused() {
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    for there in [now - 2400, now + 2400] {
        let proxy = Proxy::in_front_of(server.port);
        proxy.replace(
            "TIME",
            &["EVAL", &format!("return {{'{there}', '0'}}"), "0"],
        );
        assert_refused(Locker::connect(proxy.url()).await, "synchronize them");
        let builder = Locker::builder().fencing_counter_ttl(Duration::from_hours(2));
        builder.connect(proxy.url()).await.unwrap();

        let lazy = Locker::builder().connect_lazily(proxy.url()).unwrap();
        assert_refused(lazy.mutex("k").lock().await, "synchronize them");
        proxy.unblock_command("TIME");
        proxy.answer("TIME", "ERR upstream failure");
        assert_refused(lazy.mutex("k").lock().await, "synchronize them");
    }
}

#[tokio::test]
async fn a_quorum_outvotes_one_unsuitable_server_but_not_two() {
    let servers = Servers::start(3);
    if !servers.0[0].has_hello() {
        return;
    }
    for bad in &servers.0 {
        set_policy(bad, "allkeys-random");
        let [one, other] = [(); 2].map(|()| Locker::quorum(servers.urls()));
        let (one, other) = (one.await.unwrap(), other.await.unwrap());
        let key = unique_key();
        let guard = one.mutex(&key).lock().await.unwrap();
        let waiter = wait_for(&other.mutex(&key));
        until_one_waits(&one.mutex(&key)).await;
        guard.unlock().await.unwrap();
        done(waiter).await.unlock().await.unwrap();
        set_policy(bad, "noeviction");
    }
    servers.0[..2]
        .iter()
        .for_each(|bad| set_policy(bad, "allkeys-random"));
    assert_refused(Locker::quorum(servers.urls()).await, "maxmemory-policy");
}

#[tokio::test]
async fn every_master_of_a_cluster_is_checked() {
    let cluster = Cluster::three_masters();
    if !cluster.nodes[0].has_hello() {
        return;
    }
    let locker = Locker::cluster(cluster.urls()).await.unwrap();
    for (bad, node) in cluster.nodes.iter().enumerate() {
        set_policy(node, "volatile-random");
        disconnect_lockers(node);
        assert_refused(
            locker.mutex(cluster.key_at(bad)).lock().await,
            "maxmemory-policy",
        );
        let good = locker.mutex(cluster.key_at((bad + 1) % 3));
        good.run(async |_| ()).await.unwrap();
        // `connect` does not wait long for the slowest master, whose acquires are refused instead.
        let late = async {
            let locker = Locker::cluster(cluster.urls()).await?;
            locker.mutex(cluster.key_at(bad)).lock().await
        };
        assert_refused(late.await, "maxmemory-policy");
        set_policy(node, "noeviction");
    }
}

#[tokio::test]
async fn a_master_that_sentinel_promotes_is_checked() {
    let set = Sentinels::start();
    let old = set.master();
    if !set.servers[old].has_hello() {
        return;
    }
    for replica in set.replicas() {
        set_policy(&set.servers[replica], "volatile-ttl");
    }
    let locker = Locker::sentinel(set.urls(), MASTER).await.unwrap();
    set.failover(old).await;
    let refused = async {
        loop {
            if let outcome @ Err(Error::Refused { .. }) = locker.mutex(unique_key()).lock().await {
                return outcome;
            }
        }
    };
    let outcome = within(DEADLINE, "the new master is refused", refused).await;
    assert_refused(outcome, "maxmemory-policy");
}
