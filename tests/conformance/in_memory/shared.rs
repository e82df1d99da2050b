//! Read-write locks and semaphores in the in-memory store, beyond what `conformance` covers.

use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use redlease::{Error, LockGuard, Locker};
use testkit::DEADLINE;
use tokio::time::timeout;

use super::*;

/// Contends for the weighted locks from several threads, and asserts that the total weight held
/// never exceeds `limit`.
async fn contend(locks: Vec<(Lock, u64)>, limit: u64) {
    let used = Arc::new(AtomicU64::new(0));
    let contender = |(lock, weight): (Lock, u64)| {
        let used = Arc::clone(&used);
        tokio::spawn(async move {
            for _ in 0..40 {
                let guard = lock.lock().await.unwrap();
                let all = used.fetch_add(weight, Ordering::SeqCst) + weight;
                assert!(
                    all <= limit,
                    "P1: the total weight held, {all:x} in hex, must not exceed the limit"
                );
                tokio::task::yield_now().await;
                used.fetch_sub(weight, Ordering::SeqCst);
                drop(guard);
            }
        })
    };
    let any = locks[0].0.clone();
    let tasks: Vec<_> = locks.into_iter().map(contender).collect();
    for task in tasks {
        done("every task has finished its turns", task)
            .await
            .unwrap();
    }
    until_unused(&any).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p1_held_permits_never_exceed_the_limit() {
    const LIMIT: u64 = 5;
    let locker = Locker::in_memory();
    let counts = (0..12).map(|task| task % LIMIT + 1);
    let permits = counts.map(|count| (locker.permits(KEY, count, LIMIT), count));
    contend(permits.collect(), LIMIT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p1_writers_are_exclusive_and_no_task_starves() {
    const ALL: u64 = 1 << 32;
    let locker = Locker::in_memory();
    let locks = (0..10).map(|task| match task % 5 {
        0 => (locker.writer(KEY), ALL),
        _ => (locker.reader(KEY), 1),
    });
    contend(locks.collect(), ALL).await;
}

#[tokio::test]
async fn close_fails_waiters_and_ends_guards() {
    let locker = Locker::in_memory();
    let reader = locker.reader(KEY);
    let held = [reader.lock().await.unwrap(), reader.lock().await.unwrap()];
    let waiting = [
        wait_for(&locker.writer(KEY)),
        wait_for(&reader),
        wait_for(&locker.writer(KEY)),
        wait_for(&reader),
    ];
    // The first two wait in the store's queue, and the rest wait behind them in the local queue.
    until_waiting(&reader, 2).await;
    locker.close(DEADLINE).await.unwrap();
    for waiter in waiting {
        let closed = done("the waiter returns after the close", waiter)
            .await
            .unwrap();
        assert!(matches!(closed, Err(Error::Closed { .. })));
    }
    assert!(held.iter().all(LockGuard::is_lost));
}

#[tokio::test]
async fn a_different_lock_kind_on_the_same_key_is_refused() {
    let locker = Locker::in_memory();
    let locks = [
        (locker.mutex(KEY), "a mutex"),
        (locker.reader(KEY), "a read-write lock"),
        (locker.writer(KEY), "a read-write lock"),
        (locker.permit(KEY, 3), "a semaphore"),
    ];
    for (there, held) in &locks {
        let guard = there.lock().await.unwrap();
        for (lock, wanted) in locks.iter().filter(|(_, wanted)| wanted != held) {
            let refused = [
                done("`lock` returns", lock.lock()).await.err(),
                done("`try_lock` returns", lock.try_lock()).await.err(),
                lock.holder().await.err(),
            ];
            for error in refused {
                let error = error.expect("a lock of another kind should be refused");
                assert!(matches!(error, Error::Refused { .. }), "{error}");
                let words = error.source().unwrap().to_string();
                assert_eq!(words, format!("the key holds {held}, not {wanted}"));
            }
        }
        assert!(!guard.is_lost());
        guard.unlock().await.unwrap();
        until_unused(there).await;
    }
}

#[tokio::test]
async fn only_a_writer_can_be_downgraded() {
    let locker = Locker::in_memory();
    for lock in [locker.mutex("a"), locker.reader("b"), locker.permit("c", 2)] {
        let guard = lock.lock().await.unwrap();
        let refused = guard.downgrade().await.unwrap_err();
        assert!(matches!(refused, Error::Invalid { .. }), "{refused}");
        assert!(!guard.is_lost());
    }
}

#[tokio::test]
async fn local_writer_handovers_yield_to_a_reader_after_the_window() {
    let locker = Locker::in_memory();
    let window = Duration::from_millis(20);
    let (reader, writer) = (locker.reader(KEY), locker.writer(KEY).handover_for(window));
    let first = writer.lock().await.unwrap();
    let value = first.value().to_owned();
    let second = wait_for(&writer);
    let_waiter_enqueue().await;
    drop(first);
    let second = guard(second).await;
    assert_eq!(
        second.value(),
        value,
        "the second writer should get the lock by a local handover"
    );
    // Keep writers coming: each one releases the lock only once the next is waiting.
    let waiting = wait_for(&reader);
    until_waiting(&reader, 1).await;
    let mut held = second;
    let handed_on = async {
        while !waiting.is_finished() {
            let next = wait_for(&writer);
            let_waiter_enqueue().await;
            drop(held);
            tokio::task::yield_now().await;
            held = match timeout(window, next).await {
                Ok(next) => next.unwrap().unwrap(),
                // The reader has the lock, and the writer is waiting.
                Err(_) => break,
            };
        }
    };
    done(
        "the handover window ends and the reader gets the lock",
        handed_on,
    )
    .await;
    drop(guard(waiting).await);
}

/// Gives a local waiter time to join the queue, since there is no way to observe that.
async fn let_waiter_enqueue() {
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn force_release_ends_all_readers_and_grants_the_lock_to_a_waiter() {
    let locker = Locker::in_memory();
    let (reader, writer) = (locker.reader(KEY), locker.writer(KEY));
    let held = [reader.lock().await.unwrap(), reader.lock().await.unwrap()];
    let waiting = wait_for(&writer);
    until_waiting(&writer, 1).await;
    assert!(reader.force_release().await.unwrap());
    let waiting = guard(waiting).await;
    for guard in &held {
        done("the guard's `lost` token fires", guard.lost().cancelled()).await;
    }
    drop(held);
    assert!(!waiting.is_lost());
    waiting.renew().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn p13_an_outage_is_forgotten_when_the_reader_that_saw_it_has_given_up() {
    let store = redlease::InMemory::new();
    let locker = store.locker();
    let writer = locker.writer(KEY).ttl(Duration::from_secs(3600));
    let pause = || tokio::time::sleep(Duration::from_millis(100));
    let first = writer.lock().await.unwrap();
    let second = wait_for(&writer);
    pause().await;
    let reader = wait_for(&locker.reader(KEY));
    pause().await;
    // The second writer holds the lock, and the reader behind it starts waiting in the store.
    drop(first);
    let second = second.await.unwrap().unwrap();
    pause().await;

    store.set_available(false);
    let outcome = reader.await.unwrap();
    assert!(matches!(outcome, Err(Error::Unavailable { .. })));
    store.set_available(true);
    assert!(!second.is_lost());
    assert!(writer.try_lock().await.unwrap().is_none());
}
