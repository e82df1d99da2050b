const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the token that replaces `expired`.
async fn refresh(lock: Lock, tasks: TaskTracker, expired: String) -> Result<String, Box<dyn Error + Send + Sync>> {
    let guard = lock.wait_limit(4 * TIMEOUT).lock().await?; // must exceed the TTL plus the extension
    let task = tasks.spawn(async move {
        let current = load_token().await;
        if current != expired {
            return Ok(current); // the previous holder has already refreshed it
        }
        guard.extend(2 * TIMEOUT).await?; // `restart_grace`, if set, must be at least as long
        // `extend` also succeeds if `max_hold` ends the lease sooner.
        if guard.remaining() < TIMEOUT * 3 / 2 {
            return Err("the lease is too short to refresh the token".into());
        }
        // The lease now outlasts the step, even if Redis is unreachable.
        let new = timeout(TIMEOUT, exchange(&expired)).await?;
        replace_token(&expired, &new).await;
        Ok(new)
    });
    task.await?
}
