//! A cancelled acquire leaves nothing behind (P10).

use std::assert_matches;
use std::future::Future;
use std::pin::pin;
use std::time::{Duration, Instant};

use redlease::{Error, LockGuard, Locker};
use testkit::{
    DEADLINE, Proxy, Server, eventually, eventually_blocking, unique_key, until_released,
    until_released_blocking,
};
use tokio::time::timeout;

use crate::common::waiters::poll_times;

/// Long enough that no key expires during a test.
const TTL: Duration = Duration::from_secs(600);

/// With this timeout, a cleanup that only started once a command had timed out would be too late
/// for `eventually`.
const NO_TIMEOUT: Duration = Duration::from_secs(2 * DEADLINE.as_secs());

/// Polls a future whenever it is woken, up to `times` times. Then gives the requests that it has
/// sent some time to make progress, and drops it.
async fn poll_and_linger<F: Future>(
    future: F,
    times: usize,
    linger: Duration,
) -> Option<F::Output> {
    let mut future = pin!(future);
    let output = poll_times(future.as_mut(), times).await;
    if output.is_none() && !linger.is_zero() {
        tokio::time::sleep(linger).await;
    }
    output
}

/// Returns a locker with the scripts already loaded on the server, so that any acquire that the
/// server has run has set the key.
async fn warmed_up_locker(server: &Server, url: &str) -> Locker {
    locker_with_timeout(Duration::from_millis(500), server, url).await
}

/// Like [`warmed_up_locker`], but with a custom timeout.
async fn locker_with_timeout(command_timeout: Duration, server: &Server, url: &str) -> Locker {
    let builder = Locker::builder().command_timeout(command_timeout);
    let locker = builder.connect(url).await.unwrap();
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    guard.renew().await.unwrap();
    guard.unlock().await.unwrap();
    assert!(server.calls("evalsha") >= 3);
    locker
}

async fn assert_nothing_left(server: &Server, locker: Locker, key: &str, times: usize) {
    let waited = locker.close(DEADLINE).await;
    assert!(
        waited.is_ok(),
        "`close` should succeed after the acquire is dropped at poll {times}: {waited:?}"
    );
    until_released([server], [key]).await;
}

#[tokio::test]
async fn p10_an_acquire_dropped_at_any_await_point_leaves_no_key() {
    let server = Server::start();
    let variants = [(false, 0), (false, 10), (true, 0), (true, 10)];
    for (broken, linger) in variants {
        for times in 0.. {
            let locker = warmed_up_locker(&server, &server.url()).await;
            let key = unique_key();
            let lock = locker.mutex(&key).ttl(TTL);
            if broken {
                // Force the acquire to open a new connection.
                server.command::<i64>(&["CLIENT", "KILL", "TYPE", "normal"]);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            let linger = Duration::from_millis(linger);
            let outcome = poll_and_linger(lock.lock(), times, linger).await;
            let done = outcome.is_some();
            assert!(outcome.is_none_or(|outcome| outcome.is_ok()));
            assert_nothing_left(&server, locker, &key, times).await;
            if done {
                assert!(times > 1, "the acquire should need more than one poll");
                break;
            }
        }
    }
    // A request may have arrived after we last checked its key.
    let keys: Vec<String> = server.command(&["KEYS", "*"]);
    assert!(keys.iter().all(|key| key.ends_with(":fence")), "{keys:?}");
}

#[tokio::test]
async fn p10_a_waiter_dropped_at_any_await_point_leaves_no_key() {
    let server = Server::start();
    for times in 0.. {
        let locker = warmed_up_locker(&server, &server.url()).await;
        let key = unique_key();
        server.command::<()>(&["SET", &key, "theirs", "PX", "30"]);
        let lock = locker.mutex(&key).ttl(TTL);
        let outcome = poll_and_linger(lock.lock(), times, Duration::from_millis(40)).await;
        let done = outcome.is_some();
        assert!(outcome.is_none_or(|outcome| outcome.is_ok()));
        locker.close(DEADLINE).await.unwrap();
        // If the key were ours, it would stay for ten minutes.
        eventually(
            "the foreign key expires, and the dropped waiter leaves no key",
            || !server.exists(&key),
        )
        .await;
        if done {
            break;
        }
    }
}

#[tokio::test]
async fn p10_a_cancelled_local_waiter_does_not_block_the_next() {
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    let lock = locker.mutex(unique_key()).ttl(TTL);
    let guard = lock.lock().await.unwrap();
    let cancelled = {
        let lock = lock.clone();
        tokio::spawn(async move { lock.lock().await })
    };
    let patient = {
        let lock = lock.clone();
        tokio::spawn(async move { lock.lock().await })
    };
    tokio::task::yield_now().await;
    cancelled.abort();
    drop(guard);
    let granted = timeout(DEADLINE, patient).await.unwrap().unwrap();
    assert!(granted.is_ok());
}

#[tokio::test]
async fn p10_an_acquire_whose_reply_never_comes_leaves_no_key() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = warmed_up_locker(&server, &proxy.url()).await;
    let key = unique_key();
    let lock = locker.mutex(&key).ttl(TTL);
    let lock = lock.outage_limit(Duration::from_millis(300));
    let before = server.calls("evalsha");
    proxy.swallow_replies();
    let outcome = timeout(DEADLINE, lock.lock())
        .await
        .expect("`lock` should give up after the outage limit");
    assert_matches!(outcome, Err(Error::Unavailable { .. }));
    assert!(
        server.calls("evalsha") > before,
        "the acquire request should have reached the server"
    );
    // The cleanup must run even though no replies get through.
    until_released([&server], [&key]).await;
    proxy.pass();
}

#[tokio::test]
async fn p10_a_cancelled_request_that_arrives_late_leaves_no_key() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = warmed_up_locker(&server, &proxy.url()).await;
    let key = unique_key();
    let lock = locker.mutex(&key).ttl(TTL);
    proxy.hold();
    let cut_short = timeout(Duration::from_millis(20), lock.lock()).await;
    assert!(cut_short.is_err());
    assert!(!server.exists(&key));
    let before = server.calls("eval") + server.calls("evalsha");
    proxy.pass();
    eventually("the acquire and both releases reach the server", || {
        server.calls("eval") + server.calls("evalsha") >= before + 3
    })
    .await;
    locker.close(DEADLINE).await.unwrap();
    assert!(!server.exists(&key));
}

#[tokio::test]
async fn p10_try_lock_for_on_a_stalled_connection_leaves_no_key() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = warmed_up_locker(&server, &proxy.url()).await;
    let key = unique_key();
    let lock = locker.mutex(&key).ttl(TTL);
    proxy.hold();
    let limit = Duration::from_millis(200);
    let outcome = timeout(DEADLINE, lock.try_lock_for(limit)).await.unwrap();
    // The result must not be `None`, because the server never said that the lock is taken.
    assert_matches!(outcome, Err(Error::Unavailable { .. }));
    proxy.pass();
    locker.close(DEADLINE).await.unwrap();
    until_released([&server], [&key]).await;
}

/// The request's connection dies silently, so nothing that is sent after the request arrives.
#[tokio::test]
async fn p10_a_cancelled_acquire_whose_connection_is_dead_leaves_no_key() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = locker_with_timeout(NO_TIMEOUT, &server, &proxy.url()).await;
    let key = unique_key();
    let lock = locker.mutex(&key).ttl(TTL);
    proxy.go_silent_after(&key);
    let waiting = tokio::spawn(async move { lock.lock().await.map(drop) });
    eventually("the server has run the acquire", || server.exists(&key)).await;
    waiting.abort();
    until_released([&server], [&key]).await;
}

#[tokio::test]
async fn p10_an_acquire_that_times_out_on_a_dead_connection_leaves_no_key() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = locker_with_timeout(NO_TIMEOUT, &server, &proxy.url()).await;
    let key = unique_key();
    let lock = locker.mutex(&key).ttl(TTL);
    proxy.go_silent_after(&key);
    let outcome = lock.try_lock_for(Duration::from_millis(200)).await;
    assert_matches!(outcome, Err(Error::Unavailable { .. }));
    until_released([&server], [&key]).await;
}

#[test]
fn p10_an_acquire_dropped_by_runtime_shutdown_leaves_no_key() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let locker = runtime.block_on(warmed_up_locker(&server, &proxy.url()));
    let key = unique_key();
    let lock = locker.mutex(&key).ttl(TTL);
    proxy.swallow_replies();
    let before = server.calls("evalsha");
    runtime.spawn(async move { lock.lock().await.map(LockGuard::unlock) });
    eventually_blocking("the server has run the acquire", || {
        server.calls("evalsha") > before
    });
    drop(runtime);
    proxy.pass();
    until_released_blocking([&server], [&key]);
}

/// The cleanup that was meant to follow the request is lost with its runtime, and the request may
/// have run after the release that was sent immediately.
#[test]
fn p10_a_cleanup_dropped_by_runtime_shutdown_is_sent_again() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let locker = runtime.block_on(warmed_up_locker(&server, &proxy.url()));
    let key = unique_key();
    let lock = locker.mutex(&key).ttl(TTL);
    proxy.go_silent_after(&key);
    let waiting = runtime.spawn(async move { lock.lock().await.map(drop) });
    let mut value = None;
    eventually_blocking("the server has run the acquire", || {
        value = server.get(&key);
        value.is_some()
    });
    waiting.abort();
    until_released_blocking([&server], [&key]);
    // Simulate the request running only now.
    server.command::<()>(&["SET", &key, &value.unwrap()]);
    drop(runtime);
    until_released_blocking([&server], [&key]);
}

#[test]
fn p10_a_cancelled_acquire_does_not_delay_the_end_of_a_current_thread_runtime() {
    let server = Server::start();
    let key = unique_key();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let began = Instant::now();
    runtime.block_on(async {
        let builder = Locker::builder().flush_timeout(4 * DEADLINE);
        let locker = builder.connect(server.url()).await.unwrap();
        let lock = locker.mutex(&key).ttl(TTL);
        assert!(
            poll_and_linger(lock.lock(), 1, Duration::ZERO)
                .await
                .is_none()
        );
    });
    assert!(
        began.elapsed() < DEADLINE,
        "dropping the locker must not block on the cancelled acquire's cleanup"
    );
    drop(runtime);
    until_released_blocking([&server], [&key]);
}
