//! `LockGuard::extend` when a server loses, misses or delays the extension.

use std::assert_matches;
use std::time::Duration;

use redlease::{Error, InMemory, Locker, LostReason};
use testkit::{DEADLINE, Proxy, Replicated, Server, Servers, eventually};
use tokio::time::sleep;

use crate::common::waiters::*;

const HOUR: Duration = Duration::from_secs(60 * 60);

fn has_extended_ttl(server: &Server, key: &str) -> bool {
    server.command::<i64>(&["PTTL", key]) > 30 * 60 * 1000
}

#[tokio::test]
async fn an_extension_applies_to_every_key_of_a_lock() {
    let server = Server::start();
    let locker = connect(&server).await;
    let mut guards = Vec::new();
    for lock in each_kind(&locker) {
        let guard = lock.lock().await.unwrap();
        guard.extend(3 * HOUR).await.unwrap();
        guards.push(guard);
    }
    let locks = ["mutex", "reader", "writer", "permits", "first", "second"];
    let weights = ["{writer}:lock-weights", "{permits}:lock-weights"];
    let counters = ["{reader}:fence", "{writer}:fence"];
    for key in [&locks[..], &weights, &counters].concat() {
        let ttl: i64 = server.command(&["TTL", key]);
        assert!(
            ttl > 2 * 60 * 60,
            "{key} should have the extended TTL, but has {ttl} s"
        );
    }
}

#[tokio::test]
async fn an_extension_that_the_server_has_lost_is_restored() {
    let server = Server::start();
    let lock = connect(&server).await.mutex("job").ttl(TTL);
    let guard = lock.lock().await.unwrap();
    guard.extend(HOUR).await.unwrap();
    server.command::<()>(&["PEXPIRE", "job", "60000"]);
    eventually("the key's extended TTL is restored", || {
        has_extended_ttl(&server, "job")
    })
    .await;
}

#[tokio::test]
async fn the_loss_of_an_extended_shared_lock_is_noticed_at_the_usual_renewal() {
    let server = Server::start();
    let lock = connect(&server).await.reader("job").ttl(TTL);
    let lock = lock.renew_every(Duration::from_millis(50));
    let guard = lock.lock().await.unwrap();
    guard.extend(HOUR).await.unwrap();
    server.command::<()>(&["DEL", "job"]);
    within(DEADLINE, "the guard is lost", guard.lost().cancelled()).await;
    assert_eq!(guard.lost_reason(), Some(LostReason::Removed));
}

#[tokio::test]
async fn a_server_of_a_quorum_is_repaired_with_the_extension() {
    let servers = Servers::start(3);
    let locker = Locker::quorum(servers.urls()).await.unwrap();
    let lock = locker.mutex("job").ttl(TTL).auto_renew(false);
    let guard = lock.lock().await.unwrap();
    eventually("every server has the key", || servers.with_key("job") == 3).await;
    servers.0[0].command::<()>(&["DEL", "job"]);
    guard.extend(HOUR).await.unwrap();
    let is_extended = || {
        servers
            .0
            .iter()
            .all(|server| has_extended_ttl(server, "job"))
    };
    eventually("every server has the extended TTL", is_extended).await;
}

#[tokio::test]
async fn p14_an_extension_counts_only_when_the_replicas_have_it() {
    let set = Replicated::start(1);
    let builder = Locker::builder().wait_for_replicas(1).ttl(TTL);
    let builder = builder.outage_limit(Duration::from_secs(1));
    let locker = builder.connect(set.servers[0].url()).await.unwrap();
    let guard = locker.mutex("job").lock().await.unwrap();
    set.servers[1].freeze();
    let failed = guard.extend(HOUR).await;
    assert_matches!(failed, Err(Error::Unavailable { .. }));
    assert!(guard.remaining() <= TTL);

    set.servers[1].thaw();
    let confirmed = async { while guard.extend(HOUR).await.is_err() {} };
    within(DEADLINE, "the replica confirms the extension", confirmed).await;
    assert!(guard.remaining() > TTL && has_extended_ttl(&set.servers[1], "job"));
}

#[tokio::test]
async fn p15_an_extension_beyond_the_restart_grace_is_refused() {
    let builder = Locker::builder().ttl(TTL).restart_grace(2 * TTL);
    let guard = builder.in_memory().unwrap().mutex("job").lock().await;
    let guard = guard.unwrap();
    let refused = guard.extend(2 * TTL + Duration::from_millis(1)).await;
    let Err(error @ Error::Invalid { .. }) = refused else {
        panic!("{refused:?}");
    };
    assert!(error.to_string().contains("restart_grace"), "{error}");
    guard.renew().await.unwrap();
    assert!(guard.remaining() <= TTL);
    guard.extend(2 * TTL).await.unwrap();
    assert!(guard.remaining() > TTL);
}

#[tokio::test(start_paused = true)]
async fn p9_the_release_of_an_extended_lock_is_retried_beyond_its_ttl() {
    let store = InMemory::new();
    let (here, there) = (store.locker(), store.locker());
    let guard = here.mutex("job").ttl(TTL).lock().await.unwrap();
    guard.extend(HOUR).await.unwrap();
    store.set_available(false);
    drop(guard);
    sleep(3 * TTL).await;
    store.set_available(true);
    let next = there.mutex("job").try_lock_for(TTL).await.unwrap();
    assert!(next.is_some());
}

#[tokio::test]
async fn an_extension_that_arrives_after_the_release_has_no_effect() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let lock = locker.mutex("job").ttl(TTL);
    let lock = lock.hold_at_least(Duration::from_secs(2));
    let guard = lock.lock().await.unwrap();
    // Load the script on the server.
    guard.renew().await.unwrap();
    // Stall the caller's connection. The release is sent over the watchdog's.
    proxy.hold_connection(0);
    tokio::select! {
        outcome = guard.extend(HOUR) => panic!("{outcome:?}"),
        () = eventually("the proxy is holding the extension", || proxy.waiting() > 0) => {}
    }
    drop(guard);
    let is_released = || server.command::<i64>(&["PTTL", "job"]) <= 2001;
    eventually("the release has reached the server", is_released).await;
    proxy.resume_connection(0);
    eventually("the key expires after `hold_at_least`", || {
        !server.exists("job")
    })
    .await;
}
