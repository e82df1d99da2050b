//! The default protections over RESP2. The table in `tests/logged/servers.rs` covers restarts.

use std::assert_matches;
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Error, Locker};
use testkit::*;

use crate::common::overlaps::hold;
use crate::common::waiters::{each_kind, skip_time, within};

fn over_resp2(url: String) -> String {
    format!("{url}&protocol=resp2")
}

#[tokio::test]
async fn p1_a_holder_leaves_the_old_master_after_a_failover() {
    let fail_over = async |rights: &str| {
        let user = format!("user ann on >pw ~* +@all {rights}");
        let set = Replicated::with(1, Launch::default().configuration(user));
        set.servers[0].until_confirming("ready");
        let address = Proxy::in_front_of(set.servers[0].port);
        let url = over_resp2(address.url()).replace("//", "//ann:pw@");
        let builder = Locker::builder().ttl(Duration::from_secs(6));
        let guards = hold(each_kind(&builder.connect(url).await.unwrap())).await;

        // The old master keeps running, and its connections stay open.
        set.servers[1].promote();
        address.redirect_to(set.servers[1].port);
        set.servers[1].command::<()>(&["FLUSHALL"]);
        let lost = join_all(guards.iter().map(|it| it.lost().cancelled_owned()));
        within(DEADLINE, "the holder leaves the old master", lost).await;
    };
    fail_over("").await;
    fail_over("-@dangerous").await;
}

/// Over RESP2, `HELLO` cannot ask the other masters for their role.
#[tokio::test]
async fn p13_the_other_masters_vouch_for_a_master_without_replicas() {
    let mut cluster = Cluster::start();
    cluster.nodes[0].until_confirming(&cluster.key_at(0));
    let urls = cluster.urls().into_iter().map(over_resp2);
    let lock = Locker::cluster(urls)
        .await
        .unwrap()
        .mutex(cluster.key_at(0));
    let waits = cluster.nodes[0].calls("wait");
    let guard = lock.lock().await.unwrap();
    assert!(cluster.nodes[0].calls("wait") > waits);

    let replica = cluster.replicas_of(0)[0];
    cluster.nodes[replica].kill();
    guard.renew().await.unwrap();
}

#[tokio::test]
async fn a_server_that_evicts_held_locks_is_refused_unless_both_options_are_set() {
    let server = Server::with(&["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-random"]);
    let url = over_resp2(server.url());
    assert_matches!(Locker::connect(&url).await, Err(Error::Refused { .. }));
    Locker::connect(url + "&wait_for_replicas=0").await.unwrap();
}

#[tokio::test]
#[ignore = "extended: needs twemproxy"]
async fn twemproxy_costs_two_more_connections_for_each_runtime_once_an_hour() {
    let server = Server::start();
    let twemproxy = Twemproxy::in_front_of(&[server.port]);
    let proxy = Proxy::in_front_of(twemproxy.port());
    proxy.record_requests();
    // Each look costs a connection. Counting all of them would include the extra attempts and the probe of
    // the scheme, which a busy machine causes.
    let looks = || {
        let requests = proxy.requests_with("INFO");
        requests.iter().filter(|it| *it == "INFO").count()
    };
    let locker = Locker::connect(over_resp2(proxy.url())).await.unwrap();
    assert!((2..=2 * 2).contains(&looks()), "{}", looks());

    let looks_after = async |minutes| {
        skip_time(Duration::from_mins(minutes)).await;
        let before = looks();
        proxy.cut();
        locker.mutex("k").holder().await.unwrap();
        looks() - before
    };
    assert_eq!(looks_after(59).await, 0);
    assert!(looks_after(2).await >= 2);
    assert_eq!(looks_after(1).await, 0);
}
