//! Holds and renews many guards concurrently, compared with a loop that sends the same number of
//! bare renewals.

use std::time::Duration;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::contender::{Lock, Renewing};
use crate::floor::{Floor, Renewals};
use crate::load::{Report, cpu_time};

/// The number of tasks that acquire concurrently.
const TASKS: usize = 50;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Hold {
    pub guards: usize,
    pub ttl: Duration,
    /// How long to measure while the guards are held.
    pub watch: Duration,
}

/// Acquires the guards, waits for one TTL, and then measures the cost of holding them.
pub async fn run<C: Renewing>(client: C, hold: &Hold) -> Result<Report> {
    let before = resident();
    let mut tasks = JoinSet::new();
    for first in 0..TASKS {
        let client = client.clone();
        let (guards, ttl) = (hold.guards, hold.ttl);
        tasks.spawn(async move {
            let mut own = Vec::with_capacity(guards.div_ceil(TASKS));
            for number in (first..guards).step_by(TASKS) {
                own.push(
                    client
                        .lock(&format!("held:{number}"), ttl)
                        .acquire()
                        .await?,
                );
            }
            anyhow::Ok(own)
        });
    }
    // Keep the lists separate. If they were merged, the freed lists would count towards the guards'
    // memory.
    let mut guards = Vec::with_capacity(TASKS);
    while let Some(own) = tasks.join_next().await {
        guards.push(own??);
    }
    tokio::time::sleep(hold.ttl).await;
    let cpu = cpu_time();
    tokio::time::sleep(hold.watch).await;
    let cpu = cpu_time() - cpu;
    let resident = resident() - before;
    let guards = guards.iter().flatten();
    let lost = guards.filter(|guard| C::is_lost(guard)).count() as u64;
    Ok(Report {
        cpu,
        lost,
        resident: resident / hold.guards as f64,
        ..Report::default()
    })
}

/// Sends the same number of renewals without a lock library, renewing each key three times per TTL.
pub async fn bare(client: Floor, hold: &Hold) -> Result<Report> {
    let mut renewals = Renewals::start(client, hold.guards, hold.ttl).await?;
    let mut tick = tokio::time::interval(hold.ttl / 3);
    let mut report = Report::default();
    let warm_up = 3;
    let rounds = (3.0 * hold.watch.as_secs_f64() / hold.ttl.as_secs_f64()).round() as u32;
    let mut cpu = cpu_time();
    for round in 0..warm_up + rounds {
        if round == warm_up {
            cpu = cpu_time();
        }
        tick.tick().await;
        report.lost += renewals.renew().await?;
    }
    report.cpu = cpu_time() - cpu;
    Ok(report)
}

/// Returns this process's resident memory in bytes, or 0 if the system does not report it.
fn resident() -> f64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = statm.split(' ').nth(1).and_then(|word| word.parse().ok());
    pages.unwrap_or(0.0) * rustix::param::page_size() as f64
}
