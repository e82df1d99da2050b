//! A waiter that is not being polled must not block the waiters behind it, or other processes.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use redlease::{Lock, Locker};
use testkit::*;
use tokio::sync::oneshot;

use crate::common::waiters::*;

/// Takes the lock as a client that does not use the queue would.
fn take(server: &Server, lock: &Lock) {
    server.command::<()>(&["SET", lock.key(), "foreign"]);
}

fn free(server: &Server, lock: &Lock) {
    assert_eq!(server.command::<i64>(&["DEL", lock.key()]), 1);
}

fn lock(locker: &Locker) -> Lock {
    locker.mutex(unique_key()).ttl(TTL)
}

#[tokio::test]
async fn p11_an_unpolled_waiters_turn_goes_to_the_next_waiter() {
    let server = Server::start();
    let lock = lock(&connect(&server).await);
    take(&server, &lock);
    let contender = wait_for(&lock);
    until_queued(&server, lock.key(), 1).await;
    let mut unpolled = Box::pin(lock.lock());
    poll_pending(&mut unpolled);
    let next = wait_for(&lock);
    tokio::task::yield_now().await;
    contender.abort();
    free(&server, &lock);
    drop(
        within(DEADLINE, "the next waiter gets the lock", next)
            .await
            .unwrap(),
    );
    drop(
        within(
            DEADLINE,
            "the unpolled acquire gets the lock once it is polled again",
            unpolled,
        )
        .await
        .unwrap(),
    );
    drop(lock);
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn p11_a_lease_handed_to_an_unpolled_waiter_goes_to_the_next_waiter() {
    let server = Server::start();
    let lock = lock(&connect(&server).await);
    let first = lock.lock().await.unwrap();
    let mut unpolled = Box::pin(lock.lock());
    poll_pending(&mut unpolled);
    let next = wait_for(&lock);
    tokio::task::yield_now().await;
    let fence = first.fencing_token();
    drop(first);
    let next = done(next).await;
    assert!(
        next.fencing_token() > fence,
        "P8: the next holder must get a larger fencing token"
    );
    let fence = next.fencing_token();
    drop(next);
    let last = within(
        DEADLINE,
        "the unpolled acquire gets the lock once it is polled again",
        unpolled,
    )
    .await;
    assert!(
        last.unwrap().fencing_token() > fence,
        "P8: the next holder must get a larger fencing token"
    );
    drop(lock);
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn p9_a_lease_handed_to_an_unpolled_waiter_is_released() {
    let server = Server::start();
    let (ours, theirs) = (connect(&server).await, connect(&server).await);
    let lock = lock(&ours);
    let first = lock.lock().await.unwrap();
    let mut unpolled = Box::pin(lock.lock());
    poll_pending(&mut unpolled);
    drop(first);
    let other = done(wait_for(&theirs.mutex(lock.key()).ttl(TTL))).await;
    poll_pending(&mut unpolled);
    drop(other);
    drop(
        within(
            DEADLINE,
            "the unpolled acquire gets the lock once it is polled again",
            unpolled,
        )
        .await
        .unwrap(),
    );
}

#[tokio::test]
async fn p9_a_lease_handed_to_a_leaked_future_is_released() {
    let server = Server::start();
    let lock = lock(&connect(&server).await);
    let first = lock.lock().await.unwrap();
    let mut leaked = Box::pin(lock.lock());
    poll_pending(&mut leaked);
    std::mem::forget(leaked);
    drop(first);
    until_released([&server], [lock.key()]).await;
    drop(done(wait_for(&lock)).await);
}

/// The contender is queued in Redis when its runtime stops running tasks.
#[tokio::test]
async fn p11_a_contender_on_a_blocked_runtime_does_not_block_other_waiters() {
    let server = Server::start();
    let lock = lock(&connect(&server).await);
    take(&server, &lock);
    let theirs = lock.clone();
    let (block, until_blocked) = oneshot::channel::<()>();
    let (unblock, until_unblocked) = mpsc::channel::<()>();
    let (ended, end) = mpsc::channel::<()>();
    thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let waiter = runtime.spawn(async move { theirs.lock().await.unwrap() });
        runtime.block_on(until_blocked).unwrap();
        until_unblocked.recv().unwrap();
        drop(runtime.block_on(waiter).unwrap());
        ended.send(()).unwrap();
    });
    until_queued(&server, lock.key(), 1).await;
    block.send(()).unwrap();
    let next = wait_for(&lock);
    tokio::task::yield_now().await;
    free(&server, &lock);
    let next = done(next).await;
    assert!(!next.is_lost());
    unblock.send(()).unwrap();
    let early = end.recv_timeout(Duration::from_millis(300));
    assert!(
        early.is_err() && !next.is_lost(),
        "P1: the unblocked contender must wait while the next waiter holds the lock"
    );
    drop(next);
    let last = tokio::task::spawn_blocking(move || end.recv_timeout(DEADLINE));
    done(last)
        .await
        .expect("the contender should get the lock once its runtime is unblocked");
}

/// A waiter that is not polled after its request was granted is treated as if its process had
/// crashed.
#[tokio::test]
async fn p9_an_unpolled_waiters_grant_expires_with_its_ttl() {
    let server = Server::start();
    let locker = connect(&server).await;
    let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(1));
    // After this warm-up, a single poll is enough to send the request.
    let warm_up = lock.lock().await.unwrap();
    warm_up.unlock().await.unwrap();
    let mut unpolled = Box::pin(lock.lock());
    poll_pending(&mut unpolled);
    eventually("Redis has granted the lock to the unpolled acquire", || {
        server.exists(lock.key())
    })
    .await;
    let next = done(wait_for(&lock)).await;
    poll_pending(&mut unpolled);
    assert!(
        !next.is_lost(),
        "P1: the next waiter's lease must stay valid when the old acquire is polled"
    );
    drop(next);
    drop(
        within(
            DEADLINE,
            "the unpolled acquire gets the lock once it is polled again",
            unpolled,
        )
        .await
        .unwrap(),
    );
}
