//! What the `WAIT` behind a script must not do to other requests, or to a connection that has failed.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use redlease::Locker;
use testkit::{DEADLINE, Proxy, unique_key};
use tokio::time::sleep;

use super::{DAY, Pair, assert_unconfirmed, builder};
use crate::common::waiters::within;

/// Runs a call as a task on a busy runtime would: whatever it is waiting for has long happened.
async fn poll_rarely<T>(call: impl Future<Output = T>) -> T {
    let mut call = pin!(call);
    loop {
        if let Some(output) = call.as_mut().now_or_never() {
            return output;
        }
        sleep(Duration::from_millis(70)).await;
    }
}

#[tokio::test]
async fn p13_a_connection_that_was_dropped_after_an_early_confirmation_is_replaced() {
    let pair = Pair::start();
    let link = Proxy::in_front_of(pair.master.port);
    let builder = Locker::builder().ttl(DAY).command_timeout(2 * DEADLINE);
    let locker = builder.connect(link.url()).await.unwrap();
    let _guard = poll_rarely(locker.mutex("first").lock()).await.unwrap();
    sleep(Duration::from_millis(1500)).await;
    link.blackhole_connections();
    let lock = locker.mutex("second");
    let guard = within(DEADLINE, "the call uses a new connection", lock.lock()).await;
    guard.unwrap().unlock().await.unwrap();
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn p13_a_short_lease_survives_a_connection_that_goes_silent() {
    let pair = Pair::start();
    let ttl = Duration::from_secs(1);
    let is_lost = async |number: u32| {
        sleep(ttl / 10 * number).await;
        let link = Proxy::in_front_of(pair.master.port);
        let locker = Locker::builder().ttl(ttl).connect(link.url()).await;
        let guard = locker.unwrap().mutex(unique_key()).lock().await.unwrap();
        sleep(ttl + ttl / 180 * number).await;
        link.blackhole_connections();
        sleep(2 * ttl).await;
        guard.is_lost()
    };
    let losses = join_all((0..60).map(is_lost)).await;
    let losses = losses.into_iter().filter(|is_lost| *is_lost).count();
    // Another test can stall one of them.
    assert!(losses <= 1, "{losses} of 60 leases were lost");
}

#[tokio::test]
async fn a_scan_of_taken_names_only_waits_for_the_replica_once() {
    let pair = Pair::start();
    let builder = Locker::builder().ttl(DAY).command_timeout(DEADLINE);
    let locker = builder.connect(pair.master.url()).await.unwrap();
    let before = pair.master.calls("wait");
    for _ in 0..50 {
        let key = unique_key();
        pair.master.command::<()>(&["SET", &key, "taken"]);
        assert!(locker.mutex(key).try_lock().await.unwrap().is_none());
    }
    // The first script is sent twice, because the server does not know it yet.
    assert!(pair.master.calls("wait") - before <= 2);
}

#[tokio::test]
async fn a_call_that_keeps_missing_the_next_wait_still_ends_at_its_limit() {
    let mut pair = Pair::start();
    let locker = builder().connect(pair.master.url()).await.unwrap();
    pair.replica.kill();
    let keep_waiting = async || {
        loop {
            let lock = locker.mutex(unique_key()).outage_limit(Duration::ZERO);
            assert_unconfirmed(lock.try_lock().await);
        }
    };
    let lock = locker.mutex("slow");
    let call = poll_rarely(lock.try_lock_for(Duration::from_secs(1)));
    tokio::select! {
        biased;
        _ = join_all((0..16).map(|_| keep_waiting())) => {}
        outcome = within(DEADLINE / 3, "the call returns", call) => assert_unconfirmed(outcome),
    }
}
