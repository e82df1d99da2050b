//! An event that many calls or locks would trigger at the same time is only logged once.

use std::time::Duration;

use redlease::{InMemory, Locker};
use testkit::*;

use crate::common::logs;
use crate::common::waiters::*;

async fn logging_locker_without_flush(url: &str, owner: &str) -> Locker {
    logs::capture();
    let builder = Locker::builder().owner(owner).flush_timeout(Duration::ZERO);
    builder.connect(url).await.unwrap()
}

#[tokio::test]
async fn concurrent_waiters_for_a_key_log_its_holder_once() {
    let server = Server::start();
    let one = logging_locker_without_flush(&server.url(), "holding").await;
    let two = logging_locker_without_flush(&server.url(), "waiting").await;
    let reader = one.reader(unique_key());
    let guard = reader.lock().await.unwrap();
    let writers: Vec<_> = (0..20)
        .map(|_| wait_for(&two.writer(guard.key())))
        .collect();
    let words = ["waiting for the lock", &format!("lock={} ", guard.key())];
    let first = logs::until_lines(&words).await;
    assert!(first[0].contains("holder=holding"), "{first:?}");
    let before = scripts(&server);
    let has_asked_again = || scripts(&server) > before + 1;
    eventually("the waiters have sent two more requests", has_asked_again).await;
    guard.unlock().await.unwrap();
    for writer in writers {
        done(writer).await.unlock().await.unwrap();
    }
    assert_eq!(logs::lines(&words).len(), 1);
    // A later waiter looks up the holder and logs it again.
    let guard = reader.lock().await.unwrap();
    let writer = wait_for(&two.writer(guard.key()));
    eventually("the later waiter logs the holder again", || {
        logs::lines(&words).len() == 2
    })
    .await;
    guard.unlock().await.unwrap();
    done(writer).await.unlock().await.unwrap();
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn leases_lost_in_an_outage_are_logged_as_one_warning_and_a_count() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = logging_locker_without_flush(&proxy.url(), "outage").await;
    let mut guards = Vec::new();
    for _ in 0..30 {
        let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(2));
        guards.push(lock.lock().await.unwrap());
    }
    proxy.refuse();
    for guard in &guards {
        within(
            DEADLINE,
            "every guard's lost token fires during the outage",
            guard.lost().cancelled(),
        )
        .await;
    }
    drop(guards);
    let rest = logs::until_lines(&[
        "more leases were lost",
        "it was not renewed in time",
        "count=29 ",
    ])
    .await;
    let lost = logs::lines(&["WARN", "the lease was lost", "owner=outage "]);
    assert_eq!((lost.len(), rest.len()), (1, 1), "{lost:?} {rest:?}");
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn an_unconfirmed_release_is_logged_once() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = logging_locker_without_flush(&proxy.url(), "unconfirmed").await;
    let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(1));
    // Drop the replies, so that the last request may have acquired the lock without our knowing.
    proxy.swallow_replies();
    let outcome = lock.try_lock_for(Duration::from_millis(300)).await;
    assert!(outcome.is_err(), "{outcome:?}");
    proxy.refuse();
    let words = [
        "a release was not confirmed",
        &format!("lock={} ", lock.key()),
    ];
    logs::until_lines(&words).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(logs::lines(&words).len(), 1);
    drop(locker);
    let more = logs::lines(&["more releases were not confirmed", lock.key()]);
    assert!(more.is_empty(), "{more:?}");
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_key_without_a_ttl_is_logged_after_30_seconds_in_memory() {
    logs::capture();
    let store = InMemory::new();
    let lock = store.locker().mutex(unique_key());
    store.steal(lock.key());
    let limit = Duration::from_secs(90);
    assert!(lock.try_lock_for(limit).await.unwrap().is_none());
    let words = ["no ttl", &format!("lock={} ", lock.key())];
    let logged = logs::lines(&words);
    assert_eq!(logged.len(), 1, "{logged:?}");
    assert!(
        logged[0].contains("holder=\"som\"… of 13 bytes waited=3"),
        "{logged:?}"
    );
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn waiting_for_a_key_without_a_ttl_is_logged_after_30_seconds_on_a_server() {
    let server = Server::start();
    let lock = logging_locker_without_flush(&server.url(), "endless")
        .await
        .mutex(unique_key());
    server.command::<()>(&["SET", lock.key(), "taken"]);
    let outcome = lock.try_lock_for(Duration::from_secs(32)).await;
    assert!(!matches!(outcome, Ok(Some(_))));
    let logged = logs::until_lines(&["no ttl", &format!("lock={} ", lock.key())]).await;
    assert_eq!(logged.len(), 1, "{logged:?}");
    assert!(
        logged[0].contains("holder=\"taken\" waited=3"),
        "{logged:?}"
    );
}

/// A call whose wait is logged takes a different code path than a call without a subscriber.
#[tokio::test(start_paused = true)]
async fn p11_a_logged_call_that_is_first_polled_without_budget_keeps_its_place() {
    logs::capture();
    assert_call_without_budget_keeps_its_place(&Locker::in_memory().mutex("no budget")).await;
}

#[tokio::test]
async fn missing_replicas_cause_a_single_warning_for_all_callers() {
    logs::capture();
    let server = Server::start();
    let builder = Locker::builder().wait_for_replicas(2);
    let locker = builder.connect(server.url()).await.unwrap();
    let lock = |_| locker.mutex(unique_key()).outage_limit(DEADLINE);
    let _waiters: Vec<_> = (0..20).map(lock).map(|lock| wait_for(&lock)).collect();
    let at = format!("server=127.0.0.1:{} ", server.port);
    let words = ["WARN", "too few replicas", "only 0 of 2 replicas", &at];
    logs::until_lines(&words).await;
    let waits = server.calls("wait");
    eventually("the waiters have retried WAIT several times", || {
        server.calls("wait") > waits + 2
    })
    .await;
    assert_eq!(logs::lines(&["WARN", &at]).len(), 1);
}
