//! Leases survive slow replies on each deployment.

use futures_util::future::join_all;
use redlease::{Error, LostReason};
use tokio::time::{Instant, sleep};

use super::*;
use crate::common::waiters::{each_kind, until_lost};

/// Holds the locks while the links are slow. The server has yet to learn the renewal scripts.
async fn assert_renewed_slowly(links: &Links, locks: &[Lock]) {
    let guards = join_all(locks.iter().map(async |lock| lock.lock().await.unwrap())).await;
    links.slow_down(ROUND_TRIP);
    until_renewed(&guards, TTL).await;
}

#[tokio::test]
async fn p13_every_kind_of_lock_is_renewed_while_replies_are_slow() {
    let cases = ["", "?protocol=resp2"].map(|options| (options, [Server::start()]));
    join_all(cases.iter().map(async |(options, server)| {
        let links = Links::to(server);
        let url = testkit::bare(links.proxies[0].url()) + options;
        let locker = scaled_down().connect(url).await.unwrap();
        assert_renewed_slowly(&links, &each_kind(&locker)).await;
    }))
    .await;
}

#[tokio::test]
async fn p13_a_slow_quorum_renews_with_one_server_frozen() {
    let servers = Servers::start(3);
    let links = Links::to(&servers.0);
    let locker = scaled_down().quorum(links.urls()).await.unwrap();
    servers.0[0].freeze();
    assert_renewed_slowly(&links, &[locker.mutex("a"), locker.all(["b", "c"])]).await;
}

#[tokio::test]
async fn p13_a_frozen_shard_does_not_block_the_renewals_of_a_slow_one() {
    let cluster = Cluster::with(&without_node_failures());
    let links = Links::to(&cluster.nodes);
    let builder = links.route(scaled_down());
    let locker = builder.cluster(links.urls()).await.unwrap();
    let locks = [0, 1].map(|shard| locker.mutex(cluster.key_at(shard)));
    let guards = join_all(locks.map(hold)).await;
    links.slow_down(2 * ROUND_TRIP);
    links.proxies[0].hold();
    until_renewed([&guards[1]], TTL).await;
}

#[tokio::test]
async fn p14_a_slow_renewal_only_counts_if_a_replica_confirms_it() {
    let set = Replicated::start(1);
    let links = Links::to(&set.servers);
    let builder = scaled_down().wait_for_replicas(1);
    let locker = builder.connect(links.proxies[0].url()).await.unwrap();
    let guard = hold(locker.mutex("k")).await;
    links.slow_down(ROUND_TRIP);
    until_renewed([&guard], TTL).await;

    set.servers[1].freeze();
    let frozen = Instant::now();
    let before = set.servers[0].calls("eval");
    // Each patient renewal is only sent after the previous one has ended.
    let have_ended = || set.servers[0].calls("eval") >= before + 3;
    eventually("two more patient renewals have ended", have_ended).await;
    assert!(frozen.elapsed() + guard.remaining() < TTL);
}

#[tokio::test]
async fn p13_a_slow_renewal_counts_although_the_replica_was_missing_before() {
    let set = sentinels();
    let links = Links::to(&set.servers);
    set.servers[1].freeze();
    let builder = links.route(scaled_down());
    let locker = builder.sentinel(set.urls(), MASTER).await.unwrap();
    let guard = hold(locker.mutex("k")).await;
    until_renewed([&guard], TTL).await;
    links.slow_down(ROUND_TRIP);
    until_renewed([&guard], TTL + 2 * ROUND_TRIP).await;
}

#[tokio::test]
async fn p4_a_deleted_key_is_noticed_while_replies_are_slow() {
    let server = [Server::start()];
    let links = Links::to(&server);
    let locker = scaled_down().connect(links.proxies[0].url()).await.unwrap();
    let guards = join_all(each_kind(&locker).map(hold)).await;
    links.slow_down(ROUND_TRIP);
    let () = server[0].command(&["FLUSHALL"]);
    for guard in &guards {
        until_lost(guard).await;
        assert_eq!(guard.lost_reason(), Some(LostReason::Removed));
    }
}

#[tokio::test]
async fn p9_a_writer_that_lost_its_weight_is_removed_while_replies_are_slow() {
    let server = [Server::start()];
    let links = Links::to(&server);
    let locker = scaled_down().connect(links.proxies[0].url()).await.unwrap();
    let guard = hold(locker.writer("k")).await;
    links.slow_down(ROUND_TRIP);
    assert_eq!(server[0].command::<u32>(&["DEL", "{k}:lock-weights"]), 1);
    until_lost(&guard).await;
    until_released(&server, ["k"]).await;
}

#[tokio::test]
async fn p9_a_slow_quorum_frees_the_last_key_of_a_lost_lock() {
    let servers = Servers::start(3);
    let links = Links::to(&servers.0);
    let locker = scaled_down().quorum(links.urls()).await.unwrap();
    let guard = hold(locker.mutex("k")).await;
    eventually("every server has the key", || servers.with_key("k") == 3).await;
    links.slow_down(ROUND_TRIP);
    for server in &servers.0[..2] {
        let () = server.command(&["SET", "k", "thief"]);
    }
    until_lost(&guard).await;
    links.slow_down(Duration::ZERO);
    until_released([&servers.0[2]], ["k"]).await;
}

/// Acquires locks and elects a leader at different moments of a renewal interval, and then keeps the
/// links slow for three times the default TTL.
async fn assert_survives(name: &str, links: &Links, locker: Result<Locker, Error>, millis: u64) {
    let locker = locker.unwrap();
    let campaign = locker.mutex("leader").campaign();
    let term = campaign.elected().await.unwrap();
    let mut guards = Vec::new();
    for lock in each_kind(&locker) {
        sleep(Duration::from_millis(600)).await;
        match lock.lock().await {
            Err(Error::Invalid { .. }) if name == "quorum" => {}
            guard => guards.push(guard.unwrap()),
        }
    }
    links.slow_down(Duration::from_millis(millis));
    sleep(Duration::from_secs(30)).await;
    assert!(!term.has_ended(), "{name}");
    for guard in &guards {
        assert_eq!(guard.lost_reason(), None, "{name}: {}", guard.key());
    }
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p13_leases_with_default_options_survive_slow_replies_on_each_deployment() {
    let (server, servers, set) = ([Server::start()], Servers::start(3), Replicated::start(1));
    let (sentinels, cluster) = (sentinels(), Cluster::with(&without_node_failures()));
    let builder = || Locker::builder().flush_timeout(Duration::ZERO);
    tokio::join!(
        async {
            let links = Links::to(&server);
            let locker = builder().connect(links.proxies[0].url()).await;
            assert_survives("one server", &links, locker, 2000).await;
        },
        async {
            let links = Links::to(&servers.0);
            let locker = builder().quorum(links.urls()).await;
            assert_survives("quorum", &links, locker, 2000).await;
        },
        async {
            let links = Links::to(&sentinels.servers);
            let locker = links.route(builder()).sentinel(sentinels.urls(), MASTER);
            assert_survives("Sentinel", &links, locker.await, 1200).await;
        },
        async {
            let links = Links::to(&cluster.nodes);
            let locker = links.route(builder()).cluster(links.urls()).await;
            assert_survives("Cluster", &links, locker, 2000).await;
        },
        async {
            let links = Links::to(&set.servers);
            let locker = builder()
                .wait_for_replicas(1)
                .connect(links.proxies[0].url());
            assert_survives("replicas", &links, locker.await, 1200).await;
        },
    );
}
