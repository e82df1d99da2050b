//! Settings and servers that `restart_grace` rejects.

use std::assert_matches;

use testkit::*;

use super::*;
use crate::common::rules::{rule, set_acl_rule, url_of_ann};

#[track_caller]
fn assert_invalid<T: Debug>(outcome: Result<T, Error>) {
    let Err(Error::Invalid { problem, .. }) = &outcome else {
        panic!("expected Error::Invalid, got {outcome:?}");
    };
    assert!(problem.contains("restart_grace"), "{problem}");
}

#[track_caller]
fn assert_refused<T: Debug>(outcome: Result<T, Error>, missing: &str) {
    let Err(Error::Refused { source, .. }) = &outcome else {
        panic!("expected Error::Refused, got {outcome:?}");
    };
    let expected = format!("restart_grace needs {missing}");
    assert!(source.to_string().contains(&expected), "{source}");
}

#[test]
fn a_grace_out_of_range_is_invalid() {
    for grace in [Duration::from_millis(9), 366 * DAY, Duration::MAX] {
        assert_invalid(Locker::builder().restart_grace(grace).in_memory());
    }
}

#[tokio::test]
async fn p15_a_longer_ttl_is_invalid_wherever_it_comes_from() {
    let longer = DAY + Duration::from_millis(1);
    assert_invalid(Locker::builder().restart_grace(SHORT).in_memory());
    assert_invalid(with_grace(DAY).ttl(longer).in_memory());
    let store = redlease::InMemory::new();
    let locker = with_grace(DAY).ttl(DAY).in_memory_on(&store).unwrap();
    for lock in each_kind(&locker) {
        assert_invalid(lock.ttl(longer).try_lock().await);
    }
    let guard = store.locker().mutex("k").ttl(longer).lock().await.unwrap();
    assert_invalid(locker.adopt(guard.into_lease().await.unwrap()).await);
}

#[tokio::test]
async fn the_in_memory_store_has_no_grace_period() {
    for lock in each_kind(&with_grace(DAY).in_memory().unwrap()) {
        assert!(lock.try_lock().await.unwrap().is_some());
    }
}

#[tokio::test]
async fn the_grace_period_needs_the_documented_permissions() {
    let server = Server::start();
    let url = testkit::bare(url_of_ann(&server));
    let rights = rule("One server");
    set_acl_rule(&server, &rights, "+info");
    Locker::connect(&url).await.unwrap();
    assert_refused(with_grace(DAY).connect(&url).await, "INFO");
    let lazy = with_grace(DAY).connect_lazily(&url).unwrap();
    assert_refused(lazy.mutex("lock:invoice:42").lock().await, "INFO");

    set_acl_rule(&server, &rights, "");
    let locker = with_grace(DAY).connect(&url).await.unwrap();
    assert_in_grace(locker.mutex("lock:invoice:42").try_lock().await);
}

#[tokio::test]
async fn a_server_that_does_not_report_its_uptime_is_refused() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    for info in ["redis_version:7.0.15", "uptime_in_seconds:long", ""] {
        proxy.replace("INFO", &["ECHO", info]);
        let outcome = with_grace(DAY).connect(bare(proxy.url())).await;
        assert_refused(outcome, "uptime_in_seconds");
    }
    let proxy = Proxy::in_front_of(server.port);
    proxy.answer("INFO", "ERR unknown command 'INFO'");
    assert_refused(with_grace(DAY).connect(bare(proxy.url())).await, "INFO");
}

#[tokio::test]
#[ignore = "extended: needs twemproxy"]
async fn a_proxy_that_hangs_up_on_info_is_refused() {
    let server = Server::start();
    let twemproxy = Twemproxy::in_front_of(&[server.port]);
    assert_refused(with_grace(DAY).connect(bare(twemproxy.url())).await, "INFO");
    let lazy = with_grace(DAY)
        .connect_lazily(bare(twemproxy.url()))
        .unwrap();
    assert_refused(lazy.mutex("k").lock().await, "INFO");
}

#[tokio::test]
async fn p13_a_disconnect_on_info_after_an_earlier_success_is_unavailable() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    proxy.refuse_hello();
    let locker = with_grace(DAY).connect(bare(proxy.url())).await.unwrap();
    proxy.answer("INFO", "");
    proxy.cut();
    let before = proxy.accepted();
    let lock = locker.mutex("k");
    let attempts = async {
        // Repeat until several new connections have been closed.
        while proxy.accepted() < before + 4 {
            let outcome = lock.holder().await;
            assert_matches!(outcome, Err(Error::Unavailable { .. }));
        }
    };
    within(
        DEADLINE,
        "the locker has opened four more connections",
        attempts,
    )
    .await;
}

/// Starts two servers behind a sharding proxy that reports its own uptime.
fn sharded() -> (Proxy, impl Sized) {
    let servers = [Server::start(), Server::start()];
    let sharding = ShardingProxy::in_front_of(&[servers[0].port, servers[1].port]);
    let proxy = Proxy::in_front_of(sharding.port());
    let script = format!("return 'uptime_in_seconds:{YEAR}'");
    proxy.replace("INFO", &["EVAL", &script, "1", "k"]);
    (proxy, (sharding, servers))
}

#[tokio::test]
async fn p15_a_sharding_proxy_is_refused() {
    let (proxy, _behind) = sharded();
    assert_refused(
        with_grace(DAY).connect(bare(proxy.url())).await,
        "the uptime",
    );
}

#[tokio::test]
async fn p15_a_sharding_proxy_does_not_vote_in_a_quorum() {
    let (sharded, _behind) = sharded();
    let servers = [Server::start(), Server::start()];
    let [first, second] = servers.each_ref().map(seemingly_old);
    let builder = with_grace(DAY).outage_limit(MOMENT);
    let urls = [bare(sharded.url()), bare(first.url()), bare(second.url())];
    let locker = builder.quorum(urls).await.unwrap();
    second.refuse();
    let attempts = async { while locker.mutex(unique_key()).try_lock().await.is_ok() {} };
    within(
        DEADLINE,
        "try_lock fails because there is no majority",
        attempts,
    )
    .await;
}
