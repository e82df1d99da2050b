//! The basic behaviour of every exclusive lock.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use redlease::{Error, LostReason};
use testkit::{DEADLINE, eventually, rounds, unique_key};
use tokio::time::timeout;

use crate::common::short_waits::retry_if_unavailable;
use crate::common::stores::Backend;
use crate::common::waiters::{assert_leaves_queue, until_one_waits, wait_for, within};
use crate::common::watching::DAY;

pub async fn a_guard_excludes_others_until_its_release(b: Backend) {
    let key = unique_key();
    let (lock, other) = (b.lock(&b.one, &key), b.lock(&b.other, &key));
    let guard = lock.lock().await.unwrap();
    assert_eq!(guard.key(), key);
    assert!(!guard.is_lost());
    assert!(guard.lost_reason().is_none());
    assert!(lock.try_lock().await.unwrap().is_none());
    assert!(other.try_lock().await.unwrap().is_none());
    assert!(
        b.lock(&b.other, &unique_key())
            .try_lock()
            .await
            .unwrap()
            .is_some()
    );
    let token = guard.lost();
    guard.unlock().await.unwrap();
    assert!(
        !token.is_cancelled(),
        "a release must not cancel the `lost` token"
    );
    assert!(b.try_after_release(&other).await.is_some());
}

pub async fn p13_one_of_several_simultaneous_tries_gets_a_free_lock(b: Backend) {
    for round in 0..20 {
        let key = unique_key();
        let (lock, other) = (b.lock(&b.one, &key), b.lock(&b.other, &key));
        let (one, other, third) = tokio::join!(lock.try_lock(), other.try_lock(), lock.try_lock());
        let guards = [one, other, third].map(Result::unwrap);
        assert_eq!(
            guards.iter().flatten().count(),
            1,
            "exactly one try_lock should succeed in round {round}"
        );
    }
}

pub async fn a_dropped_guard_frees_the_key(b: Backend) {
    let key = unique_key();
    // The same locker can pipeline the release with its acquire. The other depends on the watchdog.
    for locker in [&b.one, &b.one, &b.other] {
        let lock = b.lock(locker, &key).ttl(DAY);
        drop(
            within(DEADLINE, "the lock is free", lock.lock())
                .await
                .unwrap(),
        );
    }
}

pub async fn a_waiter_gets_the_lock(b: Backend) {
    let key = unique_key();
    let guard = b.lock(&b.one, &key).lock().await.unwrap();
    let first = guard.fencing_token();
    let other = b.lock(&b.other, &key);
    let waiter = tokio::spawn(async move { other.lock().await });
    tokio::task::yield_now().await;
    assert!(!waiter.is_finished());
    guard.unlock().await.unwrap();
    let second = timeout(DEADLINE, waiter).await.unwrap().unwrap().unwrap();
    assert!(second.fencing_token() > first);
}

pub async fn waiters_exclude_each_other(b: Backend) {
    let key = unique_key();
    let inside = Arc::new(AtomicU32::new(0));
    let mut tasks = Vec::new();
    for number in 0..6 {
        let lock = b.lock(if number % 2 == 0 { &b.one } else { &b.other }, &key);
        let inside = Arc::clone(&inside);
        tasks.push(tokio::spawn(async move {
            for _ in rounds(5) {
                let _guard = lock.lock().await.unwrap();
                assert_eq!(
                    inside.fetch_add(1, Ordering::SeqCst),
                    0,
                    "P1: two tasks must not hold the lock at the same time"
                );
                tokio::task::yield_now().await;
                inside.fetch_sub(1, Ordering::SeqCst);
            }
        }));
    }
    for task in tasks {
        timeout(DEADLINE, task).await.unwrap().unwrap();
    }
}

pub async fn fencing_tokens_increase(b: Backend) {
    let key = unique_key();
    let mut last = 0;
    for round in 0..10 {
        let locker = if round % 2 == 0 { &b.one } else { &b.other };
        let guard = b.lock(locker, &key).lock().await.unwrap();
        assert!(
            guard.fencing_token() > last,
            "P8: the next holder must get a larger fencing token"
        );
        last = guard.fencing_token();
        guard.unlock().await.unwrap();
    }
}

pub async fn a_guard_outlives_its_ttl(b: Backend) {
    let key = unique_key();
    let lock = b.lock(&b.one, &key).ttl(Duration::from_secs(5));
    let lock = lock.renew_every(Duration::from_millis(50));
    let guard = lock.lock().await.unwrap();
    let renewed_end = Instant::now() + guard.remaining() + Duration::from_millis(300);
    eventually("the lease is renewed past its first deadline", || {
        Instant::now() + guard.remaining() > renewed_end
    })
    .await;
    let is_stored = async {
        let stored_ttl = async || lock.holder().await.unwrap().and_then(|holder| holder.ttl);
        while Instant::now() + stored_ttl().await.expect("the key should not expire") < renewed_end
        {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    within(DEADLINE, "the store has extended the key", is_stored).await;
    guard.ensure_held().unwrap();
    guard.renew().await.unwrap();
    assert!(b.lock(&b.other, &key).try_lock().await.unwrap().is_none());
    guard.unlock().await.unwrap();
}

pub async fn without_renewal_a_guard_expires(b: Backend) {
    let key = unique_key();
    let lock = b.lock(&b.one, &key).ttl(Duration::from_millis(100));
    let guard = lock.auto_renew(false).lock().await.unwrap();
    timeout(DEADLINE, guard.lost().cancelled()).await.unwrap();
    assert!(guard.is_lost());
    let reason = guard.lost_reason();
    assert_matches!(reason, Some(LostReason::Expired));
    assert!(
        matches!(guard.renew().await, Err(Error::Lost(_))),
        "P5: a lost guard must not be renewed"
    );
    let next = timeout(DEADLINE, b.lock(&b.other, &key).lock())
        .await
        .unwrap()
        .unwrap();
    drop(guard);
    next.renew()
        .await
        .expect("P6: dropping the old guard must not release the new holder's lock");
}

pub async fn max_hold_ends_a_guard(b: Backend) {
    let hold = Duration::from_millis(100);
    let lock = b.lock(&b.one, &unique_key()).max_hold(hold);
    let began = Instant::now();
    let guard = lock.lock().await.unwrap();
    timeout(DEADLINE, guard.lost().cancelled()).await.unwrap();
    assert!(began.elapsed() >= hold);
    assert!(matches!(guard.lost_reason(), Some(LostReason::MaxHold)));
    assert!(
        b.lock(&b.other, guard.key())
            .holder()
            .await
            .unwrap()
            .is_some()
    );
}

pub async fn force_release_is_a_loss(b: Backend) {
    let key = unique_key();
    let lock = b.lock(&b.one, &key).ttl(Duration::from_secs(60));
    let lock = lock.renew_every(Duration::from_millis(30));
    let guard = lock.lock().await.unwrap();
    assert!(b.lock(&b.other, &key).force_release().await.unwrap());
    timeout(DEADLINE, guard.lost().cancelled()).await.unwrap();
    assert!(guard.is_lost());
    assert!(
        !b.lock(&b.other, &unique_key())
            .force_release()
            .await
            .unwrap()
    );
    assert!(matches!(guard.unlock().await, Err(Error::Lost(_))));
}

pub async fn force_release_ends_the_guards_of_its_locker_before_it_returns(b: Backend) {
    let lock = b.lock(&b.one, &unique_key());
    let guard = lock.lock().await.unwrap();
    let lost = guard.lost();
    assert!(lock.force_release().await.unwrap());
    assert_eq!(guard.lost_reason(), Some(LostReason::Removed));
    assert!(lost.is_cancelled());
    let next = b
        .try_after_release(&lock)
        .await
        .expect("the lock should be free after `force_release`");
    drop(guard);
    next.unlock().await.unwrap();
}

pub async fn holder_returns_the_value_owner_and_ttl(b: Backend) {
    let key = unique_key();
    let watcher = b.lock(&b.other, &key);
    assert_eq!(watcher.holder().await.unwrap(), None);
    let guard = b.lock(&b.one, &key).lock().await.unwrap();
    let holder = watcher
        .holder()
        .await
        .unwrap()
        .expect("the held lock should report a holder");
    assert_eq!(holder.value, guard.value().as_bytes());
    let owner = holder.owner.expect("the holder should have an owner label");
    assert!(owner.ends_with(&std::process::id().to_string()), "{owner}");
    assert!(holder.ttl.unwrap() <= Duration::from_secs(10));
    guard.unlock().await.unwrap();
    assert_eq!(watcher.holder().await.unwrap(), None);
}

pub async fn run_runs_under_the_lock(b: Backend) {
    let key = unique_key();
    let (lock, other) = (b.lock(&b.one, &key), b.lock(&b.other, &key));
    let token = lock
        .run(async |guard| {
            assert!(other.try_lock().await.unwrap().is_none());
            guard.fencing_token()
        })
        .await;
    assert!(token.unwrap() > 0);
    assert_eq!(
        other.holder().await.unwrap(),
        None,
        "`run` must release the lock before it returns"
    );
}

pub async fn try_lock_for_times_out(b: Backend) {
    let key = unique_key();
    let guard = b.lock(&b.one, &key).lock().await.unwrap();
    let limit = Duration::from_millis(60);
    for locker in [&b.other, &b.one] {
        let lock = b.lock(locker, &key);
        let outcome = retry_if_unavailable(limit, || lock.try_lock_for(limit)).await;
        assert!(outcome.unwrap().is_none());
    }
    guard.unlock().await.unwrap();
    assert!(
        b.lock(&b.one, &key)
            .try_lock_for(DEADLINE)
            .await
            .unwrap()
            .is_some()
    );
}

pub async fn a_cancelled_wait_leaves_nothing(b: Backend) {
    let key = unique_key();
    let guard = b.lock(&b.one, &key).ttl(DAY).lock().await.unwrap();
    let lock = b.lock(&b.other, &key);
    assert_leaves_queue(&lock, async || {
        for locker in [&b.one, &b.other] {
            let lock = b.lock(locker, &key);
            let cut_short = timeout(Duration::from_millis(20), lock.lock()).await;
            assert!(cut_short.is_err());
        }
    })
    .await;
    // This waiter is sure to have reached the queue.
    assert_leaves_queue(&lock, async || {
        let waiter = wait_for(&lock);
        until_one_waits(&lock).await;
        waiter.abort();
    })
    .await;
    guard.unlock().await.unwrap();
    let until = Instant::now() + DEADLINE;
    while lock.holder().await.unwrap().is_some() {
        assert!(
            Instant::now() < until,
            "P10: a cancelled wait must not leave the lock taken"
        );
    }
}

pub async fn close_ends_guards_and_waiters_and_refuses_new_calls(b: Backend) {
    let guard = b.lock(&b.one, &unique_key()).lock().await.unwrap();
    let waiter = b.lock(&b.one, guard.key());
    let waiter = tokio::spawn(async move { waiter.lock().await });
    tokio::task::yield_now().await;
    b.one.close(DEADLINE).await.unwrap();
    eventually("the guard is lost", || guard.is_lost()).await;
    assert!(matches!(guard.lost_reason(), Some(LostReason::Closed)));
    let end = timeout(DEADLINE, waiter).await.unwrap().unwrap();
    assert_matches!(end, Err(Error::Closed { .. }));
    let late = b.lock(&b.one, &unique_key()).try_lock().await;
    assert_matches!(late, Err(Error::Closed { .. }));
}

pub async fn bad_options_are_refused(b: Backend) {
    let lock = b.lock(&b.one, &unique_key());
    for bad in [
        b.lock(&b.one, ""),
        lock.clone().ttl(Duration::MAX),
        lock.clone().ttl(Duration::from_millis(9)),
        lock.clone().renew_every(Duration::from_secs(10)),
    ] {
        let error = bad
            .lock()
            .await
            .expect_err("invalid options should be rejected");
        assert_matches!(error, Error::Invalid { .. });
    }
    assert_eq!(lock.holder().await.unwrap(), None);
}
