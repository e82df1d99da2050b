const MINUTE: Duration = Duration::from_secs(60);

async fn may_send(lock: &Lock) -> Result<bool, Error> {
    let Some(guard) = lock.try_lock().await? else { return Ok(false) };
    guard.unlock_after(MINUTE).await?;
    Ok(true)
}
