//! Lockers work, and follow failovers, while each DNS lookup takes 5 s.

#![cfg(all(target_os = "linux", target_env = "gnu"))]

use std::env;
use std::slice;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlease::{Builder, Locker};
use testkit::*;
use tokio::time::sleep;

use crate::common::child::child_process;
use crate::common::short_waits::lock_or_give_up;
use crate::common::stores::{without_failovers, without_node_failures};
use crate::common::waiters::until_renewed;
use crate::sentinel::manual_failover::until_listening;
use crate::sentinel::shared_address::until_found;

const CASE: &str = "REDLEASE_SLOW_DNS_CASE";
const LOOKUP: Duration = Duration::from_secs(5);
const DEFAULT_TTL: Duration = Duration::from_secs(10);

#[test]
#[ignore = "extended: long real-time wait"]
fn lockers_connect_to_each_deployment() {
    run_with_slow_dns("connect");
}

#[cfg(feature = "tls")]
#[test]
#[ignore = "extended: long real-time wait"]
fn lockers_connect_to_each_deployment_with_tls() {
    run_with_slow_dns("tls");
}

#[test]
#[ignore = "extended: long real-time wait"]
fn p13_a_lease_with_the_default_ttl_survives_a_closed_connection() {
    run_with_slow_dns("reconnect");
}

#[test]
#[ignore = "extended: needs a prompt machine, but no other test covers this"]
fn p1_a_locker_follows_a_sentinel_failover() {
    run_with_slow_dns("sentinel");
}

#[test]
#[ignore = "extended: needs a prompt machine"]
fn p1_a_locker_follows_a_sentinel_failover_behind_one_address() {
    run_with_slow_dns("one address");
}

#[test]
#[ignore = "extended: long real-time wait"]
fn p1_a_locker_follows_a_cluster_failover() {
    run_with_slow_dns("cluster");
}

fn run_with_slow_dns(case: &str) {
    let folder = tempfile::tempdir().unwrap();
    let mut child = child_process(module_path!());
    child.env("LD_PRELOAD", shared_library(folder.path(), SLOW_LOCALHOST));
    // Only capture stdout, so that a panic or a skipped check is still reported.
    child.env(CASE, case).stderr(std::process::Stdio::inherit());
    assert!(child.output().unwrap().status.success());
}

#[tokio::test]
#[ignore = "the main function of a child process"]
async fn child() {
    match env::var(CASE).as_deref() {
        Ok("connect") => connect("redis", Launch::default(), Locker::builder()).await,
        #[cfg(feature = "tls")]
        Ok("tls") => {
            let authority = certificates::Authority::new();
            let builder = Locker::builder().root_certificates(authority.root());
            if let Some(launch) = Launch::with_tls(Tls::new(&authority, authority.server())) {
                connect("rediss", launch, builder).await;
            }
        }
        Ok("reconnect") => reconnect().await,
        Ok("sentinel") => sentinel_failover().await,
        Ok("one address") => failover_behind_one_address().await,
        Ok("cluster") => cluster_failover().await,
        Ok(other) => panic!("unknown case {other}"),
        Err(_) => {}
    }
}

fn hosts(servers: &[Server]) -> String {
    let host = |server: &Server| format!("localhost:{}", server.announced_port());
    Vec::from_iter(servers.iter().map(host)).join(",")
}

async fn connect(scheme: &str, launch: Launch, builder: Builder) {
    let servers = [(); 3].map(|()| launch.clone().start().unwrap());
    let set = Sentinels::with(&SentinelOptions {
        launch: launch.clone(),
        ..without_failovers()
    });
    let cluster = Cluster::with(&ClusterOptions {
        launch,
        ..without_node_failures()
    });
    let urls = [
        format!("{scheme}://{}", hosts(&servers[..1])),
        format!("{scheme}+quorum://{}", hosts(&servers)),
        format!("{scheme}+sentinel://{}/{MASTER}", hosts(&set.sentinels)),
        format!("{scheme}+cluster://{}", hosts(&cluster.nodes)),
    ];
    let began = Instant::now();
    let lock = async |locker: Locker| {
        let guard = locker.mutex(unique_key()).lock().await.unwrap();
        assert!(
            began.elapsed() >= LOOKUP,
            "the lookup should have been slow"
        );
        guard.unlock().await.unwrap();
    };
    let eager = urls
        .iter()
        .map(async |url| lock(builder.clone().connect(url).await.unwrap()).await);
    let lazy = urls
        .iter()
        .map(|url| lock(builder.clone().connect_lazily(url).unwrap()));
    tokio::join!(join_all(eager), join_all(lazy));
}

async fn reconnect() {
    let server = Server::start();
    join_all(["", "?protocol=resp2"].map(async |options| {
        let link = Proxy::in_front_of(server.port);
        let locker = Locker::connect(format!("redis://localhost:{}/{options}", link.port())).await;
        let guard = locker.unwrap().mutex(unique_key()).lock().await.unwrap();
        // The worst time is just before a renewal.
        sleep(DEFAULT_TTL * 3 / 10).await;
        link.cut();
        until_renewed([&guard], DEFAULT_TTL + LOOKUP).await;
    }))
    .await;
}

/// Makes the servers appear to announce host names.
fn with_announced_names() -> Builder {
    Locker::builder().address_map(|_, port| ("localhost".to_owned(), port))
}

async fn sentinel_failover() {
    let set = Sentinels::with(&without_failovers());
    let lockers = tokio::try_join!(
        Locker::connect(format!(
            "redis+sentinel://{}/{MASTER}",
            hosts(&set.sentinels)
        )),
        with_announced_names().sentinel(set.urls(), MASTER),
    );
    let lockers = lockers.unwrap().into();
    until_listening(&set.sentinels[0], 2).await;
    assert_exclusion(lockers, rival_after_failover(&set)).await;
}

async fn failover_behind_one_address() {
    let set = Sentinels::with(&without_failovers());
    let address = Proxy::in_front_of(set.sentinels[2].port);
    let url = format!("redis+sentinel://localhost:{}/{MASTER}", address.port());
    let lockers = tokio::try_join!(
        Locker::connect(url),
        with_announced_names().sentinel([address.url()], MASTER),
    );
    let lockers = lockers.unwrap().into();
    // Each connection takes a lookup, so finding the sentinels by chance could take minutes.
    for sentinel in set.sentinels.iter().rev() {
        address.redirect_to(sentinel.port);
        until_found(slice::from_ref(sentinel), 2).await;
    }
    address.balance(set.sentinels.iter().map(|sentinel| sentinel.port));
    assert_exclusion(lockers, rival_after_failover(&set)).await;
}

async fn rival_after_failover(set: &Sentinels) -> Locker {
    set.replicated().await;
    set.failover(0).await;
    Locker::sentinel(set.urls(), MASTER).await.unwrap()
}

async fn cluster_failover() {
    let cluster = Cluster::with(&ClusterOptions {
        replicas: 1,
        ..without_node_failures()
    });
    // The address map does not apply to a seed, so give the seed an address of its own.
    let seed = Proxy::in_front_of(cluster.nodes[0].port);
    let lockers = tokio::try_join!(
        Locker::connect(format!("redis+cluster://{}", hosts(&cluster.nodes))),
        with_announced_names().cluster([seed.url()]),
    );
    let failover = async {
        cluster
            .failover(cluster.replicas_of(cluster.master_of("k"))[0])
            .await;
        Locker::cluster(cluster.urls()).await.unwrap()
    };
    assert_exclusion(lockers.unwrap().into(), failover).await;
}

/// Checks that the lockers share no lock with the rival that `failover` returns.
async fn assert_exclusion(lockers: [Locker; 2], failover: impl Future<Output = Locker>) {
    // The second lease is renewed at any stage of the failover, and is shorter than a lookup.
    let leases = [
        (DEFAULT_TTL, DEFAULT_TTL / 3),
        (LOOKUP * 4 / 5, LOOKUP / 50),
    ];
    let new_lock = |locker: &Locker| locker.mutex(format!("{{k}}:{}", unique_key()));
    let mut guards = Vec::new();
    for locker in &lockers {
        for (ttl, every) in leases {
            guards.push(
                new_lock(locker)
                    .ttl(ttl)
                    .renew_every(every)
                    .lock()
                    .await
                    .unwrap(),
            );
        }
    }
    // Get the short leases past their first check. A failover would hold it back, and their renewals
    // would wait behind it.
    until_renewed(&guards, LOOKUP).await;
    let rival = failover.await;
    let taken = new_lock(&rival).lock().await.unwrap();
    let refusals = lockers.iter().map(async |locker| {
        let lock = locker.mutex(taken.key()).outage_limit(DEADLINE);
        assert!(
            lock.try_lock().await.unwrap().is_none(),
            "the rival's lock must be taken"
        );
    });
    let takeovers = guards.iter().map(async |guard| {
        let lock = rival.mutex(guard.key());
        let second = lock_or_give_up(DEFAULT_TTL + LOOKUP, &lock).await;
        assert!(
            second.is_none() || guard.is_lost(),
            "a lock must not have two holders"
        );
    });
    tokio::join!(join_all(refusals), join_all(takeovers));
}
