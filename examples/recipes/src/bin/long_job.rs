//! A job that takes longer than the lock's TTL, with a progress bar.
//!
//! ```sh
//! cargo add anyhow indicatif redlease tokio --features tokio/full
//! cargo run
//! ```
//!
//! Runs for three seconds. Press Ctrl-C meanwhile: the lock is free at once. Take the lock away with
//! `redis-cli DEL lock:recipes:import`: the job stops. Uses the Redis server in `REDIS_URL`, or
//! `redis://127.0.0.1/`.

use std::env;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use indicatif::ProgressIterator;
use redlease::Locker;
use tokio::signal::ctrl_c;
use tokio::time::sleep;

/// How long the lock stays taken if this process crashes. It is renewed while the job runs.
const TTL: Duration = Duration::from_secs(2);
const ROWS: u32 = 150;

#[tokio::main]
async fn main() -> Result<()> {
    let url = env::var("REDIS_URL").unwrap_or_else(|_| "redis://127.0.0.1/".into());
    // If Redis is away, the job waits for it for up to ten seconds.
    let locker = Locker::builder().connect_lazily(url)?;
    tokio::select! {
        // First, so that it is heeded from the beginning.
        biased;
        _ = ctrl_c() => {
            // Releases the lock, and waits until that is confirmed.
            locker.close(Duration::from_secs(5)).await?;
            bail!("interrupted")
        }
        end = import(&locker) => end,
    }
}

async fn import(locker: &Locker) -> Result<()> {
    let lock = locker.mutex("lock:recipes:import").ttl(TTL);
    let Some(guard) = lock.try_lock().await? else {
        // `host/pid`, unless `Builder::owner` says otherwise.
        let owner = lock.holder().await?.and_then(|holder| holder.owner);
        bail!("the import runs already: {}", owner.unwrap_or_default());
    };
    let started = Instant::now();
    for row in (0..ROWS).progress() {
        // A look at the clock, without I/O.
        let held = guard.ensure_held();
        held.with_context(|| format!("stopped after {row} of {ROWS} rows"))?;
        sleep(Duration::from_millis(20)).await; // … the row …
    }
    let took = started.elapsed();
    ensure!(took > TTL, "the import took no longer than the TTL");
    guard.unlock().await?; // an error if the lease was lost
    println!("Done: the lock was held for {took:.1?}, with a TTL of {TTL:?}.");
    Ok(())
}
