//! A single-server locker connected to a server that enforces hash slots: the only master of a
//! cluster, or a sharded service with a single endpoint.

use std::assert_matches;
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Error, LockGuard, Locker};
use testkit::*;

use crate::common::rules::{additions, refusal_cause, rule, set_acl_rule};
use crate::common::waiters::until_renewed;

const TTL: Duration = Duration::from_secs(3);

fn one_master() -> Cluster {
    Cluster::with(&ClusterOptions {
        masters: 1,
        replicas: 0,
        ..ClusterOptions::default()
    })
}

/// Acquires the locks concurrently, so that they are due for renewal together.
async fn locks(locker: &Locker, keys: &[String]) -> Vec<LockGuard> {
    let guards = keys.iter().map(|key| {
        let lock = locker.mutex(key).ttl(TTL);
        async move { lock.lock().await.unwrap() }
    });
    join_all(guards).await
}

/// Acquires several keys as one lock, in every possible way.
async fn assert_multi_key_lock_works(server: &Server, locker: &Locker, keys: &[String]) {
    let all = locker.all(keys).ttl(TTL);
    let guard = all.lock().await.unwrap();
    assert!(keys.iter().all(|key| server.exists(key)));
    guard.renew().await.unwrap();
    guard.unlock().await.unwrap();
    assert!(!keys.iter().any(|key| server.exists(key)));
    let last = locker.mutex(&keys[keys.len() - 1]).lock().await.unwrap();
    assert!(all.try_lock().await.unwrap().is_none());
    last.unlock().await.unwrap();
    let guard = all
        .try_lock()
        .await
        .unwrap()
        .expect("the multi-key lock should be free after the release");
    guard.unlock().await.unwrap();
}

#[tokio::test]
async fn p13_a_single_server_locker_renews_locks_in_many_slots() {
    let cluster = one_master();
    let locker = Locker::connect(cluster.nodes[0].url()).await.unwrap();
    let keys: Vec<_> = (0..100).map(|_| unique_key()).collect();
    let guards = locks(&locker, &keys).await;
    until_renewed(&guards, TTL + TTL / 4).await;
    // One error is needed to detect that slots are enforced. Servers count errors since version
    // 6.2.
    let refused = cluster.nodes[0].info(&["INFO", "errorstats"], "errorstat_CROSSSLOT");
    assert!(
        refused.is_none_or(|count| count == "count=1"),
        "at most one request may fail with CROSSSLOT"
    );
    for guard in guards {
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn a_single_server_locker_acquires_a_multi_key_lock_across_slots() {
    let cluster = one_master();
    let server = &cluster.nodes[0];
    let locker = Locker::connect(server.url()).await.unwrap();
    let keys: Vec<_> = (0..10).map(|_| unique_key()).collect();
    assert_multi_key_lock_works(server, &locker, &keys).await;
}

/// A user that is restricted to certain keys only learns about slots from the first `CROSSSLOT`
/// error.
#[tokio::test]
async fn p13_a_user_restricted_to_certain_keys_keeps_locks_in_several_slots() {
    let cluster = one_master();
    let server = &cluster.nodes[0];
    let keys: Vec<_> = (0..10).map(|_| unique_key()).collect();
    let patterns = keys
        .iter()
        .flat_map(|key| [format!("~{key}"), format!("~{{{key}}}:*")]);
    let patterns: Vec<_> = patterns.collect();
    let mut rights: Vec<&str> = patterns.iter().map(String::as_str).collect();
    rights.extend(["&*", "+@all"]);
    server.add_user("ann", &rights);
    let url = server.url().replace("127.0.0.1", "ann:pw@127.0.0.1");
    let connect = || Locker::connect(&url);
    let guards = locks(&connect().await.unwrap(), &keys).await;
    until_renewed(&guards, TTL + TTL / 4).await;
    drop(guards);
    until_released([server], &keys).await;
    assert_multi_key_lock_works(server, &connect().await.unwrap(), &keys).await;
}

/// Hashes keys like the "standard" policy of Redis Software and Redis Cloud, which uses the last
/// opening brace and the last closing brace.
fn by_standard_policy(words: &[&str]) -> Option<String> {
    let [command, _, count, rest @ ..] = words else {
        return None;
    };
    if !command.starts_with("EVAL") {
        return None;
    }
    let hashed = |key: &&str| {
        let end = key.rfind('}')?;
        let begin = key[..end].rfind('{')? + 1;
        Some(key[begin..end].to_owned())
    };
    let keys = &rest[..count
        .parse()
        .expect("the script's key count should be a number")];
    let mut hashed = keys
        .iter()
        .map(|key| hashed(key).unwrap_or((*key).to_owned()));
    let first = hashed.next()?;
    let other = hashed.find(|other| *other != first);
    other.map(|_| "CROSSSLOT Keys in request don't hash to the same slot".to_owned())
}

#[tokio::test]
async fn a_key_that_the_standard_hashing_policy_would_split_is_refused() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    proxy.set_filter(by_standard_policy);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let keys: Vec<_> = (0..10).map(|_| unique_key()).collect();
    assert_multi_key_lock_works(&server, &locker, &keys).await;
    let guards = locks(&locker, &keys).await;
    until_renewed(&guards, TTL + TTL / 4).await;
    for key in ["a{b}c", "{a}b", "a}b"] {
        for outcome in [
            locker.mutex(key).lock().await.map(Some),
            locker.mutex(key).try_lock().await,
        ] {
            let refusal_cause = refusal_cause(&outcome.expect_err(key));
            assert!(
                refusal_cause.contains("\"standard\"") && refusal_cause.contains(key),
                "{refusal_cause}"
            );
        }
    }
    let refused = Locker::builder()
        .prefix("{app}:")
        .connect(proxy.url())
        .await;
    let refusal_cause =
        refusal_cause(&refused.expect_err("a prefix with a hash tag should be refused"));
    assert!(refusal_cause.contains("\"standard\""), "{refusal_cause}");
}

/// Each hosted service words this error differently.
#[tokio::test]
async fn crossslot_errors_with_other_wording_are_recognized() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    proxy.set_filter(|words| {
        by_standard_policy(words).map(|_| "ERR 'EVAL' command keys must in same slot".to_owned())
    });
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let keys: Vec<_> = (0..10).map(|_| unique_key()).collect();
    assert_multi_key_lock_works(&server, &locker, &keys).await;
    let refused = locker.mutex("a{b}c").try_lock().await;
    assert_matches!(refused, Err(Error::Refused { .. }));
}

/// Rejects a script that declares keys in different slots.
fn by_slots(words: &[&str]) -> Option<String> {
    let ["EVAL" | "EVALSHA", _, count, rest @ ..] = words else {
        return None;
    };
    let keys = &rest[..count
        .parse()
        .expect("the script's key count should be a number")];
    let are_apart = keys.iter().any(|key| slot_of(key) != slot_of(keys[0]));
    are_apart.then(|| "CROSSSLOT Keys in request don't hash to the same slot".to_owned())
}

fn set(key: &str) -> redis::Pipeline {
    redis::pipe().set(key, "written").ignore().clone()
}

/// Redis Software runs a script on the shard of its declared keys, and does not check any other
/// keys.
#[tokio::test]
async fn a_commit_never_writes_to_the_wrong_shard_behind_a_single_endpoint() {
    let servers = Servers::start(2);
    let mut words = rule("One server");
    words.extend(additions("Commits"));
    words.extend(["~k*", "~{k*", "~state"].map(str::to_owned));
    for server in &servers.0 {
        set_acl_rule(server, &words, "");
    }
    let ports = [servers.0[0].port, servers.0[1].port];
    let service = ShardingProxy::with_filter(&ports, by_slots);
    for url in [service.url(), service.url().replace("//", "//ann:pw@")] {
        let locker = Locker::connect(&url).await.unwrap();
        for lock in [locker.mutex("k"), locker.writer("k")] {
            let guard = lock.lock().await.unwrap();
            let refused = guard.commit::<()>(&set("state")).await.expect_err(&url);
            assert_matches!(refused, Error::Invalid { .. });
            assert!(refused.to_string().contains("hash tag"), "{refused}");
            assert_eq!(servers.with_key("state"), 0);
            guard.commit::<()>(&set("{k}:state")).await.unwrap();
            guard.unlock().await.unwrap();
        }
        let guard = locker.all(["{k}1", "{k}2"]).lock().await.unwrap();
        guard.commit::<()>(&set("{k}:state")).await.unwrap();
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn a_commit_takes_any_key_where_one_server_has_all_slots() {
    let cluster = one_master();
    let only_shard = Server::start();
    let service = ShardingProxy::with_filter(&[only_shard.port], by_slots);
    let master = &cluster.nodes[0];
    for (url, server) in [(master.url(), master), (service.url(), &only_shard)] {
        let locker = Locker::connect(&url).await.unwrap();
        let guard = locker.mutex("k").lock().await.unwrap();
        guard.commit::<()>(&set("state")).await.expect(&url);
        assert!(server.exists("state"));
    }
}
