//! The queue in Redis. A contender waits in it while the lock is held, and a release grants the
//! lock to the next one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use redlease::Locker;
use testkit::*;

use crate::common::short_waits::{retry_case_if_unavailable, retry_if_unavailable};
use crate::common::waiters::*;

async fn connect_some(server: &Server, count: usize) -> Vec<Locker> {
    let mut lockers = Vec::new();
    for _ in 0..count {
        lockers.push(connect(server).await);
    }
    lockers
}

#[tokio::test]
async fn a_release_grants_the_lock_to_the_waiting_process() {
    let server = Server::start();
    let (a, b) = (connect(&server).await, connect(&server).await);
    let key = unique_key();
    let first = a.mutex(&key).ttl(TTL).lock().await.unwrap();
    let waiter = wait_for(&b.mutex(&key).ttl(TTL));
    until_queued(&server, &key, 1).await;
    first.unlock().await.unwrap();
    // The release itself made the waiter the holder, without any request from the waiter.
    let value = server
        .get(&key)
        .expect("the release should grant the lock directly to the first waiter");
    let second = within(TTL / 10, "the waiter gets the released lock", waiter)
        .await
        .unwrap();
    assert_eq!(second.value(), value);
    assert!(!second.is_lost());
    second.unlock().await.unwrap();
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn a_grant_is_extended_to_the_full_ttl() {
    let server = Server::start();
    let (a, b) = (connect(&server).await, connect(&server).await);
    let key = unique_key();
    let first = a.mutex(&key).ttl(TTL).lock().await.unwrap();
    let waiter = wait_for(&b.mutex(&key).ttl(TTL));
    until_queued(&server, &key, 1).await;
    first.unlock().await.unwrap();
    let second = done(waiter).await;
    eventually("the lease is renewed", || second.remaining() > TTL * 9 / 10).await;
    assert!(!second.is_lost());
}

#[tokio::test]
async fn p8_eight_processes_acquire_in_fifo_order_with_increasing_tokens() {
    let server = Server::start();
    let holder = connect(&server).await;
    let lockers = connect_some(&server, 8).await;
    let key = unique_key();
    let first = holder.mutex(&key).ttl(TTL).lock().await.unwrap();
    let log = Arc::new(Mutex::new(vec![(0, first.fencing_token())]));
    let mut tasks = Vec::new();
    for (number, locker) in (1..).zip(&lockers) {
        let (lock, log) = (locker.mutex(&key).ttl(TTL), Arc::clone(&log));
        tasks.push(tokio::spawn(async move {
            let guard = lock.lock().await.unwrap();
            log.lock().push((number, guard.fencing_token()));
            guard.unlock().await.unwrap();
        }));
        until_queued(&server, &key, number).await;
    }
    first.unlock().await.unwrap();
    for task in tasks {
        done(task).await;
    }
    let log = log.lock().clone();
    let order: Vec<_> = log.iter().map(|&(number, _)| number).collect();
    assert_eq!(order, (0..=8).collect::<Vec<_>>());
    assert!(log.is_sorted_by(|a, b| a.1 < b.1), "{log:?}");
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn a_waiter_that_gives_up_leaves_the_queue() {
    let server = Server::start();
    let (a, b) = (connect(&server).await, connect(&server).await);
    let key = unique_key();
    let first = a.mutex(&key).ttl(TTL).lock().await.unwrap();
    let cancelled = wait_for(&b.mutex(&key).ttl(TTL));
    until_queued(&server, &key, 1).await;
    cancelled.abort();
    until_queued(&server, &key, 0).await;
    let limit = Duration::from_millis(100);
    let late = b.mutex(&key).ttl(TTL);
    let outcome = retry_if_unavailable(limit, || late.try_lock_for(limit)).await;
    assert!(outcome.unwrap().is_none());
    until_queued(&server, &key, 0).await;
    first.unlock().await.unwrap();
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn p11_a_waiter_that_gives_up_after_the_grant_passes_it_on() {
    let server = Server::start();
    let lockers = connect_some(&server, 3).await;
    let key = unique_key();
    let lock = |number: usize| lockers[number].mutex(&key).ttl(TTL);
    let first = lock(0).lock().await.unwrap();
    let leaver = lock(1);
    let mut leaver = Box::pin(leaver.lock());
    for _ in 0..1_000 {
        poll_pending(&mut leaver);
        if queued(&server, &key) == 1 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let next = wait_for(&lock(2));
    until_queued(&server, &key, 2).await;
    let value = first.value().to_owned();
    first.unlock().await.unwrap();
    // Redis has granted the lock to `leaver`, which has not been polled since.
    let granted = server
        .get(&key)
        .expect("the release should grant the lock directly to the first waiter");
    assert_ne!(granted, value);
    assert!(!next.is_finished());
    // A grant has a short TTL, so keep it from expiring by itself.
    server.command::<()>(&["EXPIRE", &key, "600"]);
    drop(leaver);
    let next = within(DEADLINE, "the next waiter gets the lock", next);
    assert_ne!(next.await.unwrap().value(), granted);
}

/// Puts a waiter that has no process behind it at the head of the queue. Its heartbeat is in the
/// future, so it keeps its place on a slow machine. A grant to it lasts 500 ms.
fn queue_ghost(server: &Server, key: &str) {
    let (seconds, _): (u64, u64) = server.command(&["TIME"]);
    let record = format!("{}000 500 30000 1 0 redlease:nowhere", seconds + 600);
    let () = server.command(&["ZADD", &format!("{{{key}}}:lock-queue"), "1", "ghost"]);
    let () = server.command(&["HSET", &format!("{{{key}}}:lock-waiters"), "ghost", &record]);
}

#[tokio::test]
async fn the_last_attempt_at_the_wait_limit_finds_a_lock_freed_without_a_push() {
    // Without RESP3, a waiter polls frequently and would find the free lock long before the limit.
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    let locker = connect(&server).await;
    retry_case_if_unavailable(async || {
        let key = unique_key();
        let () = server.command(&["SET", &key, "foreign", "PX", "60000"]);
        // Put a fake waiter at the head of the queue. Our waiter then does not watch the lock key,
        // and gets no push.
        queue_ghost(&server, &key);
        // Just before the second heartbeat.
        let limit = Duration::from_millis(900);
        let start = Instant::now();
        let lock = locker.mutex(&key).ttl(TTL);
        let attempt = tokio::spawn(async move { lock.try_lock_for(limit).await });
        until_queued(&server, &key, 2).await;
        // This blocks the runtime, so the waiter cannot ask in between.
        let () = server.command(&["DEL", &key]);
        let () = server.command(&["ZREM", &format!("{{{key}}}:lock-queue"), "ghost"]);
        let _guard = done(attempt)
            .await?
            .expect("the last attempt at the wait limit should get the free lock");
        assert!(
            start.elapsed() >= limit,
            "without a push, the waiter should only find the lock free at its wait limit"
        );
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_dead_head_waiter_does_not_block_the_next_waiter() {
    let server = Server::start();
    let (a, b) = (connect(&server).await, connect(&server).await);
    let key = unique_key();
    let first = a.mutex(&key).ttl(TTL).lock().await.unwrap();
    queue_ghost(&server, &key);
    let waiter = wait_for(&b.mutex(&key).ttl(TTL));
    until_queued(&server, &key, 2).await;
    first.unlock().await.unwrap();
    // If the fake waiter got a grant, it only lasts until that waiter would have expired. Our
    // waiter's heartbeat then finds the lock free and takes it.
    let second = within(
        TTL / 2,
        "the waiter behind the dead one gets the lock",
        waiter,
    )
    .await
    .unwrap();
    assert!(!second.is_lost());
}

/// Returns the average number of script calls per acquire when `count` processes compete for a
/// lock.
async fn scripts_per_acquire(count: usize) -> f64 {
    const TURNS: usize = 15;
    let server = Server::start();
    let lockers = connect_some(&server, count).await;
    let key = unique_key();
    let (before, began) = (scripts(&server), Instant::now());
    let tasks: Vec<_> = lockers
        .iter()
        .map(|locker| {
            let lock = locker.mutex(&key).ttl(TTL);
            tokio::spawn(async move {
                let mut acquires = 0;
                for _ in rounds(TURNS) {
                    lock.lock().await.unwrap().unlock().await.unwrap();
                    acquires += 1;
                }
                acquires
            })
        })
        .collect();
    let mut acquires = 0;
    for task in tasks {
        acquires += done(task).await;
    }
    // On a busy machine, the waits are long enough for each process to send a heartbeat per second.
    let heartbeats = count as u64 * began.elapsed().as_secs();
    let sent = (scripts(&server) - before).saturating_sub(heartbeats);
    let scripts_per_acquire = sent as f64 / f64::from(acquires);
    drop(lockers);
    assert_eq!(until_only_fences_are_left(&server).await, 1);
    scripts_per_acquire
}

#[tokio::test]
async fn requests_per_acquire_do_not_grow_with_the_number_of_waiters() {
    if Server::with_command("HELLO").is_none() {
        return;
    }
    let (few, many) = (scripts_per_acquire(2).await, scripts_per_acquire(16).await);
    // The minimum is two: one to enqueue and one to release.
    assert!(
        few < 4.0 && many < 4.0,
        "expected fewer than 4 scripts per acquire, got {few} (2 waiters) and {many} (16)"
    );
}

#[tokio::test]
async fn two_lockers_that_wait_for_many_keys_leave_nothing_behind() {
    const KEYS: usize = 50;
    let server = Server::start();
    let (a, b) = (connect(&server).await, connect(&server).await);
    let mut tasks = Vec::new();
    for _ in 0..KEYS {
        let key = unique_key();
        let first = a.mutex(&key).ttl(10 * DEADLINE).lock().await.unwrap();
        let waiter = wait_for(&b.mutex(&key).ttl(TTL));
        tasks.push((key, first, waiter));
    }
    for (key, first, waiter) in tasks {
        until_queued(&server, &key, 1).await;
        drop(first);
        drop(done(waiter).await);
    }
    assert_eq!(until_only_fences_are_left(&server).await, KEYS);
}
