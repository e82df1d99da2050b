//! The in-memory store, which users run their own tests against.

mod any_ttl;
mod cut_off;
mod faults;
mod giving_back;
mod handlers;
mod jobs;
mod patterns;
mod paused_time;
mod porting;
mod processes;
mod progress;
mod settings;
mod shared;
mod wait_limit;

use std::time::Duration;

use redlease::{Error, Lock, LockGuard, Locker};
use testkit::DEADLINE;
use tokio::task::JoinHandle;
use tokio::time::timeout;

const KEY: &str = "report";

async fn done<T>(what: &str, future: impl Future<Output = T>) -> T {
    let done = timeout(DEADLINE, future).await;
    done.unwrap_or_else(|_| panic!("timed out waiting until: {what}"))
}

fn wait_for(lock: &Lock) -> JoinHandle<Result<LockGuard, Error>> {
    let lock = lock.clone();
    tokio::spawn(async move { lock.lock().await })
}

async fn guard(waiter: JoinHandle<Result<LockGuard, Error>>) -> LockGuard {
    done("the waiter gets the lock", waiter)
        .await
        .unwrap()
        .unwrap()
}

async fn is_free(lock: &Lock) -> bool {
    lock.try_lock().await.unwrap().is_some()
}

/// Waits until the queue has `count` waiters.
async fn until_waiting(lock: &Lock, count: u64) {
    let waiting = async {
        while lock.holders().await.unwrap().waiting != count {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    done(&format!("the queue has {count} waiters"), waiting).await;
}

/// Waits until the lock has no holders and no waiters.
async fn until_unused(lock: &Lock) {
    until_waiting(lock, 0).await;
    let held = async {
        while lock.holder().await.unwrap().is_some() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    done("the lock is free", held).await;
}

/// Returns one exclusive lock of each kind.
fn exclusive_locks(locker: &Locker) -> [Lock; 4] {
    [
        locker.mutex("mutex"),
        locker.writer("writer"),
        locker.permits("permits", 2, 3),
        locker.all(["one", "two"]),
    ]
}
