const TTL: Duration = Duration::from_secs(30);

/// `token` must be unique to each acquisition, such as a UUID.
async fn acquire(locker: &Locker, name: &str, token: &str) -> Result<bool, Error> {
    let Some(guard) = locker.mutex(name).owner(token).try_lock().await? else { return Ok(false) };
    guard.unlock_after(TTL).await?;
    Ok(true)
}

async fn release(locker: &Locker, name: &str, token: &str) -> Result<bool, Error> {
    locker.mutex(name).force_release_owner(token).await
}
