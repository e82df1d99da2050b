async fn refresh(guard: redlease::LockGuard) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let old = load_token().await;
    guard.extend(Duration::from_secs(30)).await?; // `restart_grace`, if set, must be at least 30 s
    // `extend` also succeeds if `max_hold` ends the lease sooner.
    if guard.remaining() < Duration::from_secs(25) {
        return Err("the lease is too short to refresh the token".into());
    }
    // The lease now outlasts the step, even if Redis is unreachable.
    let new = exchange(&old).await; // give this a timeout well below 25 s
    replace_token(&old, &new).await;
    if let Err(error) = guard.unlock().await {
        eprintln!("the new token is saved, but unlocking failed: {error}");
    }
    Ok(())
}
