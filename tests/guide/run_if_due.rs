const HOUR: u64 = 3600;

/// Runs the job unless some host has already started it this hour. `now` is a Unix timestamp in seconds.
async fn run_if_due(locker: &Locker, now: u64, job: impl AsyncFnOnce(u64)) -> Result<(), Error> {
    let hour = now / HOUR;
    let lock = locker.mutex(format!("lock:report:{hour}")).hold_at_least(Duration::from_secs(2 * HOUR));
    match lock.wait_limit(Duration::ZERO).run(async |_| job(hour).await).await {
        Err(Error::Taken { .. }) => Ok(()),
        outcome => outcome,
    }
}
