type Outcome = Result<u32, Box<dyn Error + Send + Sync>>;
/// Stands in for a cache that all processes share.
type Cache = Arc<Mutex<Option<u32>>>;

async fn get(lock: Lock, cache: Cache) -> Outcome {
    if let Some(value) = *cache.lock().await {
        return Ok(value);
    }
    let lock = lock.wait_limit(Duration::from_secs(45)).max_hold(Duration::from_secs(30));
    let guard = match lock.try_lock_for(Duration::ZERO).await {
        Ok(Some(guard)) => guard,
        // After an error too, because `lock` waits out a short outage.
        Ok(None) | Err(_) => {
            drop(lock.lock().await?);
            if let Some(value) = *cache.lock().await {
                return Ok(value);
            }
            lock.lock().await?
        }
    };
    // The previous holder may have filled the cache.
    if let Some(value) = *cache.lock().await {
        return Ok(value);
    }
    let task = tokio::spawn(async move {
        let value = guard.run_until_lost(load()).await??;
        guard.ensure_held()?; // the lock may have been lost just as the load completed
        Ok(*cache.lock().await.insert(value))
    });
    task.await?
}

/// Call this after changing the origin, and again after an error. Do not cancel it.
async fn invalidate(lock: Lock, cache: Cache) -> Result<(), redlease::Error> {
    let guard = lock.lock().await; // or a load in progress would put the old value back
    cache.lock().await.take();
    guard.map(drop)
}
