//! The basic behaviour of read-write locks and semaphores.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use redlease::{Error, Holds, Lock, LockGuard, Locker};
use testkit::{DEADLINE, unique_key};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::common::stores::Backend;

/// Spawns a task that waits for the lock.
fn wait_for(lock: &Lock) -> JoinHandle<LockGuard> {
    let lock = lock.clone();
    tokio::spawn(async move { lock.lock().await.unwrap() })
}

async fn done<T>(task: JoinHandle<T>) -> T {
    let end = timeout(DEADLINE, task).await;
    end.expect("the task should finish before the deadline")
        .unwrap()
}

/// Waits until the queue has `count` waiters.
async fn until_waiting(lock: &Lock, count: u64) {
    let until = Instant::now() + DEADLINE;
    while lock
        .holders()
        .await
        .expect("`holders` should succeed")
        .waiting
        != count
    {
        assert!(
            Instant::now() < until,
            "timed out waiting until the queue has {count} waiters"
        );
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

async fn acquire(lock: &Lock) -> LockGuard {
    let guard = timeout(DEADLINE, lock.lock()).await;
    guard
        .expect("the acquire should finish before the deadline")
        .unwrap()
}

pub async fn readers_hold_together_and_a_writer_alone(b: Backend) {
    let key = unique_key();
    let first = acquire(&b.one.reader(&key)).await;
    let second = acquire(&b.other.reader(&key)).await;
    let third = acquire(&b.other.reader(&key)).await;
    assert!(
        b.one.writer(&key).try_lock().await.unwrap().is_none(),
        "P1: a writer must not get the lock while readers hold it"
    );
    for guard in [first, second, third] {
        assert!(!guard.is_lost());
        guard.unlock().await.unwrap();
    }
    let writer = acquire(&b.one.writer(&key)).await;
    for locker in [&b.one, &b.other] {
        assert!(
            locker.reader(&key).try_lock().await.unwrap().is_none(),
            "P1: a reader must not get the lock while a writer holds it"
        );
        assert!(
            locker.writer(&key).try_lock().await.unwrap().is_none(),
            "P1: a second writer must not get the lock"
        );
    }
    writer.unlock().await.unwrap();
    assert!(b.other.reader(&key).try_lock().await.unwrap().is_some());
}

pub async fn a_writer_is_not_starved_by_readers(b: Backend) {
    let key = unique_key();
    let ends = Arc::new(AtomicBool::new(false));
    let readers: Vec<_> = (0..6)
        .map(|number| {
            let lock = if number % 2 == 0 { &b.one } else { &b.other }.reader(&key);
            let ends = Arc::clone(&ends);
            tokio::spawn(async move {
                while !ends.load(Ordering::SeqCst) {
                    let guard = lock.lock().await.unwrap();
                    tokio::task::yield_now().await;
                    guard.unlock().await.unwrap();
                }
            })
        })
        .collect();
    for _ in 0..5 {
        drop(acquire(&b.one.writer(&key)).await);
    }
    ends.store(true, Ordering::SeqCst);
    for reader in readers {
        done(reader).await;
    }
}

pub async fn readers_queued_behind_a_writer_acquire_together(b: Backend) {
    let key = unique_key();
    let writer = acquire(&b.one.writer(&key)).await;
    let readers: Vec<_> = [&b.one, &b.other, &b.other]
        .iter()
        .map(|locker| wait_for(&locker.reader(&key)))
        .collect();
    until_waiting(&b.one.reader(&key), 3).await;
    writer.unlock().await.unwrap();
    let mut guards = Vec::new();
    for reader in readers {
        guards.push(done(reader).await);
    }
    assert!(guards.iter().all(|guard| !guard.is_lost()));
}

pub async fn a_downgraded_writer_lets_readers_in_and_no_writer(b: Backend) {
    let key = unique_key();
    let guard = acquire(&b.one.writer(&key)).await;
    let token = guard.fencing_token();
    let reader = wait_for(&b.other.reader(&key));
    until_waiting(&b.one.reader(&key), 1).await;
    guard.downgrade().await.unwrap();
    let reader = done(reader).await;
    guard
        .downgrade()
        .await
        .expect("downgrading a second time should succeed");
    assert_eq!(guard.fencing_token(), token);
    assert_eq!(
        reader.fencing_token(),
        token,
        "P8: a reader must get the last writer's token"
    );
    for locker in [&b.one, &b.other] {
        assert!(
            locker.writer(&key).try_lock().await.unwrap().is_none(),
            "P1: a writer must not get a downgraded lock"
        );
    }
    guard.renew().await.unwrap();
    guard.unlock().await.unwrap();
    let refused = reader.downgrade().await;
    assert_matches!(refused, Err(Error::Invalid { .. }));
    drop(reader);
    drop(acquire(&b.one.writer(&key)).await);
}

pub async fn permits_never_exceed_their_limit(b: Backend) {
    const LIMIT: u64 = 4;
    let key = unique_key();
    let held = Arc::new(AtomicU64::new(0));
    let tasks: Vec<_> = (0..8_u64)
        .map(|number| {
            let count = 1 + number % 3;
            let locker = if number % 2 == 0 { &b.one } else { &b.other };
            let lock = locker.permits(&key, count, LIMIT);
            let held = Arc::clone(&held);
            tokio::spawn(async move {
                for _ in 0..5 {
                    let guard = lock.lock().await.unwrap();
                    let before = held.fetch_add(count, Ordering::SeqCst);
                    assert!(
                        before + count <= LIMIT,
                        "P1: {before} held and {count} new permits must not exceed the limit"
                    );
                    tokio::task::yield_now().await;
                    held.fetch_sub(count, Ordering::SeqCst);
                    guard.unlock().await.unwrap();
                }
            })
        })
        .collect();
    for task in tasks {
        done(task).await;
    }
}

pub async fn workers_of_one_locker_with_a_permit_each_are_never_refused(b: Backend) {
    assert_workers_are_never_refused(&[&b.one; 4]).await;
}

pub async fn workers_with_a_locker_and_a_permit_each_are_never_refused(b: Backend) {
    assert_workers_are_never_refused(&[&b.one, &b.other]).await;
}

/// Runs a worker for each locker, on a semaphore that has exactly as many permits as they need
/// together. A worker is allowed to count twice if its release is slow or has to be sent again.
async fn assert_workers_are_never_refused(lockers: &[&Locker]) {
    const ROUNDS: usize = 200;
    /// An acquire waits at least this long for an earlier release: half of the default timeout.
    const SLOW: Duration = Duration::from_millis(500);
    let handover = Duration::from_millis(10);
    let mut checked = 0;
    // The number of permits that the first worker takes; the others take one.
    for (first_count, handover) in [(1, handover), (1, Duration::ZERO), (3, handover)] {
        let key = unique_key();
        let limit = first_count + lockers.len() as u64 - 1;
        // Load the release script on this key's server, so that no release gets `NOSCRIPT`.
        for locker in lockers {
            let guard = acquire(&locker.permit(&key, limit)).await;
            guard.unlock().await.unwrap();
        }
        let workers = lockers.iter().enumerate().map(|(number, locker)| {
            let count = if number == 0 { first_count } else { 1 };
            let lock = locker.permits(&key, count, limit).handover_for(handover);
            tokio::spawn(async move {
                let mut calls = Vec::new();
                for _ in 0..ROUNDS {
                    let began = Instant::now();
                    let guard = lock.try_lock().await.unwrap();
                    calls.push((began, began.elapsed(), guard.is_none()));
                    tokio::task::yield_now().await;
                }
                calls
            })
        });
        let mut calls = Vec::new();
        for worker in workers.collect::<Vec<_>>() {
            calls.extend(worker.await.unwrap());
        }
        // A slow call may have overtaken a release, which excuses the refusals from then on.
        calls.sort_unstable();
        let before_slow = calls.iter().take_while(|&&(_, took, _)| took < SLOW);
        checked += before_slow.clone().count();
        let refusals = before_slow.filter(|&&(.., is_refused)| is_refused).count();
        let calls = calls.len();
        assert_eq!(
            refusals, 0,
            "none of {calls} calls may be refused (permits {first_count}, handover {handover:?})"
        );
    }
    assert!(
        checked >= ROUNDS,
        "only {checked} calls came before a slow one, so the acquires seem to stall"
    );
}

pub async fn a_large_permit_request_is_not_overtaken_by_a_small_one(b: Backend) {
    let key = unique_key();
    let first = acquire(&b.one.permits(&key, 2, 4)).await;
    let many = wait_for(&b.other.permits(&key, 3, 4));
    until_waiting(&b.one.permit(&key, 4), 1).await;
    let few = wait_for(&b.one.permits(&key, 2, 4));
    until_waiting(&b.one.permit(&key, 4), 2).await;
    assert!(
        !few.is_finished(),
        "the small request must not overtake the earlier large one"
    );
    first.unlock().await.unwrap();
    let many = done(many).await;
    assert!(
        !few.is_finished(),
        "P1: 2 permits must not be granted while 3 of 4 are held"
    );
    many.unlock().await.unwrap();
    let _few = done(few).await;
}

pub async fn try_lock_does_not_overtake_a_waiter(b: Backend) {
    let key = unique_key();
    let reader = acquire(&b.one.reader(&key)).await;
    let writer = wait_for(&b.other.writer(&key));
    until_waiting(&b.one.reader(&key), 1).await;
    for locker in [&b.one, &b.other] {
        assert!(locker.reader(&key).try_lock().await.unwrap().is_none());
    }
    drop(reader);
    let _writer = done(writer).await;
}

pub async fn cancelling_the_first_waiter_unblocks_the_next(b: Backend) {
    let key = unique_key();
    let first = acquire(&b.one.reader(&key)).await;
    let writer = wait_for(&b.other.writer(&key));
    until_waiting(&b.one.reader(&key), 1).await;
    let second = wait_for(&b.one.reader(&key));
    until_waiting(&b.one.reader(&key), 2).await;
    writer.abort();
    let second = done(second).await;
    assert!(!first.is_lost() && !second.is_lost());
    until_waiting(&b.one.reader(&key), 0).await;
}

pub async fn a_reader_gets_the_fencing_token_of_the_last_writer(b: Backend) {
    let key = unique_key();
    let early = acquire(&b.one.reader(&key)).await.fencing_token();
    let writer = acquire(&b.other.writer(&key)).await;
    let written = writer.fencing_token();
    assert!(
        written > early,
        "P8: a writer's token must exceed an earlier reader's"
    );
    writer.unlock().await.unwrap();
    let (one, other) = (
        acquire(&b.one.reader(&key)).await,
        acquire(&b.other.reader(&key)).await,
    );
    assert_eq!(
        (one.fencing_token(), other.fencing_token()),
        (written, written)
    );
    drop((one, other));
    let next = acquire(&b.one.writer(&key)).await;
    assert!(
        next.fencing_token() > written,
        "P8: the next writer must get a larger token"
    );
    next.unlock().await.unwrap();
    let permit = b.one.permit(unique_key(), 2);
    let (one, other) = (acquire(&permit).await, acquire(&permit).await);
    assert!(
        other.fencing_token() > one.fencing_token(),
        "P8: a later permit must get a larger token"
    );
}

pub async fn a_different_lock_kind_on_the_same_key_is_refused(b: Backend) {
    let key = unique_key();
    let kinds = [b.one.mutex(&key), b.one.writer(&key), b.one.permit(&key, 3)];
    for (number, held) in kinds.iter().enumerate() {
        let guard = acquire(held).await;
        for (other, lock) in [
            b.other.mutex(&key),
            b.other.reader(&key),
            b.other.permit(&key, 3),
        ]
        .iter()
        .enumerate()
        {
            if other == number {
                continue;
            }
            let end = timeout(DEADLINE, lock.lock()).await;
            let error = end
                .expect("the acquire should fail instead of waiting")
                .expect_err("a lock of another kind should be refused");
            assert_matches!(error, Error::Refused { .. });
        }
        guard.unlock().await.unwrap();
    }
}

pub async fn holders_reports_each_holder_with_its_share(b: Backend) {
    let key = unique_key();
    let three = acquire(&b.one.permits(&key, 3, 8)).await;
    let one = acquire(&b.other.permit(&key, 8)).await;
    let waits = wait_for(&b.other.permits(&key, 5, 8));
    let lock = b.one.permit(&key, 8);
    until_waiting(&lock, 1).await;
    let told = lock.holders().await.unwrap();
    for (guard, holds) in [(&three, Holds::Permits(3)), (&one, Holds::Permits(1))] {
        let value = guard.value().as_bytes();
        let holder = told.holders.iter().find(|holder| holder.value == value);
        let holder = holder.expect("`holders` should list each guard");
        assert_eq!(holder.holds, holds);
        assert!(holder.ttl.unwrap() <= Duration::from_secs(10));
        assert!(holder.owner.is_some());
    }
    assert_eq!(told.holders.len(), 2);
    three.unlock().await.unwrap();
    drop(one);
    drop(done(waits).await);

    let key = unique_key();
    let writer = acquire(&b.one.writer(&key)).await;
    let told = b.other.reader(&key).holder().await.unwrap();
    assert_eq!(
        told.expect("the held lock should report a holder").holds,
        Holds::Writer
    );
    writer.downgrade().await.unwrap();
    let told = b.other.reader(&key).holder().await.unwrap();
    assert_eq!(
        told.expect("the held lock should report a holder").holds,
        Holds::Reader
    );
}

pub async fn permits_that_are_not_renewed_expire(b: Backend) {
    let (ttl, key) = (Duration::from_millis(300), unique_key());
    let dead = b.one.permits(&key, 3, 4).ttl(ttl).auto_renew(false);
    let dead = acquire(&dead).await;
    // Another holder's renewals do not keep the dead holder's lease alive (P9).
    let alive = b.other.permit(&key, 4).ttl(DEADLINE);
    let alive = acquire(&alive.renew_every(Duration::from_millis(30))).await;
    let next = acquire(&b.other.permits(&key, 3, 4)).await;
    assert!(
        dead.is_lost(),
        "P1: the old permits must be lost before they are granted again"
    );
    assert!(!alive.is_lost());
    drop(next);
}

pub async fn hold_at_least_keeps_the_lock_after_an_early_release(b: Backend) {
    let (time, key) = (Duration::from_millis(400), unique_key());
    let began = Instant::now();
    let guard = acquire(&b.one.writer(&key).hold_at_least(time)).await;
    guard.unlock().await.unwrap();
    drop(acquire(&b.other.reader(&key)).await);
    // The server counts whole milliseconds.
    assert!(began.elapsed() + Duration::from_millis(2) >= time);
}

#[allow(dead_code, reason = "only `deployments` runs this case")]
pub async fn shared_locks_are_refused_with_a_reason(b: Backend) {
    let key = unique_key();
    for lock in [
        b.one.reader(&key),
        b.one.writer(&key),
        b.one.permit(&key, 2),
    ] {
        let error = lock
            .try_lock()
            .await
            .expect_err("a quorum should reject shared locks");
        assert_matches!(error, Error::Invalid { .. });
        assert!(error.to_string().contains("quorum"), "{error}");
    }
}
