type Outcome = Result<u32, Box<dyn Error>>;

/// `cache` stands in for a cache that is shared by all processes.
async fn get(lock: Lock, cache: &OnceLock<u32>, load: impl AsyncFn() -> Outcome) -> Outcome {
    if let Some(value) = cache.get() {
        return Ok(*value);
    }
    let lock = lock.wait_limit(Duration::from_secs(5));
    let guard = match lock.try_lock().await? {
        Some(guard) => guard,
        None => {
            drop(lock.lock().await?);
            if let Some(value) = cache.get() {
                return Ok(*value);
            }
            lock.lock().await?
        }
    };
    // The previous holder may have filled the cache.
    if let Some(value) = cache.get() {
        return Ok(*value);
    }
    let value = guard.run_until_lost(load()).await??;
    guard.ensure_held()?; // the lock may have been lost just as the load completed
    Ok(*cache.get_or_init(|| value))
}
