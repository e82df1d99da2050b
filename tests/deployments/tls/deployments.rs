//! TLS with Redis Cluster and Sentinel.

use std::time::{Duration, Instant};

use certificates::Authority;
use redlease::{Error, Locker};
use testkit::{
    Cluster, ClusterOptions, Launch, MASTER, SentinelOptions, Sentinels, Server, Tls, unique_key,
};

use crate::common::stores::{without_failovers, without_node_failures};
use crate::tls::{ATTEMPTS, SOON, text, trusting, with_client};

/// Asserts that connecting is refused promptly, with an error that mentions `why`.
async fn assert_refused(connect: impl AsyncFn() -> Result<Locker, Error>, why: &str) {
    for _ in 0..ATTEMPTS {
        let began = Instant::now();
        let error = connect().await.expect_err("connecting should be refused");
        assert!(matches!(error, Error::Refused { .. }), "{}", text(&error));
        assert!(text(&error).contains(why), "{}", text(&error));
        if began.elapsed() < SOON {
            return;
        }
    }
    panic!("the refusal took at least {SOON:?} in every attempt");
}

fn cluster(launch: Launch) -> Cluster {
    Cluster::with(&ClusterOptions {
        launch,
        ..without_node_failures()
    })
}

fn nodes(cluster: &Cluster) -> Vec<String> {
    cluster.nodes.iter().map(Server::tls_url).collect()
}

fn sentinels(launch: Launch) -> Sentinels {
    Sentinels::with(&SentinelOptions {
        launch,
        ..without_failovers()
    })
}

fn urls(set: &Sentinels) -> Vec<String> {
    set.sentinels.iter().map(Server::tls_url).collect()
}

fn master() -> String {
    format!("rediss://{MASTER}")
}

#[tokio::test]
async fn a_cluster_certificate_from_an_unknown_ca_is_refused() {
    let (authority, other) = (Authority::new(), Authority::new());
    let Some(launch) = Launch::with_tls(Tls::new(&authority, authority.server())) else {
        return;
    };
    let cluster = cluster(launch);
    let urls = nodes(&cluster);
    let connect = async || trusting(&other).cluster(&urls).await;
    assert_refused(&connect, "invalid peer certificate").await;
    assert_refused(connect, "`root_certificates`").await;
}

#[tokio::test]
async fn a_cluster_certificate_for_another_name_is_refused() {
    let authority = Authority::new();
    let identity = authority.server_named("redis.example");
    let Some(launch) = Launch::with_tls(Tls::new(&authority, identity)) else {
        return;
    };
    let cluster = cluster(launch);
    let urls = nodes(&cluster);
    let connect = async || trusting(&authority).cluster(&urls).await;
    assert_refused(connect, "not valid for name").await;
}

/// The nodes would reject each other's certificates too, so this cluster has a single node.
#[tokio::test]
async fn a_cluster_whose_certificate_is_expired_is_refused() {
    let authority = Authority::new();
    let Some(launch) = Launch::with_tls(Tls::new(&authority, authority.expired_server())) else {
        return;
    };
    let server = launch.and(&["--cluster-enabled", "yes"]).start();
    let server = server.expect("the server should start");
    server.own_all_slots();
    let connect = async || trusting(&authority).cluster([server.tls_url()]).await;
    assert_refused(connect, "certificate expired").await;
}

#[tokio::test]
async fn a_cluster_works_with_mutual_tls() {
    let authority = Authority::new();
    let tls = Tls::new(&authority, authority.server()).with_client_auth();
    let Some(launch) = Launch::with_tls(tls) else {
        return;
    };
    let cluster = cluster(launch);
    let urls = nodes(&cluster);
    let connect = async || trusting(&authority).cluster(&urls).await;
    assert_refused(connect, "CertificateRequired").await;
    let known = with_client(trusting(&authority), &authority.client());
    let locker = known
        .cluster(&urls)
        .await
        .expect("the client certificate should be accepted");
    for node in 0..3 {
        let guard = locker.mutex(cluster.key_at(node)).lock().await.unwrap();
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn a_sentinel_certificate_from_an_unknown_ca_is_refused() {
    let (authority, other) = (Authority::new(), Authority::new());
    let Some(launch) = Launch::with_tls(Tls::new(&authority, authority.server())) else {
        return;
    };
    let set = sentinels(launch);
    let urls = urls(&set);
    let connect = async || trusting(&other).sentinel(&urls, master()).await;
    assert_refused(&connect, "invalid peer certificate").await;
    assert_refused(connect, "`root_certificates`").await;
}

#[tokio::test]
async fn a_sentinel_certificate_for_another_name_is_refused() {
    let authority = Authority::new();
    let identity = authority.server_named("redis.example");
    let Some(launch) = Launch::with_tls(Tls::new(&authority, identity)) else {
        return;
    };
    // It monitors nothing, because Redis 8.12 would not trust a master with this certificate either.
    let sentinel = launch.configuration("").and(&["--sentinel"]);
    let sentinel = sentinel.start().unwrap();
    let urls = [sentinel.tls_url()];
    let connect = async || trusting(&authority).sentinel(&urls, master()).await;
    assert_refused(connect, "not valid for name").await;
}

#[tokio::test]
async fn sentinels_work_with_mutual_tls() {
    let authority = Authority::new();
    let tls = Tls::new(&authority, authority.server()).with_client_auth();
    let Some(launch) = Launch::with_tls(tls) else {
        return;
    };
    let set = sentinels(launch);
    let urls = urls(&set);
    let connect = async || trusting(&authority).sentinel(&urls, master()).await;
    assert_refused(connect, "CertificateRequired").await;
    let known = with_client(trusting(&authority), &authority.client());
    let locker = known
        .sentinel(&urls, master())
        .await
        .expect("the client certificate should be accepted");
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    guard.unlock().await.unwrap();
}

/// The connections to the sentinels use plaintext, and those to the master use TLS.
#[tokio::test]
async fn a_tls_master_is_found_through_plaintext_sentinels() {
    let authority = Authority::new();
    let Some(launch) = Launch::with_tls(Tls::new(&authority, authority.server())) else {
        return;
    };
    let set = sentinels(launch);
    let locker = trusting(&authority).sentinel(set.urls(), master()).await;
    let locker = locker.expect("connecting should succeed");
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    set.failover(set.master()).await;
    let again = locker.mutex(unique_key()).lock().await.unwrap();
    drop((guard, again));
}

#[tokio::test]
async fn a_wrong_scheme_for_a_sentinel_is_refused_with_a_hint() {
    let authority = Authority::new();
    let Some(launch) = Launch::with_tls(Tls::new(&authority, authority.server())) else {
        return;
    };
    let set = sentinels(launch);
    let sentinel = &set.sentinels[0];
    for (url, why) in [
        (
            sentinel.tls_url().replace("rediss://", "redis://"),
            "rediss:// rather than redis://?",
        ),
        (
            sentinel.url().replace("redis://", "rediss://"),
            "redis:// rather than rediss://?",
        ),
    ] {
        let connect = async || trusting(&authority).sentinel([&url], master()).await;
        assert_refused(connect, why).await;
    }
}

#[tokio::test]
async fn a_master_that_is_only_named_uses_tls_if_all_sentinels_do() {
    let authority = Authority::new();
    let Some(launch) = Launch::with_tls(Tls::new(&authority, authority.server())) else {
        return;
    };
    let set = sentinels(launch);
    let builder = trusting(&authority).restart_grace(Duration::ZERO);
    // The sentinels announce the master's TLS port, where a plaintext connection would fail.
    let locker = builder.sentinel(urls(&set), MASTER).await.unwrap();
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    assert!(set.servers[set.master()].exists(guard.key()));
}
