/// Call this whenever you serve a stale value.
fn revalidate(lock: Lock) {
    let lock = lock.wait_limit(Duration::ZERO).max_hold(Duration::from_secs(30));
    let lock = lock.hold_at_least(Duration::from_secs(1)); // limits the retries while the origin fails
    tokio::spawn(async move {
        // The previous holder may have just rebuilt the value.
        match lock.run(async |_| if is_stale().await { rebuild().await }).await {
            Ok(()) | Err(Error::Taken { .. }) => {}
            Err(error) => eprintln!("rebuilding failed: {error}"),
        }
    });
}
