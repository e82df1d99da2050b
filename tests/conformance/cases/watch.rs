//! `Lock::watch` reports changes of the holder.

use std::assert_matches;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use redlease::{Error, Watch};
use testkit::{DEADLINE, unique_key};
use tokio::time::timeout;

use crate::common::short_waits::retry_if_unavailable;
use crate::common::stores::Backend;
use crate::common::waiters::*;
use crate::common::watching::*;

/// Covers a holder on another locker and on the watch's own, with both `unlock` and drop.
pub async fn a_watch_reports_each_holder_promptly(b: Backend) {
    let key = unique_key();
    let mut watch = b.lock(&b.one, &key).watch();
    assert_eq!(owner_in(&watch.changed().await.unwrap()), None);
    for locker in [&b.other, &b.one] {
        let (mut taken, mut freed) = (Delays::default(), Delays::default());
        for round in 0..3 {
            let name = format!("holder {round}");
            let lock = b.lock(locker, &key).owner(&name).ttl(DAY);
            let guard = lock.lock().await.unwrap();
            taken.measure(until_owner(&mut watch, Some(&name))).await;
            if round == 0 {
                guard.unlock().await.unwrap();
            } else {
                drop(guard);
            }
            freed.measure(until_owner(&mut watch, None)).await;
        }
        taken.assert_prompt("the watch reports the new holder");
        freed.assert_prompt("the watch reports the release");
    }
}

pub async fn a_second_watch_of_a_key_starts_with_the_current_holders(b: Backend) {
    let lock = b.lock(&b.one, &unique_key()).owner("me").ttl(TTL);
    let mut earlier = lock.watch();
    until_owner(&mut earlier, None).await;
    let first_owner = async || {
        let now = within(
            DEADLINE,
            "the watch reports the current holders",
            lock.watch().changed(),
        )
        .await;
        owner_in(&now.unwrap()).map(str::to_owned)
    };
    for _ in 0..5 {
        let guard = lock.lock().await.unwrap();
        assert_eq!(first_owner().await.as_deref(), Some("me"));
        guard.unlock().await.unwrap();
        assert_eq!(first_owner().await, None);
    }
}

pub async fn a_watch_sees_a_lease_expire(b: Backend) {
    let key = unique_key();
    let mut watch = b.lock(&b.one, &key).watch();
    let lock = b.lock(&b.other, &key).ttl(Duration::from_millis(300));
    let lock = lock.auto_renew(false);
    let mut delays = Delays::default();
    for _ in 0..3 {
        let guard = lock.lock().await.unwrap();
        // On a slow machine, the watch may miss such a short lease.
        let seen = until_owner(&mut watch, guard.value().rsplit(':').next());
        if guard.run_until_lost(seen).await.is_ok() {
            until_lost(&guard).await;
            delays.measure(until_owner(&mut watch, None)).await;
        }
    }
    delays.assert_prompt("the watch reports the expiry");
}

pub async fn renewals_waiters_and_handovers_are_not_reported_as_changes(b: Backend) {
    let key = unique_key();
    let lock = b.lock(&b.one, &key).ttl(TTL).owner("one");
    let guard = lock.lock().await.unwrap();
    let mut watch = lock.watch();
    until_owner(&mut watch, Some("one")).await;

    let other = b.lock(&b.other, &key);
    let moment = Duration::from_millis(300);
    let disturb = async {
        guard.renew().await.unwrap();
        let outcome = retry_if_unavailable(moment, || other.try_lock_for(moment)).await;
        assert!(outcome.unwrap().is_none());
    };
    tokio::select! {
        () = disturb => {}
        now = watch.changed() => panic!("{now:?}"),
    }

    let value = guard.value().to_owned();
    let mut next = Box::pin(lock.lock());
    poll_pending(&mut next);
    drop(guard);
    let next = next.await.unwrap();
    // Not every store and kind of lock supports handover. A multi-key lock may reacquire some of
    // its keys.
    if next.value() == value && next.keys().len() == 1 {
        let now = timeout(moment, watch.changed()).await;
        assert!(now.is_err(), "the watch must not report a change: {now:?}");
    }
    drop(next);
    until_owner(&mut watch, None).await;
}

pub async fn a_slow_or_cancelled_watch_gets_the_latest_holders(b: Backend) {
    let key = unique_key();
    let lock = b.lock(&b.one, &key);
    let (mut slow, mut quick) = (lock.watch(), lock.watch());
    until_owner(&mut slow, None).await;
    assert!(slow.changed().now_or_never().is_none());

    let holder = |name| b.lock(&b.other, &key).owner(name).ttl(TTL);
    let first = holder("first").lock().await.unwrap();
    until_owner(&mut quick, Some("first")).await;
    first.unlock().await.unwrap();
    let last = holder("last").lock().await.unwrap();
    // Each key is observed separately, so some may still show the first holder, or no holder.
    let mut keys_of_last = 0;
    while keys_of_last < last.keys().len() {
        let now = within(DEADLINE, "the watch reports a change", quick.changed()).await;
        let owners = now.unwrap().holders.into_iter().map(|one| one.owner);
        keys_of_last = owners.flatten().filter(|owner| owner == "last").count();
    }

    assert_eq!(owner_in(&slow.changed().await.unwrap()), Some("last"));
    let again = timeout(Duration::from_millis(50), slow.changed()).await;
    assert!(
        again.is_err(),
        "the watch must not report the same holders again: {again:?}"
    );
}

pub async fn close_and_bad_options_end_a_watch(b: Backend) {
    let lock = b.lock(&b.one, &unique_key());
    let invalid = lock.clone().ttl(Duration::ZERO).watch().changed().await;
    assert_matches!(invalid, Err(Error::Invalid { .. }));

    let mut watch = lock.watch();
    until_owner(&mut watch, None).await;
    let closed = async |watch: &mut Watch| {
        let outcome = within(
            DEADLINE,
            "`changed` returns after the close",
            watch.changed(),
        )
        .await;
        assert_matches!(outcome, Err(Error::Closed { .. }));
    };
    let ((), close) = tokio::join!(biased; closed(&mut watch), b.one.close(DEADLINE));
    close.unwrap();
    closed(&mut watch).await;
    closed(&mut lock.watch()).await;
}

/// The blocking API writes over the connection that the watch reads from, so there is no push.
pub async fn a_blocking_watch_reports_each_holder_promptly(b: Backend) {
    b.without_async(|b| {
        let lock = b.blocking_lock(&b.one, &unique_key()).owner("me").ttl(DAY);
        let mut watch = lock.watch();
        assert_eq!(owner_in(&watch.changed().unwrap()), None);
        let moment = Duration::from_millis(20);
        assert_eq!(watch.changed_within(moment).unwrap(), None);

        let mut until_owner = |delays: &mut Delays, owner| {
            let began = Instant::now();
            while owner_in(&watch.changed_within(DEADLINE).unwrap().unwrap()) != owner {}
            delays.push(began.elapsed());
        };
        let (mut taken, mut freed) = (Delays::default(), Delays::default());
        for _ in 0..3 {
            let guard = lock.lock().unwrap();
            until_owner(&mut taken, Some("me"));
            guard.unlock().unwrap();
            until_owner(&mut freed, None);
        }
        taken.assert_prompt("the watch reports the new holder");
        freed.assert_prompt("the watch reports the release");
    })
    .await;
}

pub async fn a_watch_sees_each_reader_and_a_downgrade(b: Backend) {
    use redlease::Holds::{Reader, Writer};

    let key = unique_key();
    let mut watch = b.one.reader(&key).watch();
    let mut next = async || {
        let now = within(DEADLINE, "the watch reports a change", watch.changed())
            .await
            .unwrap();
        Vec::from_iter(now.holders.iter().map(|holder| holder.holds))
    };
    let writer = b.other.writer(&key).ttl(TTL).lock().await.unwrap();
    assert_eq!(next().await, [Writer]);
    writer.downgrade().await.unwrap();
    assert_eq!(next().await, [Reader]);
    let _reader = b.other.reader(&key).ttl(TTL).lock().await.unwrap();
    assert_eq!(next().await, [Reader, Reader]);
    // Holders are listed in order of expiry, and this renewal changes that order.
    writer.renew().await.unwrap();
    assert!(timeout(Duration::from_millis(300), next()).await.is_err());
    drop(writer);
    assert_eq!(next().await, [Reader]);
}
