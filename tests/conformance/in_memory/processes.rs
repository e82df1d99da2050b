//! Lockers that share an in-memory store behave like processes that share a Redis server.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use redlease::{InMemory, LockGuard, LostReason, blocking};

use super::*;
use crate::common::watching::DAY;

#[tokio::test]
async fn p1_lockers_on_one_store_exclude_each_other() {
    let store = InMemory::new();
    let (here, there) = (store.locker(), store.locker());
    for (lock, other) in exclusive_locks(&here)
        .into_iter()
        .zip(exclusive_locks(&there))
    {
        let held = lock.lock().await.unwrap();
        assert!(
            !is_free(&other).await,
            "P1: {other:?} must be taken while another locker holds it"
        );
        held.unlock().await.unwrap();
        assert!(
            is_free(&other).await,
            "P9: {other:?} must be free after the release"
        );
    }
    let readers = [here.reader(KEY), there.reader(KEY)];
    let held = [
        readers[0].lock().await.unwrap(),
        readers[1].lock().await.unwrap(),
    ];
    assert!(
        !is_free(&there.writer(KEY)).await,
        "P1: a writer must not get the lock while readers hold it"
    );
    assert!(!held.iter().any(LockGuard::is_lost));
}

#[tokio::test]
async fn lockers_on_different_stores_are_independent() {
    let _held = Locker::in_memory().mutex(KEY).lock().await.unwrap();
    assert!(is_free(&Locker::in_memory().mutex(KEY)).await);
    assert!(is_free(&InMemory::new().locker().mutex(KEY)).await);
}

#[tokio::test]
async fn a_release_goes_to_the_waiter_of_another_locker() {
    let store = InMemory::new();
    let lockers = [store.locker(), store.locker(), store.locker()];
    let [first, second, third] = lockers.each_ref().map(exclusive_locks);
    for ((lock, second), third) in first.into_iter().zip(second).zip(third) {
        let held = lock.clone().ttl(DAY).lock().await.unwrap();
        let waiters = [wait_for(&second), wait_for(&third)];
        until_waiting(&lock, 2).await;
        let mut last = held.fencing_token();
        drop(held);
        for waiter in waiters {
            let next = guard(waiter).await;
            assert!(
                next.fencing_token() > last,
                "P8: the next holder must get a larger fencing token"
            );
            last = next.fencing_token();
            next.unlock().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p1_many_lockers_take_turns() {
    static IS_TAKEN: AtomicBool = AtomicBool::new(false);
    let store = InMemory::new();
    let mut tasks = Vec::new();
    for _ in 0..3 {
        let locker = store.locker();
        for _ in 0..3 {
            let lock = locker.mutex(KEY);
            tasks.push(tokio::spawn(async move {
                let mut last = 0;
                for _ in 0..30 {
                    let guard = lock.lock().await.unwrap();
                    assert!(
                        guard.fencing_token() > last,
                        "P8: the next holder must get a larger fencing token"
                    );
                    last = guard.fencing_token();
                    assert!(
                        !IS_TAKEN.swap(true, Ordering::SeqCst),
                        "P1: two tasks must not hold the lock at the same time"
                    );
                    tokio::task::yield_now().await;
                    IS_TAKEN.store(false, Ordering::SeqCst);
                }
            }));
        }
    }
    for task in tasks {
        done("every task has finished its turns", task)
            .await
            .unwrap();
    }
    until_unused(&store.locker().mutex(KEY)).await;
}

#[tokio::test]
async fn a_locker_that_is_closed_frees_its_locks_for_the_others() {
    let store = InMemory::new();
    let (here, there) = (store.locker(), store.locker());
    let held = here.mutex(KEY).ttl(DAY).lock().await.unwrap();
    let theirs = there.mutex("other").lock().await.unwrap();
    let waiting = wait_for(&there.mutex(KEY));
    until_waiting(&there.mutex(KEY), 1).await;
    here.close(DEADLINE).await.unwrap();
    assert_eq!(held.lost_reason(), Some(LostReason::Closed));
    assert!(!guard(waiting).await.is_lost() && !theirs.is_lost());
}

#[test]
fn blocking_lockers_share_a_store_too() {
    let store = InMemory::new();
    let here = blocking::Locker::from(store.locker());
    let there = blocking::Locker::builder().in_memory_on(&store).unwrap();
    let held = here.mutex(KEY).lock().unwrap();
    assert!(
        there.mutex(KEY).try_lock().unwrap().is_none(),
        "P1: another locker must not get the held lock"
    );
    let lock = there.mutex(KEY);
    let waiting = thread::spawn(move || lock.lock().unwrap().fencing_token());
    while here.mutex(KEY).holders().unwrap().waiting == 0 {
        thread::yield_now();
    }
    let token = held.fencing_token();
    drop(held);
    assert!(
        waiting.join().unwrap() > token,
        "P8: the next holder must get a larger fencing token"
    );
}
