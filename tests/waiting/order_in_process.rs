//! Callers in the same process acquire a lock in FIFO order.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redlease::{InMemory, Lock, Locker};
use testkit::*;
use tokio::task::{JoinHandle, yield_now};
use tokio::time::sleep;

use crate::common::waiters::*;

const KEY: &str = "catalogue";

/// The callers that have acquired the lock, in the order in which they did so.
#[derive(Clone, Default)]
struct Order(Arc<Mutex<Vec<usize>>>);

impl Order {
    /// Starts an acquire, which has already taken its place in the order when this returns.
    fn call(&self, number: usize, lock: Lock) -> JoinHandle<()> {
        let order = self.clone();
        let mut call = Box::pin(async move {
            let guard = lock.lock().await.unwrap();
            order.0.lock().push(number);
            guard.unlock().await.unwrap();
        });
        poll_pending(&mut call);
        tokio::spawn(call)
    }

    async fn after(&self, calls: Vec<JoinHandle<()>>) -> Vec<usize> {
        for call in calls {
            done(call).await;
        }
        self.0.lock().clone()
    }
}

/// Gives a caller that wrongly skips the local queue time to reach the queue in Redis. That takes
/// up to two requests, and replies on a connection arrive in order.
async fn until_requests_are_answered(locker: &Locker) {
    for _ in 0..2 {
        yield_now().await;
        locker.reader(KEY).holders().await.unwrap();
    }
}

/// While a writer holds the lock, a mix of writers and readers from the same process queue up.
async fn writers_and_readers_keep_their_order(locker: &Locker) {
    for handover_for in [Duration::ZERO, Duration::from_millis(10), TTL] {
        let writer = locker.writer(KEY).handover_for(handover_for);
        let holder = writer.lock().await.unwrap();
        let (order, mut calls) = (Order::default(), Vec::new());
        for (number, kind) in "wrwwrwr".chars().enumerate() {
            let lock = match kind {
                'w' => writer.clone(),
                _ => locker.reader(KEY),
            };
            calls.push(order.call(number, lock));
            until_requests_are_answered(locker).await;
        }
        if handover_for < TTL {
            // Let the handover window expire.
            sleep(handover_for).await;
        }
        drop(holder);
        let order = order.after(calls).await;
        assert_eq!(order, [0, 1, 2, 3, 4, 5, 6], "{handover_for:?}");
    }
}

#[tokio::test]
async fn p11_writers_and_readers_keep_their_order_on_a_server() {
    let server = Server::start();
    writers_and_readers_keep_their_order(&connect(&server).await).await;
}

#[tokio::test(start_paused = true)]
async fn p11_writers_and_readers_keep_their_order_in_memory() {
    writers_and_readers_keep_their_order(&Locker::in_memory()).await;
}

#[tokio::test(start_paused = true)]
async fn p11_a_reader_does_not_overtake_a_writer_whose_turn_has_just_come() {
    let locker = Locker::in_memory();
    let writer = locker.writer(KEY).handover_for(Duration::ZERO);
    let holder = writer.lock().await.unwrap();
    let mut next = Box::pin(writer.lock());
    poll_pending(&mut next);
    holder.unlock().await.unwrap();
    assert!(locker.reader(KEY).try_lock().await.unwrap().is_none());
    drop(next.await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn readers_behind_a_writer_of_their_process_hold_the_lock_together() {
    let locker = Locker::in_memory();
    let holder = locker.writer(KEY).lock().await.unwrap();
    let writer = wait_for(&locker.writer(KEY));
    yield_now().await;
    let readers = [(); 100].map(|()| wait_for(&locker.reader(KEY)));
    yield_now().await;
    drop(holder);
    drop(done(writer).await);
    let mut guards = Vec::new();
    for reader in readers {
        guards.push(done(reader).await);
    }
    assert!(guards.iter().all(|guard| !guard.is_lost()));
}

#[tokio::test(start_paused = true)]
async fn readers_queue_in_redis_once_the_preceding_writer_has_queued_or_left() {
    let store = InMemory::new();
    let (here, there) = (store.locker(), store.locker());
    let waiting = async || {
        // The clock is paused, so it only advances once every other task is idle.
        sleep(Duration::from_millis(1)).await;
        there.reader(KEY).holders().await.unwrap().waiting
    };
    let holder = here.writer(KEY).lock().await.unwrap();
    let cancelled = wait_for(&here.writer(KEY));
    let _first_reader = wait_for(&here.reader(KEY));
    assert_eq!(waiting().await, 0);
    cancelled.abort();
    assert_eq!(waiting().await, 1);

    let _writer = wait_for(&here.writer(KEY));
    let _second_reader = wait_for(&here.reader(KEY));
    assert_eq!(waiting().await, 1);
    // The first reader gets the lock, and keeps it.
    drop(holder);
    assert_eq!(waiting().await, 2);
}

#[tokio::test(start_paused = true)]
async fn p9_a_reader_that_is_not_polled_does_not_block_the_writer_behind_it() {
    let locker = Locker::in_memory();
    let (reader, writer) = (locker.reader(KEY), locker.writer(KEY));
    let holder = writer.lock().await.unwrap();
    let first = wait_for(&writer);
    yield_now().await;
    let mut unpolled = Box::pin(reader.lock());
    poll_pending(&mut unpolled);
    let last = wait_for(&writer);
    drop(holder);
    drop(done(first).await);
    drop(done(last).await);
    drop(unpolled.await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn p11_a_call_that_is_first_polled_without_budget_keeps_its_place() {
    let locker = Locker::in_memory();
    for lock in [
        locker.mutex("mutex"),
        locker.writer("writer"),
        locker.permit("permit", 1),
        locker.all(["one", "two"]),
    ] {
        assert_call_without_budget_keeps_its_place(&lock).await;
    }
}
