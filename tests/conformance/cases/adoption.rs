//! Transferring a lease to another locker, and delayed releases.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlease::{Error, Holds, Lock, Locker};
use testkit::{DEADLINE, unique_key};
use tokio::time::timeout;

use crate::common::stores::Backend;

const TTL: Duration = Duration::from_secs(30);

/// Returns one lock of each single-key kind.
fn locks(locker: &Locker) -> [Lock; 4] {
    [
        locker.mutex(unique_key()),
        locker.reader(unique_key()),
        locker.writer(unique_key()),
        locker.permits(unique_key(), 2, 3),
    ]
    .map(|lock| lock.ttl(TTL))
}

pub async fn a_lease_can_be_adopted_by_another_locker(b: Backend) {
    for lock in locks(&b.one) {
        let guard = lock.lock().await.unwrap();
        let token = guard.fencing_token();
        let before = lock
            .holder()
            .await
            .unwrap()
            .expect("the held lock should report a holder");
        let lease = guard.into_lease().await.unwrap();
        let guard = b.other.adopt(&lease).await.unwrap();
        let holders = lock.holders().await.unwrap().holders;
        assert_eq!(holders.len(), 1);
        assert_eq!(holders[0].holds, before.holds);
        assert_eq!(holders[0].value, guard.value().as_bytes());
        match before.holds {
            Holds::Reader => assert!(guard.fencing_token() >= token),
            _ => assert!(
                guard.fencing_token() > token,
                "P8: an adopted lease must get a larger token"
            ),
        }
        guard.renew().await.unwrap();
        let again = b.one.adopt(&lease).await;
        assert!(matches!(again, Err(Error::Lost(_))), "{again:?}");
        guard.unlock().await.unwrap();
        assert!(lock.holder().await.unwrap().is_none());
        // Its permits have been released too.
        let free = timeout(DEADLINE, lock.lock())
            .await
            .expect("the released lock should be acquired before the deadline");
        free.unwrap().unlock().await.unwrap();
    }
}

pub async fn one_of_several_holders_can_transfer_its_lease(b: Backend) {
    let key = unique_key();
    let (two, one) = (b.one.permits(&key, 2, 3), b.one.permit(&key, 3));
    let (two, one) = (two.ttl(TTL), one.ttl(TTL));
    let stays = one.lock().await.unwrap();
    let lease = two.lock().await.unwrap().into_lease().await.unwrap();
    assert!(
        one.try_lock().await.unwrap().is_none(),
        "the permits must stay taken while the lease is being transferred"
    );
    let guard = b.other.adopt(&lease).await.unwrap();
    assert!(
        one.try_lock().await.unwrap().is_none(),
        "P1: the permits must stay taken after the adoption"
    );
    stays.renew().await.unwrap();
    guard.unlock().await.unwrap();
    let free = two
        .try_lock()
        .await
        .unwrap()
        .expect("the two released permits should be free");
    assert!(one.try_lock().await.unwrap().is_none());
    drop((free, stays));
}

pub async fn a_downgraded_writer_is_adopted_as_a_reader(b: Backend) {
    let key = unique_key();
    let (reader, writer) = (b.one.reader(&key).ttl(TTL), b.one.writer(&key).ttl(TTL));
    let guard = writer.lock().await.unwrap();
    let token = guard.fencing_token();
    guard.downgrade().await.unwrap();
    let lease = guard.into_lease().await.unwrap();
    let guard = b.other.adopt(&lease).await.unwrap();
    assert_eq!(
        guard.fencing_token(),
        token,
        "the adopted reader should have the last writer's token"
    );
    let beside = reader
        .try_lock()
        .await
        .unwrap()
        .expect("another reader should be able to share the lock");
    assert!(writer.try_lock().await.unwrap().is_none());
    guard.unlock().await.unwrap();
    beside.unlock().await.unwrap();
    let writer = writer
        .try_lock()
        .await
        .unwrap()
        .expect("the lock should be free after both readers have released it");
    assert!(
        writer.fencing_token() > token,
        "P8: the next writer must get a larger token"
    );
}

pub async fn unlock_after_keeps_the_lock_taken_until_the_delay_has_elapsed(b: Backend) {
    // Long enough not to have elapsed by the first check, even on a slow machine.
    let delay = b.short_ttl().await + Duration::from_secs(1);
    let check = async |lock: Lock| {
        let guard = lock.lock().await.unwrap();
        let begin = Instant::now();
        guard.unlock_after(delay).await.unwrap();
        let left = lock
            .holder()
            .await
            .unwrap()
            .expect("the lock should stay taken after `unlock_after`");
        assert!(left.ttl.expect("the lock's key should have a TTL") <= delay);
        let next = match left.holds {
            Holds::Reader => b.other.writer(lock.key()),
            Holds::Writer => b.other.writer(lock.key()),
            Holds::Permits(_) => b.other.permits(lock.key(), 2, 3),
            _ => b.other.mutex(lock.key()),
        };
        let next = next.ttl(TTL);
        assert!(next.try_lock().await.unwrap().is_none());
        let guard = timeout(DEADLINE, next.lock())
            .await
            .expect("the lock should become free after the delay");
        assert!(
            begin.elapsed() >= delay,
            "the lock must not be free before the delay has elapsed"
        );
        assert!(
            begin.elapsed() < TTL / 2,
            "the lock should be free well before its TTL, but took {:?}",
            begin.elapsed()
        );
        guard.unwrap().unlock().await.unwrap();
    };
    join_all(locks(&b.one).map(check)).await;
}
