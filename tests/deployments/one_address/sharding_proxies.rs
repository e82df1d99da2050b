//! A proxy that shards keys across several servers, and runs each script on the server that owns
//! its first key.

use std::assert_matches;
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Error, LockGuard, Locker};
use testkit::*;

use crate::common::waiters::*;

fn shards() -> ([Server; 2], [u16; 2]) {
    let servers = [Server::start(), Server::start()];
    let ports = [servers[0].port, servers[1].port];
    (servers, ports)
}

fn keys() -> Vec<String> {
    (0..20).map(|_| unique_key()).collect()
}

/// Acquires the mutexes concurrently, so that they can be batched and are due for renewal together.
async fn lock_each(locker: &Locker, keys: &[String], ttl: Duration) -> Vec<LockGuard> {
    let guards = keys.iter().map(|key| {
        let lock = locker.mutex(key).ttl(ttl);
        async move { lock.lock().await.unwrap() }
    });
    join_all(guards).await
}

async fn count_free(locker: &Locker, keys: &[String]) -> usize {
    let mut free = 0;
    for key in keys {
        if let Some(guard) = locker.mutex(key).try_lock().await.unwrap() {
            guard.unlock().await.unwrap();
            free += 1;
        }
    }
    free
}

async fn assert_locks_are_exclusive(url: &str) {
    let ours = Locker::connect(url).await.unwrap();
    let theirs = Locker::connect(url).await.unwrap();
    let keys = keys();
    // Run twice, because the first batch finds that the server does not have its script.
    for _ in 0..2 {
        let guards = lock_each(&ours, &keys, TTL).await;
        assert_eq!(
            count_free(&theirs, &keys).await,
            0,
            "no key may be free while each is held by a mutex"
        );
        for released in join_all(guards.into_iter().map(LockGuard::unlock)).await {
            released.unwrap();
        }
        assert_eq!(count_free(&theirs, &keys).await, keys.len());
    }
    let all = ours.all(&keys).ttl(TTL).lock().await.unwrap();
    assert_eq!(
        count_free(&theirs, &keys).await,
        0,
        "no key may be free while a multi-key lock holds them"
    );
    all.renew().await.unwrap();
    all.unlock().await.unwrap();
    assert_eq!(count_free(&theirs, &keys).await, keys.len());

    let key = unique_key();
    let writer = ours.writer(&key).ttl(TTL).lock().await.unwrap();
    assert!(theirs.reader(&key).try_lock().await.unwrap().is_none());
    writer.downgrade().await.unwrap();
    assert!(theirs.reader(&key).try_lock().await.unwrap().is_some());
}

#[tokio::test]
#[ignore = "extended: needs twemproxy"]
async fn p1_locks_exclude_behind_twemproxy() {
    let (_servers, ports) = shards();
    for proxy in [
        Twemproxy::in_front_of(&ports),
        Twemproxy::with_hash_tags(&ports),
    ] {
        assert_locks_are_exclusive(&proxy.url()).await;
    }
}

#[tokio::test]
async fn p1_locks_exclude_behind_a_proxy_with_resp3_whose_user_may_not_run_info() {
    let (servers, ports) = shards();
    for server in &servers {
        server.command::<()>(&["ACL", "SETUSER", "default", "-info"]);
    }
    assert_locks_are_exclusive(&ShardingProxy::in_front_of(&ports).url()).await;
}

/// As with Redis 8.12, nothing that a script can read tells the servers apart.
fn anonymous(servers: &[Server], port: u16) -> Proxy {
    for server in servers {
        server.command::<()>(&["ACL", "SETUSER", "default", "-info"]);
    }
    let proxy = Proxy::in_front_of(port);
    proxy.hide_interpreter();
    proxy
}

#[tokio::test]
async fn p1_locks_exclude_behind_a_proxy_whose_servers_cannot_be_told_apart() {
    let (servers, ports) = shards();
    let sharding = ShardingProxy::in_front_of(&ports);
    assert_locks_are_exclusive(&anonymous(&servers, sharding.port()).url()).await;
}

#[tokio::test]
async fn a_single_server_without_an_identity_is_unsharded_even_if_it_refuses_writes_at_first() {
    let servers = [Server::start()];
    let [server] = &servers;
    let proxy = anonymous(&servers, server.port);
    assert_unsharded(server, &[proxy.url()]).await;

    server.command::<()>(&["CONFIG", "SET", "maxmemory", "1"]);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    server.command::<()>(&["CONFIG", "SET", "maxmemory", "0"]);
    let guard = locker.mutex("k").ttl(TTL).lock().await.unwrap();
    let pipeline = redis::pipe().set("untagged", 1).ignore().clone();
    guard.commit::<()>(&pipeline).await.unwrap();
}

/// The proxy refuses scripts without keys, so no check on connecting can run.
#[tokio::test]
async fn p1_locks_exclude_behind_a_proxy_whose_user_may_not_access_the_probe_keys() {
    let (servers, ports) = shards();
    for server in &servers {
        server.add_user("ann", &["~[^r]*", "&*", "+@all"]);
    }
    let proxy = ShardingProxy::in_front_of(&ports);
    let url = proxy.url().replace("//", "//ann:pw@");
    assert_locks_are_exclusive(&url).await;
    let locker = Locker::connect(url).await.unwrap();
    let guard = locker.mutex("k").lock().await.unwrap();
    let pipeline = redis::pipe().set("{k}:state", 1).ignore().clone();
    let refused = guard.commit::<()>(&pipeline).await.unwrap_err();
    assert!(
        refused.to_string().contains("~redlease-probe:*"),
        "{refused}"
    );
}

#[tokio::test]
#[ignore = "extended: needs twemproxy"]
async fn p13_locks_due_at_the_same_time_are_each_renewed_on_their_own_shard() {
    const SHORT: Duration = Duration::from_secs(4);
    let (_servers, ports) = shards();
    let proxy = Twemproxy::with_hash_tags(&ports);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let mut guards = lock_each(&locker, &keys(), SHORT).await;
    let readers = keys().into_iter().map(|key| {
        let lock = locker.reader(key).ttl(SHORT);
        async move { lock.lock().await.unwrap() }
    });
    guards.extend(join_all(readers).await);
    until_renewed(&guards, SHORT).await;
}

#[tokio::test]
#[ignore = "extended: needs twemproxy"]
async fn a_commit_accepts_only_keys_on_the_shard_of_its_lock() {
    let (_servers, ports) = shards();
    let set = |key: &str| redis::pipe().set(key, "written").ignore().clone();
    let proxy = Twemproxy::with_hash_tags(&ports);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let guard = locker.mutex("k").ttl(TTL).lock().await.unwrap();
    guard.commit::<()>(&set("{k}:state")).await.unwrap();
    let refused = guard.commit::<()>(&set("state")).await.unwrap_err();
    assert_matches!(refused, Error::Invalid { .. });
    assert!(refused.to_string().contains("hash tag"), "{refused}");

    let proxy = Twemproxy::in_front_of(&ports);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let guard = locker.mutex("l").ttl(TTL).lock().await.unwrap();
    let refused = guard.commit::<()>(&set("{l}:state")).await.unwrap_err();
    assert_matches!(refused, Error::Invalid { .. });
    assert!(refused.to_string().contains("proxy"), "{refused}");
}

#[tokio::test]
async fn a_single_server_is_detected_as_unsharded_and_the_probe_leaves_no_keys() {
    let server = Server::start();
    server.add_user("ann", &["~app:*", "~{app:*", "&*", "+@all", "-info"]);
    server.add_user("bob", &["~app:k", "~{app:k}:*", "~app:data", "&*", "+@all"]);
    let as_user = |name: &str| server.url().replace("//", &format!("//{name}:pw@"));
    assert_unsharded(&server, &[server.url(), as_user("ann"), as_user("bob")]).await;
}

#[tokio::test]
#[ignore = "extended: needs HAProxy and twemproxy"]
async fn a_single_server_behind_a_proxy_is_detected_as_unsharded() {
    let server = Server::start();
    let haproxy = HaProxy::in_front_of(server.port, DEADLINE);
    let twemproxy = Twemproxy::in_front_of(&[server.port]);
    assert_unsharded(&server, &[haproxy.url(), twemproxy.url()]).await;
}

async fn assert_unsharded(server: &Server, urls: &[String]) {
    for url in urls {
        server.command::<()>(&["FLUSHALL"]);
        let locker = Locker::builder().prefix("app:").connect(url).await;
        let locker = locker.unwrap();
        assert_eq!(server.command::<u64>(&["DBSIZE"]), 0, "{url}");
        let guard = locker.mutex("k").ttl(TTL).lock().await.unwrap();
        // With several servers behind the proxy, this key would need the lock's hash tag.
        let pipeline = redis::pipe().set("app:data", 1).ignore().clone();
        guard.commit::<()>(&pipeline).await.expect(url);
        guard.unlock().await.unwrap();
    }
}
