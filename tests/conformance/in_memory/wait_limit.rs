//! `wait_limit` to the millisecond, with a paused clock, and during outages.

use std::assert_matches;

use futures_util::FutureExt;
use redlease::{InMemory, blocking};
use tokio::time::Instant;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

#[tokio::test(start_paused = true)]
async fn a_wait_limit_counts_from_each_call() {
    let store = InMemory::new();
    let (here, there) = (store.locker(), store.locker());
    for (lock, other) in exclusive_locks(&here)
        .into_iter()
        .zip(exclusive_locks(&there))
    {
        let _held = lock.clone().ttl(DAY).lock().await.unwrap();
        for (lock, limit) in [(lock, SECOND), (other, 30 * SECOND)] {
            let lock = lock.wait_limit(limit);
            assert_taken_after(&lock, limit).await;
            assert_taken_after(&lock, limit).await;
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "extended: soak test"]
async fn a_wait_limit_of_a_day_ends_on_time() {
    let lock = InMemory::new().locker().mutex("mutex");
    let _held = lock.clone().ttl(DAY).lock().await.unwrap();
    assert_taken_after(&lock.wait_limit(DAY), DAY).await;
}

async fn assert_taken_after(lock: &Lock, limit: Duration) {
    let began = Instant::now();
    let error = lock.lock().await.unwrap_err();
    assert_matches!(error, Error::Taken { .. });
    let late = began
        .elapsed()
        .checked_sub(limit)
        .expect("the call must not fail before its wait limit");
    assert!(
        late < SECOND / 10,
        "the call should fail at its wait limit, but was {late:?} late"
    );
}

#[tokio::test(start_paused = true)]
async fn try_lock_and_try_lock_for_ignore_the_wait_limit() {
    let lock = Locker::in_memory().mutex(KEY);
    let _held = lock.lock().await.unwrap();
    for limit in [Duration::ZERO, DAY] {
        let lock = lock.clone().wait_limit(limit);
        let began = Instant::now();
        assert!(lock.try_lock().await.unwrap().is_none());
        assert!(lock.try_lock_for(SECOND).await.unwrap().is_none());
        assert_eq!(began.elapsed().as_secs(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn p13_an_outage_is_never_reported_as_taken() {
    for limit in [Duration::ZERO, SECOND, DAY, Duration::MAX] {
        let store = InMemory::new();
        store.set_available(false);
        for lock in exclusive_locks(&store.locker()) {
            let lock = lock.wait_limit(limit);
            let (first, second) = tokio::join!(lock.lock(), lock.run(async |_| ()));
            for error in [first.unwrap_err(), second.unwrap_err()] {
                assert_matches!(error, Error::Unavailable { .. });
            }
        }
    }
}

/// `try_lock` would report the lock as taken here, because the earlier call has not failed yet.
#[tokio::test]
async fn p13_a_zero_wait_limit_behind_an_unanswered_call_returns_unavailable() {
    let server = testkit::Server::start();
    let builder = Locker::builder().wait_limit(Duration::ZERO);
    let lock = builder.connect(server.url()).await.unwrap().mutex(KEY);
    server.freeze();
    let mut unanswered = Box::pin(lock.lock());
    assert!((&mut unanswered).now_or_never().is_none());
    let error = lock.lock().await.unwrap_err();
    assert_matches!(error, Error::Unavailable { .. });
    server.thaw();
}

#[test]
fn the_builder_sets_a_wait_limit_and_the_error_shows_the_key_as_text() {
    let builder = blocking::Locker::builder().wait_limit(Duration::ZERO);
    let lock = builder.prefix("app:").in_memory().unwrap().mutex("a\nb");
    assert!(format!("{lock:?}").contains("wait_limit: 0ns"), "{lock:?}");
    let _held = lock.lock().unwrap();
    let message = |lock: blocking::Lock| lock.lock().unwrap_err().to_string();
    assert_eq!(
        message(lock.clone()),
        r#"lock "app:a\nb": the lock is taken"#
    );
    assert_eq!(
        message(lock.wait_limit(Duration::from_millis(5))),
        r#"lock "app:a\nb": the lock is still taken after 5ms"#
    );
}

#[tokio::test(start_paused = true)]
async fn a_campaign_ignores_the_wait_limit() {
    let lock = Locker::in_memory().mutex(KEY).wait_limit(SECOND);
    let held = lock.lock().await.unwrap();
    let campaign = lock.campaign();
    tokio::time::sleep(5 * SECOND).await;
    drop(held);
    done("the campaign is elected", campaign.elected())
        .await
        .unwrap();
}
