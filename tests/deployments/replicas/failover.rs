//! A master is cut off together with a holder, and a replica takes its place.

use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Builder, Lock, LockGuard, Locker};
use testkit::{
    Cluster, ClusterOptions, DEADLINE, Launch, Network, Proxy, SentinelOptions, Sentinels,
    eventually, slot_of,
};

use super::assert_unconfirmed;
use crate::common::descriptors::reserve_descriptors;
use crate::common::waiters::within;

pub(super) const TTL: Duration = Duration::from_secs(3);

/// Leaves `wait_for_replicas` unset if `replicas` is `None`.
pub(super) fn builder(replicas: Option<u32>) -> Builder {
    let builder = Locker::builder().ttl(TTL);
    match replicas {
        Some(count) => builder.wait_for_replicas(count),
        None => builder,
    }
}

/// Returns one lock of each kind, with keys that start with `name`. Each conflicts with its
/// [rival](rivals).
pub(super) fn locks(locker: &Locker, name: &str) -> Vec<Lock> {
    vec![
        locker.mutex(format!("{name}:mutex")),
        locker.reader(format!("{name}:read")),
        locker.writer(format!("{name}:write")),
        locker.permits(format!("{name}:permits"), 2, 3),
        locker.all([format!("{name}:first"), format!("{name}:second")]),
    ]
}

pub(super) fn rivals(locker: &Locker, name: &str) -> Vec<Lock> {
    let mut rivals = locks(locker, name);
    rivals[1] = locker.writer(format!("{name}:read"));
    rivals
}

pub(super) async fn hold(locks: &[Lock]) -> Vec<LockGuard> {
    let guards = join_all(locks.iter().map(Lock::lock)).await;
    guards.into_iter().map(Result::unwrap).collect()
}

/// Acquires the rivals of held locks, and returns how many of the original guards were still held
/// at that point.
pub(super) async fn overlaps(guards: &[LockGuard], rivals: Vec<Lock>) -> usize {
    let overlap = async |(guard, rival): (&LockGuard, Lock)| {
        let second = rival.outage_limit(DEADLINE).lock().await.unwrap();
        assert!(second.fencing_token() > guard.fencing_token());
        !guard.is_lost()
    };
    let overlaps = join_all(guards.iter().zip(rivals).map(overlap));
    let overlaps = within(DEADLINE, "the new master grants the locks", overlaps).await;
    overlaps.into_iter().filter(|overlap| *overlap).count()
}

async fn assert_none_is_granted(locks: Vec<Lock>) {
    let attempt = |lock: Lock| async move { lock.outage_limit(Duration::ZERO).lock().await };
    for outcome in join_all(locks.into_iter().map(attempt)).await {
        assert_unconfirmed(outcome);
    }
}

#[tokio::test]
async fn p14_sentinel_has_two_holders_only_if_replicas_are_not_awaited() {
    let _descriptors = reserve_descriptors(260).await;
    let network = Network::new();
    let set = Sentinels::with(&SentinelOptions {
        launch: Launch::default().network(&network),
        ..SentinelOptions::default()
    });
    // The network recognises a client by its login, which a sentinel rejects before Redis 6.2.
    // Proxies cut the link to the sentinels instead.
    let ports = set.sentinels.iter().map(|sentinel| sentinel.port);
    let from_inside: Vec<_> = ports.map(Proxy::in_front_of).collect();
    let connect = async |client: &str, replicas| {
        let sentinels = match client {
            "inside" => from_inside.iter().map(Proxy::url).collect(),
            _ => set.urls(),
        };
        let connected = builder(replicas).sentinel(sentinels, network.master_url(client));
        connected.await.unwrap()
    };
    let (plain, waiting) = (
        connect("inside", Some(0)).await,
        connect("inside", Some(2)).await,
    );
    let unprotected = hold(&locks(&plain, "plain")).await;
    let protected = hold(&locks(&waiting, "waiting")).await;
    let default = connect("inside", None).await;
    let by_default = hold(&locks(&default, "default")).await;

    network.partition(&[&set.servers[0]], &["inside"]);
    from_inside.iter().for_each(Proxy::hold);
    let late = hold(&locks(&plain, "late")).await;
    tokio::join!(
        assert_none_is_granted(locks(&waiting, "refused")),
        assert_none_is_granted(locks(&default, "refused by default")),
    );
    set.switched(0).await;

    // The new master has one replica left.
    let outside = connect("outside", Some(1)).await;
    assert_eq!(overlaps(&protected, rivals(&outside, "waiting")).await, 0);
    assert_eq!(overlaps(&by_default, rivals(&outside, "default")).await, 0);
    assert_eq!(overlaps(&unprotected, rivals(&outside, "plain")).await, 5);
    assert_eq!(overlaps(&late, rivals(&outside, "late")).await, 5);

    // If `wait_for_replicas` counts every replica, locks are only granted again once the old master
    // has rejoined as a replica.
    let lock = connect("outside", Some(2)).await.mutex("k");
    assert_none_is_granted(vec![lock.clone()]).await;
    network.heal();
    from_inside.iter().for_each(Proxy::pass);
    let _guard = lock.outage_limit(2 * DEADLINE).lock().await.unwrap();
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p14_cluster_has_two_holders_only_if_replicas_are_not_awaited() {
    let _descriptors = reserve_descriptors(320).await;
    let network = Network::new();
    let cluster = Cluster::with(&ClusterOptions {
        launch: Launch::default().network(&network),
        // A master that is cut off keeps serving for this long.
        node_timeout: Duration::from_secs(6),
        ..ClusterOptions::default()
    });
    let tag = cluster.key_at(0);
    let name = |name: &str| format!("{{{tag}}}:{name}");
    let connect = async |client: &str, replicas| {
        // Long enough for the leases on the old master to outlast the failover.
        let builder = builder(replicas).ttl(4 * TTL);
        let urls = network.urls(&cluster.nodes[1..3], client);
        builder.cluster(urls).await.unwrap()
    };
    let (plain, waiting) = (
        connect("inside", Some(0)).await,
        connect("inside", Some(1)).await,
    );
    drop(hold(&locks(&plain, &name("connects"))).await);
    let protected = hold(&locks(&waiting, &name("waiting"))).await;
    let default = connect("inside", None).await;
    let by_default = hold(&locks(&default, &name("default"))).await;

    network.partition(&[&cluster.nodes[0]], &["inside"]);
    // The master renews these leases, but the renewals do not reach its replica.
    let renewals = join_all(protected.iter().chain(&by_default).map(LockGuard::renew));
    let (late, refused) = (name("late"), name("refused"));
    let late_locks: Vec<_> = locks(&plain, &late);
    let late_locks = late_locks.into_iter().map(|lock| lock.ttl(20 * TTL));
    let late_guards = hold(&late_locks.collect::<Vec<_>>()).await;
    let (renewals, (), ()) = tokio::join!(
        renewals,
        assert_none_is_granted(locks(&waiting, &refused)),
        assert_none_is_granted(locks(&default, &name("refused by default"))),
    );
    renewals.into_iter().for_each(assert_unconfirmed);
    let promoted = cluster.switched(slot_of(&tag), 0).await.master;
    eventually("the promoted replica serves the slot", || {
        let exists = cluster.nodes[promoted].query::<bool>(&["EXISTS", &tag]);
        exists.is_ok()
    })
    .await;

    // The new master has no replica left.
    let outside = connect("outside", None).await;
    assert_eq!(overlaps(&late_guards, rivals(&outside, &late)).await, 5);
    for (guards, prefix) in [(protected, "waiting"), (by_default, "default")] {
        assert_eq!(overlaps(&guards, rivals(&outside, &name(prefix))).await, 0);
    }
}
