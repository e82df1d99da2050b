//! Listing locks, and force-releasing them by owner.

use std::assert_matches;
use std::time::{Duration, SystemTime};

use redlease::{Error, Holders, Holds, Lock, LockInfo, LostReason, blocking};
use testkit::{DEADLINE, unique_key};
use tokio::time::{sleep, timeout};

use crate::common::stores::Backend;
use crate::common::waiters::{TTL, done, wait_for};

/// Redis measures in whole milliseconds, using two readings of its clock.
const SLACK: Duration = Duration::from_millis(100);

fn names(locks: &[LockInfo]) -> Vec<&str> {
    locks.iter().map(|lock| lock.name.as_str()).collect()
}

fn assert_between(start: SystemTime, time: Option<SystemTime>, end: SystemTime) {
    let time = time.expect("the timestamp should be present");
    assert!(
        start - SLACK <= time && time <= end + SLACK,
        "{time:?} should be between {start:?} and {end:?}"
    );
}

async fn with_a_waiter(lock: &Lock) -> Holders {
    let queued = async {
        loop {
            let all = lock.holders().await.unwrap();
            if all.waiting == 1 {
                return all;
            }
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(DEADLINE, queued)
        .await
        .expect("the waiter should join the queue")
}

pub async fn list_returns_held_locks_sorted_by_name(b: Backend) {
    let base = unique_key();
    let ends = [
        "*",
        "?",
        "[a]",
        "\\",
        "a",
        "a}b",
        "{tag}",
        "{}",
        "é\n",
        "{a}:fence",
    ];
    let mut held = Vec::from(ends.map(|end| format!("{base}/{end}")));
    held.sort();
    let mut guards = Vec::new();
    for name in &held {
        guards.push(b.one.mutex(name).ttl(TTL).lock().await.unwrap());
    }
    let released = b.one.mutex(format!("{base}/released"));
    released.lock().await.unwrap().unlock().await.unwrap();

    for end in ["*", "?", "[a]", "\\", "é"] {
        let found = b.other.list(&format!("{base}/{end}")).await.unwrap();
        assert_eq!(found.len(), 1, "{end}: {found:?}");
    }
    let listed = b.other.list(&base).await.unwrap();
    assert_eq!(names(&listed), held);
    for (lock, guard) in listed.iter().zip(&guards) {
        assert_eq!(lock.holders.holders[0].value, guard.value().as_bytes());
    }
    b.other.close(DEADLINE).await.unwrap();
    assert!(matches!(b.other.list("").await, Err(Error::Closed { .. })));
}

pub async fn holders_and_waiters_are_reported_with_timestamps(b: Backend) {
    // With a hash tag, the companion keys begin with the name of the lock.
    let name = format!("{{{}}}", unique_key());
    let start = SystemTime::now();
    let guard = b.one.mutex(&name).ttl(TTL).lock().await.unwrap();
    let granted = SystemTime::now();
    sleep(3 * SLACK).await;
    guard.renew().await.unwrap();
    let lock = b.other.mutex(&name).ttl(TTL);
    let before_waiting = SystemTime::now();
    let waiter = wait_for(&lock);
    let all = with_a_waiter(&lock).await;
    let latest = if b.is_quorum {
        SystemTime::now()
    } else {
        granted
    };
    assert_between(start, all.holders[0].since, latest);
    assert_between(before_waiting, all.waiters[0].since, SystemTime::now());
    assert_eq!(all.waiters[0].owner, all.holders[0].owner);
    assert_eq!(names(&b.one.list(&name).await.unwrap()), [&name]);

    sleep(3 * SLACK).await;
    let released = SystemTime::now();
    guard.unlock().await.unwrap();
    let _guard = done(waiter).await;
    let listed = b.one.list(&name).await.unwrap();
    assert_between(
        released,
        listed[0].holders.holders[0].since,
        SystemTime::now(),
    );
}

pub async fn shared_locks_are_listed_without_timestamps_or_companion_keys(b: Backend) {
    let base = format!("{{{}}}", unique_key());
    let [readers, permits, writer] = ["a", "b", "c"].map(|end| format!("{base}{end}"));
    let mut guards = Vec::new();
    for lock in [
        b.one.reader(&readers),
        b.other.reader(&readers),
        b.one.permits(&permits, 2, 3),
        b.one.writer(&writer),
    ] {
        guards.push(lock.ttl(TTL).lock().await.unwrap());
    }
    let behind = b.other.reader(&writer).ttl(TTL);
    let _waiter = wait_for(&behind);
    with_a_waiter(&behind).await;

    let listed = b.other.list(&base).await.unwrap();
    assert_eq!(names(&listed), [readers, permits, writer]);
    let holders = listed.iter().flat_map(|lock| &lock.holders.holders);
    let found = Vec::from_iter(holders.map(|holder| (holder.holds, holder.since)));
    let expected = [
        Holds::Reader,
        Holds::Reader,
        Holds::Permits(2),
        Holds::Writer,
    ];
    assert_eq!(found, expected.map(|holds| (holds, None)));
    assert_eq!(listed[2].holders.waiters.len(), 1);
}

pub async fn force_release_owner_only_affects_the_named_owner(b: Backend) {
    let key = unique_key();
    let lock = b.lock(&b.one, &key).ttl(TTL);
    let guard = lock.lock().await.unwrap();
    let owner = lock.holder().await.unwrap().unwrap().owner.unwrap();
    let behind = b.lock(&b.other, &key).ttl(TTL);
    let waiter = wait_for(&behind);
    with_a_waiter(&behind).await;

    for other in [&owner[1..], &owner[..owner.len() - 1], ".*"] {
        assert!(
            !lock.force_release_owner(other).await.unwrap(),
            "the owner {other:?} must not match the holder"
        );
    }
    let empty = lock.force_release_owner("").await;
    assert_matches!(empty, Err(Error::Invalid { .. }));
    guard.renew().await.unwrap();

    assert!(lock.force_release_owner(&owner).await.unwrap());
    let reason = guard.lost_reason();
    assert_matches!(reason, Some(LostReason::Removed | LostReason::Stolen));
    let next = done(waiter).await;
    assert!(next.fencing_token() > guard.fencing_token());
}

pub async fn the_blocking_api_lists_and_force_releases_by_owner(b: Backend) {
    b.without_async(|b| {
        let name = unique_key();
        let guard = b
            .blocking_lock(&b.one, &name)
            .owner("job 7")
            .lock()
            .unwrap();
        let operator = blocking::Locker::from(b.other.clone());
        let listed = operator.list(&name).unwrap();
        assert_eq!(names(&listed), [&name]);
        assert_eq!(listed[0].holders.holders[0].owner.as_deref(), Some("job 7"));
        let lock = operator.mutex(&listed[0].name);
        assert!(!lock.force_release_owner("job 8").unwrap());
        assert!(lock.force_release_owner("job 7").unwrap());
        assert!(guard.renew().is_err());
        assert_eq!(operator.list(&name).unwrap(), []);
    })
    .await;
}
