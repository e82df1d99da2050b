/// Asks the holder to stop. The returned future completes when the next caller asks, or the watch fails.
async fn take_over(locker: &Locker, name: &str) -> Result<(LockGuard, impl Future + use<>), Error> {
    // Without handovers, each request has its own value.
    let stop = locker.mutex(format!("{name}:stop")).handover_for(Duration::ZERO);
    let request = stop.lock().await?;
    let guard = locker.mutex(name).lock().await?;
    // Dropping `request` releases it in the background, so the watch may still see it.
    let ours = request.value().as_bytes().to_vec();
    Ok((guard, async move {
        let mut watch = stop.watch();
        while watch.changed().await.is_ok_and(|now| now.holders.iter().all(|holder| holder.value == ours)) {}
    }))
}

async fn answer(locker: &Locker, name: &str) -> Result<(), Error> {
    let (guard, asked_to_stop) = take_over(locker, name).await?;
    let mut text = String::new();
    tokio::select! {
        biased;
        outcome = guard.run_until_lost(generate(&mut text)) => outcome?,
        _ = asked_to_stop => {}
    }
    save(text, guard.fencing_token()).await;
    Ok(())
}
