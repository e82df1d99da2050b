//! Using a key that is held as a different kind of lock fails with a descriptive error.

use redlease::{Lock, Locker};
use testkit::*;

use crate::common::rules::refusal_cause;
use crate::common::waiters::*;

const NAMES: [&str; 3] = ["a mutex", "a read-write lock", "a semaphore"];

fn locks(locker: &Locker, key: &str) -> [Lock; 3] {
    [
        locker.mutex(key),
        locker.writer(key),
        locker.permits(key, 2, 3),
    ]
    .map(|lock| lock.ttl(TTL))
}

#[tokio::test]
async fn a_key_held_as_another_kind_is_refused_with_both_kinds_named() {
    let server = Server::start();
    let (here, there) = (connect(&server).await, connect(&server).await);
    for (held, name) in NAMES.into_iter().enumerate() {
        let key = unique_key();
        let guard = locks(&here, &key)[held].lock().await.unwrap();
        for met in (0..NAMES.len()).filter(|&met| met != held) {
            let expected = format!("the key holds {name}, not {}", NAMES[met]);
            for locker in [&here, &there] {
                let lock = &locks(locker, &key)[met];
                let outcomes = [
                    lock.try_lock().await.map(drop),
                    lock.lock().await.map(drop),
                    lock.holders().await.map(drop),
                ];
                for outcome in outcomes {
                    let error =
                        outcome.expect_err(&format!("the call should fail with {expected:?}"));
                    assert_eq!(refusal_cause(&error), expected);
                    assert!(error.to_string().contains(&key), "{error}");
                }
            }
        }
        guard.renew().await.unwrap();
        guard.unlock().await.unwrap();
    }
    assert_eq!(until_only_fences_are_left(&server).await, NAMES.len());
}

#[tokio::test]
async fn a_waiter_of_another_kind_is_refused_and_blocks_no_other_waiter() {
    let server = Server::start();
    let (here, there) = (connect(&server).await, connect(&server).await);
    let key = unique_key();
    let guard = here.writer(&key).ttl(TTL).lock().await.unwrap();
    let lock = there.permit(&key, 1).ttl(TTL);
    let reader = wait_for(&here.reader(&key).ttl(TTL));
    until_queued(&server, &key, 1).await;
    let outcome = within(
        DEADLINE,
        "the acquire of the other kind of lock returns",
        lock.lock(),
    )
    .await;
    refusal_cause(&outcome.unwrap_err());
    guard.unlock().await.unwrap();
    done(reader).await.unlock().await.unwrap();
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn a_key_that_is_not_a_lock_is_refused_by_type_and_left_unchanged() {
    let server = Server::start();
    let locker = connect(&server).await;
    for (make, words) in [
        (&["HSET", "x", "a", "1"][..], "a hash"),
        (&["RPUSH", "x", "a"], "a value of another type"),
        (
            &["ZADD", "x", "1", "a", "2", "b"],
            "a sorted set that is not a lock",
        ),
    ] {
        let key = unique_key();
        let mut make = make.to_vec();
        make[1] = &key;
        server.command::<u64>(&make);
        let before: Vec<u8> = server.command(&["DUMP", &key]);
        for lock in locks(&locker, &key) {
            for outcome in [
                lock.try_lock().await.map(drop),
                lock.holder().await.map(drop),
            ] {
                let error = outcome.expect_err(&format!("the call should fail with {words:?}"));
                let refusal_cause = refusal_cause(&error);
                assert!(refusal_cause.contains(words), "{refusal_cause}");
            }
        }
        assert_eq!(server.command::<Vec<u8>>(&["DUMP", &key]), before);
        assert_eq!(server.command::<u64>(&["DBSIZE"]), 1);
        assert!(locks(&locker, &key)[1].force_release().await.unwrap());
    }
}
