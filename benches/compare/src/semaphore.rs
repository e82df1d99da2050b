//! The load of a busy semaphore: tasks with different weights acquire permits and drop the guard.

use std::time::Duration;

use anyhow::Result;
use redlease::{Lock, Locker};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::contender::TTL;
use crate::load::{Report, now};

/// The tasks take 1, 2, 3 and 4 permits in turn.
const MAX_WEIGHT: u64 = 4;

/// What one process does until the slice ends.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Semaphore {
    pub tasks: u64,
    pub limit: u64,
    /// How long a task holds its permits.
    pub section: Duration,
}

pub async fn run(locker: Locker, load: Semaphore, slice: (u64, u64)) -> Result<Report> {
    let (start, end) = slice;
    // Each slice has its own key, so that it is not affected by what another leaves behind.
    let key = format!("semaphore:{start}");
    sleep(Duration::from_nanos(start.saturating_sub(now()))).await;
    let tasks: Vec<_> = (0..load.tasks)
        .map(|number| {
            let lock = locker.permits(&key, number % MAX_WEIGHT + 1, load.limit);
            tokio::spawn(task(lock.ttl(TTL), load.section, end))
        })
        .collect();
    let mut report = Report::default();
    for task in tasks {
        let (count, calls) = task.await??;
        report.counts.push(count);
        report.acquired += calls.len() as u64;
        report.calls.extend(calls);
    }
    Ok(report)
}

/// Returns how many cycles ended within the slice, and how long each call took.
async fn task(lock: Lock, section: Duration, end: u64) -> Result<(u64, Vec<u64>)> {
    let mut count = 0;
    let mut calls = Vec::new();
    while now() < end {
        let asked = now();
        let _guard = lock.lock().await?;
        calls.push(now() - asked);
        sleep(section).await;
        count += u64::from(now() < end);
    }
    Ok((count, calls))
}
