async fn save(lock: Lock) -> Result<(), Error> {
    let guard = lock.lock().await?;
    let task = tokio::spawn(async move {
        let saved = guard.run_until_lost(write_to_database()).await;
        // A failed release does not undo the write, so it must not make the caller try again.
        if let Err(error) = guard.unlock().await {
            eprintln!("unlocking failed: {error}");
        }
        saved
    });
    Ok(task.await??) // cancelling this does not cancel the task
}
