//! A lock never modifies a key of another type. `.ci/full` also runs these tests on Kvrocks, whose
//! `SET NX` overwrites such keys.

use std::assert_matches;

use futures_util::future::join_all;
use redis::{Value, pipe};
use redlease::{Error, Lock, Locker};
use testkit::*;

use crate::common::rules::refusal_cause;
use crate::common::waiters::*;

const KEY: &str = "users";

fn shared_locks(locker: &Locker) -> [Lock; 4] {
    [
        locker.reader(KEY),
        locker.writer(KEY),
        locker.permit(KEY, 3),
        locker.permits(KEY, 2, 3),
    ]
    .map(|lock| lock.ttl(TTL))
}

/// Asserts that every method that acquires or inspects the lock is refused.
async fn assert_each_call_is_refused(lock: &Lock) {
    let assert_refused = |call: &str, outcome: Result<(), Error>| {
        let refusal_cause = refusal_cause(&outcome.expect_err(call));
        assert!(
            refusal_cause.contains("holds"),
            "{call}, {lock:?}: {refusal_cause}"
        );
    };
    assert_refused("try_lock", lock.try_lock().await.map(drop));
    assert_refused("lock", lock.lock().await.map(drop));
    assert_refused("holders", lock.holders().await.map(drop));
    assert_refused("watch", lock.watch().changed().await.map(drop));
    let forced = lock.force_release_owner("ann").await;
    assert_refused("force_release_owner", forced.map(drop));
}

#[tokio::test]
async fn a_key_of_another_type_is_refused_and_left_intact() {
    let server = Server::start();
    let locker = connect(&server).await;
    let mut locks = vec![locker.mutex(KEY), locker.all([KEY])];
    locks.extend(shared_locks(&locker));
    let data: [(&[&str], &[&str]); 4] = [
        (&["HSET", KEY, "", "1", "ann", "2"], &["HVALS", KEY]),
        (&["RPUSH", KEY, "ann"], &["LRANGE", KEY, "0", "-1"]),
        (&["SADD", KEY, "ann"], &["SMEMBERS", KEY]),
        (&["XADD", KEY, "1-1", "a", "b"], &["XRANGE", KEY, "-", "+"]),
    ];
    for (write, read) in data {
        server.command::<()>(&["DEL", KEY]);
        server.command::<()>(write);
        let before: Value = server.command(read);
        for lock in &locks {
            assert_each_call_is_refused(lock).await;
            assert_eq!(server.command::<Value>(read), before, "{lock:?}");
            assert_eq!(server.command::<i64>(&["PTTL", KEY]), -1, "{lock:?}");
        }
    }
}

/// Acquires that are ready at the same time are sent in one script.
#[tokio::test]
async fn batched_acquires_leave_hashes_intact() {
    let server = Server::start();
    let locker = connect(&server).await;
    let locks: Vec<_> = (0..100).map(|_| locker.mutex(unique_key())).collect();
    let (hashes, _) = locks.split_at(50);
    for lock in hashes {
        server.command::<()>(&["HSET", lock.key(), "ann", "1"]);
    }
    let outcomes = join_all(locks.iter().map(Lock::try_lock)).await;
    let (refused, granted) = outcomes.split_at(hashes.len());
    for (lock, outcome) in hashes.iter().zip(refused) {
        assert_matches!(outcome, Err(Error::Refused { .. }));
        assert_eq!(server.command::<u8>(&["HGET", lock.key(), "ann"]), 1);
    }
    assert!(granted.iter().all(|outcome| matches!(outcome, Ok(Some(_)))));
}

#[tokio::test]
async fn a_quorum_refuses_a_hash_at_the_lock_key_or_the_fence_owner_key() {
    let servers = Servers::start(3);
    let locker = Locker::quorum(servers.urls()).await.unwrap();
    for (name, key) in [("a", "a"), ("b", "{b}:fence-owner")] {
        for server in &servers.0 {
            server.command::<()>(&["HSET", key, "ann", "1"]);
        }
        let refusal_cause = refusal_cause(&locker.mutex(name).lock().await.expect_err(key));
        assert!(refusal_cause.contains("hash"), "{refusal_cause}");
        assert!(
            key == name || refusal_cause.contains(key),
            "{refusal_cause}"
        );
        for server in &servers.0 {
            assert_eq!(server.command::<u8>(&["HGET", key, "ann"]), 1);
        }
    }
    assert_eq!(
        servers.with_key("b"),
        0,
        "P10: the failed acquire must not leave a key behind"
    );
}

#[tokio::test]
async fn a_commit_leaves_its_shared_lock_held() {
    let server = Server::start();
    let locker = connect(&server).await;
    for lock in shared_locks(&locker) {
        let guard = lock.lock().await.unwrap();
        guard.commit::<()>(pipe().incr("count", 1)).await.unwrap();
        assert_eq!(server.command::<String>(&["TYPE", KEY]), "zset");
        assert_eq!(server.command::<u8>(&["ZCARD", KEY]), 1);
        assert!(server.command::<i64>(&["PTTL", KEY]) > 0);
        guard.unlock().await.unwrap();
        assert!(!server.exists(KEY));
    }
    assert_eq!(server.get("count").as_deref(), Some("4"));
}

#[tokio::test]
async fn p1_a_shared_lock_stays_held_when_a_mutex_of_its_name_is_watched() {
    let server = Server::start();
    let (holder, other) = (connect(&server).await, connect(&server).await);
    for lock in shared_locks(&holder) {
        let guard = lock.lock().await.unwrap();
        let outcome = other.mutex(KEY).watch().changed().await.map(drop);
        guard.renew().await.unwrap();
        assert_matches!(outcome, Err(Error::Refused { .. }));
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn p1_a_mutex_and_a_shared_lock_of_one_name_refuse_each_other() {
    let server = Server::start();
    let (holder, other) = (connect(&server).await, connect(&server).await);
    for lock in shared_locks(&holder) {
        let mutex = other.mutex(KEY).ttl(TTL);
        for (held, refused) in [(&lock, &mutex), (&mutex, &lock)] {
            let guard = held.lock().await.unwrap();
            assert_each_call_is_refused(refused).await;
            guard.renew().await.unwrap();
            guard.unlock().await.unwrap();
        }
    }
}
