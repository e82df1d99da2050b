//! `LockGuard::extend` makes a lease last beyond its TTL.

use std::time::Duration;

use redlease::{Error, Lock, LostReason};
use testkit::{DEADLINE, eventually_blocking, unique_key};
use tokio::time::sleep;

use crate::common::stores::Backend;
use crate::common::waiters::*;
use crate::common::watching::DAY;

const HOUR: Duration = Duration::from_secs(60 * 60);

/// Returns the lock's remaining TTL in the store.
async fn stored_ttl(lock: &Lock) -> Duration {
    let holder = lock
        .holder()
        .await
        .unwrap()
        .expect("the held lock should report a holder");
    holder.ttl.expect("the lock's key should have a TTL")
}

pub async fn an_extended_lease_outlasts_its_ttl_without_renewal(b: Backend) {
    let key = unique_key();
    let ttl = b.short_ttl().await;
    let lock = b.lock(&b.one, &key).ttl(ttl).auto_renew(false);
    let guard = lock.lock().await.unwrap();
    guard.extend(HOUR).await.unwrap();
    let remaining = guard.remaining();
    assert!(
        remaining <= HOUR - HOUR / 100,
        "P3: the lease must keep its safety margin, but has {remaining:?} left"
    );
    assert!(
        remaining > HOUR - HOUR / 100 - DEADLINE,
        "the lease should last about an hour, but has {remaining:?} left"
    );

    sleep(ttl + ttl / 10).await;
    assert!(!guard.is_lost());
    let rival = b.lock(&b.other, &key);
    assert!(rival.try_lock().await.unwrap().is_none());
    guard.unlock().await.unwrap();
    assert!(b.try_after_release(&rival).await.is_some());
}

pub async fn p7_nothing_shortens_an_extended_lease(b: Backend) {
    let lock = b.lock(&b.one, &unique_key()).ttl(TTL);
    let guard = lock.lock().await.unwrap();
    guard.extend(Duration::ZERO).await.unwrap();
    assert!(guard.remaining() > TTL / 2 && stored_ttl(&lock).await <= TTL);
    let refused = guard.extend(Duration::MAX).await;
    assert!(matches!(refused, Err(Error::Invalid { .. })), "{refused:?}");
    assert!(stored_ttl(&lock).await <= TTL);

    let century = 100 * 365 * DAY;
    guard.extend(century).await.unwrap();
    guard.renew().await.unwrap();
    guard.extend(HOUR).await.unwrap();
    assert!(guard.remaining() > century / 100 * 98);
    let is_extended = async {
        while stored_ttl(&lock).await <= century - HOUR {
            assert!(b.is_quorum, "the key should have the extended TTL");
            sleep(Duration::from_millis(2)).await;
        }
    };
    within(DEADLINE, "a majority reports the extension", is_extended).await;
}

pub async fn the_next_local_holder_does_not_inherit_an_extension(b: Backend) {
    let lock = b.lock(&b.one, &unique_key()).ttl(TTL).handover_for(HOUR);
    let first = lock.lock().await.unwrap();
    let mut second = Box::pin(lock.lock());
    poll_pending(&mut second);
    first.extend(HOUR).await.unwrap();
    first.unlock().await.unwrap();
    let second = within(DEADLINE, "the next local waiter gets the lock", second)
        .await
        .unwrap();
    assert!(second.remaining() <= TTL && stored_ttl(&lock).await <= TTL);
}

pub async fn max_hold_ends_an_extended_lease_and_its_key(b: Backend) {
    let key = unique_key();
    let ttl = b.short_ttl().await;
    let lock = b.lock(&b.one, &key).ttl(ttl).auto_renew(false);
    let guard = lock.max_hold(ttl * 3 / 2).lock().await.unwrap();
    guard.extend(HOUR).await.unwrap();
    within(
        DEADLINE,
        "max_hold ends the lease",
        guard.lost().cancelled(),
    )
    .await;
    assert_eq!(guard.lost_reason(), Some(LostReason::MaxHold));
    assert!(matches!(guard.extend(HOUR).await, Err(Error::Lost(_))));
    // The guard is not dropped, as in a job that hangs.
    let next = b.lock(&b.other, &key).try_lock_for(DEADLINE).await;
    assert!(next.unwrap().is_some());
}

pub async fn a_blocking_guard_is_extended(b: Backend) {
    b.without_async(|b| {
        let lock = b.blocking_lock(&b.one, &unique_key()).ttl(TTL);
        let guard = lock.lock().unwrap();
        guard.extend(HOUR).unwrap();
        assert!(guard.remaining() > HOUR / 2);
        eventually_blocking("a majority reports the extension", || {
            let is_extended = lock.holder().unwrap().unwrap().ttl.unwrap() > HOUR / 2;
            assert!(
                is_extended || b.is_quorum,
                "the key should have the extended TTL"
            );
            is_extended
        });
    })
    .await;
}

pub async fn an_extension_lasts_until_the_lock_is_adopted(b: Backend) {
    for lock in [b.one.mutex(unique_key()), b.one.writer(unique_key())] {
        let guard = lock.clone().ttl(TTL).lock().await.unwrap();
        guard.extend(HOUR).await.unwrap();
        let lease = guard.into_lease().await.unwrap();
        assert!(stored_ttl(&lock).await > HOUR / 2);
        let guard = b.other.adopt(lease).await.unwrap();
        assert!(guard.remaining() <= TTL && stored_ttl(&lock).await <= TTL);
    }
}

pub async fn a_delayed_release_ends_an_extension(b: Backend) {
    for lock in [b.one.mutex(unique_key()), b.one.writer(unique_key())] {
        let guard = lock.clone().hold_at_least(TTL).lock().await.unwrap();
        guard.extend(HOUR).await.unwrap();
        guard.unlock().await.unwrap();
        assert!(stored_ttl(&lock).await <= TTL + Duration::from_millis(1));
    }
}

pub async fn an_extension_is_for_one_holder_and_survives_a_downgrade(b: Backend) {
    let key = unique_key();
    let writer = b.one.writer(&key).owner("long").ttl(TTL);
    let extended = writer.lock().await.unwrap();
    extended.extend(HOUR).await.unwrap();
    extended.downgrade().await.unwrap();
    let reader = b.other.reader(&key).owner("short").ttl(TTL);
    let other = reader.lock().await.unwrap();
    other.renew().await.unwrap();
    let holders = reader.holders().await.unwrap().holders;
    assert_eq!(holders.len(), 2);
    for holder in holders {
        let is_extended = holder.ttl.unwrap() > TTL;
        assert_eq!(is_extended, holder.owner.as_deref() == Some("long"));
    }
    assert!(extended.remaining() > HOUR / 2 && other.remaining() <= TTL);
}
