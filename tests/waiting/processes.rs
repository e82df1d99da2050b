//! Waiters that run in separate processes, which the tests kill or suspend.
//!
//! The test binary re-runs itself to start these processes. See [`child`].

#![cfg(unix)]

use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use redlease::blocking::Locker;
use testkit::*;

use crate::common::child::child_process;
use crate::common::waiters::*;

const CHILD: &str = "REDLEASE_TEST_CHILD";
/// How long a waiter counts as alive after its last heartbeat.
const WAITER_TTL: Duration = Duration::from_secs(3);
/// Extra time for a slow machine. Even with it, the timeouts are shorter than the TTL.
const SLACK: Duration = Duration::from_secs(20);
/// How many waiters may acquire the lock out of order. On a busy machine, a late heartbeat can cost
/// a waiter its position. If the order were random, nearly all of them would be out of order.
const OUT_OF_ORDER: usize = 5;
const WAITERS: usize = 100;

/// The entry point of each child process. It waits for the lock, holds it for the requested time,
/// and records what happens in the Redis list `log`.
#[test]
#[ignore = "the main of a child process"]
fn child() {
    let Ok(order) = std::env::var(CHILD) else {
        return;
    };
    let [name, url, key, ttl, hold] = order.split(' ').collect::<Vec<_>>()[..] else {
        panic!("{order:?}");
    };
    let mut redis = redis::Client::open(url).unwrap().get_connection().unwrap();
    let mut report = |what: &str| {
        let line = format!("{name} {what}");
        let () = redis::cmd("RPUSH")
            .arg("log")
            .arg(line)
            .query(&mut redis)
            .unwrap();
    };
    let ttl = Duration::from_millis(ttl.parse().unwrap());
    let guard = Locker::connect(url)
        .unwrap()
        .mutex(key)
        .ttl(ttl)
        .lock()
        .unwrap();
    // Check the guard before reporting, so that "held" is only logged for a lock that really was
    // held.
    if guard.is_lost() {
        return report("lost");
    }
    report("held");
    let until = Instant::now() + Duration::from_millis(hold.parse().unwrap());
    let mut previous_check = Instant::now();
    while Instant::now() < until {
        let now = Instant::now();
        if guard.is_lost() {
            return report("lost");
        }
        if now - previous_check > ttl {
            report("is not lost after a pause of more than its TTL");
        }
        previous_check = now;
        std::thread::sleep(Duration::from_millis(1));
    }
    report("leaves");
    guard.unlock().unwrap();
}

/// A child process that is killed on drop.
struct Process(Child);

impl Process {
    fn start(server: &Server, name: &str, key: &str, ttl: Duration, hold: Duration) -> Self {
        let (ttl, hold) = (ttl.as_millis(), hold.as_millis());
        let child = child_process(module_path!())
            .env(CHILD, format!("{name} {} {key} {ttl} {hold}", server.url()))
            .stdout(Stdio::null())
            .spawn()
            .expect("failed to start the test binary as a child process");
        Self(child)
    }

    /// Kills the process, like `kill -9`.
    fn kill(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

fn log(server: &Server) -> Vec<String> {
    server.command(&["LRANGE", "log", "0", "-1"])
}

async fn until_logged(server: &Server, line: &str) {
    let what = format!("a child process logs {line:?}");
    eventually(&what, || log(server).iter().any(|entry| entry == line)).await;
}

/// Returns the length of the longest ascending subsequence, which need not be contiguous.
fn longest_ascending_subsequence(numbers: &[usize]) -> usize {
    let mut longest: Vec<usize> = Vec::new();
    for (index, number) in numbers.iter().enumerate() {
        let before = (0..index).filter(|&i| numbers[i] < *number);
        longest.push(1 + before.map(|i| longest[i]).max().unwrap_or(0));
    }
    longest.into_iter().max().unwrap_or(0)
}

const SHORT: Duration = Duration::from_millis(1);

#[tokio::test]
async fn p9_a_killed_head_waiter_delays_the_next_by_at_most_the_waiter_ttl() {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    let first = locker.mutex(&key).ttl(TTL).lock().await.unwrap();
    let mut head = Process::start(&server, "head", &key, TTL, SHORT);
    until_queued(&server, &key, 1).await;
    let next = wait_for(&connect(&server).await.mutex(&key).ttl(TTL));
    until_queued(&server, &key, 2).await;
    head.kill();
    first.unlock().await.unwrap();
    let guard = within(WAITER_TTL + SLACK, "the next waiter gets the lock", next)
        .await
        .unwrap();
    assert!(!guard.is_lost());
    assert!(log(&server).is_empty());
}

#[tokio::test]
async fn p9_the_lock_of_a_holder_that_is_killed_is_free_after_its_ttl() {
    let server = Server::start();
    let key = unique_key();
    let ttl = Duration::from_secs(4);
    let mut holder = Process::start(&server, "holder", &key, ttl, TTL);
    until_logged(&server, "holder held").await;
    let next = wait_for(&connect(&server).await.mutex(&key).ttl(TTL));
    until_queued(&server, &key, 1).await;
    holder.kill();
    let asked = Instant::now();
    let left: u64 = server.command(&["PTTL", &key]);
    let guard = within(ttl + SLACK, "the next waiter gets the lock", next)
        .await
        .unwrap();
    // Redis measures TTLs in whole milliseconds.
    let waited = asked.elapsed() + Duration::from_millis(2);
    assert!(
        waited >= Duration::from_millis(left),
        "P1: the waiter got the lock after {waited:?}, before the key's TTL of {left} ms elapsed"
    );
    assert!(!guard.is_lost());
}

#[tokio::test]
async fn p3_a_process_stopped_until_its_grant_expired_wakes_up_without_the_lock() {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    let first = locker.mutex(&key).ttl(TTL).lock().await.unwrap();
    let stopped = Process::start(&server, "stopped", &key, TTL, SHORT);
    until_queued(&server, &key, 1).await;
    let next = wait_for(&connect(&server).await.mutex(&key).ttl(TTL));
    until_queued(&server, &key, 2).await;
    let value = first.value().to_owned();
    freeze(&stopped.0);
    first.unlock().await.unwrap();
    let granted = server
        .get(&key)
        .expect("the release should grant the lock to the stopped process");
    assert_ne!(granted, value);
    let guard = within(WAITER_TTL + SLACK, "the next waiter gets the lock", next)
        .await
        .unwrap();
    assert_ne!(
        guard.value(),
        granted,
        "the next waiter must not reuse the value granted to the stopped process"
    );
    thaw(&stopped.0);
    // The process finds the expired grant on its connection, and queues again.
    until_queued(&server, &key, 1).await;
    assert!(
        log(&server).is_empty(),
        "P1: the resumed process must not use its expired grant: {:?}",
        log(&server)
    );
    assert!(!guard.is_lost());
    guard.unlock().await.unwrap();
    until_logged(&server, "stopped leaves").await;
}

#[tokio::test]
async fn p3_a_holder_stopped_until_its_lease_expired_wakes_up_lost() {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    let first = locker.mutex(&key).ttl(TTL).lock().await.unwrap();
    let ttl = Duration::from_secs(3);
    let stopped = Process::start(&server, "stopped", &key, ttl, TTL);
    until_queued(&server, &key, 1).await;
    first.unlock().await.unwrap();
    until_logged(&server, "stopped held").await;
    let next = wait_for(&locker.mutex(&key).ttl(TTL));
    until_queued(&server, &key, 1).await;
    freeze(&stopped.0);
    // After a pause this long, the process expects its very first check to report the loss.
    let whole_ttl = tokio::time::sleep(ttl);
    let guard = within(WAITER_TTL + SLACK, "the next waiter gets the lock", next)
        .await
        .unwrap();
    whole_ttl.await;
    thaw(&stopped.0);
    until_logged(&server, "stopped lost").await;
    assert_eq!(log(&server), ["stopped held", "stopped lost"]);
    assert!(!guard.is_lost());
}

#[tokio::test]
#[ignore = "extended: scale test"]
async fn surviving_processes_acquire_in_order_after_half_of_the_waiters_are_killed() {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    let first = locker.mutex(&key).ttl(10 * TTL).lock().await.unwrap();
    let mut processes = Vec::new();
    for number in 0..WAITERS {
        let name = number.to_string();
        processes.push((
            name.clone(),
            Process::start(&server, &name, &key, TTL, SHORT),
        ));
        // Start the processes one at a time, so that their order is known.
        until_queued(&server, &key, number as u64 + 1).await;
    }
    let mut numbers: Vec<usize> = (0..WAITERS).collect();
    fastrand::shuffle(&mut numbers);
    for &number in &numbers[..WAITERS / 2] {
        processes[number].1.kill();
    }
    numbers.drain(..WAITERS / 2);
    numbers.sort_unstable();
    first.unlock().await.unwrap();
    let count = |what: &str| {
        log(&server)
            .iter()
            .filter(|line| line.ends_with(what))
            .count()
    };
    eventually(
        "every surviving process has acquired and released the lock",
        || count(" leaves") == numbers.len(),
    )
    .await;
    let log = log(&server);
    let holders: Vec<usize> = log
        .chunks(2)
        .map(|lines| {
            let name = lines[0]
                .strip_suffix(" held")
                .expect("each pair of log lines should start with `NAME held`");
            assert_eq!(
                lines[1],
                format!("{name} leaves"),
                "P1: each process must leave before the next holds the lock: {log:?}"
            );
            name.parse().unwrap()
        })
        .collect();
    let mut sorted = holders.clone();
    sorted.sort_unstable();
    assert_eq!(sorted, numbers);
    assert!(
        longest_ascending_subsequence(&holders) + OUT_OF_ORDER >= holders.len(),
        "{holders:?}"
    );
    for (_, process) in &mut processes {
        eventually("the process exits", || {
            process.0.try_wait().unwrap().is_some()
        })
        .await;
    }
    let () = server.command(&["DEL", "log"]);
    // The last release may have granted the lock to a process that was killed.
    eventually("the keys of the killed processes expire", || {
        server.command::<Vec<String>>(&["KEYS", "*"]) == [format!("{{{key}}}:fence")]
    })
    .await;
}
