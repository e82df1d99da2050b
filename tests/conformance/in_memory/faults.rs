//! Fault injection in the in-memory store. The clock is paused, so timeouts are exact and take no
//! real time.

use std::assert_matches;
use std::error::Error as _;
use std::future::pending;
use std::sync::OnceLock;

use redlease::redis::RedisError;
use redlease::{Error, InMemory, LostReason};
use tokio::time::{Instant, sleep};

use super::*;

use crate::common::waiters::until_lost;

const SECOND: Duration = Duration::from_secs(1);
/// The default TTL.
const TTL: Duration = Duration::from_secs(10);
const OUTAGE_LIMIT: Duration = Duration::from_secs(10);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn p13_failed_requests_are_retried() {
    let store = InMemory::new();
    for lock in exclusive_locks(&store.locker()) {
        store.fail_next(3);
        let began = Instant::now();
        let held = lock.lock().await.unwrap();
        let took = began.elapsed();
        assert!(
            took > Duration::ZERO && took < SECOND,
            "{lock:?} should be acquired after short retries, but took {took:?}"
        );
        store.fail_next(2);
        held.unlock().await.unwrap();
        store.fail_next(2);
        assert!(
            is_free(&lock).await,
            "P13: {lock:?} should be free although requests failed"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn p13_an_unanswered_request_times_out_and_is_retried() {
    let store = InMemory::new();
    let lock = store.locker().mutex(KEY);
    store.hang_next(1);
    let began = Instant::now();
    let held = lock.lock().await.unwrap();
    let took = began.elapsed();
    assert!(
        took >= COMMAND_TIMEOUT && took < COMMAND_TIMEOUT + SECOND,
        "the retry should follow one command timeout, but took {took:?}"
    );
    assert!(!held.is_lost());
}

#[tokio::test(start_paused = true)]
async fn faults_occur_in_the_order_they_were_injected() {
    let store = InMemory::new();
    let lock = store.locker().mutex(KEY);
    store.fail_next(0);
    store.fail_next(1);
    store.hang_next(1);
    let first = lock.holder().await.unwrap_err();
    let Error::Unavailable { source, .. } = &first else {
        panic!("{first}");
    };
    let cause = source
        .downcast_ref::<RedisError>()
        .expect("the source should be a RedisError, as with a real server");
    assert!(
        cause.is_io_error() && cause.is_connection_dropped(),
        "expected a dropped connection, got: {cause}"
    );
    let began = Instant::now();
    let second = lock.holder().await.unwrap_err();
    assert!(matches!(second, Error::Unavailable { .. }), "{second}");
    assert!(began.elapsed() >= COMMAND_TIMEOUT);
    assert!(lock.holder().await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn p13_an_outage_is_unavailable_after_the_limit_and_never_taken() {
    let store = InMemory::new();
    let lock = store.locker().mutex(KEY);
    store.set_available(false);
    for lock in [lock.clone(), lock.clone().outage_limit(SECOND)] {
        let limit = if format!("{lock:?}").contains("outage_limit: 1s") {
            SECOND
        } else {
            OUTAGE_LIMIT
        };
        let began = Instant::now();
        let ends = tokio::join!(lock.lock(), lock.try_lock());
        assert!(
            matches!(ends.0, Err(Error::Unavailable { .. })),
            "{:?}",
            ends.0
        );
        assert!(
            matches!(ends.1, Err(Error::Unavailable { .. })),
            "{:?}",
            ends.1
        );
        let took = began.elapsed();
        assert!(
            took >= limit && took < limit + SECOND,
            "the call should fail at the outage limit, but took {took:?}"
        );
    }
    store.set_available(true);
    assert!(is_free(&lock).await);
}

#[tokio::test(start_paused = true)]
async fn p13_a_lease_survives_an_outage_shorter_than_its_ttl() {
    let store = InMemory::new();
    let held = store.locker().mutex(KEY).lock().await.unwrap();
    for _ in 0..5 {
        store.set_available(false);
        sleep(TTL / 2).await;
        assert!(!held.is_lost());
        store.set_available(true);
        sleep(SECOND).await;
        assert!(
            held.remaining() > TTL / 2,
            "the lease should be renewed soon after the outage ends"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn p4_a_longer_outage_ends_a_lease_at_its_deadline() {
    let store = InMemory::new();
    for lock in exclusive_locks(&store.locker()) {
        let held = lock.lock().await.unwrap();
        store.set_available(false);
        let (life, began) = (held.remaining(), Instant::now());
        until_lost(&held).await;
        let took = began.elapsed();
        assert!(
            took >= life && took < life + SECOND / 100,
            "a lease with {life:?} left should end at its deadline, took {took:?}"
        );
        let lost = held.ensure_held().unwrap_err();
        assert_eq!(lost.reason(), LostReason::Expired);
        assert!(lost.source().unwrap().is::<std::io::Error>());
        store.set_available(true);
        drop(held);
        until_free(&lock).await;
    }
}

#[tokio::test(start_paused = true)]
async fn run_does_not_wait_for_the_release_of_a_lease_lost_in_an_outage() {
    let store = InMemory::new();
    let lock = store.locker().mutex(KEY);
    let at = OnceLock::new();
    let outcome = lock.run(async |guard| {
        store.set_available(false);
        at.set(Instant::now() + guard.remaining())
            .expect("the routine should only run once");
        pending::<()>().await;
    });
    let outcome = done("`run` returns", outcome).await;
    let late = Instant::now().duration_since(*at.get().expect("the routine should have started"));
    assert_matches!(outcome, Err(Error::Lost(_)));
    assert!(
        late < SECOND / 10,
        "`run` should return at the deadline, but was {late:?} late"
    );

    // Whatever is left of the lock is released once the store is available again.
    store.set_available(true);
    until_free(&lock).await;
}

/// Waits for the lock to be free, since a release may still be in flight.
async fn until_free(lock: &Lock) {
    let guard = done("the lock is free", lock.lock()).await.unwrap();
    guard.unlock().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_waiter_outlasts_an_outage_and_is_granted_the_lock_after_it() {
    let store = InMemory::new();
    let (here, there) = (store.locker().mutex(KEY), store.locker().mutex(KEY));
    let held = here.lock().await.unwrap();
    let waiting = wait_for(&there);
    until_waiting(&there, 1).await;
    store.set_available(false);
    drop(held);
    sleep(TTL / 2).await;
    assert!(!waiting.is_finished());
    store.set_available(true);
    let began = Instant::now();
    drop(guard(waiting).await);
    assert!(
        began.elapsed() <= SECOND,
        "the waiter should get the lock within a second, but took {:?}",
        began.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn a_release_during_an_outage_fails_and_is_retried_in_the_background() {
    let store = InMemory::new();
    let (lock, other) = (store.locker().mutex(KEY), store.locker().mutex(KEY));
    let held = lock.lock().await.unwrap();
    store.set_available(false);
    let released = held.unlock().await;
    assert_matches!(released, Err(Error::Unavailable { .. }));
    store.set_available(true);
    let began = Instant::now();
    until_free(&other).await;
    assert!(
        began.elapsed() < TTL / 2,
        "the retried release should free the lock well before its TTL"
    );
}

#[tokio::test]
async fn p4_a_removed_key_is_reported_lost_immediately() {
    let store = InMemory::new();
    let (here, there) = (store.locker(), store.locker());
    for (lock, other) in exclusive_locks(&here)
        .into_iter()
        .zip(exclusive_locks(&there))
    {
        let held = lock.lock().await.unwrap();
        assert!(store.remove(held.key()));
        done("the guard's `lost` token fires", held.lost().cancelled()).await;
        assert_eq!(held.lost_reason(), Some(LostReason::Removed));
        assert!(matches!(held.unlock().await, Err(Error::Lost(_))));
        // Any other keys that it held are released in the background.
        until_free(&other).await;
    }
    assert!(!store.remove("nobody's"));
}

/// The initial sleep ends after the first check of the new lease, and before its first renewal.
#[tokio::test(start_paused = true)]
async fn a_removal_during_an_outage_is_noticed_when_it_ends() {
    let store = InMemory::new();
    let held = store.locker().mutex(KEY).lock().await.unwrap();
    sleep(SECOND).await;
    store.set_available(false);
    assert!(store.remove(KEY));
    assert!(!held.is_lost());
    store.set_available(true);
    let began = Instant::now();
    until_lost(&held).await;
    assert!(
        began.elapsed() < SECOND / 10,
        "the removal should be noticed promptly, but took {:?}",
        began.elapsed()
    );
    assert_eq!(held.lost_reason(), Some(LostReason::Removed));
}

#[tokio::test]
async fn a_removed_mutex_goes_to_a_waiter_and_its_holder_sees_stolen() {
    let store = InMemory::new();
    let (here, there) = (store.locker().mutex(KEY), store.locker().mutex(KEY));
    let held = here.lock().await.unwrap();
    let waiting = wait_for(&there);
    until_waiting(&there, 1).await;
    assert!(store.remove(KEY));
    done("the guard's `lost` token fires", held.lost().cancelled()).await;
    assert_eq!(held.lost_reason(), Some(LostReason::Stolen));
    let next = guard(waiting).await;
    assert!(
        !next.is_lost() && next.fencing_token() > held.fencing_token(),
        "P8: the next holder must get a larger fencing token"
    );
}

#[tokio::test]
async fn a_key_that_is_stolen_stays_taken_until_it_is_removed() {
    let store = InMemory::new();
    let (here, there) = (store.locker().mutex(KEY), store.locker().mutex(KEY));
    let held = here.lock().await.unwrap();
    assert!(store.steal(KEY));
    done("the guard's `lost` token fires", held.lost().cancelled()).await;
    assert_eq!(held.lost_reason(), Some(LostReason::Stolen));
    assert!(matches!(held.unlock().await, Err(Error::Lost(_))));
    let thief = there
        .holder()
        .await
        .unwrap()
        .expect("the stolen key should report a holder");
    assert_eq!((thief.owner, thief.ttl), (None, None));
    let waiting = wait_for(&there);
    until_waiting(&there, 1).await;
    assert!(!is_free(&here).await);
    assert!(store.remove(KEY));
    drop(guard(waiting).await);
    until_unused(&here).await;
}

#[tokio::test]
async fn a_stolen_shared_lock_is_refused_as_a_different_kind() {
    let store = InMemory::new();
    let locker = store.locker();
    let readers = locker.reader(KEY);
    let held = [readers.lock().await.unwrap(), readers.lock().await.unwrap()];
    assert!(store.steal(KEY));
    for reader in &held {
        done("the guard's `lost` token fires", reader.lost().cancelled()).await;
        assert_eq!(reader.lost_reason(), Some(LostReason::Stolen));
    }
    let refused = readers.try_lock().await.unwrap_err();
    assert!(matches!(refused, Error::Refused { .. }), "{refused}");
    assert!(store.remove(KEY));
    assert!(is_free(&locker.writer(KEY)).await);
}

#[tokio::test]
async fn remove_takes_the_key_with_its_prefix() {
    let store = InMemory::new();
    let locker = Locker::builder().prefix("locks:").in_memory_on(&store);
    let lock = locker.unwrap().mutex(KEY);
    let held = lock.lock().await.unwrap();
    assert!(!store.remove(KEY));
    assert!(!held.is_lost());
    assert!(store.remove(lock.key()));
    done("the guard's `lost` token fires", held.lost().cancelled()).await;
}

#[tokio::test]
async fn a_blocking_close_reports_a_release_that_is_not_answered_in_time() {
    let store = InMemory::new();
    let locker = store.locker();
    let guard = locker.mutex("a").lock().await.unwrap();
    store.hang_next(1);
    let mut release = Box::pin(guard.unlock());
    crate::common::waiters::poll_pending(&mut release);
    let twin = redlease::blocking::Locker::from(locker.clone());
    let close = std::thread::spawn(move || twin.close(Duration::from_millis(50)));
    let end = close.join().unwrap();
    assert_matches!(end, Err(Error::Unavailable { .. }));
}
