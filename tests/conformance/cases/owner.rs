//! The owner label of a single lock.

use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use redlease::{Error, Lock};
use testkit::{DEADLINE, unique_key};
use tokio::time::timeout;

use crate::common::stores::Backend;

/// Asserts that every key of the lock is held with this owner label.
async fn assert_held_by(lock: &Lock, label: &str) {
    let holders = lock.holders().await.unwrap().holders;
    let owners: Vec<_> = holders.iter().map(|one| one.owner.as_deref()).collect();
    assert_eq!(owners, vec![Some(label); lock.keys().len()]);
}

pub async fn a_lock_is_held_under_its_own_label(b: Backend) {
    let key = unique_key();
    let plain = b.lock(&b.one, &key);
    let guard = plain.clone().owner("10.0.0.7:80").lock().await.unwrap();
    assert_held_by(&plain, "10.0.0.7:80").await;

    // A waiter in Redis is granted the lock with its own label.
    let other = b.lock(&b.other, &key).owner("job 8");
    let waiter = tokio::spawn(async move { other.lock().await });
    let queued = async {
        while plain.holders().await.unwrap().waiting == 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(DEADLINE, queued)
        .await
        .expect("the waiter should join the queue");
    guard.unlock().await.unwrap();
    let guard = timeout(DEADLINE, waiter).await.unwrap().unwrap().unwrap();
    assert_held_by(&plain, "job 8").await;
    guard.unlock().await.unwrap();

    let guard = plain.lock().await.unwrap();
    let of_locker = format!("/{}", std::process::id());
    assert!(guard.value().ends_with(&of_locker), "{}", guard.value());

    for label in ["", "a\nb", &"x".repeat(257)] {
        let error = plain.clone().owner(label).try_lock().await.unwrap_err();
        assert!(matches!(error, Error::Invalid { .. }), "{error:?}");
        assert!(error.to_string().contains("owner label"), "{error}");
        assert_eq!(error.key(), Some(key.as_str()));
    }
}

pub async fn local_waiters_keep_their_labels_and_their_order(b: Backend) {
    const LABELS: [&str; 7] = ["a", "a", "b", "a", "b", "b", "a"];
    let lock = b.lock(&b.one, &unique_key()).handover_for(DEADLINE);
    let order = Mutex::new(Vec::new());
    let holders = LABELS.iter().enumerate().map(async |(place, label)| {
        let guard = lock.clone().owner(*label).lock().await.unwrap();
        order.lock().push(place);
        assert!(guard.value().ends_with(&format!(":{label}")));
        assert_held_by(&lock, label).await;
        guard.unlock().await.unwrap();
    });
    timeout(DEADLINE, join_all(holders))
        .await
        .expect("every waiter should get the lock before the deadline");
    assert!(
        order.lock().is_sorted(),
        "the waiters should get the lock in order, got {order:?}"
    );
}

pub async fn a_lease_keeps_its_label_until_it_is_adopted(b: Backend) {
    let lock = b.lock(&b.one, &unique_key()).owner("job 7");
    let lease = lock.lock().await.unwrap().into_lease().await.unwrap();
    assert_held_by(&lock, "job 7").await;
    let guard = b.other.adopt(&lease).await.unwrap();
    let of_locker = format!("/{}", std::process::id());
    assert!(guard.value().ends_with(&of_locker), "{}", guard.value());
}

pub async fn each_reader_has_its_own_label(b: Backend) {
    let reader = b.one.reader(unique_key());
    let _one = reader.clone().owner("one").lock().await.unwrap();
    let _two = reader.clone().owner("two").lock().await.unwrap();
    let holders = reader.holders().await.unwrap().holders;
    let mut owners: Vec<_> = holders.into_iter().filter_map(|one| one.owner).collect();
    owners.sort();
    assert_eq!(owners, ["one", "two"]);
}

pub async fn a_blocking_lock_is_held_under_its_own_label(b: Backend) {
    b.without_async(|b| {
        let lock = b.blocking_lock(&b.one, &unique_key()).owner("job 7");
        let _guard = lock.lock().unwrap();
        let holder = lock
            .holder()
            .unwrap()
            .expect("the held lock should report a holder");
        assert_eq!(holder.owner.as_deref(), Some("job 7"));
    })
    .await;
}
