//! Tests for `hold_at_least`. An early release leaves the key in place until it expires.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use redlease::{Lock, Locker, LostReason};
use testkit::{
    Cluster, ClusterOptions, DEADLINE, Mode, Proxy, Server, Servers, eventually, unique_key,
};

use crate::common::waiters::*;

/// Longer than any test that expects to find the lock taken.
const LONG: Duration = Duration::from_secs(300);
/// Long enough that it has not elapsed by the time a waiter is queued, even on a slow machine.
const SHORT: Duration = Duration::from_secs(2);

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap()
}

/// Returns the server's wall-clock time in milliseconds.
fn clock(server: &Server) -> u64 {
    let (seconds, micros): (u64, u64) = server.command(&["TIME"]);
    seconds * 1000 + micros / 1000
}

/// Returns the time at which the key expires, according to the server's clock.
fn expiry(server: &Server, key: &str) -> u64 {
    let both = "local t = redis.call('TIME') return {t[1], t[2], redis.call('PTTL', KEYS[1])}";
    let (seconds, micros, remaining): (u64, u64, i64) = server.command(&["EVAL", both, "1", key]);
    assert!(
        remaining > 0,
        "the key should exist and have a TTL, but PTTL is {remaining}"
    );
    seconds * 1000 + micros / 1000 + remaining.unsigned_abs()
}

/// Asserts that the key expires at least `time` after `taken`, which is a moment before it was
/// acquired, and at most `time` from now.
#[track_caller]
fn assert_kept(server: &Server, key: &str, taken: u64, time: Duration) {
    let expiry = expiry(server, key);
    // The server reads its clock more than once, and only with millisecond precision.
    assert!(
        expiry + 2 >= taken + millis(time),
        "the key must not expire before the minimum hold ends"
    );
    assert!(
        expiry <= clock(server) + millis(time) + 2,
        "the key must expire when the minimum hold ends, not later"
    );
}

#[tokio::test]
async fn an_early_release_keeps_the_key_until_the_minimum_hold_ends() {
    let server = Server::start();
    let locker = connect(&server).await;
    // Try one duration that is shorter than the TTL, and one that is longer.
    for time in [TTL / 10, LONG] {
        let lock = locker.mutex(unique_key()).ttl(TTL).hold_at_least(time);
        let taken = clock(&server);
        let guard = lock.lock().await.unwrap();
        let value = guard.value().to_owned();
        guard.unlock().await.unwrap();
        assert_kept(&server, lock.key(), taken, time);
        assert_eq!(server.get(lock.key()), Some(value));
        assert!(lock.try_lock().await.unwrap().is_none());
    }
}

#[tokio::test]
async fn a_release_after_the_minimum_hold_frees_the_key_immediately() {
    let server = Server::start();
    let locker = connect(&server).await;
    let time = Duration::from_millis(20);
    let lock = locker.mutex(unique_key()).ttl(TTL).hold_at_least(time);
    let guard = lock.lock().await.unwrap();
    tokio::time::sleep(time).await;
    guard.unlock().await.unwrap();
    assert!(!server.exists(lock.key()));
}

#[tokio::test]
async fn the_minimum_hold_applies_to_drop_close_and_the_last_handle() {
    let server = Server::start();
    for way in ["guard", "close", "last handle"] {
        let locker = connect(&server).await;
        let key = unique_key();
        let lock = locker.mutex(&key).ttl(TTL).hold_at_least(LONG);
        let taken = clock(&server);
        let guard = lock.lock().await.unwrap();
        drop(lock);
        match way {
            "guard" => drop(guard),
            "close" => {
                locker.close(DEADLINE).await.unwrap();
                assert_eq!(guard.lost_reason(), Some(LostReason::Closed));
            }
            _ => {
                drop(locker);
                drop(guard);
            }
        }
        let is_longer = || -> bool {
            let remaining: i64 = server.command(&["PTTL", &key]);
            remaining > 0 && remaining.unsigned_abs() > millis(TTL)
        };
        let what = format!("the release sets the key's TTL to the minimum hold (case: {way})");
        eventually(&what, is_longer).await;
        assert_kept(&server, &key, taken, LONG);
    }
}

#[tokio::test]
async fn a_job_of_two_hosts_with_skewed_clocks_runs_once() {
    let server = Server::start();
    let hosts = [connect(&server).await, connect(&server).await];
    let key = unique_key();
    let mut runs = 0;
    for host in &hosts {
        let lock = host.mutex(&key).hold_at_least(LONG);
        if let Some(guard) = lock.try_lock().await.unwrap() {
            runs += 1;
            guard.unlock().await.unwrap();
        }
        tokio::time::sleep(Duration::from_millis(150)).await;
    }
    assert_eq!(runs, 1);
}

/// Asserts that the next waiter gets the lock after the minimum hold has elapsed, but long before
/// the TTL has.
async fn assert_waiter_acquires_after_min_hold(holder: &Locker, other: &Locker) {
    let key = unique_key();
    let first = holder.mutex(&key).ttl(TTL).hold_at_least(SHORT);
    let next = other.mutex(&key).ttl(TTL);
    let started = Instant::now();
    let guard = first.lock().await.unwrap();
    let mut waiter = Box::pin(next.lock());
    poll_pending(&mut waiter);
    let release = async {
        tokio::time::sleep(SHORT / 10).await;
        guard.unlock().await.unwrap();
        assert!(other.mutex(&key).try_lock().await.unwrap().is_none());
    };
    let (waited, ()) = within(
        DEADLINE,
        "the waiter gets the lock after the minimum hold",
        async { tokio::join!(waiter, release) },
    )
    .await;
    let guard = waited.unwrap();
    assert!(
        started.elapsed() >= SHORT,
        "the waiter must not get the lock during the minimum hold, but did after {:?}",
        started.elapsed()
    );
    assert!(started.elapsed() < TTL / 2, "{:?}", started.elapsed());
    // The waiter did not ask for a minimum hold.
    guard.unlock().await.unwrap();
    eventually_free(&next).await;
}

/// Asserts that the minimum hold also applies to a waiter that was granted the lock by a release,
/// and that an operator can force a release.
async fn assert_min_hold_applies_after_waiting(holder: &Locker, other: &Locker) {
    let key = unique_key();
    let plain = holder.mutex(&key).ttl(TTL);
    let guard = plain.lock().await.unwrap();
    let lock = other.mutex(&key).ttl(TTL).hold_at_least(LONG);
    let mut waiter = Box::pin(lock.lock());
    poll_pending(&mut waiter);
    let release = async {
        tokio::time::sleep(SHORT / 10).await;
        guard.unlock().await.unwrap();
    };
    let (waited, ()) = within(DEADLINE, "the waiter gets the released lock", async {
        tokio::join!(waiter, release)
    })
    .await;
    waited.unwrap().unlock().await.unwrap();
    // On a quorum, `holder` can hear from a server that has not run the release yet.
    let extended = async {
        loop {
            let left = lock.holder().await.unwrap();
            let left = left.expect("`hold_at_least` should keep the key after `unlock`");
            if left.ttl.unwrap() > TTL {
                break;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    within(DEADLINE, "the key has the TTL of the hold", extended).await;
    assert!(plain.try_lock().await.unwrap().is_none());
    assert!(lock.force_release().await.unwrap());
    within(
        DEADLINE,
        "the lock can be acquired after `force_release`",
        plain.lock(),
    )
    .await
    .unwrap()
    .unlock()
    .await
    .unwrap();
}

/// A cancelled acquire never held the lock, so no key may be kept for it (P10).
async fn assert_cancelled_acquire_leaves_no_key(holder: &Locker, other: &Locker) {
    let key = unique_key();
    let lock = other.mutex(&key).ttl(TTL).hold_at_least(LONG);
    // Cancel the acquire while its request is in flight.
    let mut contender = Box::pin(lock.lock());
    if let Poll::Ready(guard) = poll_once(&mut contender) {
        // The in-memory store grants the lock immediately.
        drop(guard);
        assert!(lock.force_release().await.unwrap());
    }
    drop(contender);
    eventually_free(&lock).await;
    let guard = within(
        DEADLINE,
        "the lock can be acquired after the cancelled acquire",
        holder.mutex(&key).ttl(TTL).lock(),
    )
    .await;
    let mut waiter = Box::pin(lock.lock());
    let timeout = tokio::time::timeout(SHORT / 10, &mut waiter).await;
    assert!(timeout.is_err());
    drop(waiter);
    guard.unwrap().unlock().await.unwrap();
    eventually_free(&lock).await;
}

async fn eventually_free(lock: &Lock) {
    let free = async {
        while lock.holder().await.unwrap().is_some() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    within(DEADLINE, "the lock is free", free).await;
}

fn poll_once<F: Future>(future: &mut Pin<Box<F>>) -> Poll<F::Output> {
    let mut context = Context::from_waker(Waker::noop());
    future.as_mut().poll(&mut context)
}

/// Runs each case across two processes, and within a single process.
async fn all_cases(one: &Locker, other: &Locker) {
    let check = async |other: &Locker| {
        assert_waiter_acquires_after_min_hold(one, other).await;
        assert_min_hold_applies_after_waiting(one, other).await;
        assert_cancelled_acquire_leaves_no_key(one, other).await;
    };
    tokio::join!(check(one), check(other));
}

#[tokio::test]
async fn waiters_get_the_lock_after_the_minimum_hold_on_one_server() {
    let server = Server::start();
    all_cases(&connect(&server).await, &connect(&server).await).await;
}

#[tokio::test]
async fn waiters_get_the_lock_after_the_minimum_hold_on_a_quorum() {
    let servers = Servers::start(3);
    let one = Locker::quorum(servers.urls()).await.unwrap();
    let other = Locker::quorum(servers.urls()).await.unwrap();
    all_cases(&one, &other).await;
}

#[tokio::test]
async fn waiters_get_the_lock_after_the_minimum_hold_on_a_cluster() {
    let cluster = Cluster::with(&ClusterOptions {
        replicas: 0,
        ..ClusterOptions::default()
    });
    let one = Locker::cluster(cluster.urls()).await.unwrap();
    let other = Locker::cluster(cluster.urls()).await.unwrap();
    all_cases(&one, &other).await;
}

#[tokio::test]
async fn waiters_get_the_lock_after_the_minimum_hold_in_memory() {
    let locker = Locker::in_memory();
    all_cases(&locker, &locker.clone()).await;
}

#[tokio::test]
async fn every_server_of_a_quorum_keeps_the_key() {
    let servers = Servers::start(3);
    let one = Locker::quorum(servers.urls()).await.unwrap();
    let other = Locker::quorum(servers.urls()).await.unwrap();
    let lock = other.mutex(unique_key()).ttl(TTL).hold_at_least(LONG);
    // The lock is granted from the queue on one of the servers.
    let first = one.mutex(lock.key()).ttl(TTL).lock().await.unwrap();
    let waiter = wait_for(&lock);
    let queued = || {
        servers
            .0
            .iter()
            .any(|server| queued(server, lock.key()) > 0)
    };
    eventually("the waiter is queued in Redis", queued).await;
    let taken: Vec<_> = servers.0.iter().map(clock).collect();
    first.unlock().await.unwrap();
    let guard = done(waiter).await;
    eventually("all three servers have the new holder's value", || {
        servers.all_have(guard.key(), guard.value())
    })
    .await;
    // One server has lost the key, so it has nothing to keep.
    let () = servers.0[2].command(&["DEL", lock.key()]);
    guard.unlock().await.unwrap();
    other.close(DEADLINE).await.unwrap();
    assert!(!servers.0[2].exists(lock.key()));
    for (server, taken) in servers.0.iter().zip(taken).take(2) {
        assert_kept(server, lock.key(), taken, LONG);
    }
    assert!(one.mutex(lock.key()).try_lock().await.unwrap().is_none());
}

#[tokio::test]
async fn a_renewal_that_runs_after_the_release_does_not_extend_the_minimum_hold() {
    let server = Server::start();
    for kind in ["mutex", "reader"] {
        let proxy = Proxy::in_front_of(server.port);
        // The locker must not give up on the connection while the proxy holds back its request.
        let builder = Locker::builder().command_timeout(DEADLINE);
        let locker = builder.connect(proxy.url()).await.unwrap();
        let key = unique_key();
        let lock = match kind {
            "mutex" => locker.mutex(&key),
            _ => locker.reader(&key),
        };
        let often = Duration::from_millis(20);
        let lock = lock.ttl(LONG).renew_every(often).hold_at_least(TTL);
        let taken = clock(&server);
        let guard = lock.lock().await.unwrap();
        // For the same reason, the connection must not have been idle.
        let before = server.calls("pexpire");
        eventually("a renewal has run", || server.calls("pexpire") > before).await;
        // The watchdog also sends checks, which have no TTL.
        proxy.hold_connection_at(&format!("\n{}\r", LONG.as_millis()));
        eventually("the proxy is holding back a renewal", || {
            proxy.waiting() > 0
        })
        .await;
        guard.unlock().await.unwrap();
        assert_kept(&server, &key, taken, TTL);
        let before = server.calls("pexpire");
        // This is the watchdog's connection.
        proxy.resume_connection(1);
        eventually("the delayed renewal has run on the server", || {
            server.calls("pexpire") > before
        })
        .await;
        locker.close(DEADLINE).await.unwrap();
        assert_kept(&server, &key, taken, TTL);
    }
}

#[tokio::test]
async fn cleanup_after_a_lost_reply_does_not_cut_the_minimum_hold_short() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let lock = locker.mutex(unique_key()).ttl(TTL).hold_at_least(LONG);
    // Load the scripts.
    let other = locker.mutex(unique_key());
    other.lock().await.unwrap().unlock().await.unwrap();
    let taken = clock(&server);
    proxy.go_silent_after(lock.key());
    let waiter = wait_for(&lock);
    done(waiter).await.unlock().await.unwrap();
    // The cleanup that followed the lost request fails, and is sent again.
    let before = scripts(&server);
    proxy.cut();
    eventually("the cleanup for the lost request is sent again", || {
        scripts(&server) > before
    })
    .await;
    locker.close(DEADLINE).await.unwrap();
    assert_kept(&server, lock.key(), taken, LONG);
}

#[tokio::test]
async fn cleanup_after_a_slow_reply_does_not_cut_the_minimum_hold_short() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let other = locker.mutex(unique_key());
    other.lock().await.unwrap().unlock().await.unwrap();
    let lock = locker.mutex(unique_key()).ttl(TTL).hold_at_least(LONG);
    let taken = clock(&server);
    // Delay the reply until after the request has timed out, without breaking the connection.
    proxy.set(Mode::Pass, Mode::Delay(DEADLINE));
    let waiter = wait_for(&lock);
    eventually("the server has run the acquire", || {
        server.exists(lock.key())
    })
    .await;
    proxy.pass();
    let guard = done(waiter).await;
    let before = scripts(&server);
    // This release is sent in the background, over another connection.
    drop(guard);
    eventually(
        "two more scripts have run after the guard was dropped",
        || scripts(&server) >= before + 2,
    )
    .await;
    locker.close(DEADLINE).await.unwrap();
    assert_kept(&server, lock.key(), taken, LONG);
}
