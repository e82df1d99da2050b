//! Waiters that are cancelled just as their grant arrives. Nothing may hang or leak, and the next
//! waiter must get the lock.
//!
//! `REDLEASE_ROUNDS` sets the number of rounds. The default is 1,000, or 10,000 in a release build.

use std::time::{Duration, Instant};

use redlease::{Error, LockGuard};
use testkit::*;
use tokio::task::JoinHandle;

use crate::common::waiters::*;

fn rounds() -> usize {
    let default = if cfg!(debug_assertions) {
        1_000
    } else {
        10_000
    };
    let given = std::env::var("REDLEASE_ROUNDS").ok();
    given.map_or(default, |rounds| {
        rounds.parse().expect("REDLEASE_ROUNDS should be a number")
    })
}

/// Shorter than it would take for the lock or a queue entry to expire.
const NEXT_IN_LINE: Duration = Duration::from_secs(2);
/// How many rounds may be slow because the machine is busy. A leak would slow down many more.
const SLOW_ROUNDS: usize = 3;

/// Waits for the next waiter's guard, and increments `slow` if that took too long.
async fn next_in_line(next: JoinHandle<LockGuard>, round: usize, slow: &mut usize) -> LockGuard {
    let start = Instant::now();
    let guard = done(next).await;
    assert!(!guard.is_lost());
    if start.elapsed() > NEXT_IN_LINE {
        *slow += 1;
        assert!(
            *slow <= SLOW_ROUNDS,
            "the next waiter got the lock late too often: {slow} times by round {round}"
        );
    }
    guard
}

/// Returns how long to wait before cancelling the waiter. Across rounds, this sweeps in small steps
/// from well before the grant to after it.
fn cancel_delay(round: usize) -> Duration {
    Duration::from_micros((round * 37 % 1_000) as u64)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: soak test"]
async fn p10_p11_a_cancelled_waiters_grant_goes_to_the_next_process() {
    let server = Server::start();
    let lockers = [
        connect(&server).await,
        connect(&server).await,
        connect(&server).await,
    ];
    let key = unique_key();
    let lock = |number: usize| lockers[number % 3].mutex(&key).ttl(TTL);
    let mut holder = lock(0).lock().await.unwrap();
    let mut slow = 0;
    for round in 0..rounds() {
        let cancelled = wait_for(&lock(2 * round + 1));
        // In every other round, make sure that the waiter is queued before it is cancelled.
        if round % 2 == 0 {
            until_queued(&server, &key, 1).await;
        }
        let next = wait_for(&lock(2 * round + 2));
        let release = tokio::spawn(holder.unlock());
        tokio::time::sleep(cancel_delay(round)).await;
        cancelled.abort();
        done(release).await.unwrap();
        // If the waiter acquired the lock before it was cancelled, this drops its guard.
        drop(cancelled.await);
        holder = next_in_line(next, round, &mut slow).await;
    }
    holder.unlock().await.unwrap();
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: soak test"]
async fn p10_p11_a_cancelled_waiters_handover_goes_to_the_next_local_waiter() {
    let server = Server::start();
    let (here, there) = (connect(&server).await, connect(&server).await);
    let key = unique_key();
    let lock = here.mutex(&key).ttl(TTL);
    let mut holder = lock.lock().await.unwrap();
    let mut slow = 0;
    for round in 0..rounds() {
        let cancelled = wait_for(&lock);
        let foreign = (round % 5 == 0).then(|| wait_for(&there.mutex(&key).ttl(TTL)));
        tokio::task::yield_now().await;
        let next = wait_for(&lock);
        tokio::task::yield_now().await;
        drop(holder);
        tokio::time::sleep(cancel_delay(round) / 4).await;
        cancelled.abort();
        drop(cancelled.await);
        if let Some(foreign) = foreign {
            // The other process may be ahead of or behind the next local waiter, depending on when
            // it arrived.
            tokio::spawn(async move { drop(done(foreign).await) });
        }
        holder = next_in_line(next, round, &mut slow).await;
    }
    holder.unlock().await.unwrap();
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p10_a_timeout_that_races_with_a_release_leaks_nothing() {
    let server = Server::start();
    let (here, there) = (connect(&server).await, connect(&server).await);
    let key = unique_key();
    let (lock, other) = (here.mutex(&key).ttl(TTL), there.mutex(&key).ttl(TTL));
    let mut slow = 0;
    for round in 0..rounds() / 4 {
        let holder = next_in_line(wait_for(&lock), round, &mut slow).await;
        let waiter = {
            let other = other.clone();
            tokio::spawn(async move { other.try_lock_for(2 * cancel_delay(round)).await })
        };
        tokio::time::sleep(cancel_delay(round)).await;
        holder.unlock().await.unwrap();
        match done(waiter).await {
            Ok(guard) => assert!(guard.is_none_or(|guard| !guard.is_lost())),
            // On a busy machine, the reply may arrive after the wait limit.
            Err(error) => assert!(matches!(error, Error::Unavailable { .. }), "{error}"),
        }
    }
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}
