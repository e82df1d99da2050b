//! Stale sentinels, which report a master from an earlier epoch than the locker has already seen.

use std::time::Duration;

use redlease::{Error, Locker};
use testkit::{Launch, MASTER, Proxy, Server, unique_key};

/// Starts a sentinel whose view cannot be changed by other sentinels of the same master.
pub(crate) fn sentinel_of(master: &Server, epoch: u32) -> Server {
    let configuration = format!(
        "sentinel monitor {MASTER} 127.0.0.1 {} 2\nsentinel config-epoch {MASTER} {epoch}\n",
        master.port
    );
    let launch = Launch::with(&["--sentinel"]).configuration(configuration);
    launch.start().expect("the sentinel should start")
}

/// Closes the locker's connections to the master, which makes it query the sentinels again.
pub(super) async fn reconnect(master: &Server) {
    // The sentinels' reply is cached for 100 ms.
    tokio::time::sleep(Duration::from_millis(150)).await;
    for kind in ["normal", "pubsub"] {
        master.command::<i64>(&["CLIENT", "KILL", "TYPE", kind]);
    }
}

pub(super) async fn locks_on(locker: &Locker, server: &Server) -> bool {
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    server.exists(guard.key())
}

#[tokio::test]
async fn p1_a_healthy_master_is_not_abandoned_for_one_from_an_earlier_epoch() {
    let (old, new) = (Server::start(), Server::start());
    let (stale, current) = (sentinel_of(&old, 5), sentinel_of(&new, 6));
    // One address for several sentinels, as behind a load balancer.
    let balancer = Proxy::in_front_of(current.port);
    let locker = Locker::sentinel([balancer.url()], MASTER).await.unwrap();
    let held = locker.mutex(unique_key()).lock().await.unwrap();
    balancer.redirect_to(stale.port);
    balancer.cut();
    reconnect(&new).await;
    assert!(locks_on(&locker, &new).await);
    held.unlock().await.unwrap();
}

#[tokio::test]
async fn p1_a_past_outage_does_not_cause_a_fallback_to_an_earlier_epoch() {
    let (old, mut new) = (Server::start(), Server::start());
    let (stale, current) = (sentinel_of(&old, 5), sentinel_of(&new, 6));
    let balancer = Proxy::in_front_of(current.port);
    let locker = Locker::sentinel([balancer.url()], MASTER).await.unwrap();
    new.kill();
    // `holder` leaves no cleanup behind that would reconnect in the background.
    let lock = locker.mutex(unique_key());
    lock.holder()
        .await
        .expect_err("`holder` should fail while the master is down");
    new.restart();
    balancer.redirect_to(stale.port);
    balancer.cut();
    reconnect(&new).await;
    assert!(locks_on(&locker, &new).await);
}

#[tokio::test]
async fn p1_a_stale_minority_of_sentinels_is_ignored_while_the_master_is_down() {
    let (old, mut new) = (Server::start(), Server::start());
    let (stale, current) = (sentinel_of(&old, 5), sentinel_of(&new, 6));
    let proxies = [&stale, &current, &current].map(|sentinel| Proxy::in_front_of(sentinel.port));
    // Otherwise the stale sentinel could be the only one that replies in time.
    proxies[0].refuse();
    let urls = proxies.iter().map(Proxy::url);
    let locker = Locker::sentinel(urls, MASTER).await.unwrap();
    proxies[0].pass();
    proxies[1].refuse();
    proxies[2].refuse();
    new.kill();
    let lock = locker.mutex(unique_key());
    let outcome = lock.try_lock_for(Duration::from_secs(1)).await;
    let is_unavailable = matches!(outcome, Err(Error::Unavailable { .. }));
    assert!(
        is_unavailable,
        "expected Error::Unavailable, got {outcome:?}"
    );
}

#[tokio::test]
async fn rebuilt_sentinels_are_followed_once_the_old_master_is_gone() {
    let (mut former, next) = (Server::start(), Server::start());
    let (before, after) = (sentinel_of(&former, 6), sentinel_of(&next, 0));
    let address = Proxy::in_front_of(before.port);
    let locker = Locker::sentinel([address.url()], MASTER).await.unwrap();
    address.redirect_to(after.port);
    address.cut();
    former.kill();
    assert!(locks_on(&locker, &next).await);
}

#[tokio::test]
async fn a_sentinel_used_as_a_server_is_refused_with_a_hint() {
    let master = Server::start();
    let sentinel = sentinel_of(&master, 0);
    for query in ["", "?protocol=2"] {
        let error = Locker::connect(testkit::bare(sentinel.url()) + query)
            .await
            .unwrap_err();
        let Error::Refused { source, .. } = &error else {
            panic!("{error:?}");
        };
        assert!(source.to_string().contains("Locker::sentinel"), "{source}");
    }
}
