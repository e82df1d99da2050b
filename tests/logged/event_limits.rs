//! Events that many calls or locks would cause at the same time are reported once.

use std::time::Duration;

use redlease::{InMemory, Locker};
use testkit::*;

use crate::common::said;
use crate::common::waiters::*;

/// Waits for lines with these words, and returns them.
async fn lines(words: &[&str]) -> Vec<String> {
    let mut lines = Vec::new();
    eventually(&format!("{words:?}"), || {
        lines = said::lines(words);
        !lines.is_empty()
    })
    .await;
    lines
}

async fn locker(url: &str, owner: &str) -> Locker {
    said::listen();
    let builder = Locker::builder().owner(owner).flush_timeout(Duration::ZERO);
    builder.connect(url).await.unwrap()
}

#[tokio::test]
async fn one_of_the_calls_that_wait_for_a_key_asks_who_has_it() {
    let server = Server::start();
    let one = locker(&server.url(), "holding").await;
    let two = locker(&server.url(), "waiting").await;
    let reader = one.reader(unique_key());
    let guard = reader.lock().await.unwrap();
    let writers: Vec<_> = (0..20)
        .map(|_| wait_for(&two.writer(guard.key())))
        .collect();
    let words = ["waiting for the lock", &format!("lock={} ", guard.key())];
    let first = lines(&words).await;
    assert!(first[0].contains("holder=holding"), "{first:?}");
    let before = scripts(&server);
    let has_asked_again = || scripts(&server) > before + 1;
    eventually("a further heartbeat finds it taken", has_asked_again).await;
    guard.unlock().await.unwrap();
    for writer in writers {
        done(writer).await.unlock().await.unwrap();
    }
    assert_eq!(said::lines(&words).len(), 1);
    // The next one that waits asks anew.
    let guard = reader.lock().await.unwrap();
    let writer = wait_for(&two.writer(guard.key()));
    eventually("a line", || said::lines(&words).len() == 2).await;
    guard.unlock().await.unwrap();
    done(writer).await.unlock().await.unwrap();
}

#[tokio::test]
async fn the_locks_that_an_outage_costs_are_a_line_and_a_number() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = locker(&proxy.url(), "outage").await;
    let mut guards = Vec::new();
    for _ in 0..30 {
        let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(2));
        guards.push(lock.lock().await.unwrap());
    }
    proxy.refuse();
    for guard in &guards {
        within(DEADLINE, "the loss", guard.lost().cancelled()).await;
    }
    drop(guards);
    let rest = lines(&[
        "more leases were lost",
        "it was not renewed in time",
        "count=29 ",
    ])
    .await;
    let lost = said::lines(&["WARN", "the lease was lost", "owner=outage "]);
    assert_eq!((lost.len(), rest.len()), (1, 1), "{lost:?} {rest:?}");
}

#[tokio::test]
async fn a_release_that_is_not_confirmed_is_one_line() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = locker(&proxy.url(), "unconfirmed").await;
    let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(1));
    // The answer to the last request that may have taken the lock was lost.
    proxy.swallow_replies();
    let outcome = lock.try_lock_for(Duration::from_millis(300)).await;
    assert!(outcome.is_err(), "{outcome:?}");
    proxy.refuse();
    let words = [
        "a release was not confirmed",
        &format!("lock={} ", lock.key()),
    ];
    lines(&words).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(said::lines(&words).len(), 1);
    drop(locker);
    let more = said::lines(&["more releases were not confirmed", lock.key()]);
    assert!(more.is_empty(), "{more:?}");
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_a_key_without_a_ttl_is_told_after_half_a_minute() {
    said::listen();
    let store = InMemory::new();
    let lock = store.locker().mutex(unique_key());
    store.steal(lock.key());
    let limit = Duration::from_secs(90);
    assert!(lock.try_lock_for(limit).await.unwrap().is_none());
    let words = ["no ttl", &format!("lock={} ", lock.key())];
    let told = said::lines(&words);
    assert_eq!(told.len(), 1, "{told:?}");
    assert!(
        told[0].contains("holder=\"som\"… of 13 bytes waited=3"),
        "{told:?}"
    );
}

#[tokio::test]
async fn what_another_program_left_without_a_ttl_is_told_after_half_a_minute() {
    let server = Server::start();
    let lock = locker(&server.url(), "endless").await.mutex(unique_key());
    server.command::<()>(&["SET", lock.key(), "taken"]);
    let outcome = lock.try_lock_for(Duration::from_secs(32)).await;
    assert!(!matches!(outcome, Ok(Some(_))));
    let told = lines(&["no ttl", &format!("lock={} ", lock.key())]).await;
    assert_eq!(told.len(), 1, "{told:?}");
    assert!(told[0].contains("holder=\"taken\" waited=3"), "{told:?}");
}

/// A call whose wait is reported takes another way than one without a subscriber.
#[tokio::test(start_paused = true)]
async fn p11_a_reported_call_that_is_first_polled_without_budget_keeps_its_place() {
    said::listen();
    assert_first_without_budget_is_first(&Locker::in_memory().mutex("no budget")).await;
}

#[tokio::test]
async fn missing_replicas_are_reported_once_for_all_callers_and_not_as_silence() {
    said::listen();
    let server = Server::start();
    let builder = Locker::builder().wait_for_replicas(2);
    let locker = builder.connect(server.url()).await.unwrap();
    let lock = |_| locker.mutex(unique_key()).outage_limit(DEADLINE);
    let _waiters: Vec<_> = (0..20).map(lock).map(|lock| wait_for(&lock)).collect();
    let at = format!("server=127.0.0.1:{} ", server.port);
    let words = ["WARN", "too few replicas", "only 0 of 2 replicas", &at];
    lines(&words).await;
    let waits = server.calls("wait");
    eventually("all try again", || server.calls("wait") > waits + 2).await;
    assert_eq!(said::lines(&["WARN", &at]).len(), 1);
}
