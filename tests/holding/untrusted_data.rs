//! Other clients can write to a lock's auxiliary keys and publish on its channels, so that data
//! must not be trusted.

use std::assert_matches;
use std::error::Error as _;
use std::time::Duration;

use redlease::{Error, Lock};
use testkit::*;

use crate::common::waiters::*;

/// Returns the channel on which the only waiter receives its grant.
fn channel_of(server: &Server, key: &str) -> String {
    let waiters = format!("{{{key}}}:lock-waiters");
    let records: Vec<String> = server.command(&["HVALS", &waiters]);
    records[0].rsplit(' ').next().unwrap().to_owned()
}

fn waiter_of(server: &Server, key: &str) -> String {
    let queue = format!("{{{key}}}:lock-queue");
    server.command::<Vec<String>>(&["ZRANGE", &queue, "0", "0"])[0].clone()
}

/// Waits until the server has run scripts that were sent after this call.
async fn until_two_heartbeats(server: &Server) {
    let before = scripts(server);
    eventually("the waiter has sent two heartbeats", || {
        scripts(server) > before + 1
    })
    .await;
}

fn set_foreign_holder(server: &Server, lock: &Lock) {
    server.command::<()>(&["SET", lock.key(), "foreign", "PX", "60000"]);
}

#[tokio::test]
async fn p6_a_forged_grant_does_not_release_foreign_keys() {
    let server = Server::start();
    let locker = connect(&server).await;
    let lock = locker.mutex(unique_key()).ttl(TTL);
    set_foreign_holder(&server, &lock);
    let waiter = wait_for(&lock);
    until_queued(&server, lock.key(), 1).await;
    let other = unique_key();
    server.command::<()>(&["SET", &other, "theirs", "PX", "60000"]);
    let channel = channel_of(&server, lock.key());
    for (value, key) in [("foreign", lock.key()), ("theirs", &*other)] {
        let message = format!("1\n1\n1\n3000\n{value}\n{key}");
        assert_eq!(server.command::<u64>(&["PUBLISH", &channel, &message]), 1);
    }
    until_two_heartbeats(&server).await;
    assert_eq!(server.get(lock.key()).as_deref(), Some("foreign"));
    assert_eq!(server.get(&other).as_deref(), Some("theirs"));
    waiter.abort();
}

#[tokio::test]
async fn p3_a_grant_with_out_of_range_fields_is_ignored() {
    const YEARS: u64 = 9_000_000_000_000_000_000;
    let server = Server::start();
    let locker = connect(&server).await;
    let lock = locker.mutex(unique_key()).ttl(TTL);
    set_foreign_holder(&server, &lock);
    let waiter = wait_for(&lock);
    until_queued(&server, lock.key(), 1).await;
    let (channel, value) = (
        channel_of(&server, lock.key()),
        waiter_of(&server, lock.key()),
    );
    for (fence, count, stamp, life) in [
        (1, 1, YEARS, 3_000),
        (1, 1, 1, YEARS),
        (1, 1, YEARS, YEARS),
        (u64::MAX, 1, 1, 3_000),
        (1, u64::MAX, 1, 3_000),
        (1 << 53, 1, 1, 3_000),
        (1, 0, 1, 3_000),
    ] {
        let message = format!("{fence}\n{count}\n{stamp}\n{life}\n{value}\n{}", lock.key());
        assert_eq!(server.command::<u64>(&["PUBLISH", &channel, &message]), 1);
    }
    until_two_heartbeats(&server).await;
    assert!(
        !waiter.is_finished(),
        "the waiter must ignore the invalid grants and keep waiting"
    );
    waiter.abort();
}

#[tokio::test]
async fn p3_a_forged_timestamp_in_a_waiter_record_does_not_extend_the_lease() {
    let server = Server::start();
    let (here, there) = (connect(&server).await, connect(&server).await);
    let key = unique_key();
    let guard = here.mutex(&key).ttl(TTL).lock().await.unwrap();
    let waiter = wait_for(&there.mutex(&key).ttl(TTL).renew_every(TTL / 2));
    until_queued(&server, &key, 1).await;
    let (waiters, value) = (format!("{{{key}}}:lock-waiters"), waiter_of(&server, &key));
    let record: String = server.command(&["HGET", &waiters, &value]);
    let mut fields: Vec<&str> = record.split(' ').collect();
    fields[4] = "9000000000000000000";
    server.command::<u64>(&["HSET", &waiters, &value, &fields.join(" ")]);
    guard.unlock().await.unwrap();
    let heir = within(DEADLINE, "the waiter gets the released lock", waiter)
        .await
        .unwrap();
    assert!(heir.remaining() <= TTL, "{:?}", heir.remaining());
}

#[tokio::test]
async fn p8_an_invalid_fencing_counter_fails_the_acquire_and_is_named_in_the_error() {
    let server = Server::start();
    let (here, there) = (connect(&server).await, connect(&server).await);
    for counter in [
        "9007199254740992",
        "9007199254740991",
        "inf",
        "-3",
        "1.5",
        "x",
        "",
    ] {
        let key = unique_key();
        let fence = format!("{{{key}}}:fence");
        server.command::<()>(&["SET", &fence, counter]);
        let lock = here.mutex(&key).ttl(TTL);
        for outcome in [
            lock.try_lock().await,
            lock.lock().await.map(Some),
            lock.try_lock_for(TTL).await,
        ] {
            let error = outcome.expect_err(&format!("the counter {counter:?} should be refused"));
            assert_matches!(error, Error::Refused { .. });
            let why = error
                .source()
                .expect("the error should have a source")
                .to_string();
            assert!(why.contains(&fence), "{why}");
        }
        assert!(
            !server.exists(&key),
            "P10: the failed acquire must not leave its key behind"
        );
        server.command::<u64>(&["DEL", &fence]);
        // The holder can release the lock, and the waiter gets an error.
        let guard = lock.lock().await.unwrap();
        let lock = there.mutex(&key).ttl(TTL);
        let waiter = tokio::spawn(async move { lock.lock().await });
        until_queued(&server, &key, 1).await;
        server.command::<()>(&["SET", &fence, counter]);
        guard.unlock().await.unwrap();
        let outcome = within(TTL / 2, "the waiter's `lock` call returns", waiter)
            .await
            .unwrap();
        assert_matches!(outcome, Err(Error::Refused { .. }));
        until_released([&server], [&key]).await;
        assert_eq!(server.get(&fence).as_deref(), Some(counter));
    }
}

#[tokio::test]
async fn p8_a_quorum_takes_no_fencing_token_from_invalid_counters() {
    let servers = testkit::Servers::start(3);
    let locker = redlease::Locker::quorum(servers.urls()).await.unwrap();
    let key = unique_key();
    let fence = format!("{{{key}}}:fence");
    let lock = locker.mutex(&key).ttl(TTL);
    servers.0[0].command::<()>(&["SET", &fence, "inf"]);
    let first = lock.lock().await.unwrap();
    let token = first.fencing_token();
    first.unlock().await.unwrap();
    let second = lock.lock().await.unwrap();
    assert!(second.fencing_token() > token && second.fencing_token() < 1 << 53);
    second.unlock().await.unwrap();
    servers.0[1].command::<()>(&["SET", &fence, "9007199254740992"]);
    let error = lock
        .try_lock()
        .await
        .expect_err("`try_lock` should fail if two of three counters are invalid");
    assert_matches!(error, Error::Refused { .. });
    let why = error
        .source()
        .expect("the error should have a source")
        .to_string();
    assert!(why.contains(&fence), "{why}");
    until_released(&servers.0, [&key]).await;
}

#[tokio::test]
#[ignore = "extended: scale test"]
async fn p9_a_waiter_gets_the_lock_behind_more_dead_waiters_than_one_call_removes() {
    let server = Server::start();
    let (here, there) = (connect(&server).await, connect(&server).await);
    for held_while_they_are_dropped in [false, true] {
        let key = unique_key();
        let guard = here.mutex(&key).ttl(TTL).lock().await.unwrap();
        let script = "for i = 1, 50000 do redis.call('ZADD', KEYS[1], i, 'dead-' .. i) \
                      redis.call('HSET', KEYS[2], 'dead-' .. i, '1 400 1000 1 1 redlease:c') end";
        let (queue, waiters) = (
            format!("{{{key}}}:lock-queue"),
            format!("{{{key}}}:lock-waiters"),
        );
        server.command::<()>(&["EVAL", script, "2", &queue, &waiters]);
        let waiter = wait_for(&there.mutex(&key).ttl(TTL));
        if held_while_they_are_dropped {
            until_queued(&server, &key, 1).await;
        }
        guard.unlock().await.unwrap();
        let heir = within(DEADLINE, "the waiter gets the released lock", waiter)
            .await
            .unwrap();
        assert!(!heir.is_lost());
        heir.unlock().await.unwrap();
        assert!(!server.exists(&queue) && !server.exists(&waiters));
    }
}

#[tokio::test]
async fn p10_a_grant_to_a_cancelled_waiter_is_released_immediately() {
    let server = Server::start();
    let (here, there) = (connect(&server).await, connect(&server).await);
    let key = unique_key();
    let guard = here.mutex(&key).ttl(TTL).lock().await.unwrap();
    let ghost = wait_for(&there.mutex(&key).ttl(TTL));
    until_queued(&server, &key, 1).await;
    let (queue, waiters) = (
        format!("{{{key}}}:lock-queue"),
        format!("{{{key}}}:lock-waiters"),
    );
    let value = waiter_of(&server, &key);
    let record: String = server.command(&["HGET", &waiters, &value]);
    ghost.abort();
    until_queued(&server, &key, 0).await;
    // Simulate a heartbeat that runs after the waiter has left.
    let fresh = {
        let time: Vec<u64> = server.command(&["TIME"]);
        let rest = record.split_once(' ').unwrap().1;
        format!("{} {rest}", time[0] * 1_000 + time[1] / 1_000)
    };
    server.command::<u64>(&["HSET", &waiters, &value, &fresh]);
    server.command::<u64>(&["ZADD", &queue, "1", &value]);
    guard.unlock().await.unwrap();
    // The lock must be free well before the waiter's record expires after three seconds.
    let free = until_released([&server], [&key]);
    within(
        Duration::from_millis(1_500),
        "the grant to the cancelled waiter is released",
        free,
    )
    .await;
}
