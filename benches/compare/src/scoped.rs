//! The load of a program that creates a handle, locks it, and lets the guard go out of scope.

use std::time::Duration;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::contender::{Client, Lock, TTL};
use crate::load::{Report, cpu_time, now};

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Scoped {
    pub tasks: usize,
    pub names: Names,
}

impl Scoped {
    /// Returns the load's label in the table.
    pub fn label(self) -> String {
        let names = match self.names {
            Names::New => "new names",
            Names::OnePerTask => "own name",
        };
        format!("{names} × {}", self.tasks)
    }
}

/// Which keys a task locks.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Names {
    /// A new key in every cycle.
    New,
    /// The same key in each cycle, which no other task uses.
    OnePerTask,
}

impl Names {
    /// Returns the key that a task uses in the given cycle.
    pub fn key(self, task: &str, cycle: u64) -> String {
        match self {
            Self::New => format!("{task}:{cycle}"),
            Self::OnePerTask => task.to_owned(),
        }
    }
}

pub async fn run<C: Client>(client: C, scoped: Scoped, (start, end): (u64, u64)) -> Result<Report> {
    tokio::time::sleep(Duration::from_nanos(start.saturating_sub(now()))).await;
    let cpu = cpu_time();
    let tasks: Vec<_> = (0..scoped.tasks)
        .map(|number| {
            // Include the slice's start time, because another library may leave keys behind when
            // its process exits.
            let prefix = format!("scoped:{start}:{number}");
            tokio::spawn(task(client.clone(), prefix, scoped.names, end))
        })
        .collect();
    let mut report = Report::default();
    for task in tasks {
        let (count, acquired) = task.await??;
        report.counts.push(count);
        report.acquired += acquired;
    }
    report.cpu = cpu_time() - cpu;
    Ok(report)
}

/// Returns the number of cycles that finished within the slice, and the total number of cycles.
async fn task<C: Client>(client: C, prefix: String, names: Names, end: u64) -> Result<(u64, u64)> {
    let mut count = 0;
    loop {
        let mut lock = client.lock(&names.key(&prefix, count), TTL);
        let guard = lock.acquire().await?;
        lock.end_scope(guard).await?;
        if now() >= end {
            return Ok((count, count + 1));
        }
        count += 1;
    }
}
