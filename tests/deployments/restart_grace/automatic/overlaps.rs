//! Restarts that give a lock two holders with a grace period of zero, but not by default.

use std::time::Duration;

use redlease::{Builder, Locker};
use testkit::*;

use crate::common::overlaps::{hold, overlaps, rivals};
use crate::common::waiters::each_kind;
use crate::restart_grace::{DAY, through};

/// With this TTL, nothing but the closed connection tells a holder of the restart.
fn builder() -> Builder {
    Locker::builder().ttl(DAY).outage_limit(2 * DEADLINE)
}

/// Runs a scenario with a rival that has the default grace period, and one that has none.
///
/// Without a grace period, the rival races with the holders' checks. To decide that race, the scenario
/// calls its second argument with the links through which the holders reach the restarted servers.
async fn assert_only_the_default_prevents_overlaps(
    scenario: impl AsyncFn(Builder, fn(&[&Proxy])) -> usize,
) {
    let zero = builder().restart_grace(Duration::ZERO);
    // One after the other, because starting servers blocks the thread.
    let by_default = scenario(builder(), |_| ()).await;
    let with_zero = scenario(zero, |links| links.iter().for_each(|link| link.hold())).await;
    assert_eq!(by_default, 0, "by default, the holders must notice first");
    assert!(with_zero > 0, "the scenario should produce two holders");
}

/// Calls `before` before the locks are acquired.
async fn restart_one_server(launch: Launch, before: fn(&Server), restart: fn(&mut Server)) {
    assert_only_the_default_prevents_overlaps(async |rival, delay| {
        let mut server = launch.clone().start().unwrap();
        before(&server);
        let link = Proxy::in_front_of(server.port);
        let holder = builder()
            .flush_timeout(Duration::ZERO)
            .connect(link.url())
            .await
            .unwrap();
        let guards = hold(each_kind(&holder)).await;
        let rival = rival.connect_lazily(bare(server.url())).unwrap();
        delay(&[&link]);
        restart(&mut server);
        overlaps(&guards, rivals(&rival)).await
    })
    .await;
}

#[tokio::test]
async fn an_empty_restart() {
    restart_one_server(Launch::plain(""), |_| (), Server::restart).await;
}

#[tokio::test]
async fn a_restart_from_an_old_snapshot() {
    restart_one_server(Launch::plain(""), Server::save, Server::restart).await;
}

#[tokio::test]
async fn a_restart_without_the_append_only_file() {
    let restart = |server: &mut Server| {
        server.kill();
        let folder = server.folder();
        // Before Redis 7, there is only one file.
        let removed = std::fs::remove_dir_all(folder.join("appendonlydir"));
        removed
            .or_else(|_| std::fs::remove_file(folder.join("appendonly.aof")))
            .unwrap();
        server.restart();
    };
    restart_one_server(Launch::plain("appendonly yes"), |_| (), restart).await;
}

#[tokio::test]
async fn a_server_that_loads_for_longer_than_the_grace_period() {
    if !Server::start().can_load_slowly() {
        return;
    }
    let slow = "key-load-delay 1000\nloading-process-events-interval-bytes 1024";
    let fill = |server: &Server| {
        let script = "for n = 1, 3000 do redis.call('SET', 'data' .. n, n) end";
        server.command::<()>(&["EVAL", script, "0"]);
        server.save();
    };
    restart_one_server(Launch::plain(slow), fill, Server::restart).await;
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn a_server_that_its_load_balancer_admits_late() {
    assert_only_the_default_prevents_overlaps(async |rival, delay| {
        let mut server = Server::start();
        let balancer = Proxy::in_front_of(server.port);
        let link = Proxy::in_front_of(balancer.port());
        let holder = builder()
            .flush_timeout(Duration::ZERO)
            .connect(link.url())
            .await
            .unwrap();
        let guards = hold(each_kind(&holder)).await;
        let rival = rival.connect_lazily(bare(balancer.url())).unwrap();
        delay(&[&link]);
        balancer.refuse();
        server.restart();
        let admit = async {
            tokio::time::sleep(Duration::from_secs(4)).await;
            balancer.pass();
        };
        tokio::join!(overlaps(&guards, rivals(&rival)), admit).0
    })
    .await;
}

#[tokio::test]
async fn a_master_under_sentinel() {
    assert_only_the_default_prevents_overlaps(async |rival, delay| {
        let mut set = Sentinels::plain("save ''\nrepl-diskless-sync-delay 0", &[]);
        let link = Proxy::in_front_of(set.servers[0].port);
        let holder = through(builder(), &link, &set.servers[0])
            .sentinel(set.urls(), MASTER)
            .await
            .unwrap();
        let guards = hold(each_kind(&holder)).await;
        let rival = rival
            .sentinel_lazily(set.urls().iter().map(bare), MASTER)
            .unwrap();
        delay(&[&link]);
        set.servers[0].kill();
        // Replication may leave a snapshot in the master's directory.
        let _ = std::fs::remove_file(set.servers[0].folder().join("dump.rdb"));
        set.servers[0].restart();
        overlaps(&guards, rivals(&rival)).await
    })
    .await;
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn a_master_in_a_cluster() {
    assert_only_the_default_prevents_overlaps(async |rival, delay| {
        let mut cluster = Cluster::with(&ClusterOptions {
            node_timeout: Duration::from_secs(15),
            ..ClusterOptions::three_masters()
        });
        let prefix = format!("{{{}}}", cluster.key_at(1));
        let link = Proxy::in_front_of(cluster.nodes[1].port);
        let holder = through(builder(), &link, &cluster.nodes[1]).prefix(&prefix);
        let holder = holder.cluster([cluster.nodes[0].url()]).await.unwrap();
        let guards = hold(each_kind(&holder)).await;
        let rival = rival
            .prefix(&prefix)
            .cluster_lazily([bare(cluster.nodes[0].url())])
            .unwrap();
        delay(&[&link]);
        cluster.nodes[1].restart();
        overlaps(&guards, rivals(&rival)).await
    })
    .await;
}

#[tokio::test]
async fn a_majority_of_a_quorum() {
    assert_only_the_default_prevents_overlaps(async |rival, delay| {
        let mut servers = Servers::start(3);
        let links = [0, 1, 2].map(|number| Proxy::in_front_of(servers.0[number].port));
        let holder = builder()
            .flush_timeout(Duration::ZERO)
            .quorum(links.iter().map(Proxy::url));
        let holder = holder.await.unwrap();
        let locks = |locker: &Locker| [locker.mutex("k"), locker.all(["a", "b"])];
        let guards = hold(locks(&holder)).await;
        let rival = rival
            .quorum_lazily(servers.urls().iter().map(bare))
            .unwrap();
        delay(&links.each_ref());
        // Stop them together, or the holder would restore its key on the first in between.
        servers.0.iter_mut().for_each(Server::kill);
        servers.0.iter_mut().for_each(Server::restart);
        overlaps(&guards, locks(&rival)).await
    })
    .await;
}
