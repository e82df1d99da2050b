use std::time::Duration;
use redlease::{CancellationToken, Error, Lock, Locker};

async fn run_one_job(lock: &Lock, stop: &CancellationToken) -> Result<(), Error> {
    // If `stop` is cancelled while the worker is waiting, the worker leaves the queue.
    let Some(guard) = stop.run_until_cancelled(lock.lock()).await else { return Ok(()) };
    let guard = guard?;
    // `stop` does not interrupt the job, but losing the lock does.
    guard.run_until_lost(send_messages()).await?;
    if let Err(error) = guard.unlock().await {
        eprintln!("the messages were sent, but unlocking failed: {error}");
    }
    Ok(())
}

async fn send_messages() { /* … */ }

async fn worker(lock: Lock, stop: CancellationToken) -> Result<(), Error> {
    while !stop.is_cancelled() {
        match run_one_job(&lock, &stop).await {
            // These errors are temporary. `lock` retries for 10 s before it fails, so this does not spin.
            Err(error @ (Error::Unavailable { .. } | Error::Lost(_))) => eprintln!("retrying: {error}"),
            outcome => outcome?,
        }
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::var("REDIS_URL").map_err(|_| "REDIS_URL is not set")?;
    let locker = Locker::connect(url).await?;
    let stop = CancellationToken::new();
    let on_signal = stop.clone();
    tokio::spawn(async move {
        // This needs tokio's `signal` feature. A service should also listen for SIGTERM.
        let _ = tokio::signal::ctrl_c().await;
        on_signal.cancel();
    });

    let outcome = worker(locker.mutex("lock:outbox"), stop).await;
    let closed = locker.close(Duration::from_secs(5)).await;
    Ok(outcome.and(closed)?)
}
