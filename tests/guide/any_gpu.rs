async fn any_gpu(locker: Locker) -> Result<(u32, LockGuard), Error> {
    let mut waits = JoinSet::new();
    for gpu in 0..8 {
        let lock = locker.mutex(format!("lock:gpu:{gpu}"));
        waits.spawn(async move { Ok((gpu, lock.lock().await?)) });
    }
    // Dropping `waits` cancels the other calls, and releases any locks that they have acquired.
    waits.join_next().await.expect("the set should not be empty").expect("the task should not panic")
}
