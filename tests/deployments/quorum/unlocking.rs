//! Unlocking a lock that only has a bare majority, after one of its servers has failed.

use std::assert_matches;
use std::time::Duration;

use redlease::{Error, Lock, LockGuard, Locker};
use testkit::{DEADLINE, Proxy, Server, Servers, eventually, unique_key, until_released};

use crate::common::watching::DAY;

/// Acquires a lock on the first and the last of three servers. A rival has the second one's vote.
async fn hold_with_a_bare_majority(servers: &Servers, lock: &Lock) -> LockGuard {
    let () = servers.0[1].command(&["SET", lock.key(), "a rival"]);
    lock.try_lock_for(DEADLINE).await.unwrap().unwrap()
}

async fn assert_unlocks_without_the_last_server(fail: fn(&mut Server)) {
    let mut servers = Servers::start(3);
    let locker = Locker::builder().ttl(DAY).flush_timeout(Duration::ZERO);
    let locker = locker.quorum(servers.urls()).await.unwrap();
    let lock = locker.mutex(unique_key());
    let guard = hold_with_a_bare_majority(&servers, &lock).await;
    fail(&mut servers.0[2]);
    guard.unlock().await.unwrap();
    assert_eq!(servers.0[0].get(lock.key()), None);
}

#[tokio::test]
async fn p13_unlock_succeeds_if_a_server_is_killed_and_a_majority_is_without_the_key() {
    assert_unlocks_without_the_last_server(Server::kill).await;
}

#[tokio::test]
async fn p13_unlock_succeeds_if_a_server_is_frozen_and_a_majority_is_without_the_key() {
    assert_unlocks_without_the_last_server(|server| server.freeze()).await;
}

#[tokio::test]
async fn p9_the_failed_server_gets_the_release_when_it_returns() {
    let servers = Servers::start(3);
    let link = Proxy::in_front_of(servers.0[2].port);
    let urls = [servers.0[0].url(), servers.0[1].url(), link.url()];
    let locker = Locker::builder().ttl(DAY).quorum(urls).await.unwrap();
    let lock = locker.mutex(unique_key());
    let guard = hold_with_a_bare_majority(&servers, &lock).await;
    link.refuse();
    guard.unlock().await.unwrap();
    assert!(servers.0[2].exists(lock.key()));
    link.pass();
    until_released([&servers.0[2]], [lock.key()]).await;
}

#[tokio::test]
async fn unlock_fails_if_the_other_server_has_lost_the_key() {
    let mut servers = Servers::start(3);
    let locker = Locker::builder().ttl(DAY).flush_timeout(Duration::ZERO);
    let locker = locker.quorum(servers.urls()).await.unwrap();
    let lock = locker.mutex(unique_key());
    let guard = hold_with_a_bare_majority(&servers, &lock).await;
    servers.0[2].kill();
    // Unlike a deleted key, this one cannot be repaired.
    let () = servers.0[0].command(&["SET", lock.key(), "a rival"]);
    let unlocked = guard.unlock().await;
    assert_matches!(unlocked, Err(Error::Lost(_)));
}

#[tokio::test]
async fn unlock_fails_if_the_lease_has_expired() {
    let mut servers = Servers::start(3);
    let locker = Locker::builder().flush_timeout(Duration::ZERO);
    let locker = locker.quorum(servers.urls()).await.unwrap();
    let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(2));
    let guard = hold_with_a_bare_majority(&servers, &lock.auto_renew(false)).await;
    // The key outlives the lease, so only the guard knows about the loss.
    let () = servers.0[0].command(&["PERSIST", guard.key()]);
    servers.0[2].kill();
    eventually("the lease expires", || guard.is_lost()).await;
    let unlocked = guard.unlock().await;
    assert_matches!(unlocked, Err(Error::Lost(_)));
}
