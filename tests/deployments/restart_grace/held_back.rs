//! Which requests are blocked during the grace period, and which are allowed.

use std::pin::pin;

use futures_util::future::{join_all, try_join_all};
use redlease::{LockGuard, Locker, blocking};
use testkit::*;
use tokio::time::timeout;

use super::*;
use crate::common::waiters::*;

fn key_count(server: &Server) -> u64 {
    server.command(&["DBSIZE"])
}

/// Restarts the server behind a [`seemingly_old`] proxy, which reports the real uptime from then
/// on.
fn restart(server: &mut Server, proxy: &Proxy) {
    server.kill();
    tell_true_uptime(proxy);
    server.restart();
}

#[tokio::test]
async fn p15_no_kind_of_lock_is_acquired_during_the_grace_period() {
    let server = Server::start();
    let locker = with_grace(DAY).connect(bare(server.url())).await.unwrap();
    for lock in each_kind(&locker) {
        let left = assert_in_grace(lock.try_lock().await);
        assert!(
            (86_400..=87_265).contains(&left),
            "about a day of the grace period should be left, not {left} s"
        );
    }
    assert_eq!(key_count(&server), 0);
}

#[test]
fn p15_the_blocking_api_respects_the_grace_period() {
    let server = Server::start();
    let builder = blocking::Locker::builder().restart_grace(DAY);
    assert_in_grace(
        builder
            .connect(bare(server.url()))
            .unwrap()
            .mutex("k")
            .try_lock(),
    );
}

#[tokio::test]
async fn p15_no_acquire_joins_a_batch_of_releases() {
    let server = Server::start();
    let proxy = seemingly_old(&server);
    let locker = with_grace(DAY).connect(bare(proxy.url())).await.unwrap();
    let locks: Vec<_> = (0..16).map(|key| locker.mutex(key.to_string())).collect();
    // The first batch finds that the server does not have its script, and only the second batch
    // loads it.
    let guards = try_join_all(locks.iter().map(Lock::lock)).await.unwrap();
    try_join_all(guards.into_iter().map(LockGuard::unlock))
        .await
        .unwrap();
    let guards = try_join_all(locks.iter().map(Lock::lock)).await.unwrap();
    tell_true_uptime(&proxy);
    proxy.cut();
    // New connections see the real uptime, and the keys still exist.
    let lock = locker.mutex("k");
    until_in_grace(&lock).await;
    let unlocks = join_all(guards.into_iter().map(LockGuard::unlock));
    let (unlocked, outcome) = tokio::join!(biased; unlocks, lock.try_lock());
    assert!(
        unlocked.iter().all(Result::is_ok),
        "every release should succeed: {unlocked:?}"
    );
    assert_in_grace(outcome);
}

#[tokio::test]
async fn p15_a_holder_whose_key_survives_renews_and_releases() {
    let mut server = Server::with(&["--appendonly", "yes", "--appendfsync", "always"]);
    let proxy = seemingly_old(&server);
    let locker = with_grace(DAY).connect(bare(proxy.url())).await.unwrap();
    let mut guards = Vec::new();
    for lock in each_kind(&locker) {
        guards.push(lock.lock().await.unwrap());
    }
    restart(&mut server, &proxy);
    assert_in_grace(locker.mutex("other").try_lock().await);
    eventually("the restarted server has loaded its data", || {
        server.query::<()>(&["PING"]).is_ok()
    })
    .await;
    for guard in guards {
        guard.renew().await.unwrap();
        guard.unlock().await.unwrap();
    }
    until_only_fences_are_left(&server).await;
}

#[tokio::test]
async fn p15_into_lease_waits_for_a_grace_period_that_ends_within_the_lease() {
    let server = Server::start();
    let proxy = seemingly_old(&server);
    let grace = Duration::from_secs(60);
    let builder = with_grace(grace).outage_limit(Duration::from_secs(1));
    let locker = builder.connect(bare(proxy.url())).await.unwrap();
    let lock = locker.mutex("k").outage_limit(DEADLINE);
    let guard = locker.mutex("held").lock().await.unwrap();
    tell_uptime(&proxy, 57);
    proxy.cut();
    until_in_grace(&lock).await;
    let lease = guard.into_lease().await.unwrap();
    let _guard = connect(&server).await.adopt(lease).await.unwrap();
}

#[tokio::test]
async fn p15_into_lease_fails_if_the_grace_period_outlasts_the_lease() {
    let server = Server::start();
    let proxy = seemingly_old(&server);
    let builder = with_grace(DAY).outage_limit(DAY);
    let locker = builder.connect(bare(proxy.url())).await.unwrap();
    let guard = locker.mutex("held").lock().await.unwrap();
    tell_true_uptime(&proxy);
    proxy.cut();
    until_in_grace(&locker.mutex("k")).await;
    assert_in_grace(within(DEADLINE, "`into_lease` returns", guard.into_lease()).await);
    until_released([&server], ["held"]).await;
}

#[tokio::test]
async fn p15_a_lease_that_a_snapshot_brings_back_is_not_adopted_again() {
    let mut server = Server::start();
    let giver = connect(&server).await;
    let mut leases = Vec::new();
    for lock in [giver.mutex("mutex"), giver.writer("writer")] {
        let guard = lock.ttl(DAY).lock().await.unwrap();
        leases.push(guard.into_lease().await.unwrap());
    }
    server.save();
    let _adopted = join_all(leases.iter().map(|lease| giver.adopt(lease))).await;
    server.restart();
    let late = with_grace(DAY).connect(bare(server.url())).await.unwrap();
    for lease in &leases {
        assert!(timeout(MOMENT, late.adopt(lease)).await.is_err());
        // The value was restored, so only the grace period prevented the adoption.
        let _guard = connect(&server).await.adopt(lease).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine, but no other test covers this"]
async fn p15_a_grant_from_a_restored_queue_yields_no_guard_and_is_cleaned_up() {
    let mut server = Server::start();
    let proxy = seemingly_old(&server);
    // A process that does not use `restart_grace`.
    let holder = connect(&server).await.mutex("k").ttl(DAY).lock().await;
    let holder = holder.unwrap();
    let locker = with_grace(DAY).connect(bare(proxy.url())).await.unwrap();
    let lock = locker.mutex("k");
    let waiter = wait_for(&lock);
    until_queued(&server, "k", 1).await;
    server.save();
    restart(&mut server, &proxy);
    until_in_grace(&lock).await;
    holder.unlock().await.unwrap();
    let mut waiter = pin!(waiter);
    assert!(
        timeout(SHORT, &mut waiter).await.is_err(),
        "the waiter must keep waiting during the grace period"
    );
    waiter.abort();
    until_only_fences_are_left(&server).await;
}

#[tokio::test]
async fn p15_cluster_redirections_do_not_bypass_the_grace_period() {
    let cluster = Cluster::with(&ClusterOptions {
        replicas: 0,
        ..ClusterOptions::default()
    });
    let old = seemingly_old(&cluster.nodes[0]);
    let (old_port, proxy_port) = (cluster.nodes[0].port, old.port());
    let locker: Locker = with_grace(DAY)
        .address_map(move |host, port| {
            let port = if port == old_port { proxy_port } else { port };
            (host.to_owned(), port)
        })
        .cluster([bare(cluster.nodes[2].url())])
        .await
        .unwrap();
    let key = cluster.key_at(0);
    let lock = locker.mutex(&key);
    // The other masters do not wait for one that has restarted.
    let guard = lock.try_lock().await.unwrap().unwrap();
    guard.unlock().await.unwrap();
    cluster.nodes[0].command::<()>(&["FLUSHALL"]);

    let moving = cluster.move_slot(slot_of(&key), 1);
    moving.import();
    moving.migrate();
    assert_in_grace(lock.try_lock().await);
    moving.assign();
    assert_in_grace(lock.try_lock().await);
    assert_eq!(key_count(&cluster.nodes[1]), 0);
}
