static WAITERS: Semaphore = Semaphore::const_new(64);

async fn lock_with_few_waiters(lock: &Lock) -> Result<LockGuard, Error> {
    let _waiting = WAITERS.acquire().await.expect("it is never closed");
    lock.lock().await // the next caller can start waiting as soon as this returns
}
