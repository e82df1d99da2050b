//! How callers wait for the grace period to end.

use std::time::Instant;

use futures_util::future::join_all;
use testkit::*;
use tokio::time::sleep;

use super::*;
use crate::common::rules::{refused, url_of_ann};
use crate::common::waiters::*;

#[tokio::test]
#[ignore = "extended: scale test"]
async fn p15_a_thousand_waiters_outlast_a_grace_period_longer_than_their_outage_limit() {
    let start = Instant::now();
    let server = Server::start();
    let builder = with_grace(2 * SHORT).outage_limit(SHORT);
    let locker = builder.connect(bare(server.url())).await.unwrap();
    let locks = each_kind(&locker).into_iter().cycle().take(1000);
    let waiters = locks
        .map(|lock| tokio::spawn(async move { lock.lock().await.map(|_guard| start.elapsed()) }));
    for waiter in waiters.collect::<Vec<_>>() {
        assert!(done(waiter).await.unwrap() >= 2 * SHORT);
    }
}

#[tokio::test]
async fn p15_waiters_send_no_requests_and_fail_when_the_locker_closes() {
    let server = Server::start();
    let builder = with_grace(DAY).outage_limit(SHORT / 2);
    server.add_user("ann", &["~*", "&*", "+@all"]);
    let locker = builder
        .connect(testkit::bare(url_of_ann(&server)))
        .await
        .unwrap();
    // The server's statistics would also count a client in another test process that knew an
    // earlier server on this port. Its log of denied commands only shows this locker.
    server.set_user("ann", &["-eval", "-evalsha", "-ping"]);
    let locks = each_kind(&locker).into_iter().cycle().take(10);
    let waiters = locks.map(|lock| tokio::spawn(async move { lock.lock().await }));
    let waiters: Vec<_> = waiters.collect();
    sleep(SHORT + MOMENT).await;
    assert_eq!(refused(&server), []);
    server.set_user("ann", &["+@all"]);
    locker.close(DEADLINE).await.unwrap();
    for waiter in waiters {
        let outcome = done(waiter).await;
        assert!(matches!(outcome, Err(Error::Closed { .. })), "{outcome:?}");
    }
}

#[tokio::test]
async fn p13_a_call_whose_limit_ends_in_the_grace_is_unavailable_and_not_taken() {
    let server = Server::start();
    let locker = with_grace(DAY).connect(bare(server.url())).await.unwrap();
    let calls = each_kind(&locker).map(async |lock| {
        let start = Instant::now();
        assert_in_grace(lock.try_lock_for(MOMENT).await);
        assert!(start.elapsed() >= MOMENT);
        // The same applies when waiting behind another call in this process.
        let mut first = Box::pin(lock.lock());
        poll_pending(&mut first);
        assert_in_grace(lock.try_lock().await);
        assert_in_grace(lock.try_lock_for(MOMENT).await);
    });
    join_all(calls).await;
}

#[tokio::test]
async fn p13_a_server_that_goes_down_in_its_grace_is_an_outage() {
    let mut server = Server::start();
    let builder = with_grace(DAY).outage_limit(MOMENT);
    let lock = builder
        .connect(bare(server.url()))
        .await
        .unwrap()
        .mutex("k");
    let mut calls = [Box::pin(lock.lock()), Box::pin(lock.lock())];
    calls.iter_mut().for_each(poll_pending);
    server.kill();
    for outcome in within(DEADLINE, "both acquires give up", join_all(calls)).await {
        let is_unavailable = matches!(outcome, Err(Error::Unavailable { .. }));
        assert!(
            is_unavailable,
            "expected Error::Unavailable, got {outcome:?}"
        );
    }
}
