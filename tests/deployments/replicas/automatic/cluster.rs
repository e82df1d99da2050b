//! The witness on a cluster, after masters that hold none of the locker's locks have changed.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlease::{LockGuard, Locker};
use testkit::{Cluster, ClusterOptions, DEADLINE, Launch, Network, Server, eventually, slot_of};
use tokio::time::sleep;

use crate::common::descriptors::reserve_descriptors;
use crate::replicas::failover::{TTL, builder, hold, locks, overlaps, rivals};
use crate::replicas::{DAY, assert_unconfirmed};

async fn fail_over(cluster: &Cluster, master: usize) {
    cluster.failover(cluster.replicas_of(master)[0]).await;
    cluster.settled().await;
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p14_a_node_that_has_been_demoted_does_not_vouch_for_a_master_that_is_cut_off() {
    let _descriptors = reserve_descriptors(190).await;
    let network = Network::new();
    let cluster = Cluster::with(&ClusterOptions {
        launch: Launch::default().network(&network),
        // A master that is cut off keeps serving for this long.
        node_timeout: Duration::from_secs(6),
        ..ClusterOptions::default()
    });
    let tag = cluster.key_at(0);
    let name = format!("{{{tag}}}");
    cluster.nodes[0].until_confirming(&name);
    let connect = async |client: &str| {
        let urls = network.urls(&cluster.nodes[..3], client);
        builder(None).ttl(4 * TTL).cluster(urls).await.unwrap()
    };
    let inside = connect("inside").await;
    let guards = hold(&locks(&inside, &name)).await;
    fail_over(&cluster, 1).await;

    network.partition(&[&cluster.nodes[0], &cluster.nodes[1]], &["inside"]);
    let renewals = join_all(guards.iter().map(LockGuard::renew)).await;
    renewals.into_iter().for_each(assert_unconfirmed);
    let promoted = cluster.switched(slot_of(&tag), 0).await.master;
    eventually("the promoted replica serves the slot", || {
        let exists = cluster.nodes[promoted].query::<bool>(&["EXISTS", &tag]);
        exists.is_ok()
    })
    .await;
    let outside = connect("outside").await;
    assert_eq!(overlaps(&guards, rivals(&outside, &name)).await, 0);
}

#[tokio::test]
async fn p13_masters_that_have_replaced_the_others_vouch_for_a_master_without_replicas() {
    let mut cluster = Cluster::start();
    let name = format!("{{{}}}", cluster.key_at(0));
    cluster.nodes[0].until_confirming(&name);
    let builder = Locker::builder().ttl(DAY);
    let locker = builder.cluster(cluster.urls()).await.unwrap();
    let guards = hold(&locks(&locker, &name)).await;
    for master in [1, 2] {
        fail_over(&cluster, master).await;
    }

    let replica = cluster.replicas_of(0)[0];
    for node in [1, 2, replica] {
        cluster.nodes[node].kill();
    }
    for guard in &guards {
        guard.renew().await.unwrap();
    }
    hold(&locks(&locker, &format!("{name}:new"))).await;
}

#[tokio::test]
async fn p1_the_other_masters_do_not_vouch_for_a_master_that_they_have_replaced() {
    let _descriptors = reserve_descriptors(140).await;
    let network = Network::new();
    let cluster = Cluster::with(&ClusterOptions {
        launch: Launch::default().network(&network),
        node_timeout: 10 * DEADLINE,
        ..ClusterOptions::default()
    });
    let (old, key) = (&cluster.nodes[0], cluster.key_at(0));
    old.until_confirming(&format!("{{{key}}}"));
    let seeds = network.urls(&cluster.nodes[1..3], "outside");
    // This locker still reaches the old master, which never hears of the failover.
    let (announced, direct) = (old.announced_port(), old.port);
    let around = move |host: &str, port| {
        (
            host.to_owned(),
            if port == announced { direct } else { port },
        )
    };
    let stale = Locker::builder()
        .address_map(around)
        .cluster(&seeds)
        .await
        .unwrap();

    let replica = cluster.replicas_of(0)[0];
    network.partition(&[old], &[]);
    cluster.nodes[replica].command::<()>(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    let new_port = format!(":{}", cluster.nodes[replica].announced_port());
    eventually("the other masters know of the failover", || {
        cluster.nodes[1..3].iter().all(|node| {
            let redirection = node.query::<bool>(&["EXISTS", &key]).unwrap_err();
            redirection.to_string().contains(&new_port)
        })
    })
    .await;
    let holder = Locker::builder().ttl(DAY).cluster(&seeds).await.unwrap();
    let _guard = holder.mutex(&key).lock().await.unwrap();
    assert!(stale.mutex(&key).try_lock().await.unwrap().is_none());
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn six_masters_without_replicas_share_one_question_a_second() {
    let mut cluster = Cluster::with(&ClusterOptions {
        masters: 6,
        replicas: 1,
        ..ClusterOptions::default()
    });
    let keys: Vec<_> = (0..6).map(|master| cluster.key_at(master)).collect();
    let locker = Locker::builder().ttl(DAY).cluster(cluster.urls()).await;
    let locker = locker.unwrap();
    cluster.nodes[6..].iter_mut().for_each(Server::kill);
    let calls = |command| -> u64 { cluster.nodes[..6].iter().map(|it| it.calls(command)).sum() };
    // Before Redis 7, subcommands are not counted separately.
    let counts = || [calls("cluster|slots") + calls("cluster"), calls("hello")];
    let lock_for = async |time: Duration| {
        let began = Instant::now();
        let keep_locking = async |(number, key): (u32, &String)| {
            sleep(Duration::from_millis(160) * number).await;
            while began.elapsed() < time {
                locker.mutex(key).run(async |_| ()).await.unwrap();
                sleep(Duration::from_millis(20)).await;
            }
        };
        join_all((0..).zip(&keys).map(keep_locking)).await;
        began.elapsed()
    };
    lock_for(Duration::from_secs(2)).await;
    let before = counts();
    let time = lock_for(Duration::from_secs(10)).await;
    for (before, after) in before.into_iter().zip(counts()) {
        let sent = after - before;
        println!("{sent} commands in {time:?}");
        assert!((1..=6 * (time.as_secs() + 1)).contains(&sent));
    }
}
