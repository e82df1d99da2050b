//! A job that takes longer than the lock's TTL, with a progress bar.
//!
//! ```sh
//! cargo add anyhow indicatif redlease tokio --features tokio/full
//! cargo run
//! ```
//!
//! The job runs for three seconds. If you press Ctrl-C, it finishes the current row and releases
//! the lock. If you delete the lock with `redis-cli DEL lock:recipes:import`, it stops with an
//! error. Uses the Redis server in `REDIS_URL`.

use std::env;
use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use indicatif::ProgressIterator;
use redlease::{CancellationToken, Error, Locker};
use tokio::signal::ctrl_c;
use tokio::time::sleep;

/// How long the lock stays held if this process crashes. The lease is renewed while the job runs.
const TTL: Duration = Duration::from_secs(2);
const ROWS: u32 = 150;

#[tokio::main]
async fn main() -> Result<()> {
    let url = env::var("REDIS_URL").context("set REDIS_URL to the Redis that all hosts share")?;
    // If Redis is down, the job retries for up to ten seconds.
    let locker = Locker::builder().connect_lazily(url)?;
    let stop = CancellationToken::new();
    let mut job = pin!(import(&locker, &stop));
    tokio::select! {
        // Poll `ctrl_c` first, so that its handler is installed before the job starts.
        biased;
        _ = ctrl_c() => {
            // Ask the job to stop instead of dropping it. Dropping it would release the lock while
            // the current row may still be being written.
            stop.cancel();
            let result = job.await;
            // Wait for Redis to confirm the release.
            locker.close(Duration::from_secs(5)).await?;
            result
        }
        result = &mut job => result,
    }
}

async fn import(locker: &Locker, stop: &CancellationToken) -> Result<()> {
    let lock = locker.mutex("lock:recipes:import").ttl(TTL);
    let attempt = stop.run_until_cancelled(lock.try_lock()).await;
    let Some(guard) = attempt.context("interrupted")?? else {
        // The owner is `host/pid`, unless it was set with `Builder::owner`.
        let owner = lock.holder().await?.and_then(|holder| holder.owner);
        bail!(
            "the import is already running on {}",
            owner.unwrap_or_default()
        );
    };
    let started = Instant::now();
    for row in (0..ROWS).progress() {
        ensure!(
            !stop.is_cancelled(),
            "interrupted after {row} of {ROWS} rows"
        );
        // If the lock is lost, the row's import is dropped instead of taking another step.
        let imported = guard.run_until_lost(import_row(row)).await;
        imported.with_context(|| format!("stopped after {row} of {ROWS} rows"))?;
    }
    let took = started.elapsed();
    ensure!(took > TTL, "the import took no longer than the TTL");
    // Failing here would make a scheduler repeat the import.
    match guard.unlock().await {
        Ok(()) => {}
        Err(Error::Lost(lost)) => {
            eprintln!("all rows were imported, but check for duplicates: {lost}")
        }
        Err(error) => eprintln!("all rows were imported, but unlocking failed: {error}"),
    }
    println!("Done: the lock was held for {took:.1?}, with a TTL of {TTL:?}.");
    Ok(())
}

/// A stand-in for your work.
async fn import_row(_row: u32) {
    sleep(Duration::from_millis(20)).await;
}
