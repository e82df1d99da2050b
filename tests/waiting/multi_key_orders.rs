//! Tasks in several processes acquire multi-key locks, listing the keys in random order.
//!
//! The test binary re-runs itself to start these processes. See [`child`].

#![cfg(unix)]

use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use redlease::Locker;
use testkit::*;

use crate::common::child::child_process;
use crate::common::waiters::*;

const CHILD: &str = "REDLEASE_TEST_CHILD";
const PROCESSES: usize = 4;
const TASKS: usize = 4;
const KEYS: [&str; 3] = ["a", "b", "c"];
/// No key expires within this time, so a deadlock between two tasks would soon stop all rounds from
/// completing.
const LONGEST_ROUND: Duration = Duration::from_secs(30);
const NEVER: Duration = Duration::from_secs(600);

/// Returns the total number of rounds across all tasks. The default is 2,000, which
/// `REDLEASE_ROUNDS` overrides.
fn rounds() -> usize {
    let given = std::env::var("REDLEASE_ROUNDS").ok();
    let rounds = given.map_or(2_000, |given| {
        given.parse().expect("REDLEASE_ROUNDS should be a number")
    });
    rounds / PROCESSES / TASKS * PROCESSES * TASKS
}

/// The entry point of each child process.
#[test]
#[ignore = "the main of a child process"]
fn child() {
    let Ok(url) = std::env::var(CHILD) else {
        return;
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let locker = Locker::connect(&url).await.unwrap();
        let is_over = Arc::new(AtomicBool::new(false));
        let mut single = redis::Client::open(&*url)
            .unwrap()
            .get_connection()
            .unwrap();
        let holder = tokio::spawn({
            let (locker, is_over) = (locker.clone(), Arc::clone(&is_over));
            async move {
                while !is_over.load(Ordering::SeqCst) {
                    let key = fastrand::choice(KEYS).unwrap();
                    let guard = locker.mutex(key).ttl(NEVER).lock().await.unwrap();
                    record_overlaps(&mut single, &[key]);
                    guard.unlock().await.unwrap();
                    tokio::task::yield_now().await;
                }
            }
        });
        let tasks: Vec<_> = (0..TASKS)
            .map(|_| {
                let locker = locker.clone();
                let mut redis = redis::Client::open(&*url)
                    .unwrap()
                    .get_connection()
                    .unwrap();
                tokio::spawn(async move {
                    for _ in 0..rounds() / PROCESSES / TASKS {
                        let mut keys = KEYS;
                        fastrand::shuffle(&mut keys);
                        let guard = locker.all(keys).ttl(NEVER).lock().await.unwrap();
                        record_overlaps(&mut redis, &KEYS);
                        match fastrand::bool() {
                            true => drop(guard),
                            false => guard.unlock().await.unwrap(),
                        }
                        let () = redis::cmd("INCR").arg("rounds").query(&mut redis).unwrap();
                    }
                })
            })
            .collect();
        for task in tasks {
            task.await.unwrap();
        }
        is_over.store(true, Ordering::SeqCst);
        holder.await.unwrap();
        locker.close(DEADLINE).await.unwrap();
    });
}

/// Marks the keys as in use and then clears the marks. Increments `overlaps` for each key that
/// another holder has already marked.
fn record_overlaps(redis: &mut redis::Connection, keys: &[&str]) {
    for key in keys {
        let set: Option<String> = redis::cmd("SET")
            .arg(format!("inside:{key}"))
            .arg(std::process::id())
            .arg("NX")
            .query(redis)
            .unwrap();
        if set.is_none() {
            let () = redis::cmd("INCR").arg("overlaps").query(redis).unwrap();
        }
    }
    for key in keys {
        let () = redis::cmd("DEL")
            .arg(format!("inside:{key}"))
            .query(redis)
            .unwrap();
    }
}

/// A child process that is killed on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test]
#[ignore = "extended: soak test"]
async fn p1_locking_keys_in_random_orders_causes_no_deadlock_or_overlap() {
    let server = Server::start();
    let started = Instant::now();
    let mut processes: Vec<_> = (0..PROCESSES)
        .map(|_| {
            let child = child_process(module_path!())
                .env(CHILD, server.url())
                .stdout(Stdio::null())
                .spawn();
            Process(child.expect("failed to start the test binary as a child process"))
        })
        .collect();
    let done = || -> usize { server.get("rounds").map_or(0, |r| r.parse().unwrap()) };
    let (mut last, mut last_at) = (0, started);
    for process in &mut processes {
        loop {
            if let Some(status) = process.0.try_wait().unwrap() {
                assert!(status.success(), "{status}");
                break;
            }
            let rounds = done();
            if rounds > last {
                (last, last_at) = (rounds, Instant::now());
            }
            assert!(
                last_at.elapsed() < LONGEST_ROUND,
                "the processes stopped making progress after {rounds} rounds, probably in a \
                 deadlock"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    let took = started.elapsed();
    println!("{} rounds in {took:?}", done());
    assert_eq!(done(), rounds());
    assert_eq!(
        server.get("overlaps"),
        None,
        "P1: no two holders may overlap on a key"
    );
    server.command::<i64>(&["DEL", "rounds"]);
    assert_eq!(until_only_fences_are_left(&server).await, KEYS.len());
}
