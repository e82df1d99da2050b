//! `lock()` and `run()` with a `wait_limit`.

use std::time::Duration;

use futures_util::FutureExt;
use redlease::Error;
use testkit::{DEADLINE, unique_key};
use tokio::time::timeout;

use crate::common::short_waits::{retry_if_unavailable, retry_if_unavailable_blocking};
use crate::common::stores::Backend;

const LIMIT: Duration = Duration::from_millis(200);

#[track_caller]
fn assert_taken<T: std::fmt::Debug>(outcome: Result<T, Error>, key: &str) {
    let error = outcome.unwrap_err();
    assert!(matches!(error, Error::Taken { .. }), "{error:?}");
    assert_eq!(error.key(), Some(key));
}

pub async fn an_expired_wait_limit_returns_taken(b: Backend) {
    let key = unique_key();
    let guard = b.lock(&b.one, &key).lock().await.unwrap();
    for locker in [&b.one, &b.other] {
        for limit in [Duration::ZERO, LIMIT] {
            let lock = b.lock(locker, &key).wait_limit(limit);
            let (locked, run) = tokio::join!(
                retry_if_unavailable(limit, || lock.lock()),
                retry_if_unavailable(limit, || lock.run(async |_| "it has run"))
            );
            assert_taken(locked, &key);
            assert_taken(run, &key);
        }
    }

    let lock = b.lock(&b.other, &key).wait_limit(Duration::MAX);
    let mut waiter = Box::pin(lock.run(async |_| "it has run"));
    assert!((&mut waiter).now_or_never().is_none());
    guard.unlock().await.unwrap();
    timeout(DEADLINE, waiter)
        .await
        .expect("the waiter should get the lock before the deadline")
        .unwrap();
    let one_try = b.lock(&b.other, &unique_key()).wait_limit(Duration::ZERO);
    let _guard = one_try
        .lock()
        .await
        .expect("a zero wait limit should still acquire a free lock");
}

pub async fn an_expired_blocking_wait_limit_returns_taken(b: Backend) {
    b.without_async(|b| {
        let key = unique_key();
        let guard = b.blocking_lock(&b.one, &key).lock().unwrap();
        let lock = b.blocking_lock(&b.other, &key).wait_limit(Duration::ZERO);
        assert_taken(lock.lock(), &key);
        assert_taken(lock.run_checked(|_| "it has run"), &key);
        let limited = lock.clone().wait_limit(LIMIT);
        assert_taken(
            retry_if_unavailable_blocking(LIMIT, || limited.lock()),
            &key,
        );
        guard.unlock().unwrap();
        // A single attempt could fail, because the waiter that gave up leaves the queue in the
        // background.
        lock.wait_limit(DEADLINE).run_checked(|_| ()).unwrap();
    })
    .await;
}
