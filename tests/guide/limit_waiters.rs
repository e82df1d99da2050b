/// Create one `Semaphore::new(64)` for each lock. Sharing it between locks can cause a deadlock.
async fn lock_with_few_waiters(lock: &Lock, waiters: &Semaphore) -> Result<LockGuard, Error> {
    let _waiting = waiters.acquire().await.expect("it is never closed");
    lock.lock().await // the next caller can start waiting as soon as this returns
}
