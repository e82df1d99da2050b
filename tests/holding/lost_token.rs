//! Tests for the cancellation token of a guard that ends as soon as it is lost, or that is released
//! in time.

use std::time::{Duration, Instant};

use redlease::{Error, Lock, LockGuard, Locker, LostReason};
use testkit::*;
use tokio_util::sync::CancellationToken;

use crate::common::waiters::*;

const SHORT: Duration = Duration::from_millis(60);
const ROUNDS: usize = 15;

/// Tasks that each wait on a clone of the token.
struct Workers {
    token: CancellationToken,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Workers {
    fn of(guard: &LockGuard) -> Self {
        let token = guard.lost();
        let tasks = (0..3).map(|_| {
            let token = token.clone();
            tokio::spawn(async move { token.cancelled().await })
        });
        Self {
            tasks: tasks.collect(),
            token,
        }
    }

    async fn assert_notified(self, what: &str) {
        assert!(
            self.token.is_cancelled(),
            "the lost token must have fired by the time the lost guard is gone ({what})"
        );
        for task in self.tasks {
            done(task).await;
        }
    }
}

/// Returns locks that are configured so that their leases expire.
fn expiring_locks(locker: &Locker) -> [(&'static str, Lock); 2] {
    [
        (
            "auto_renew(false)",
            locker.mutex(unique_key()).ttl(SHORT).auto_renew(false),
        ),
        (
            "max_hold",
            locker.mutex(unique_key()).ttl(TTL).max_hold(SHORT),
        ),
    ]
}

/// Spins until the guard is lost. Call this on a dedicated thread.
fn spin_until_lost(guard: &LockGuard) {
    let began = Instant::now();
    while !guard.is_lost() {
        assert!(began.elapsed() < DEADLINE, "the guard should be lost");
        std::hint::spin_loop();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p4_the_token_fires_if_the_guard_is_dropped_as_soon_as_it_is_lost() {
    let server = Server::start();
    let locker = connect(&server).await;
    for _ in 0..ROUNDS {
        for (way, lock) in expiring_locks(&locker) {
            let guard = lock.lock().await.unwrap();
            let workers = Workers::of(&guard);
            spin_until_lost(&guard);
            drop(guard);
            workers.assert_notified(way).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p4_the_token_fires_if_the_guard_is_released_as_soon_as_it_is_lost() {
    let server = Server::start();
    let locker = connect(&server).await;
    for _ in 0..ROUNDS {
        for (way, lock) in expiring_locks(&locker) {
            let guard = lock.lock().await.unwrap();
            let workers = Workers::of(&guard);
            spin_until_lost(&guard);
            let released = guard.unlock().await;
            assert!(matches!(released, Err(Error::Lost(_))), "{way}");
            workers.assert_notified(way).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p4_the_token_fires_before_a_local_waiter_gets_the_lock() {
    let server = Server::start();
    let locker = connect(&server).await;
    for _ in 0..ROUNDS {
        for in_background in [false, true] {
            let lock = locker.mutex(unique_key()).ttl(TTL);
            let guard = lock.clone().max_hold(SHORT).lock().await.unwrap();
            let waiter = wait_for(&lock);
            let token = guard.lost();
            spin_until_lost(&guard);
            if in_background {
                drop(guard);
            } else {
                assert!(guard.unlock().await.is_err());
            }
            let next = done(waiter).await;
            assert!(token.is_cancelled());
            assert!(!next.is_lost() && !next.lost().is_cancelled());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p4_a_guard_reports_expired_or_max_hold_as_soon_as_its_deadline_passes() {
    let server = Server::start();
    let locker = connect(&server).await;
    for (way, lock) in expiring_locks(&locker) {
        let guard = lock.lock().await.unwrap();
        let token = guard.lost();
        spin_until_lost(&guard);
        let reason = guard.lost_reason();
        let fits = match way {
            "max_hold" => matches!(reason, Some(LostReason::MaxHold)),
            _ => matches!(reason, Some(LostReason::Expired)),
        };
        assert!(fits, "{way}: {reason:?}");
        drop(guard);
        assert!(token.is_cancelled());
    }
}

/// Long enough to start a release, even on a slow machine.
const LEASE: Duration = Duration::from_secs(1);

/// Waits until the lease's deadline has passed and the watchdog has noticed.
async fn until_well_past_the_deadline() {
    tokio::time::sleep(LEASE * 3 / 2).await;
}

#[tokio::test]
async fn p4_a_release_that_outlasts_the_lease_does_not_fire_the_token() {
    let server = Server::start();
    let locker = connect(&server).await;
    for in_background in [false, true] {
        let lock = locker.mutex(unique_key()).ttl(LEASE).auto_renew(false);
        let guard = lock.lock().await.unwrap();
        let token = guard.lost();
        server.freeze();
        assert!(!guard.is_lost());
        let release = if in_background {
            drop(guard);
            None
        } else {
            let mut release = Box::pin(guard.unlock());
            poll_pending(&mut release);
            Some(release)
        };
        until_well_past_the_deadline().await;
        assert!(!token.is_cancelled());
        server.thaw();
        if let Some(release) = release {
            // The release may fail with a timeout.
            let _ = release.await;
        }
        assert!(!token.is_cancelled());
    }
}

/// The request that checks for other waiters counts as part of the release.
#[tokio::test]
async fn p4_a_request_after_the_handover_window_that_outlasts_the_lease_fires_no_token() {
    let server = Server::start();
    let locker = connect(&server).await;
    for (in_background, cut_short) in [(false, false), (false, true), (true, false)] {
        let window = Duration::from_millis(1);
        let lock = locker.mutex(unique_key()).ttl(LEASE);
        let lock = lock.handover_for(window);
        let guard = lock.lock().await.unwrap();
        let waiter = wait_for(&lock);
        tokio::time::sleep(window * 2).await;
        let token = guard.lost();
        server.freeze();
        assert!(!guard.is_lost());
        let mut release = None;
        if in_background {
            drop(guard);
        } else {
            poll_pending(release.insert(Box::pin(guard.unlock())));
        }
        until_well_past_the_deadline().await;
        if cut_short {
            release = None;
        }
        assert!(!token.is_cancelled());
        server.thaw();
        if let Some(release) = release {
            let _ = release.await;
        }
        // P9: the next waiter gets the lock, whatever happened to that request.
        let next = done(waiter).await;
        assert!(!next.lost().is_cancelled());
        assert!(!token.is_cancelled());
    }
}
