//! A cluster's seed URL starts to point at another cluster, or its masters' addresses are reused by
//! other servers.

use std::assert_matches;
use std::collections::HashMap;
use std::time::Duration;

use redlease::{Builder, Error, Locker, LostReason};
use testkit::{Cluster, ClusterOptions, DEADLINE, Proxy, Server, eventually, key_in};

use crate::common::waiters::{done, wait_for, within};
use crate::common::watching::DAY;

fn builder() -> Builder {
    Locker::builder().ttl(DAY).outage_limit(DEADLINE)
}

fn masters(masters: u16) -> Cluster {
    Cluster::with(&ClusterOptions {
        masters,
        replicas: 0,
        node_timeout: DEADLINE,
        full_coverage: false,
        ..ClusterOptions::default()
    })
}

fn empty_node() -> Server {
    Server::with(&["--cluster-enabled", "yes"])
}

/// A locker that reaches a cluster through a seed name, and each master through an address. All of
/// them can be redirected.
struct Connected {
    locker: Locker,
    name: Proxy,
    addresses: Vec<Proxy>,
}

impl Connected {
    async fn to(cluster: &Cluster) -> Self {
        Self::with_options(cluster, "").await
    }

    async fn with_options(cluster: &Cluster, url_options: &str) -> Self {
        let name = Proxy::in_front_of(cluster.nodes[0].port);
        let ports = || cluster.nodes.iter().map(|node| node.port);
        let addresses: Vec<_> = ports().map(Proxy::in_front_of).collect();
        let map: HashMap<_, _> = ports().zip(addresses.iter().map(Proxy::port)).collect();
        let map = move |host: &str, port| (host.to_owned(), *map.get(&port).unwrap_or(&port));
        let locker = builder()
            .restart_grace(Duration::ZERO)
            .address_map(map)
            .cluster([testkit::bare(name.url()) + url_options])
            .await;
        Self {
            locker: locker.unwrap(),
            name,
            addresses,
        }
    }

    /// Points the seed name at another server, or at none.
    fn move_name(&self, to: Option<&Server>) {
        match to {
            Some(server) => self.name.redirect_to(server.port),
            None => self.name.refuse(),
        }
    }

    /// Reassigns a master's address to another server.
    fn reuse(&self, master: usize, server: &Server) {
        self.addresses[master].redirect_to(server.port);
        self.addresses[master].cut();
    }

    /// Asserts that the locker sees a lock in `slot` as taken when it is held on the cluster that
    /// the seed name points to.
    async fn assert_excluded_in(&self, slot: u16) {
        let key = key_in(slot);
        let later = builder().cluster([self.name.url()]).await.unwrap();
        let _guard = later.mutex(&key).lock().await.unwrap();
        let second = self.locker.mutex(&key).try_lock().await.unwrap();
        assert!(
            second.is_none(),
            "P1: the old locker must not get a lock that is held in the new cluster"
        );
    }
}

#[tokio::test]
async fn a_new_cluster_is_found_although_one_old_master_is_still_up() {
    let new = masters(1);
    for old in [2, 3].into_iter().map(masters) {
        let connected = Connected::to(&old).await;
        let held = connected.locker.mutex(old.key_at(0)).lock().await.unwrap();
        connected.name.redirect_to(new.nodes[0].port);
        connected.addresses[1..].iter().for_each(Proxy::refuse);
        connected.assert_excluded_in(16_383).await;
        connected.assert_excluded_in(0).await;
        within(
            DEADLINE,
            "the guard from the old cluster is lost",
            held.lost().cancelled(),
        )
        .await;
        assert_eq!(held.lost_reason(), Some(LostReason::Removed));
    }
}

#[tokio::test]
async fn a_new_cluster_is_found_although_an_empty_node_has_an_old_address() {
    let (old, new, empty) = (masters(1), masters(1), empty_node());
    let connected = Connected::to(&old).await;
    connected.name.refuse();
    connected.reuse(0, &empty);
    // The locker reaches the empty node before the seed name points anywhere.
    let lock = connected.locker.mutex("k");
    lock.try_lock_for(Duration::from_secs(1)).await.unwrap_err();
    connected.name.redirect_to(new.nodes[0].port);
    connected.name.pass();
    connected.assert_excluded_in(0).await;
}

#[tokio::test]
async fn a_new_cluster_is_found_after_the_old_master_was_reset() {
    let (old, new) = (masters(1), masters(1));
    // A RESP3 connection may be closed when its channel's slot is removed. A RESP2 connection stays
    // open.
    let connected = Connected::with_options(&old, "?protocol=resp2").await;
    connected.name.redirect_to(new.nodes[0].port);
    old.nodes[0].command::<()>(&["CLUSTER", "RESET"]);
    connected.assert_excluded_in(0).await;
}

#[tokio::test]
async fn p1_an_unrelated_server_at_a_masters_address_gets_no_request() {
    let (other_cluster, plain) = (masters(1), Server::start());
    let (old, new) = (masters(1), masters(1));
    for stranger in [&other_cluster.nodes[0], &plain] {
        let connected = Connected::to(&old).await;
        connected.name.refuse();
        connected.reuse(0, stranger);
        let lock = connected.locker.mutex("k");
        let tried = lock.try_lock_for(Duration::from_secs(1)).await;
        assert_matches!(tried, Err(Error::Unavailable { .. }));
        connected.name.redirect_to(new.nodes[0].port);
        connected.name.pass();
        connected.assert_excluded_in(0).await;
        assert_eq!(stranger.calls("evalsha"), 0);
    }
}

#[tokio::test]
async fn a_cluster_is_kept_while_most_masters_reply_even_if_the_seed_moves() {
    let (cluster, other, empty) = (masters(3), masters(1), empty_node());
    for seed in [Some(&other.nodes[0]), Some(&empty), None] {
        let connected = Connected::to(&cluster).await;
        let lock = |master| connected.locker.mutex(cluster.key_at(master));
        let held = lock(0).lock().await.unwrap();
        connected.move_name(seed);
        connected.addresses[2].refuse();
        let tried = lock(2).try_lock_for(Duration::from_millis(500)).await;
        assert_matches!(tried, Err(Error::Unavailable { .. }));
        connected.addresses[2].pass();
        let guard = lock(2).lock().await.unwrap();
        assert!(cluster.nodes[2].exists(guard.key()));
        held.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn a_cluster_is_kept_through_a_full_outage_if_the_seed_has_no_other_cluster() {
    let (cluster, empty) = (masters(2), empty_node());
    for seed in [Some(&empty), None] {
        let connected = Connected::to(&cluster).await;
        let lock = connected.locker.mutex(cluster.key_at(0));
        let held = lock.lock().await.unwrap();
        let asked = connected.name.accepted();
        connected.move_name(seed);
        connected.addresses.iter().for_each(Proxy::refuse);
        let holder = tokio::spawn(async move { lock.holder().await });
        eventually("the locker connects to the seed again", || {
            connected.name.accepted() > asked
        })
        .await;
        connected.addresses.iter().for_each(Proxy::pass);
        holder.abort();
        let lock = connected.locker.mutex(cluster.key_at(1));
        let _guard = lock.lock().await.unwrap();
        held.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn a_recovered_master_is_found_again_although_the_seed_is_stale() {
    let (cluster, empty) = (masters(2), empty_node());
    let connected = Connected::to(&cluster).await;
    let [present, former] = [&cluster.nodes[1], &empty].map(|node| format!(":{}\r", node.port));
    connected.name.rewrite_replies(&present, &former);
    let lock = |master| connected.locker.mutex(cluster.key_at(master));
    let held = lock(0).lock().await.unwrap();
    connected.addresses[1].refuse();
    let tried = lock(1).try_lock_for(Duration::from_secs(1)).await;
    assert_matches!(tried, Err(Error::Unavailable { .. }));
    connected.addresses[1].pass();
    let _guard = lock(1).lock().await.unwrap();
    held.unlock().await.unwrap();
}

#[tokio::test]
async fn moving_all_slots_to_a_new_master_is_followed_without_the_seed() {
    let mut cluster = masters(1);
    // Keep only one slot, so that migrating all slots is quick.
    let others: Vec<u16> = (1..16_384).collect();
    let delete = redis::cmd("CLUSTER").arg("DELSLOTS").arg(others).take();
    delete.exec(&mut cluster.nodes[0].client()).unwrap();
    // Otherwise, the old master would become a replica and stay in the slot map.
    let migration = "cluster-allow-replica-migration";
    if cluster.nodes[0].has_parameter(migration) {
        cluster.nodes[0].command::<()>(&["CONFIG", "SET", migration, "no"]);
    }
    let connected = Connected::to(&cluster).await;
    connected.name.refuse();
    let added = cluster.add("cluster-require-full-coverage no", None);
    let id: String = cluster.nodes[added].command(&["CLUSTER", "MYID"]);
    // Tell the old master first. If it learned of the migration from the new master, it would
    // become a replica.
    for node in &cluster.nodes {
        node.command::<()>(&["CLUSTER", "SETSLOT", "0", "NODE", &id]);
    }
    connected.addresses[0].cut();
    let guard = connected.locker.mutex(key_in(0)).lock().await.unwrap();
    assert!(cluster.nodes[added].exists(guard.key()));
}

/// The third master has to reply within the 500 ms that a refresh waits for it. If no master does,
/// a single seed is enough to make the locker switch, as the guide says.
#[tokio::test]
#[ignore = "extended: needs a prompt machine, but no other test covers this"]
async fn p1_one_stale_seed_does_not_lead_away_from_a_cluster_that_still_replies() {
    let (cluster, other) = (masters(3), masters(1));
    let stale = Proxy::in_front_of(cluster.nodes[2].port);
    let seeds = [cluster.nodes[0].url(), cluster.nodes[1].url(), stale.url()];
    let locker = builder().cluster(seeds).await.unwrap();
    stale.redirect_to(other.nodes[0].port);
    stale.cut();
    let lock = locker.mutex(cluster.key_at(0));
    let asked = stale.accepted();
    cluster.nodes[..2].iter().for_each(Server::freeze);
    // Once the next refresh of the slot map starts, the previous one has finished.
    let waiter = wait_for(&lock);
    let has_refreshed = || waiter.is_finished() || stale.accepted() > asked + 1;
    eventually(
        "the locker has refreshed its slot map from the seeds",
        has_refreshed,
    )
    .await;
    cluster.nodes[..2].iter().for_each(Server::thaw);
    let guard = done(waiter).await;
    assert!(
        cluster.nodes[0].exists(guard.key()),
        "P1: the locker must stay with its cluster while one of its masters replies"
    );
    assert_eq!(other.nodes[0].calls("evalsha"), 0);
}

/// A master pauses writes during `CLUSTER FAILOVER`.
#[tokio::test]
async fn a_seed_that_pauses_writes_still_leads_to_the_other_masters() {
    let cluster = masters(2);
    let seed = &cluster.nodes[0];
    if !seed.can_pause_writes() {
        return;
    }
    seed.command::<()>(&["CLIENT", "PAUSE", "600000", "WRITE"]);
    let locker = builder().cluster([seed.url()]).await.unwrap();
    let guard = locker.mutex(cluster.key_at(1)).lock().await.unwrap();
    guard.unlock().await.unwrap();
}
