//! A Redis Cluster that grows, has unassigned slots, or is briefly down.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlease::{Error, Locker};
use testkit::*;

use crate::cluster::source_of;
use crate::common::waiters::*;

/// Longer than any wait in these tests.
const TTL: Duration = Duration::from_secs(60);

fn masters(masters: u16, arguments: &[&str], full_coverage: bool) -> Cluster {
    Cluster::with(&ClusterOptions {
        masters,
        replicas: 0,
        node_timeout: Duration::from_secs(1),
        full_coverage,
        launch: Launch::with(arguments),
    })
}

async fn assert_lock_works(locker: &Locker, slot: u16) {
    let lock = locker.mutex(key_in(slot)).ttl(TTL);
    let guard = within(DEADLINE, "the free lock is acquired", lock.lock())
        .await
        .unwrap();
    guard.unlock().await.unwrap();
}

/// Adds `new` to the cluster, and assigns the last slot of `master` to it.
async fn join(master: &Server, new: &Server) {
    let port = master.port.to_string();
    new.command::<()>(&["CLUSTER", "SET-CONFIG-EPOCH", "9"]);
    new.command::<()>(&["CLUSTER", "MEET", "127.0.0.1", &port]);
    let [from, to] = [master, new].map(|server| server.command::<String>(&["CLUSTER", "MYID"]));
    let knows = |server: &Server, id: &str| {
        let nodes: String = server.command(&["CLUSTER", "NODES"]);
        nodes
            .lines()
            .any(|line| line.starts_with(id) && line.contains(" connected"))
    };
    eventually("the two nodes know each other", || {
        knows(master, &to) && knows(new, &from)
    })
    .await;
    let set = |server: &Server, words: &[&str]| {
        server.command::<()>(&[&["CLUSTER", "SETSLOT", "16383"], words].concat());
    };
    set(new, &["IMPORTING", &from]);
    set(master, &["MIGRATING", &to]);
    set(new, &["NODE", &to]);
    set(master, &["NODE", &to]);
}

#[tokio::test]
async fn a_cluster_that_grows_from_one_master_to_two_is_followed() {
    let cluster = masters(1, &[], true);
    let master = &cluster.nodes[0];
    let locker = Locker::cluster([master.url()]).await.unwrap();
    let held = locker.mutex(key_in(5)).ttl(TTL).lock().await.unwrap();
    let new = Server::with(&["--cluster-enabled", "yes"]);
    join(master, &new).await;
    for slot in [0, 16_382, 16_383] {
        assert_lock_works(&locker, slot).await;
    }
    held.renew().await.unwrap();
    held.unlock().await.unwrap();
}

#[tokio::test]
async fn unassigned_slots_do_not_affect_locks_in_other_slots() {
    let cluster = masters(1, &[], false);
    let master = &cluster.nodes[0];
    let locker = Locker::cluster([master.url()]).await.unwrap();
    let held = locker.mutex(key_in(5)).ttl(TTL).lock().await.unwrap();
    // Do both atomically, so that no connection is left to be notified of the change.
    let mut step = redis::pipe();
    step.atomic();
    step.cmd("CLUSTER")
        .arg(&["DELSLOTS", "16382", "16383"])
        .ignore();
    for kind in ["normal", "pubsub"] {
        step.cmd("CLIENT").arg(&["KILL", "TYPE", kind]).ignore();
    }
    step.exec(&mut master.client()).unwrap();
    assert_lock_works(&locker, 0).await;
    held.renew().await.unwrap();
    held.unlock().await.unwrap();
}

/// Waits until `call` fails because of `cause`. On a busy machine, it may time out first.
async fn until_unavailable<T: Debug>(cause: &str, call: impl AsyncFn() -> Result<T, Error>) {
    let deadline = Instant::now() + DEADLINE;
    loop {
        let error = call().await.unwrap_err();
        assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
        if source_of(&error).contains(cause) {
            return;
        }
        assert!(Instant::now() < deadline, "expected {cause:?} in {error:?}");
    }
}

#[tokio::test]
async fn a_cluster_without_slots_is_reported_as_such_until_it_has_some() {
    let node = Server::with(&["--cluster-enabled", "yes"]);
    let down = Proxy::in_front_of(node.port);
    down.refuse();
    let builder = Locker::builder().outage_limit(DEADLINE);
    let lazy = builder.cluster_lazily([node.url()]).unwrap();
    let lock = lazy.mutex("k");
    let cause = "no slots have been assigned";
    tokio::join!(
        until_unavailable(cause, || Locker::cluster([node.url()])),
        until_unavailable(cause, || Locker::cluster([down.url(), node.url()])),
        until_unavailable(cause, || lock.try_lock_for(Duration::from_secs(1))),
    );
    node.own_all_slots();
    assert_lock_works(&lazy, 0).await;
}

#[tokio::test]
async fn masters_without_the_preferred_host_names_are_reported_as_such() {
    let cluster = masters(1, &[], true);
    let (node, endpoint) = (&cluster.nodes[0], "cluster-preferred-endpoint-type");
    if !node.has_parameter(endpoint) {
        return report_skip("the server cannot announce host names");
    }
    node.command::<()>(&["CONFIG", "SET", endpoint, "hostname"]);
    until_unavailable("cluster-announce-hostname", || {
        Locker::cluster([node.url()])
    })
    .await;
}

/// With `cluster-allow-reads-when-down`, a script runs until its first write instead of being
/// rejected up front.
#[tokio::test]
async fn acquires_and_releases_survive_a_brief_clusterdown() {
    let start = |reads| masters(3, &["--cluster-allow-reads-when-down", reads], true);
    let cases = ["no", "yes"].map(|reads| (reads, start(reads)));
    let check = async |(reads, cluster): (&str, Cluster)| {
        let master = &cluster.nodes[0];
        let is_up = |server: &Server| {
            let info: String = server.command(&["CLUSTER", "INFO"]);
            info.contains("cluster_state:ok")
        };
        // Allow enough time for the nodes to agree.
        let builder = Locker::builder()
            .command_timeout(DEADLINE)
            .outage_limit(DEADLINE);
        let locker = builder.cluster(cluster.urls()).await.unwrap();
        let (dropped, released, wanted) = (cluster.key_at(0), cluster.key_at(0), cluster.key_at(0));
        let lock = |key: &str| locker.mutex(key).ttl(TTL);
        let dropped_guard = lock(&dropped).lock().await.unwrap();
        let released_guard = lock(&released).lock().await.unwrap();
        cluster.nodes[2].freeze();
        eventually("the master reports that the cluster is down", || {
            !is_up(master)
        })
        .await;
        drop(dropped_guard);
        let tried = lock(&wanted).try_lock_for(Duration::from_millis(300)).await;
        assert!(
            matches!(tried, Err(Error::Unavailable { .. })),
            "{reads}: {tried:?}"
        );
        let waiter = wait_for(&lock(&wanted));
        let release = tokio::spawn(released_guard.unlock());
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert!(
            !release.is_finished() && !waiter.is_finished(),
            "the release and the acquire should wait out CLUSTERDOWN (allow reads: {reads})"
        );
        cluster.nodes[2].thaw();
        assert!(
            done(release).await.is_ok(),
            "the release should succeed once the cluster is up (allow reads: {reads})"
        );
        drop(done(waiter).await);
        until_released([master], [&dropped, &released, &wanted]).await;
    };
    join_all(cases.map(check)).await;
}

/// Asserts that new lockers work with the second and the third master, whichever one they check first.
async fn assert_new_lockers_use_the_other_masters(cluster: &Cluster, login: &str) {
    let urls = cluster.urls().into_iter();
    let urls: Vec<_> = urls.map(|url| bare(url.replace("//", login))).collect();
    for round in 0..12 {
        let locker = Locker::cluster(&urls).await.unwrap();
        let lock = locker.mutex(cluster.key_at(1 + round % 2));
        lock.run(async |_| ()).await.unwrap();
    }
}

#[tokio::test]
async fn p13_a_master_that_is_down_or_loading_does_not_stop_new_lockers() {
    let server = Server::start();
    if !server.can_load_slowly() || !server.has_channel_acls() {
        return;
    }
    let mut cluster = Cluster::with(&ClusterOptions {
        full_coverage: false,
        launch: Launch::default().configuration(
            "key-load-delay 10000\nloading-process-events-interval-bytes 1024\n\
             rdbcompression no\nuser ann on >pw ~* &* +@all -@dangerous",
        ),
        ..ClusterOptions::three_masters()
    });
    // With values of this size, the server answers after each key that it loads.
    let fill =
        "for n = 1, 10000 do redis.call('SETRANGE', '{' .. KEYS[1] .. '}' .. n, 1024, n) end";
    cluster.nodes[0].command::<()>(&["EVAL", fill, "1", &cluster.key_at(0)]);
    cluster.nodes[0].save();
    cluster.nodes[0].kill();
    assert_new_lockers_use_the_other_masters(&cluster, "//").await;

    cluster.nodes[0].restart();
    for login in ["//", "//ann:pw@"] {
        assert_new_lockers_use_the_other_masters(&cluster, login).await;
    }
    let loading = cluster.nodes[0].info(&["INFO", "persistence"], "loading");
    assert_eq!(loading.as_deref(), Some("1"));
}
