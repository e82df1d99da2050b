//! Runs a load within one process.

use std::time::Duration;

use anyhow::Result;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::contender::{Client, Lock, TTL};

/// What every task in every process does until the slice ends.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Cycles {
    pub tasks: usize,
    /// The key that all tasks contend for. If `None`, each task has its own key.
    pub key: Option<String>,
    /// How long a task holds the lock.
    pub section: Duration,
    /// How long a task pauses before it acquires the lock again.
    pub pause: Duration,
    /// Whether to report the timing of each acquisition, rather than just the count.
    pub timed: bool,
}

/// The timestamps of one acquisition, in nanoseconds on a clock that all processes share.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Held {
    pub asked: u64,
    pub from: u64,
    pub until: u64,
}

/// The results from one process.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// For each task, the cycles that it completed within the slice.
    pub counts: Vec<u64>,
    /// The total number of acquisitions, including those that finished after the slice.
    pub acquired: u64,
    pub held: Vec<Held>,
    /// How long each call took in nanoseconds, including refused ones, if the load reports it.
    pub calls: Vec<u64>,
    /// The same for the calls before a poller started, if the load has one.
    pub calls_alone: Vec<u64>,
    /// The process's user and system CPU time over the duration of the load.
    pub cpu: Duration,
    /// The additional resident memory per held guard, in bytes.
    pub resident: f64,
    pub lost: u64,
}

pub async fn run<C: Client>(
    client: C,
    cycles: &Cycles,
    slice: (u64, u64),
    process: usize,
) -> Result<Report> {
    let (start, end) = slice;
    tokio::time::sleep(Duration::from_nanos(start.saturating_sub(now()))).await;
    let cpu = cpu_time();
    let tasks: Vec<_> = (0..cycles.tasks)
        .map(|number| {
            let own = || format!("own:{process}:{number}");
            let key = cycles.key.clone().unwrap_or_else(own);
            tokio::spawn(task(client.lock(&key, TTL), cycles.clone(), end))
        })
        .collect();
    let mut report = Report::default();
    for task in tasks {
        let (count, acquired, held) = task.await??;
        report.counts.push(count);
        report.acquired += acquired;
        report.held.extend(held);
    }
    report.cpu = cpu_time() - cpu;
    Ok(report)
}

async fn task<L: Lock>(mut lock: L, cycles: Cycles, end: u64) -> Result<(u64, u64, Vec<Held>)> {
    let (mut count, mut acquired) = (0, 0);
    let mut times = Vec::new();
    let mut asked = now();
    while asked < end {
        let guard = lock.acquire().await?;
        acquired += 1;
        let from = if cycles.timed { now() } else { 0 };
        if !cycles.section.is_zero() {
            tokio::time::sleep(cycles.section).await;
        }
        if cycles.timed {
            let until = now();
            times.push(Held { asked, from, until });
        }
        lock.release(guard).await?;
        if !cycles.pause.is_zero() {
            tokio::time::sleep(cycles.pause).await;
        }
        asked = now();
        count += u64::from(asked < end);
    }
    Ok((count, acquired, times))
}

pub fn now() -> u64 {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Returns this process's user and system CPU time, across all threads.
pub fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
