//! The fencing counter's key: how long it lives, and what happens if it holds something else.

use std::error::Error as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redlease::{Builder, Error, Lock, Locker};
use testkit::*;

use crate::common::logs;
use crate::common::waiters::*;

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;

fn counter_of(key: &str) -> String {
    format!("{{{key}}}:fence")
}

/// Returns the remaining TTL of a key in milliseconds.
fn ttl(server: &Server, key: &str) -> i64 {
    server.command(&["PTTL", key])
}

fn each_kind(locker: &Locker) -> [Lock; 5] {
    [
        locker.mutex(unique_key()),
        locker.reader(unique_key()),
        locker.writer(unique_key()),
        locker.permits(unique_key(), 2, 3),
        locker.all([unique_key(), unique_key()]),
    ]
}

fn for_ten_minutes() -> Builder {
    Locker::builder().fencing_counter_ttl(Duration::from_secs(10 * 60))
}

#[tokio::test]
async fn the_counter_expires_after_an_hour_or_the_configured_ttl() {
    let server = Server::start();
    for (builder, longest) in [(Locker::builder(), HOUR), (for_ten_minutes(), 10 * MINUTE)] {
        let locker = builder.connect(server.url()).await.unwrap();
        for lock in each_kind(&locker) {
            // Having a waiter causes fencing tokens to be reserved and then returned.
            let guard = lock.lock().await.unwrap();
            let waiter = wait_for(&lock);
            guard.unlock().await.unwrap();
            done(waiter).await.unlock().await.unwrap();
            for key in lock.keys() {
                let left = ttl(&server, &counter_of(key));
                let longest = longest + 10_000;
                assert!(
                    left > longest - MINUTE && left <= longest,
                    "{lock:?}: {left}"
                );
            }
        }
    }
}

#[tokio::test]
async fn the_counters_of_a_quorum_expire_after_the_configured_ttl() {
    let servers = Servers::start(3);
    let locker = for_ten_minutes().quorum(servers.urls()).await.unwrap();
    let key = unique_key();
    let guard = locker.mutex(&key).lock().await.unwrap();
    // Wait for every server, because one that is slow would get neither the key nor a counter after
    // the release.
    eventually("all three servers have the key", || {
        servers.with_key(&key) == 3
    })
    .await;
    guard.unlock().await.unwrap();
    for server in &servers.0 {
        let owner = format!("{{{key}}}:fence-owner");
        for key in [counter_of(&key), owner] {
            let mut left = 0;
            eventually(
                "the fencing counter's keys have a TTL on every server",
                || {
                    left = ttl(server, &key);
                    left > 0
                },
            )
            .await;
            assert!(left > 9 * MINUTE && left <= 10 * MINUTE, "{key}: {left}");
        }
    }
}

/// The stored counter has a TTL of seven days, and comes from a process whose clock was ahead.
#[tokio::test]
async fn p8_tokens_continue_from_a_counter_with_a_longer_ttl() {
    let server = Server::start();
    let locker = connect(&server).await;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let former = u64::try_from(now.as_micros()).unwrap() + 30_000_000;
    for lock in each_kind(&locker) {
        let counters: Vec<_> = lock.keys().map(counter_of).collect();
        for counter in &counters {
            let week = (7 * 24 * HOUR).to_string();
            server.command::<()>(&["SET", counter, &former.to_string(), "PX", &week]);
        }
        let guard = lock.lock().await.unwrap();
        let is_reader = format!("{lock:?}").contains("Reader");
        let next = former + u64::from(!is_reader);
        assert_eq!(guard.fencing_token(), next, "{lock:?}");
        guard.unlock().await.unwrap();
        for counter in &counters {
            assert!(ttl(&server, counter) <= HOUR + 10_000, "{lock:?}");
        }
    }
}

/// This holds no matter how long the first reader keeps the lock.
#[tokio::test]
async fn p8_readers_without_a_writer_in_between_get_the_same_token() {
    let server = Server::start();
    let locker = connect(&server).await;
    let reader = locker.reader(unique_key()).ttl(TTL / 10);
    let first = reader.lock().await.unwrap();
    let counter = counter_of(first.key());
    server.command::<u64>(&["PEXPIRE", &counter, "10000"]);
    eventually("a renewal extends the fencing counter's TTL", || {
        ttl(&server, &counter) > HOUR
    })
    .await;
    let second = reader.lock().await.unwrap();
    assert_eq!(second.fencing_token(), first.fencing_token());
    server.command::<u64>(&["PEXPIRE", &counter, "10000"]);
    let third = reader.lock().await.unwrap();
    assert_eq!(third.fencing_token(), first.fencing_token());
    assert!(
        ttl(&server, &counter) > HOUR,
        "a new reader should extend the fencing counter's TTL"
    );
}

fn refusal_text(error: &Error) -> String {
    assert!(matches!(error, Error::Refused { .. }), "{error:?}");
    format!(
        "{error}: {}",
        error.source().expect("the error should have a source")
    )
}

#[tokio::test]
async fn a_foreign_value_in_the_counter_key_is_refused_and_keeps_its_ttl() {
    let server = Server::start();
    let locker = connect(&server).await;
    for lock in each_kind(&locker) {
        let counter = counter_of(lock.keys().next().unwrap());
        server.command::<()>(&["SET", &counter, "mine", "PX", "20000"]);
        let error = lock.lock().await.unwrap_err();
        assert!(refusal_text(&error).contains(&counter), "{error:?}");
        assert_eq!(server.get(&counter).as_deref(), Some("mine"), "{lock:?}");
        let left = ttl(&server, &counter);
        assert!(left > 0 && left <= 20_000, "{lock:?}: {left}");
    }
}

#[tokio::test]
async fn a_clash_with_another_locks_counter_key_is_refused_and_names_both_locks() {
    let server = Server::start();
    let locker = connect(&server).await;
    let one = locker.mutex(unique_key());
    let other = locker.mutex(counter_of(one.key()));

    // The lock that was acquired first is unaffected. The other fails immediately, with an error
    // that names both.
    let guard = other.lock().await.unwrap();
    assert_names_both(&one.lock().await.unwrap_err(), &one, &other);
    guard.renew().await.unwrap();
    guard.unlock().await.unwrap();

    one.lock().await.unwrap().unlock().await.unwrap();
    let lock = within(
        DEADLINE,
        "the acquire of the clashing lock returns",
        other.lock(),
    )
    .await;
    for outcome in [
        other.try_lock().await,
        lock.map(Some),
        other.try_lock_for(TTL).await,
    ] {
        assert_names_both(&outcome.unwrap_err(), &one, &other);
    }
}

/// Asserts that an error names both locks.
fn assert_names_both(error: &Error, one: &Lock, other: &Lock) {
    let error = refusal_text(error);
    let names = [one, other].map(|lock| format!("{:?}", lock.key()));
    assert!(names.iter().all(|name| error.contains(name)), "{error}");
}

#[tokio::test]
async fn a_clash_with_another_locks_queue_keys_is_refused_and_names_both_locks() {
    let server = Server::start();
    let (here, there) = (connect(&server).await, connect(&server).await);
    for what in ["lock-queue", "lock-waiters"] {
        let one = here.mutex(unique_key());
        let other = there.mutex(format!("{{{}}}:{what}", one.key()));
        // Both locks work as long as there are no waiters.
        let (first, second) = (one.lock().await.unwrap(), other.lock().await.unwrap());
        let error = there.mutex(one.key()).lock().await.unwrap_err();
        assert_names_both(&error, &one, &other);
        second.unlock().await.unwrap();
        let waiter = wait_for(&there.mutex(one.key()));
        until_queued(&server, one.key(), 1).await;
        assert_names_both(&other.lock().await.unwrap_err(), &one, &other);
        first.unlock().await.unwrap();
        done(waiter).await.unlock().await.unwrap();
        other.lock().await.unwrap().unlock().await.unwrap();
    }
}

#[tokio::test]
async fn a_clash_with_another_locks_weights_key_is_refused_and_names_both_locks() {
    let server = Server::start();
    let locker = connect(&server).await;
    let two = locker.permits(unique_key(), 2, 3).ttl(TTL / 10);
    let one = locker.permits(two.key(), 1, 3).ttl(TTL / 10);
    let other = locker.mutex(format!("{{{}}}:lock-weights", two.key()));

    let guard = two.lock().await.unwrap();
    assert_names_both(&other.lock().await.unwrap_err(), &two, &other);
    let both = locker.all([other.key().to_owned(), unique_key()]);
    assert_names_both(&both.lock().await.unwrap_err(), &two, &other);
    guard.unlock().await.unwrap();

    // No weight is stored for a holder of a single permit, so it does not affect the other lock.
    let light = one.lock().await.unwrap();
    let guard = other.lock().await.unwrap();
    light.renew().await.unwrap();
    assert!(
        ttl(&server, other.key()) > 5_000,
        "renewing a permit must not shorten the TTL of the other lock's key"
    );
    light.unlock().await.unwrap();
    for lock in [&one, &two] {
        assert_names_both(&lock.lock().await.unwrap_err(), &two, &other);
    }
    guard.unlock().await.unwrap();
    two.lock().await.unwrap().unlock().await.unwrap();
}

#[tokio::test]
async fn a_lock_named_like_a_counter_key_causes_one_warning() {
    logs::capture();
    let server = Server::start();
    let key = unique_key();
    let lock = connect(&server).await.mutex(counter_of(&key));
    for _ in 0..3 {
        lock.lock().await.unwrap().unlock().await.unwrap();
    }
    let words = [
        "WARN",
        "rename one of them",
        &format!("lock={} ", lock.key()),
    ];
    let logged = logs::lines(&words);
    assert_eq!(logged.len(), 1, "{logged:?}");
    assert!(logged[0].contains(&format!("other={key:?}")), "{logged:?}");
}
