//! Restarts that let two holders overlap, unless the second one uses `restart_grace`.

use std::time::Duration;

use redlease::{Builder, Lock, LockGuard, Locker};
use testkit::*;

use super::{DAY, SHORT, through, with_grace};
use crate::common::waiters::*;

/// Runs a scenario with and without a grace period. The scenario receives builders for the first
/// and second holder, and returns whether both held the lock at the same time.
async fn assert_grace_ends_overlap(
    grace: Duration,
    scenario: impl AsyncFn(Builder, Builder) -> bool,
) {
    // The first holder has no grace period, so the test does not have to wait one out after the
    // initial start. It does not renew, so it does not notice the restart before its lease expires.
    let without_grace = || Locker::builder().restart_grace(Duration::ZERO);
    let first = |ttl| without_grace().ttl(ttl).auto_renew(false);
    let overlaps = scenario(first(DAY), without_grace()).await;
    assert!(
        overlaps,
        "without restart_grace, the scenario should produce two holders"
    );
    let overlaps = scenario(first(grace), with_grace(grace)).await;
    assert!(
        !overlaps,
        "with restart_grace, the two holders must not overlap"
    );
}

/// Acquires the lock, and returns whether the earlier guard is still held at that point.
async fn overlaps(earlier: &LockGuard, lock: Lock) -> bool {
    let later = within(DEADLINE, "the second locker gets the lock", lock.lock())
        .await
        .unwrap();
    assert!(
        later.fencing_token() > earlier.fencing_token(),
        "P8: the next holder must get a larger fencing token"
    );
    !earlier.is_lost()
}

async fn behind_a_silent_link(first: Builder, second: Builder, lock: fn(&Locker) -> Lock) -> bool {
    let mut server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let first = first
        .flush_timeout(Duration::ZERO)
        .connect(bare(link.url()));
    let guard = lock(&first.await.unwrap()).lock().await.unwrap();
    let second = second.connect(bare(server.url())).await.unwrap();
    link.hold();
    server.restart();
    overlaps(&guard, lock(&second)).await
}

#[tokio::test]
async fn p15_no_overlap_with_a_mutex_holder_behind_a_silent_link() {
    assert_grace_ends_overlap(SHORT, async |first, second| {
        behind_a_silent_link(first, second, |locker| locker.mutex("k")).await
    })
    .await;
}

#[tokio::test]
async fn p15_no_overlap_with_a_multi_key_holder_behind_a_silent_link() {
    assert_grace_ends_overlap(SHORT, async |first, second| {
        behind_a_silent_link(first, second, |locker| locker.all(["a", "b"])).await
    })
    .await;
}

#[tokio::test]
async fn p15_no_overlap_between_a_writer_and_a_waiter_queued_before_the_restart() {
    assert_grace_ends_overlap(SHORT, async |first, second| {
        let mut server = Server::start();
        let second = second.connect(bare(server.url())).await.unwrap();
        // Wait out the grace period after the initial start, so that the waiter can join the queue.
        drop(second.mutex("other").lock().await.unwrap());
        let link = Proxy::in_front_of(server.port);
        let first = first.flush_timeout(Duration::ZERO);
        let first = first.connect(bare(link.url())).await.unwrap();
        let guard = first.writer("k").lock().await.unwrap();
        let waiter = wait_for(&second.writer("k"));
        eventually("the waiter is in the queue, or the guard is lost", || {
            queued(&server, "k") == 1 || guard.is_lost()
        })
        .await;
        link.hold();
        server.restart();
        let _later = done(waiter).await;
        !guard.is_lost()
    })
    .await;
}

#[tokio::test]
async fn p15_no_overlap_after_restoring_a_snapshot_from_before_the_acquire() {
    assert_grace_ends_overlap(SHORT, async |first, second| {
        let mut server = Server::start();
        let link = Proxy::in_front_of(server.port);
        let first = first.flush_timeout(Duration::ZERO);
        let first = first.connect(bare(link.url())).await.unwrap();
        let lock = first.permits("k", 2, 3);
        lock.lock().await.unwrap().unlock().await.unwrap();
        server.save();
        let guard = lock.lock().await.unwrap();
        link.hold();
        server.restart();
        let second = second.connect_lazily(bare(server.url())).unwrap();
        overlaps(&guard, second.permits("k", 2, 3)).await
    })
    .await;
}

#[tokio::test]
async fn p15_no_overlap_if_a_master_restarts_before_the_sentinels_notice() {
    assert_grace_ends_overlap(SHORT, async |first, second| {
        let mut deployment = Sentinels::with(&SentinelOptions {
            replicas: 1,
            sentinels: 1,
            down_after: Duration::from_secs(600),
            ..SentinelOptions::default()
        });
        let link = Proxy::in_front_of(deployment.servers[0].port);
        let first = through(first, &link, &deployment.servers[0])
            .sentinel(deployment.urls().iter().map(bare), MASTER)
            .await
            .unwrap();
        let second = second
            .sentinel(deployment.urls().iter().map(bare), MASTER)
            .await
            .unwrap();
        let guard = first.writer("k").lock().await.unwrap();
        link.hold();
        // Replication may leave a snapshot in the master's directory.
        deployment.servers[0].kill();
        let _ = std::fs::remove_file(deployment.servers[0].folder().join("dump.rdb"));
        deployment.servers[0].restart();
        overlaps(&guard, second.writer("k")).await
    })
    .await;
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p15_no_overlap_if_a_cluster_master_restarts() {
    // A master serves nothing for its first 2 seconds anyway.
    assert_grace_ends_overlap(2 * SHORT, async |first, second| {
        let mut cluster = Cluster::with(&ClusterOptions {
            replicas: 0,
            node_timeout: Duration::from_secs(10),
            ..ClusterOptions::default()
        });
        let link = Proxy::in_front_of(cluster.nodes[1].port);
        let first = through(first, &link, &cluster.nodes[1]);
        let first = first.cluster([bare(cluster.nodes[0].url())]).await.unwrap();
        let second = second
            .cluster(cluster.urls().iter().map(bare))
            .await
            .unwrap();
        let key = cluster.key_at(1);
        let guard = first.writer(&key).lock().await.unwrap();
        link.hold();
        cluster.nodes[1].restart();
        overlaps(&guard, second.writer(&key).outage_limit(DEADLINE)).await
    })
    .await;
}

#[tokio::test]
async fn p15_no_overlap_if_a_server_of_a_bare_majority_restarts() {
    assert_grace_ends_overlap(SHORT, async |first, second| {
        let mut servers = Servers::start(3);
        let links = [0, 1, 2].map(|number| Proxy::in_front_of(servers.0[number].port));
        links[2].refuse();
        // The server that the holder cannot reach is past its grace period, so it votes
        // immediately.
        let old = super::seemingly_old(&servers.0[2]);
        let urls = [
            bare(servers.0[0].url()),
            bare(servers.0[1].url()),
            bare(old.url()),
        ];
        let second = second.quorum(urls).await.unwrap();
        let first = first.flush_timeout(Duration::ZERO);
        let first = first
            .quorum(links.iter().map(Proxy::url).map(bare))
            .await
            .unwrap();
        let guard = first.mutex("k").lock().await.unwrap();
        links[0].hold();
        servers.0[0].restart();
        overlaps(&guard, second.mutex("k")).await
    })
    .await;
}
