const PARTITIONS: u32 = 8;
const SHARE: usize = 4;

async fn consume(_partition: u32) {
    std::future::pending().await
}

async fn worker(locker: Locker, name: &str) -> Result<(), Error> {
    // Each task owns its guard. Dropping the set stops the tasks, which releases their locks.
    let mut held = JoinSet::new();
    loop {
        // A task finishes when its lock is lost, or when `consume` returns or panics.
        while held.try_join_next().is_some() {}
        for partition in 0..PARTITIONS {
            if held.len() == SHARE {
                break;
            }
            match locker.mutex(format!("lock:partition:{partition}")).owner(name).try_lock().await {
                Ok(Some(guard)) => {
                    held.spawn(async move { guard.run_until_lost(consume(partition)).await });
                }
                Ok(None) | Err(Error::Unavailable { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        sleep(Duration::from_secs(1)).await;
    }
}
