//! Failovers that nothing announces to the locker.

use std::time::Duration;

use futures_util::future::join_all;
use redlease::{LockGuard, Locker};
use testkit::{DEADLINE, Mode, Proxy};

use super::LinkedPair;
use crate::common::short_waits::lock_or_give_up;
use crate::common::waiters::within;
use crate::replicas::assert_unconfirmed;
use crate::replicas::failover::{TTL, builder, hold, locks, rivals};

/// Returns how many of the locks named `name` can be taken within `limit` while their guards are valid.
async fn overlaps_within(
    limit: Duration,
    guards: &[LockGuard],
    rival: &Locker,
    name: &str,
) -> usize {
    let attempts = guards
        .iter()
        .zip(rivals(rival, name))
        .map(async |(guard, rival)| {
            let second = match limit {
                Duration::ZERO => rival.try_lock().await.unwrap(),
                _ => lock_or_give_up(limit, &rival).await,
            };
            second.is_some() && !guard.is_lost()
        });
    join_all(attempts)
        .await
        .into_iter()
        .filter(|is_overlap| *is_overlap)
        .count()
}

/// The old master keeps running, and its connections stay open.
async fn assert_holders_leave_the_old_master(cut_off: impl FnOnce(&LinkedPair)) {
    let pair = LinkedPair::start();
    let address = Proxy::in_front_of(pair.master.port);
    let default = builder(None).connect(address.url()).await.unwrap();
    let plain = builder(Some(0)).connect(address.url()).await.unwrap();
    let unprotected = hold(&locks(&plain, "plain")).await;
    let protected = hold(&locks(&default, "default")).await;

    cut_off(&pair);
    address.redirect_to(pair.replica.port);
    pair.replica.promote();
    let rival = builder(None).connect(address.url()).await.unwrap();
    let overlaps = tokio::join!(
        overlaps_within(2 * TTL, &protected, &rival, "default"),
        overlaps_within(2 * TTL, &unprotected, &rival, "plain"),
    );
    assert_eq!(overlaps, (0, 5));
}

#[tokio::test]
async fn a_manual_failover_gives_no_second_holder() {
    assert_holders_leave_the_old_master(|_| ()).await;
}

#[tokio::test]
async fn a_master_that_is_cut_off_gives_no_second_holder_once_the_address_has_moved() {
    assert_holders_leave_the_old_master(|pair| pair.link.hold()).await;
}

/// `PUBLISH` counts such a client on any channel, so it looks like the holder's old connection.
#[tokio::test]
async fn p1_a_client_that_monitors_all_channels_does_not_make_the_new_master_a_witness() {
    let fail_over = async |pair: &LinkedPair, hide: fn(&Proxy)| {
        let mut monitor = pair.replica.client();
        let mut monitor = monitor.as_pubsub();
        monitor.psubscribe("*").unwrap();
        let address = Proxy::in_front_of(pair.master.port);
        hide(&address);
        let builder = builder(None).ttl(100 * TTL).renew_every(TTL / 3);
        let locker = builder.command_timeout(DEADLINE).connect(address.url());
        let guards = hold(&locks(&locker.await.unwrap(), "held")).await;

        pair.replica.promote();
        address.redirect_to(pair.replica.port);
        pair.replica.command::<()>(&["FLUSHALL"]);
        let lost = join_all(guards.iter().map(|guard| guard.lost().cancelled_owned()));
        within(DEADLINE, "the holder leaves the old master", lost).await;
    };
    let without_info = |address: &Proxy| address.answer("INFO", "ERR unknown command 'INFO'");
    let pairs = [LinkedPair::start(), LinkedPair::start()];
    tokio::join!(
        fail_over(&pairs[0], |_| ()),
        fail_over(&pairs[1], without_info)
    );
}

#[tokio::test]
async fn a_crash_while_the_replica_lags_gives_no_second_holder() {
    let mut pair = LinkedPair::start();
    let connect = async |replicas| {
        // On a busy machine, the replica needs more than the usual 250 ms, and the test more than `TTL`.
        let builder = builder(replicas).command_timeout(Duration::from_secs(4));
        builder
            .ttl(100 * TTL)
            .connect(pair.master.url())
            .await
            .unwrap()
    };
    let (default, plain) = (connect(None).await, connect(Some(0)).await);
    pair.link
        .set(Mode::Pass, Mode::Delay(Duration::from_millis(150)));
    let protected = hold(&locks(&default, "default")).await;
    // Whatever is still on its way never arrives.
    pair.link.hold();
    let unprotected = hold(&locks(&plain, "plain")).await;
    pair.master.kill();

    pair.replica.promote();
    let rival = builder(None).connect(pair.replica.url()).await.unwrap();
    assert_eq!(
        overlaps_within(Duration::ZERO, &protected, &rival, "default").await,
        0
    );
    assert_eq!(
        overlaps_within(Duration::ZERO, &unprotected, &rival, "plain").await,
        5
    );
}

#[tokio::test]
async fn p1_a_demoted_master_that_takes_writes_does_not_vouch_for_itself() {
    let pair = LinkedPair::start();
    let locker = builder(None).connect(pair.master.url()).await.unwrap();
    pair.replica.promote();
    let guards = hold(&locks(&locker, "before")).await;
    (pair.master).command::<()>(&["CONFIG", "SET", "replica-read-only", "no"]);
    // It cannot reach its new master, so it keeps its own data.
    (pair.master).command::<()>(&["REPLICAOF", "127.0.0.1", "1"]);

    let lost = join_all(guards.iter().map(|guard| guard.lost().cancelled_owned()));
    within(DEADLINE, "the leases are no longer renewed", lost).await;
    for lock in locks(&locker, "after") {
        assert_unconfirmed(lock.outage_limit(Duration::ZERO).lock().await);
    }
}
