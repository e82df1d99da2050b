//! While replicas are missing, `WAIT` blocks its connection. This must not affect other locks or
//! calls.

use std::collections::HashSet;
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Lock, LostReason};
use testkit::{Cluster, DEADLINE, Server, eventually, key_in, slot_of, until_released};

use super::{Pair, assert_unconfirmed, builder, each_kind, impatient};
use crate::common::waiters::{done, poll_pending, until_renewed, wait_for, within};

async fn until_more_waits(master: &Server, count: u64) {
    let before = master.calls("wait");
    eventually("WAIT is sent", || master.calls("wait") >= before + count).await;
}

#[tokio::test]
async fn p13_a_short_shortfall_loses_no_lock_and_only_delays_an_acquire() {
    let pair = Pair::start();
    let builder = builder().renew_every(Duration::from_millis(100));
    let locker = builder.connect(pair.master.url()).await.unwrap();
    let locks = each_kind(&locker);
    let guards = join_all(locks.iter().map(Lock::lock)).await;
    pair.replica.freeze();
    let waiter = wait_for(&locker.mutex("new").outage_limit(DEADLINE));
    until_more_waits(&pair.master, 6).await;
    assert!(!waiter.is_finished());
    pair.replica.thaw();
    let _guard = done(waiter).await;
    for guard in guards {
        let guard = guard.unwrap();
        // The margin of P3 is minutes with this TTL, so compare with the lease itself.
        until_renewed([&guard], guard.remaining() + Duration::from_millis(50)).await;
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn p13_short_timeouts_behind_a_wait_do_not_close_the_connection() {
    // On a busy machine, an attempt may also time out after the `WAIT`.
    for _ in 0..3 {
        if short_attempts_get_replies_behind_waits().await {
            return;
        }
    }
    panic!("a short attempt timed out in each of three runs");
}

async fn short_attempts_get_replies_behind_waits() -> bool {
    let pair = Pair::start();
    let other = pair.plain_locker().await;
    let _taken = other.mutex("taken").lock().await.unwrap();
    // Each `WAIT` takes a second, and a final attempt only gets a tenth of that.
    let builder = builder().command_timeout(Duration::from_secs(60));
    let locker = builder.connect(pair.master.url()).await.unwrap();
    let connections = || {
        let list: String = pair.master.command(&["CLIENT", "LIST", "TYPE", "PUBSUB"]);
        let ids = list
            .split_whitespace()
            .filter(|word| word.starts_with("id="));
        ids.map(str::to_owned).collect::<HashSet<_>>()
    };
    let before = connections();
    pair.replica.freeze();
    let waiter = wait_for(&locker.mutex("k").outage_limit(DEADLINE));
    eventually("the key is set", || pair.master.exists("k")).await;
    let taken = locker.mutex("taken");
    let mut all_got_replies = true;
    for _ in 0..3 {
        let outcome = taken.try_lock_for(Duration::from_millis(1)).await;
        all_got_replies &= matches!(outcome, Ok(None));
    }
    waiter.abort();
    all_got_replies && before.is_subset(&connections())
}

#[tokio::test]
async fn p9_a_dropped_or_unpolled_call_does_not_block_other_calls() {
    let pair = Pair::start();
    let locker = pair.locker().await;
    let locks = [locker.mutex("dropped"), locker.mutex("not polled")];
    pair.replica.freeze();
    let mut calls = locks.each_ref().map(|lock| Box::pin(lock.lock()));
    for call in &mut calls {
        let before = pair.master.calls("wait");
        eventually("the call waits for the replica", || {
            poll_pending(call);
            pair.master.calls("wait") > before
        })
        .await;
    }
    let [dropped, _not_polled] = calls;
    drop(dropped);
    pair.replica.thaw();
    let _guard = done(wait_for(&locker.mutex("other"))).await;
    until_released([&pair.master], ["dropped"]).await;
}

#[tokio::test]
async fn a_thousand_callers_share_their_waits_and_their_releases_get_through() {
    let pair = Pair::start();
    let builder = builder().renew_every(Duration::from_secs(1));
    let locker = builder.connect(pair.master.url()).await.unwrap();
    let locks: Vec<_> = (0..1000).map(|n| locker.mutex(format!("k{n}"))).collect();
    let guards = join_all(locks.iter().map(Lock::lock)).await;
    assert!(guards.iter().all(Result::is_ok));
    assert!(pair.master.calls("wait") < 500);
    pair.replica.freeze();
    until_more_waits(&pair.master, 2).await;
    drop(guards);
    locker.close(DEADLINE).await.unwrap();
    let left: Vec<String> = pair.master.command(&["KEYS", "k*"]);
    assert_eq!(left, [""; 0]);
}

#[tokio::test]
async fn p4_a_loss_is_reported_although_the_leases_renewed_with_it_are_not_confirmed() {
    let pair = Pair::start();
    let builder = builder().renew_every(Duration::from_millis(200));
    let locker = builder.connect(pair.master.url()).await.unwrap();
    let locks = [locker.reader("kept"), locker.reader("removed")];
    let guards = join_all(locks.iter().map(Lock::lock)).await;
    let [Ok(kept), Ok(removed)] = &guards[..] else {
        panic!("{guards:?}");
    };
    pair.replica.freeze();
    pair.master.command::<()>(&["DEL", "removed"]);
    within(
        DEADLINE,
        "the guard's `lost` token fires",
        removed.lost().cancelled(),
    )
    .await;
    assert_eq!(removed.lost_reason(), Some(LostReason::Removed));
    assert!(!kept.is_lost());
}

#[tokio::test]
async fn p13_a_demotion_during_a_wait_is_retried() {
    let pair = Pair::start();
    let locker = pair.locker().await;
    pair.replica.freeze();
    let lock = locker.mutex("k").outage_limit(DEADLINE);
    let waiter = wait_for(&lock);
    eventually("the key is set", || pair.master.exists("k")).await;
    let frozen = pair.replica.port.to_string();
    let master = &pair.master;
    master.command::<()>(&["REPLICAOF", "127.0.0.1", &frozen]);
    // A replica replies to `WAIT` with an error, but that is no reason to reject the server
    // permanently.
    pair.locker().await;
    assert!(!waiter.is_finished());
    master.command::<()>(&["REPLICAOF", "NO", "ONE"]);
    pair.replica.thaw();
    let _guard = done(waiter).await;
}

#[tokio::test]
async fn p14_a_cluster_sends_wait_to_the_master_that_ran_the_script_only() {
    let cluster = Cluster::start();
    let builder = builder().renew_every(Duration::from_millis(100));
    let locker = builder.cluster(cluster.urls()).await.unwrap();
    let (short, whole) = (0, 1);
    let held = locker
        .mutex(cluster.key_at(whole))
        .outage_limit(Duration::from_secs(3));
    let held = held.lock().await.unwrap();
    let slot = slot_of(held.key()) + 1;
    let moving = key_in(slot);
    let replica = &cluster.nodes[cluster.replicas_of(short)[0]];
    replica.freeze();

    let lock = impatient(locker.mutex(cluster.key_at(short)));
    assert_unconfirmed(lock.lock().await);
    held.renew().await.unwrap();

    // After a `MOVED` redirect. Valkey only migrates a slot while the replicas are responding.
    replica.thaw();
    cluster.move_slot(slot, short).run();
    replica.freeze();
    assert_unconfirmed(impatient(locker.mutex(moving)).lock().await);

    // After an `ASK` redirect.
    let slot = cluster.move_slot(slot_of(held.key()), short);
    replica.thaw();
    slot.import();
    slot.migrate();
    slot.move_keys();
    replica.freeze();
    assert_unconfirmed(held.renew().await);
    assert!(!held.is_lost());
}
