//! Tests for leases that one process gives away and another adopts.
//!
//! The other process is a second instance of this test binary. See [`child`].

use std::process::Stdio;
use std::time::Duration;

use redlease::{Error, LockGuard, Locker, LostReason, blocking};
use testkit::*;

use crate::common::child::child_process;
use crate::common::waiters::*;

const URL: &str = "REDLEASE_TEST_URL";
const LEASE: &str = "REDLEASE_TEST_LEASE";

fn reason(adopted: Result<LockGuard, Error>) -> LostReason {
    match adopted {
        Err(Error::Lost(lost)) => lost.reason(),
        other => panic!("{other:?}"),
    }
}

fn invalid_message<T: std::fmt::Debug>(result: Result<T, Error>) -> String {
    match result {
        Err(error @ Error::Invalid { .. }) => error.to_string(),
        other => panic!("{other:?}"),
    }
}

fn pttl(server: &Server, key: &str) -> Duration {
    Duration::from_millis(server.command(&["PTTL", key]))
}

#[tokio::test]
async fn p6_p8_adopting_gives_the_lock_a_new_value_and_a_larger_fencing_token() {
    let server = Server::start();
    let (giver, adopter) = (connect(&server).await, connect(&server).await);
    let lock = giver.mutex(unique_key()).ttl(TTL);
    let guard = lock.lock().await.unwrap();
    let (value, token, lost) = (
        guard.value().to_owned(),
        guard.fencing_token(),
        guard.lost(),
    );
    let lease = guard.into_lease().await.unwrap();
    let between = server
        .get(lock.key())
        .expect("the key should still exist after `into_lease`");
    assert_ne!(
        between, value,
        "`into_lease` must replace the old guard's value in Redis"
    );
    for locker in [&giver, &adopter] {
        let try_lock = locker.mutex(lock.key()).try_lock().await.unwrap();
        assert!(try_lock.is_none());
    }

    let guard = adopter.adopt(&lease).await.unwrap();
    assert_eq!(guard.key(), lock.key());
    assert!(guard.fencing_token() > token);
    let value = server
        .get(lock.key())
        .expect("the key should still exist after `adopt`");
    assert_eq!(value, guard.value());
    assert_ne!(value, between, "`adopt` must give the key a new value");
    guard.renew().await.unwrap();
    assert!(
        !lost.is_cancelled(),
        "transferring the lease must not cancel the old guard's lost token"
    );
    guard.unlock().await.unwrap();
    assert!(!server.exists(lock.key()));
}

#[tokio::test]
async fn only_one_of_several_adopters_gets_the_lease() {
    let server = Server::start();
    let key = unique_key();
    let giver = connect(&server).await;
    let lock = giver.mutex(&key).ttl(TTL);
    let lease = lock.lock().await.unwrap().into_lease().await.unwrap();
    let mut adopters = Vec::new();
    for _ in 0..4 {
        let locker = connect(&server).await;
        for _ in 0..4 {
            let (locker, lease) = (locker.clone(), lease.clone());
            adopters.push(tokio::spawn(async move { locker.adopt(lease).await }));
        }
    }
    let mut guards = Vec::new();
    for adopter in adopters {
        match done(adopter).await {
            Ok(guard) => guards.push(guard),
            refused => assert_eq!(reason(refused), LostReason::Stolen),
        }
    }
    let guard = guards
        .pop()
        .expect("one of the adopters should get the lease");
    assert!(guards.is_empty(), "P1: only one adopter may get the lease");
    assert!(!guard.is_lost());
    guard.unlock().await.unwrap();
    let refused = giver.adopt(&lease).await;
    assert!(refused.as_ref().unwrap_err().to_string().contains(&key));
    assert_eq!(reason(refused), LostReason::Removed);
}

#[tokio::test]
async fn p9_an_unadopted_lease_expires_after_its_ttl() {
    let server = Server::start();
    let (giver, other) = (connect(&server).await, connect(&server).await);
    let short = Duration::from_millis(300);
    let lock = giver.mutex(unique_key()).ttl(short);
    let lease = lock.lock().await.unwrap().into_lease().await.unwrap();
    eventually("the key of the unadopted lease expires", || {
        !server.exists(lock.key())
    })
    .await;
    assert_eq!(reason(other.adopt(&lease).await), LostReason::Removed);

    let lease = lock.lock().await.unwrap().into_lease().await.unwrap();
    // A waiter then gets the lock and keeps it.
    let next = done(wait_for(&other.mutex(lock.key()).ttl(TTL))).await;
    assert_eq!(reason(other.adopt(&lease).await), LostReason::Stolen);
    assert_eq!(reason(giver.adopt(&lease).await), LostReason::Stolen);
    next.renew().await.unwrap();
}

#[tokio::test]
async fn into_lease_extends_the_ttl_once_and_stops_renewing() {
    let server = Server::start();
    let locker = connect(&server).await;
    let often = Duration::from_millis(20);
    let lock = locker.mutex(unique_key()).ttl(TTL).renew_every(often);
    let guard = lock.lock().await.unwrap();
    let lock = lock.auto_renew(false);
    let unrenewed = locker.mutex(unique_key()).ttl(TTL).auto_renew(false);
    let other = unrenewed.lock().await.unwrap();
    let () = server.command(&["PEXPIRE", unrenewed.key(), "5000"]);
    let _given = other.into_lease().await.unwrap();
    assert!(pttl(&server, unrenewed.key()) > TTL / 2);

    let lease = guard.into_lease().await.unwrap();
    let () = server.command(&["PEXPIRE", lock.key(), "20000"]);
    tokio::time::sleep(often * 10).await;
    assert!(pttl(&server, lock.key()) < Duration::from_secs(20));
    // The TTL is transferred with the lease, and restarts on adoption.
    let guard = locker.adopt(&lease).await.unwrap();
    assert!(pttl(&server, lock.key()) > Duration::from_secs(20));
    assert!(guard.remaining() > Duration::from_secs(20));
}

#[tokio::test]
async fn a_transferred_lease_survives_close_and_dropping_the_last_handle() {
    let server = Server::start();
    let adopter = connect(&server).await;
    for closes in [true, false] {
        let giver = connect(&server).await;
        let guard = giver.mutex(unique_key()).ttl(TTL).lock().await.unwrap();
        let key = guard.key().to_owned();
        let lease = guard.into_lease().await.unwrap();
        if closes {
            giver.close(DEADLINE).await.unwrap();
        }
        drop(giver);
        let guard = adopter.adopt(&lease).await.unwrap();
        assert_eq!(server.get(&key).as_deref(), Some(guard.value()));
    }
}

#[tokio::test]
async fn waiters_keep_waiting_during_a_transfer_and_are_served_in_order() {
    let server = Server::start();
    let (giver, adopter, third) = (
        connect(&server).await,
        connect(&server).await,
        connect(&server).await,
    );
    let key = unique_key();
    let guard = giver.mutex(&key).ttl(TTL).lock().await.unwrap();
    let token = guard.fencing_token();
    let first = wait_for(&third.mutex(&key).ttl(TTL));
    until_queued(&server, &key, 1).await;
    // This waiter stops the adopter's locker from acquiring the lock, but not from adopting the
    // lease.
    let second = wait_for(&adopter.mutex(&key).ttl(TTL));
    until_queued(&server, &key, 2).await;
    // This waiter starts out behind the guard in the local queue, and then moves to the queue in
    // Redis.
    let last = wait_for(&giver.mutex(&key).ttl(TTL));
    let lease = guard.into_lease().await.unwrap();
    until_queued(&server, &key, 3).await;
    let guard = within(DEADLINE, "`adopt` returns", adopter.adopt(&lease)).await;
    let mut tokens = vec![token, guard.as_ref().unwrap().fencing_token()];
    assert!(!first.is_finished() && !second.is_finished() && !last.is_finished());
    guard.unwrap().unlock().await.unwrap();
    for waiter in [first, second, last] {
        let guard = done(waiter).await;
        tokens.push(guard.fencing_token());
        guard.unlock().await.unwrap();
    }
    assert!(tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
    assert!(!server.exists(&key));
}

#[tokio::test]
async fn into_lease_fails_on_a_lost_guard() {
    let server = Server::start();
    let locker = connect(&server).await;
    let lock = locker.mutex(unique_key()).ttl(TTL);
    let guard = lock.lock().await.unwrap();
    assert!(lock.force_release().await.unwrap());
    let theirs = connect(&server).await.mutex(lock.key()).ttl(TTL);
    let theirs = theirs.lock().await.unwrap();
    let lost = guard.into_lease().await.unwrap_err();
    assert!(matches!(lost, Error::Lost(_)), "{lost:?}");
    theirs.renew().await.unwrap();
}

#[tokio::test]
async fn adopt_rejects_invalid_text_with_a_clear_message() {
    let locker = Locker::in_memory();
    let lease = locker.mutex("k").lock().await.unwrap().into_lease().await;
    let lease = lease.unwrap();
    for (text, words) in [
        ("", "not the text of a lease"),
        ("invoice:42", "not the text of a lease"),
        (&lease[..lease.len() - 60], "damaged"),
        (&lease.replace("redlease1", "redlease2"), "newer version"),
        (&lease.replace(".10000.", ".1."), "ttl must be at least"),
        (&lease.replace("mutex", "permits-3-2"), "exceed the limit"),
    ] {
        let message = invalid_message(locker.adopt(text).await);
        assert!(message.contains(words), "{text}: {message}");
    }
    drop(locker.adopt(lease).await.unwrap());
}

/// The owner label is the last part of the text, and any prefix of a label is also a valid label.
#[tokio::test]
async fn a_truncated_lease_is_reported_as_damaged_not_lost() {
    let server = Server::start();
    for locker in [connect(&server).await, Locker::in_memory()] {
        for lock in [
            locker.mutex("mutex"),
            locker.reader("reader"),
            locker.writer("writer"),
            locker.permits("permits", 2, 3),
        ] {
            let guard = lock.ttl(DEADLINE).lock().await.unwrap();
            let lease = guard.into_lease().await.unwrap();
            for length in "redlease1.".len()..lease.len() {
                let message = invalid_message(locker.adopt(&lease[..length]).await);
                assert!(
                    message.contains("damaged"),
                    "the first {length} bytes of {lease} should be reported as damaged: {message}"
                );
            }
            let guard = locker
                .adopt(&lease)
                .await
                .expect("the complete lease string should be adoptable");
            guard.unlock().await.unwrap();
        }
    }
}

#[tokio::test]
async fn into_lease_fails_and_releases_for_multi_key_locks_and_quorums() {
    let server = Server::start();
    let locker = connect(&server).await;
    let both = locker.all([unique_key(), unique_key()]).ttl(TTL);
    let refused = both.lock().await.unwrap().into_lease().await;
    assert!(invalid_message(refused).contains("several keys"));
    let free = within(
        DEADLINE,
        "the keys can be locked again after the failed `into_lease`",
        both.lock(),
    )
    .await;
    drop(free.unwrap());

    let servers = Servers::start(3);
    let quorum = Locker::quorum(servers.urls()).await.unwrap();
    let lock = quorum.mutex(unique_key()).ttl(TTL);
    let refused = lock.lock().await.unwrap().into_lease().await;
    assert!(invalid_message(refused).contains("quorum"));
    drop(
        within(
            DEADLINE,
            "the quorum lock can be acquired again after the failed `into_lease`",
            lock.lock(),
        )
        .await
        .unwrap(),
    );
    let given = locker.mutex(unique_key()).lock().await.unwrap();
    let given = given.into_lease().await.unwrap();
    assert!(invalid_message(quorum.adopt(&given).await).contains("quorum"));
}

#[test]
fn into_lease_and_adopt_work_in_the_blocking_api() {
    let locker = blocking::Locker::in_memory();
    let lock = locker.mutex("k");
    let lease = lock.lock().unwrap().into_lease().unwrap();
    assert!(lock.try_lock().unwrap().is_none());
    let guard = locker.adopt(&lease).unwrap();
    assert_eq!(
        reason(locker.adopt(&lease).map(Into::into)),
        LostReason::Stolen
    );
    guard.unlock().unwrap();
    assert!(lock.try_lock().unwrap().is_some());
}

/// The other process. It adopts the lease, reports that it has done so, and runs until it is
/// killed.
#[test]
#[ignore = "the main of a child process"]
fn child() {
    let (Ok(url), Ok(lease)) = (std::env::var(URL), std::env::var(LEASE)) else {
        return;
    };
    let guard = blocking::Locker::connect(&url).unwrap().adopt(lease);
    let guard = guard.unwrap();
    let mut redis = redis::Client::open(url).unwrap().get_connection().unwrap();
    let () = redis::cmd("SET")
        .arg("adopted")
        .arg(guard.value())
        .query(&mut redis)
        .unwrap();
    std::thread::sleep(DEADLINE);
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p9_another_process_renews_an_adopted_lease_until_it_is_killed() {
    let server = Server::start();
    let ttl = Duration::from_secs(3);
    let giver = connect(&server).await;
    let lock = giver.mutex(unique_key()).ttl(ttl);
    let lease = lock.lock().await.unwrap().into_lease().await.unwrap();
    giver.close(DEADLINE).await.unwrap();
    let mut child = child_process(module_path!())
        .env(URL, server.url())
        .env(LEASE, &lease)
        .stdout(Stdio::null())
        .spawn()
        .expect("failed to start the test binary as a child process");
    eventually("the child process has adopted the lease", || {
        server.exists("adopted")
    })
    .await;
    assert_eq!(server.get(lock.key()), server.get("adopted"));
    tokio::time::sleep(ttl + ttl / 3).await;
    assert_eq!(
        server.get(lock.key()),
        server.get("adopted"),
        "the child process should keep renewing the adopted lease"
    );
    child.kill().unwrap();
    child.wait().unwrap();
    eventually("the key expires after the child process is killed", || {
        !server.exists(lock.key())
    })
    .await;
}
