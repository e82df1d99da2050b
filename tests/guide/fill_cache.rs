type Outcome = Result<u32, Box<dyn Error + Send + Sync>>;

/// `cache` stands in for a cache that is shared by all processes.
async fn get(lock: Lock, cache: Arc<OnceLock<u32>>) -> Outcome {
    if let Some(value) = cache.get() {
        return Ok(*value);
    }
    let lock = lock.wait_limit(Duration::from_secs(5)).max_hold(Duration::from_secs(30));
    let guard = match lock.try_lock_for(Duration::ZERO).await {
        Ok(Some(guard)) => guard,
        // After an error too, because `lock` waits out a short outage.
        Ok(None) | Err(_) => {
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
    let task = tokio::spawn(async move {
        let value = guard.run_until_lost(load()).await??;
        guard.ensure_held()?; // the lock may have been lost just as the load completed
        Ok(*cache.get_or_init(|| value))
    });
    task.await?
}
