//! When the holder of a shared lock is killed, the next waiter acquires the lock soon after the
//! holder's lease expires.
//!
//! The test binary re-runs itself to start these holders. See [`child`].

#![cfg(unix)]

use std::process::{Child, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redlease::{Lock, Locker};
use testkit::*;

use crate::common::child::child_process;
use crate::common::waiters::*;

const CHILD: &str = "REDLEASE_TEST_CHILD";
/// Expires between two heartbeats of a waiter.
const LEASE: Duration = Duration::from_millis(3_300);
/// Extra time for a slow machine. A waiter that missed the expiry would not notice it until its
/// next heartbeat.
const SLACK_MILLIS: i64 = 200;
const ROUNDS: usize = 3;

type NewLock = fn(&Locker, &str) -> Lock;

const READER: NewLock = |locker, key| locker.reader(key);
const WRITER: NewLock = |locker, key| locker.writer(key);
const PERMITS: NewLock = |locker, key| locker.permits(key, 2, 3);

/// The entry point of the child process, which holds the lock until it is killed.
#[test]
#[ignore = "the main of a child process"]
fn child() {
    let Ok(order) = std::env::var(CHILD) else {
        return;
    };
    let [url, kind, key] = order.split(' ').collect::<Vec<_>>()[..] else {
        panic!("{order:?}");
    };
    let locker = redlease::blocking::Locker::connect(url).unwrap();
    let lock = match kind {
        "reader" => locker.reader(key),
        "writer" => locker.writer(key),
        _ => locker.permits(key, 3, 3),
    };
    let _guard = lock.ttl(LEASE).lock().unwrap();
    std::thread::sleep(DEADLINE * 2);
}

/// A child process that holds the lock and is killed on drop.
struct Holder(Child);

impl Holder {
    fn start(server: &Server, kind: &str, key: &str) -> Self {
        let child = child_process(module_path!())
            .env(CHILD, format!("{} {kind} {key}", server.url()))
            .stdout(Stdio::null())
            .spawn()
            .expect("failed to start the test binary as a child process");
        Self(child)
    }
}

impl Drop for Holder {
    /// Kills the process, like `kill -9`.
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn now_millis() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    i64::try_from(now.as_millis()).unwrap()
}

/// Returns the time at which the last lease expires, by the server's clock.
fn last_end(server: &Server, key: &str) -> i64 {
    let last: Vec<String> = server.command(&["ZRANGE", key, "-1", "-1", "WITHSCORES"]);
    last[1].parse().unwrap()
}

/// Returns how many milliseconds after a killed holder's lease expired the next waiter acquired the
/// lock.
async fn delay(server: &Server, kind: &str, next: NewLock) -> i64 {
    let locker = connect(server).await;
    let key = unique_key();
    let holder = Holder::start(server, kind, &key);
    eventually("the child process holds the lock", || server.exists(&key)).await;
    let waiter = wait_for(&next(&locker, &key).ttl(TTL));
    until_queued(server, &key, 1).await;
    assert_eq!(server.command::<u64>(&["ZCARD", &key]), 1);
    drop(holder);
    let end = last_end(server, &key);
    assert!(
        end <= now_millis() + LEASE.as_millis() as i64,
        "the killed holder's lease must end within its TTL"
    );
    let guard = done(waiter).await;
    let now = now_millis();
    assert!(
        now >= end,
        "the waiter must not get the lock before the killed holder's lease expires"
    );
    guard.unlock().await.unwrap();
    assert!(!server.exists(&format!("{{{key}}}:lock-weights")));
    now - end
}

async fn check(kind: &str, next: NewLock) {
    let server = Server::start();
    delay(&server, kind, next).await;
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn p9_a_writer_acquires_when_a_killed_readers_lease_expires() {
    check("reader", WRITER).await;
}

#[tokio::test]
async fn p9_a_reader_acquires_when_a_killed_writers_lease_expires() {
    check("writer", READER).await;
}

#[tokio::test]
async fn p9_permits_are_freed_when_a_killed_holders_lease_expires() {
    check("permits", PERMITS).await;
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn p9_the_next_waiter_acquires_promptly_when_a_killed_holders_lease_expires() {
    let server = Server::start();
    for (kind, next) in [("reader", WRITER), ("writer", READER), ("permits", PERMITS)] {
        let mut delays = Vec::new();
        for _ in 0..ROUNDS {
            delays.push(delay(&server, kind, next).await);
        }
        delays.sort_unstable();
        assert!(delays[ROUNDS / 2] <= SLACK_MILLIS, "{kind}: {delays:?}");
    }
}

#[tokio::test]
async fn p9_a_killed_reader_expires_although_other_readers_renew() {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    let lives = locker.reader(&key).ttl(LEASE).lock().await.unwrap();
    let holder = Holder::start(&server, "reader", &key);
    eventually("both readers hold the lock", || {
        server.command::<u64>(&["ZCARD", &key]) == 2
    })
    .await;
    drop(holder);
    let lock = locker.reader(&key);
    let gone = async { while lock.holders().await.unwrap().holders.len() > 1 {} };
    within(
        DEADLINE,
        "`holders` stops reporting the killed reader",
        gone,
    )
    .await;
    assert!(!lives.is_lost());
    // The expired reader stays in Redis until an acquire counts the holders.
    let writer = wait_for(&locker.writer(&key).ttl(TTL));
    until_queued(&server, &key, 1).await;
    eventually("the expired reader is removed from Redis", || {
        server.command::<u64>(&["ZCARD", &key]) == 1
    })
    .await;
    lives.unlock().await.unwrap();
    done(writer).await.unlock().await.unwrap();
}
