//! The load of a task on its own key, first alone and then while another task of the same locker
//! polls a busy lock.

use std::time::Duration;

use anyhow::{Result, bail};
use redlease::{Lock, Locker};
use tokio::time::sleep;

use crate::contender::{Client, Store, TTL};
use crate::load::{Report, now};

/// Starts the poller halfway through the slice, so that both halves run under the same conditions.
pub async fn run(locker: Locker, store: &Store, (start, end): (u64, u64)) -> Result<Report> {
    // Each slice has its own keys, so that it is not affected by what another leaves behind.
    let own = locker.mutex(format!("neighbour:{start}")).ttl(TTL);
    let busy = format!("busy:{start}");
    // A locker that held the lock itself could refuse the poller without asking the server.
    let holder = <Locker as Client>::connect(store).await?;
    let _held = holder.mutex(&busy).ttl(TTL).lock().await?;
    sleep(Duration::from_nanos(start.saturating_sub(now()))).await;

    let half = (end - start) / 2;
    let calls_alone = tokio::spawn(time_calls(own.clone(), half)).await??;
    let mut poller = tokio::spawn(poll(locker.mutex(&busy).ttl(TTL)));
    let calls = tokio::select! {
        calls = tokio::spawn(time_calls(own, half)) => calls??,
        result = &mut poller => {
            result??;
            bail!("the poller acquired a lock that should be busy");
        }
    };
    poller.abort();
    Ok(Report {
        acquired: (calls_alone.len() + calls.len()) as u64,
        calls,
        calls_alone,
        ..Report::default()
    })
}

/// Acquires and drops the lock for `nanos`, and returns how long each call took.
async fn time_calls(lock: Lock, nanos: u64) -> Result<Vec<u64>> {
    let end = now() + nanos;
    let mut calls = Vec::new();
    while now() < end {
        let asked = now();
        let _guard = lock.lock().await?;
        calls.push(now() - asked);
    }
    Ok(calls)
}

/// Polls without a pause, which is the worst case for the other task.
async fn poll(lock: Lock) -> Result<()> {
    while lock.try_lock().await?.is_none() {}
    Ok(())
}
