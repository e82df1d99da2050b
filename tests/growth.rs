//! Checks that the cost per item does not grow with the number of keys that have ever been locked,
//! or with the number of holders, waiters and releases for one key.
//!
//! `REDLEASE_KEYS` sets the number of keys. The default is 20,000, or 100,000 in a release build.

#![cfg(unix)]
#![allow(
    clippy::future_not_send,
    reason = "the loads run on the thread of their test"
)]

mod common;

use std::time::Duration;

use futures_util::future::try_join_all;
use redlease::{Lock, LockGuard, Locker};
use rustix::time::{ClockId, clock_gettime};
use testkit::*;
use tokio::sync::Mutex;

use crate::common::waiters::*;
use crate::common::watching::DAY;

/// These tests measure the memory and CPU time of the whole process, so they run one at a time.
static SERIAL: Mutex<()> = Mutex::const_new(());

const PARTS: usize = 5;

fn keys() -> usize {
    let default = if cfg!(debug_assertions) {
        20_000
    } else {
        100_000
    };
    let given = std::env::var("REDLEASE_KEYS").ok();
    given.map_or(default, |keys| {
        keys.parse().expect("REDLEASE_KEYS should be a number")
    })
}

/// Returns the memory usage of this process in bytes, if the system reports it.
fn memory() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kilobytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kilobytes * 1024)
}

async fn lock_each(locker: &Locker, name: &str, count: usize) {
    const TASKS: usize = 16;
    let tasks: Vec<_> = (0..TASKS)
        .map(|task| {
            let (locker, name) = (locker.clone(), name.to_owned());
            tokio::spawn(async move {
                for number in (task..count).step_by(TASKS) {
                    let lock = locker.mutex(format!("{name}:{number}")).ttl(TTL);
                    let guard = lock.lock().await.unwrap();
                    if number % 2 == 0 {
                        drop(guard);
                    } else {
                        guard.unlock().await.unwrap();
                    }
                }
            })
        })
        .collect();
    for task in tasks {
        within(60 * DEADLINE, "the spawned task finishes", task)
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: scale test"]
async fn distinct_keys_leave_only_expiring_counters_and_leak_no_memory() {
    let _serial = SERIAL.lock().await;
    let server = Server::start();
    let locker = connect(&server).await;
    let part = keys() / PARTS;
    let mut least_growth = u64::MAX;
    for number in 0..PARTS {
        let before = memory();
        lock_each(&locker, &number.to_string(), part).await;
        if let (Some(before), Some(after)) = (before, memory()) {
            least_growth = least_growth.min(after.saturating_sub(before));
        }
    }
    locker.close(DEADLINE).await.unwrap();
    let size: usize = server.command(&["DBSIZE"]);
    assert_eq!(
        size,
        PARTS * part,
        "Redis should hold one fencing counter per lock, and nothing else"
    );
    let fences: Vec<String> = server.command(&["KEYS", "*:fence"]);
    assert_eq!(fences.len(), size);
    let keyspace: String = server.command(&["INFO", "keyspace"]);
    assert!(keyspace.contains(&format!("expires={size}")), "{keyspace}");
    // Memory that is retained per key grows in every part, whereas the allocator's reserves do not.
    // If the system does not report memory usage, treat the growth as zero.
    let grown = if least_growth == u64::MAX {
        0
    } else {
        least_growth
    };
    assert!(
        grown < 48 * part as u64,
        "memory should grow by less than 48 bytes per key, but grew by {grown} for {part} keys"
    );
}

type NewLock = fn(&Locker, &str) -> Lock;

const MUTEX: NewLock = |locker, name| locker.mutex(name);
const WRITER: NewLock = |locker, name| locker.writer(name);
const READER: NewLock = |locker, name| locker.reader(name);
const PERMIT: NewLock = |locker, name| locker.permit(name, 100_000);
const ONE_OF_FEW_PERMITS: NewLock = |locker, name| locker.permit(name, 8);
const TWO_KEYS: NewLock = |locker, name| locker.all([name, &format!("{name}:2")]);

#[tokio::test]
#[ignore = "extended: scale test"]
async fn dropping_many_holders_of_one_key_scales_linearly() {
    for new_lock in [READER, PERMIT] {
        assert_linear(2_000, async |locker, count| {
            let guards = hold(&new_lock(locker, "key"), count).await;
            cpu_time(async {
                drop(guards);
                locker.close(10 * DEADLINE).await.unwrap();
            })
            .await
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "extended: scale test"]
async fn relocking_a_key_with_many_holders_scales_linearly() {
    for new_lock in [READER, PERMIT] {
        assert_linear(300, async |locker, count| {
            let lock = new_lock(locker, "key");
            let guards = hold(&lock, count).await.into_iter().enumerate();
            let tasks = guards.map(|(number, guard)| {
                let lock = lock.clone();
                tokio::spawn(async move {
                    drop(guard);
                    match number % 2 {
                        0 => lock.lock().await.unwrap(),
                        _ => lock.try_lock().await.unwrap().expect(
                            "`try_lock` should succeed right after this task dropped its own guard",
                        ),
                    }
                })
            });
            cpu_time(async { try_join_all(tasks).await.unwrap() }).await
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "extended: scale test"]
async fn serving_many_local_waiters_of_one_key_scales_linearly() {
    for new_lock in [MUTEX, WRITER, ONE_OF_FEW_PERMITS, TWO_KEYS] {
        assert_linear(200, async |locker, count| {
            let lock = new_lock(locker, "key");
            let tasks = (0..count).map(|_| {
                let lock = lock.clone();
                tokio::spawn(async move { drop(lock.lock().await.unwrap()) })
            });
            cpu_time(async { try_join_all(tasks).await.unwrap() }).await
        })
        .await;
    }
}

async fn hold(lock: &Lock, count: usize) -> Vec<LockGuard> {
    let holders = (0..count).map(|_| wait_for(lock));
    try_join_all(holders).await.unwrap()
}

/// Returns the CPU time that all threads in this process spend on `work`. Unlike wall-clock time,
/// it barely depends on the load on the machine. The output of `work` is dropped after the
/// measurement.
async fn cpu_time(work: impl Future) -> Duration {
    let now = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap();
    let began = now();
    let _output = work.await;
    now() - began
}

/// Panics if, three times in a row, a load of `10 * count` costs more than twice as much per item
/// as a load of `count`.
///
/// A scan for each item only shows if it costs more than the item's requests. Both loads must also
/// take the same path through the library, because a step in the cost looks the same as a scan.
async fn assert_linear(count: usize, load: impl AsyncFn(&Locker, usize) -> Duration) {
    let _serial = SERIAL.lock().await;
    let cost_of_each = async |count| {
        let server = Server::start();
        let builder = Locker::builder().ttl(DAY).command_timeout(4 * DEADLINE);
        let locker = builder.outage_limit(DAY).connect(server.url()).await;
        let locker = locker.unwrap();
        let cost = load(&locker, count).await;
        locker.close(10 * DEADLINE).await.unwrap();
        cost / count as u32
    };
    let mut costs = Vec::new();
    for _ in 0..3 {
        let (few, many) = (cost_of_each(count).await, cost_of_each(10 * count).await);
        println!("each of {count}: {few:?}; each of ten times as many: {many:?}");
        if many <= 2 * few {
            return;
        }
        costs.push((few, many));
    }
    panic!("{costs:?}");
}
