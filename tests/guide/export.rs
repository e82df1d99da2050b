async fn export(lock: Lock) -> Result<(), Error> {
    let guard = lock.lock().await?;
    // The closure owns the guard, and drops it when it returns.
    tokio::task::spawn_blocking(move || write_to_file(&guard)).await?
}
