//! What the `WAIT` behind a script must not do to other requests, or to a connection that has failed.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use redlease::Locker;
use testkit::{DEADLINE, Proxy, unique_key};
use tokio::time::sleep;

use super::{DAY, Pair, assert_unconfirmed, builder};
use crate::common::waiters::{until_lost, until_renewed, within};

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

/// A `WAIT` extends the timeouts on its connection, so a short lease could end before that is replaced.
#[tokio::test]
#[ignore = "extended: needs a prompt machine, but no other test covers this"]
async fn p13_a_connection_that_has_timed_out_gets_no_further_wait() {
    let pair = Pair::start();
    let link = Proxy::in_front_of(pair.master.port);
    let builder = Locker::builder().ttl(Duration::from_secs(3));
    let locker = builder.connect(link.url()).await.unwrap();
    let guard = locker.mutex("lock").lock().await.unwrap();
    until_renewed([&guard], Duration::from_secs(3)).await;
    link.swallow_replies();
    link.record_requests();
    until_lost(&guard).await;
    let requests = link.requests_from("EVAL");
    let count = |name| requests.iter().filter(|it| it.starts_with(name)).count();
    assert!(count("EVAL") > 1, "the renewal should be repeated");
    assert_eq!(count("WAIT"), 1);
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
