//! The load of a host that polls for a lock with `try_lock`, instead of waiting for it.

use std::time::Duration;

use anyhow::Result;
use redlease::Locker;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::contender::TTL;
use crate::load::{Held, Report, now};

/// What every process does until the slice ends. All of them poll for the same key.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Polling {
    /// How long a process holds the lock if it gets it.
    pub section: Duration,
    /// How long a process pauses after each call.
    pub pause: Duration,
}

pub async fn run(locker: Locker, load: Polling, slice: (u64, u64)) -> Result<Report> {
    let (start, end) = slice;
    // Each slice has its own key, so that it is not affected by what another leaves behind.
    let lock = locker.mutex(format!("polled:{start}")).ttl(TTL);
    let offset = load.pause.mul_f64(fastrand::f64());
    sleep(Duration::from_nanos(start.saturating_sub(now())) + offset).await;
    let mut report = Report::default();
    let mut count = 0;
    while now() < end {
        let asked = now();
        let guard = lock.try_lock().await?;
        let from = now();
        report.calls.push(from - asked);
        if let Some(guard) = guard {
            sleep(load.section).await;
            let until = now();
            report.held.push(Held { asked, from, until });
            guard.unlock().await?;
            report.acquired += 1;
            count += u64::from(now() < end);
        }
        if !load.pause.is_zero() {
            sleep(load.pause).await;
        }
    }
    report.counts.push(count);
    Ok(report)
}
