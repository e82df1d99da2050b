//! Explicit calls to `renew`, `extend` and `downgrade` while the store is unavailable.

use std::assert_matches;
use std::time::Duration;

use redlease::{Error, InMemory, LostReason, blocking};
use testkit::*;
use tokio::time::{Instant, sleep};

use crate::common::waiters::*;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const OUTAGE: Duration = Duration::from_millis(300);

/// Runs `call` at the start of a short outage.
async fn during_outage<T>(store: &InMemory, call: impl Future<Output = T>) -> T {
    store.set_available(false);
    let end = async {
        sleep(OUTAGE).await;
        store.set_available(true);
    };
    tokio::join!(call, end).0
}

#[tokio::test(start_paused = true)]
async fn p13_renew_extend_and_downgrade_outlast_a_short_outage() {
    let store = InMemory::new();
    let locker = store.locker();
    for lock in each_kind(&locker) {
        let guard = lock.auto_renew(false).lock().await.unwrap();
        sleep(SECOND).await;
        let before = guard.remaining();
        during_outage(&store, guard.renew()).await.unwrap();
        assert!(guard.remaining() > before);
        during_outage(&store, guard.extend(HOUR)).await.unwrap();
        assert!(guard.remaining() > HOUR / 2);
    }
    let guard = locker.writer("downgraded").lock().await.unwrap();
    during_outage(&store, guard.downgrade()).await.unwrap();
    let reader = store.locker().reader("downgraded");
    assert!(reader.try_lock().await.unwrap().is_some());

    let campaign = locker.mutex("leader").campaign();
    let term = campaign.elected().await.unwrap();
    during_outage(&store, term.renew()).await.unwrap();
}

#[test]
fn p13_a_blocking_extension_outlasts_a_server_that_refuses_writes() {
    let server = Server::start();
    let builder = blocking::Locker::builder().ttl(DAY).outage_limit(DEADLINE);
    let locker = builder.connect(server.url()).unwrap();
    let guard = locker.reader("k").lock().unwrap();
    server.command::<()>(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    let before = scripts(&server);
    std::thread::scope(|scope| {
        let call = scope.spawn(|| guard.extend(2 * DAY));
        let has_failed = || call.is_finished() || scripts(&server) > before + 3;
        eventually_blocking(
            "the server has refused several attempts to extend the lease",
            has_failed,
        );
        server.command::<()>(&["CONFIG", "SET", "min-replicas-to-write", "0"]);
        call.join().unwrap().unwrap();
    });
    assert!(guard.remaining() > DAY);
}

/// A program that winds down its work after `Unavailable` still needs the lock while it does so.
#[tokio::test(start_paused = true)]
async fn a_long_outage_fails_renew_within_the_outage_limit_or_half_of_the_lease() {
    let default_limit = 10 * SECOND;
    for (ttl, outage_limit, expected) in [
        (10 * SECOND, default_limit, 5 * SECOND),
        (DAY, default_limit, default_limit),
        (DAY, SECOND, SECOND),
        (DAY, Duration::ZERO, Duration::ZERO),
    ] {
        let store = InMemory::new();
        let locker = store.locker();
        for lock in [locker.mutex("one"), locker.all(["a", "b"])] {
            store.set_available(true);
            let lock = lock.ttl(ttl).outage_limit(outage_limit);
            let guard = lock.lock().await.unwrap();
            store.set_available(false);
            let began = Instant::now();
            let failed = guard.renew().await;
            let took = began.elapsed();
            assert_matches!(failed, Err(Error::Unavailable { .. }));
            assert!(took.abs_diff(expected) < SECOND / 10, "{ttl:?}: {took:?}");
            assert!(guard.remaining() > ttl * 4 / 10);
        }
    }
}

/// The second attempt starts just before half of the lease has elapsed.
#[tokio::test(start_paused = true)]
async fn a_hanging_renew_does_not_use_up_the_second_half_of_the_lease() {
    let store = InMemory::new();
    let ttl = Duration::from_millis(2_200);
    let guard = store.locker().mutex("k").ttl(ttl).lock().await.unwrap();
    store.hang_next(1000);
    let failed = guard.renew().await;
    assert_matches!(failed, Err(Error::Unavailable { .. }));
    assert!(guard.remaining() > ttl * 4 / 10, "{:?}", guard.remaining());
}

#[tokio::test(start_paused = true)]
async fn closing_the_locker_ends_a_pending_renew_immediately() {
    let fail: fn(&InMemory, usize) = InMemory::fail_next;
    for trouble in [fail, InMemory::hang_next] {
        let store = InMemory::new();
        let locker = store.locker();
        let guard = locker.mutex("k").ttl(DAY).lock().await.unwrap();
        sleep(SECOND).await;
        trouble(&store, 1000);
        let began = Instant::now();
        let renewal = async { (guard.renew().await, began.elapsed()) };
        let close = async {
            sleep(OUTAGE).await;
            locker.close(SECOND).await
        };
        let ((outcome, took), _) = tokio::join!(renewal, close);
        assert_matches!(outcome, Err(Error::Lost(_)));
        assert_eq!(guard.lost_reason(), Some(LostReason::Closed));
        assert!(took < OUTAGE + SECOND / 100, "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn renew_reports_a_loss_if_the_key_is_gone_after_an_outage() {
    let store = InMemory::new();
    let guard = store.locker().reader("k").ttl(DAY).lock().await.unwrap();
    let began = Instant::now();
    let renewal = async {
        store.remove("k");
        guard.renew().await
    };
    let outcome = during_outage(&store, renewal).await;
    assert_matches!(outcome, Err(Error::Lost(_)));
    assert!(began.elapsed() < 2 * OUTAGE, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn p6_a_term_that_has_ended_stops_renewing() {
    let store = InMemory::new();
    let campaign = store.locker().mutex("leader").ttl(DAY).campaign();
    let term = campaign.elected().await.unwrap();
    store.set_available(false);
    let began = Instant::now();
    let resign = async {
        sleep(OUTAGE).await;
        drop(campaign);
    };
    let (outcome, ()) = tokio::join!(term.renew(), resign);
    assert_matches!(outcome, Err(Error::Lost(_)));
    assert!(began.elapsed() < 2 * OUTAGE, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn renewing_a_long_term_fails_after_the_lockers_outage_limit() {
    let store = InMemory::new();
    let campaign = store.locker().mutex("leader").ttl(DAY).campaign();
    let term = campaign.elected().await.unwrap();
    store.set_available(false);
    let began = Instant::now();
    let failed = term.renew().await;
    assert_matches!(failed, Err(Error::Unavailable { .. }));
    assert!(began.elapsed() < 11 * SECOND, "{:?}", began.elapsed());
}
