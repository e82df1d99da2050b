//! Tests calls whose grant arrives late, because the server or the caller has stalled.
//! `src/locker/tests/stalls.rs` covers many more timings in simulated time.

use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::join_all;
use redlease::{Lock, Locker};
use testkit::*;
use tokio::time::{sleep, timeout};

const TTL: Duration = Duration::from_secs(3);
/// Leaves a lease with less than 150 ms.
const STALL: Duration = Duration::from_millis(2820);

async fn connect(url: String) -> Locker {
    let builder = Locker::builder().command_timeout(DEADLINE);
    builder
        .outage_limit(DEADLINE)
        .ttl(TTL)
        .connect(url)
        .await
        .unwrap()
}

/// Returns a free lock of each exclusive kind, whose scripts the server has loaded.
async fn locks(locker: &Locker) -> [Lock; 4] {
    let locks = [
        locker.mutex(unique_key()),
        locker.all([unique_key(), unique_key()]),
        locker.writer(unique_key()),
        locker.permit(unique_key(), 1),
    ];
    for lock in &locks {
        lock.lock().await.unwrap().unlock().await.unwrap();
    }
    locks
}

#[tokio::test]
async fn p13_a_guard_that_is_returned_after_the_server_was_frozen_outlives_its_ttl() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = connect(proxy.url()).await;
    let locks = locks(&locker).await;
    proxy.set(Mode::Pass, Mode::Delay(Duration::from_millis(100)));

    server.freeze();
    let jobs = join_all(locks.iter().map(async |lock| {
        let guard = lock.try_lock().await.unwrap().expect("the lock is free");
        let job = guard.run_until_lost(sleep(TTL)).await;
        job.expect("P13: the job must not be aborted on a healthy server");
    }));
    tokio::join!(jobs, sleep(STALL).map(|()| server.thaw()));
}

/// The caller stalls until its key has expired, and asks again with the same value.
#[tokio::test]
async fn p8_a_call_whose_reply_was_late_gets_a_later_token_than_a_holder_in_between() {
    let servers = Replicated::start(1);
    let master = &servers.servers[0];
    let builder = Locker::builder()
        .command_timeout(DEADLINE)
        .wait_for_replicas(1);
    let replicated = builder.ttl(TTL).connect(master.url()).await.unwrap();
    let (plain, rival) = (connect(master.url()).await, connect(master.url()).await);
    let kinds: [fn(&Locker, &str) -> Lock; 4] = [
        |locker, key| locker.mutex(key),
        |locker, key| locker.all([key.to_owned(), format!("{key}2")]),
        |locker, key| locker.writer(key),
        |locker, key| locker.permit(key, 1),
    ];
    // Load the scripts, so that each call needs only one poll to set its key.
    drop(locks(&plain).await);
    let cases = kinds
        .iter()
        .flat_map(|kind| [(kind, &plain), (kind, &replicated)]);
    join_all(cases.map(async |(kind, locker)| {
        let key = unique_key();
        let lock = kind(locker, &key);
        let mut call = pin!(lock.lock());
        assert!((&mut call).now_or_never().is_none());
        eventually("the call sets its key", || master.exists(&key)).await;

        let between = kind(&rival, &key).ttl(DEADLINE).lock().await.unwrap();
        let earlier = between.fencing_token();
        assert!(
            timeout(TTL / 10, &mut call).await.is_err(),
            "P1: the call must wait for the rival"
        );
        between.unlock().await.unwrap();
        let guard = call.await.unwrap();
        assert!(guard.fencing_token() > earlier);
        let deadline = Instant::now() + guard.remaining();
        let in_redis = Duration::from_millis(master.command(&["PTTL", &key]));
        assert!(
            deadline <= Instant::now() + in_redis,
            "P3: the key must outlive the lease"
        );
    }))
    .await;
}

#[tokio::test]
async fn p10_a_call_that_is_cancelled_after_a_late_reply_leaves_no_key() {
    let server = Server::start();
    let locker = connect(server.url()).await;
    let locks = locks(&locker).await;
    server.freeze();
    let mut calls = Box::pin(join_all(locks.iter().map(Lock::lock)));
    assert!(timeout(STALL, &mut calls).await.is_err());
    server.thaw();
    // The replies on a connection arrive in order.
    locks[0].holder().await.unwrap();
    assert!(
        (&mut calls).now_or_never().is_none(),
        "the calls should refuse these leases"
    );
    let keys = || locks.iter().flat_map(Lock::keys);
    for key in keys() {
        assert!(server.command::<bool>(&["PEXPIRE", key, "3600000"]));
    }
    drop(calls);
    eventually("the keys are deleted", || {
        !keys().any(|key| server.exists(key))
    })
    .await;
}
