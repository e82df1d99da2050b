//! Another future blocks the runtime right after a job, so that the key expires before its release
//! is sent.

use std::assert_matches;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use redlease::{Error, Locker};
use testkit::*;
use tokio::sync::oneshot;

use crate::common::waiters::*;

const SHORT_TTL: Duration = Duration::from_secs(2);
const HOLD: Duration = Duration::from_secs(36_000);

/// Starts `call`, and then blocks the runtime until `is_expired`.
async fn blocked_until<T>(call: impl Future<Output = T>, is_expired: impl FnMut() -> bool) -> T {
    let mut call = pin!(call);
    let first_poll = poll_fn(|context| Poll::Ready(call.as_mut().poll(context))).await;
    assert!(first_poll.is_pending(), "the call should need a reply");
    eventually_blocking("the key expires", is_expired);
    call.await
}

#[tokio::test]
async fn unlock_reports_no_loss_for_any_kind_of_lock() {
    let server = Server::start();
    let mut guards = Vec::new();
    for lock in each_kind(&connect(&server).await) {
        guards.push(lock.ttl(SHORT_TTL).lock().await.unwrap());
    }
    let keys: Vec<_> = guards.iter().map(|guard| guard.key().to_owned()).collect();
    let unlocks = futures_util::future::join_all(guards.into_iter().map(|guard| guard.unlock()));
    let outcomes = blocked_until(unlocks, || !keys.iter().any(|key| server.exists(key))).await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
}

#[tokio::test]
async fn unlock_reports_no_loss_on_a_quorum() {
    let servers = Servers::start(3);
    let locker = Locker::quorum(servers.urls()).await.unwrap();
    let guard = locker.mutex("key").ttl(SHORT_TTL).lock().await.unwrap();
    let outcome = blocked_until(guard.unlock(), || servers.with_key("key") == 0).await;
    assert_matches!(outcome, Ok(()));
}

/// A lock that was waited for starts with a lease of only 3 s.
#[tokio::test]
async fn run_returns_the_output_of_a_job_that_waited_for_its_lock() {
    let server = Server::start();
    let (rival, locker) = (connect(&server).await, connect(&server).await);
    let held = rival.mutex("key").lock().await.unwrap();
    let lock = locker.mutex("key");
    let (done, is_done) = oneshot::channel();
    let job = lock.run(async |_| done.send(()).map(|()| "output"));
    let (outcome, ()) = tokio::join!(biased; job, async {
        until_queued(&server, "key", 1).await;
        drop(held);
        is_done.await.unwrap();
        eventually_blocking("the key expires", || !server.exists("key"));
    });
    assert_matches!(outcome, Ok(Ok("output")));
}

#[tokio::test]
async fn a_loss_during_the_job_is_still_reported() {
    let server = Server::start();
    // Without pushes, the guard does not notice the loss.
    let url = format!("{}&protocol=resp2", server.url());
    let locker = Locker::connect(url).await.unwrap();
    let guard = locker.mutex("key").ttl(TTL).lock().await.unwrap();
    server.command::<()>(&["SET", "key", "rival", "PX", "2000"]);
    let outcome = blocked_until(guard.unlock(), || !server.exists("key")).await;
    assert_matches!(outcome, Err(Error::Lost(_)));
}

/// Returns whether the key now lasts for [`HOLD`] rather than for a lease.
fn has_hold(server: &Server, key: &str) -> bool {
    server.command::<i64>(&["TTL", key]) > 600
}

#[tokio::test]
async fn unlock_after_stores_the_hold_for_any_kind_of_lock() {
    let server = Server::start();
    for lock in each_kind(&connect(&server).await) {
        let guard = lock.ttl(SHORT_TTL).lock().await.unwrap();
        let keys: Vec<_> = guard.keys().map(str::to_owned).collect();
        let (outcome, ()) = tokio::join!(biased; guard.unlock_after(HOLD), async {
            let is_stored = || keys.iter().all(|key| has_hold(&server, key));
            eventually_blocking("the hold is stored", is_stored);
        });
        assert_matches!(outcome, Ok(()));
    }
}

#[tokio::test]
async fn run_stores_the_minimum_hold_and_returns_the_output_on_a_quorum() {
    let servers = Servers::start(3);
    let locker = Locker::quorum(servers.urls()).await.unwrap();
    let lock = locker.mutex("key").ttl(SHORT_TTL).hold_at_least(HOLD);
    let (done, is_done) = oneshot::channel();
    let job = lock.run(async |_| done.send(()).map(|()| "output"));
    let (outcome, ()) = tokio::join!(biased; job, async {
        is_done.await.unwrap();
        let with_hold = || servers.0.iter().filter(|it| has_hold(it, "key")).count();
        eventually_blocking("a majority has stored the hold", || with_hold() >= 2);
    });
    assert_matches!(outcome, Ok(Ok("output")));
}

#[tokio::test]
async fn p12_a_cancelled_unlock_stores_the_hold_before_the_last_handle_is_gone() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let builder = Locker::builder().flush_timeout(DEADLINE);
    let locker = builder.connect(link.url()).await.unwrap();
    let lock = locker.mutex("key").hold_at_least(HOLD);
    let guard = lock.lock().await.unwrap();
    drop((lock, locker));
    link.set(Mode::Delay(Duration::from_millis(200)), Mode::Pass);
    let _ = guard.unlock().now_or_never();
    assert!(has_hold(&server, "key"));
}

#[tokio::test]
async fn a_loss_is_still_reported_with_a_minimum_hold() {
    let server = Server::start();
    // Without pushes, the guard does not notice the loss.
    let url = format!("{}&protocol=resp2", server.url());
    let locker = Locker::connect(url).await.unwrap();
    let guard = locker.mutex("key").ttl(TTL).lock().await.unwrap();
    server.command::<()>(&["SET", "key", "rival"]);
    assert_matches!(guard.unlock_after(HOLD).await, Err(Error::Lost(_)));
}
