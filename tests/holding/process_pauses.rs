//! Pauses and backlogs in this process must not be mistaken for Redis outages.

use std::mem::DropGuard;
use std::process::Child;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Lock, Locker};
use testkit::*;
use tokio::time::{Instant, sleep};

use crate::common::child::child_process;
use crate::common::short_waits::retry_case_if_unavailable;
use crate::common::waiters::*;

const OUTAGE_LIMIT: Duration = Duration::from_secs(1);
/// Longer than both [`OUTAGE_LIMIT`] and the default `command_timeout`.
const PAUSE: Duration = Duration::from_secs(2);
/// The one-way delay of a slow link.
const DELAY: Mode = Mode::Delay(Duration::from_millis(100));

const CHILD_URL: &str = "REDLEASE_TEST_STOPPED_WAITER_URL";
const CHILD_KEY: &str = "stopped";

#[tokio::test]
async fn p13_a_call_that_is_polled_again_after_the_outage_limit_gets_its_lock() {
    let server = Server::start();
    let locker = connect(&server).await;
    let locks = [
        locker.mutex(unique_key()),
        locker.reader(unique_key()),
        locker.all([unique_key(), unique_key()]),
    ];
    // The lease that Redis grants has expired by the time the call sees the reply.
    let locks = locks.map(|lock| lock.ttl(PAUSE / 2).outage_limit(OUTAGE_LIMIT));
    let mut calls: Vec<_> = locks.iter().map(|lock| Box::pin(lock.lock())).collect();
    calls.iter_mut().for_each(poll_pending);
    sleep(PAUSE).await;
    for outcome in join_all(calls).await {
        drop(outcome.expect("a pause in the client must not fail a call to a healthy server"));
    }
}

/// Starts several calls, and blocks the runtime for longer than their time limits.
async fn block_during_calls(locker: Locker) {
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    // Enough acquires that they are batched.
    let locks: Vec<_> = (0..8).map(|_| locker.mutex(unique_key())).collect();
    let acquires = locks.iter().map(|lock| lock.try_lock_for(PAUSE / 4));
    let mut calls = Box::pin(async { tokio::join!(locks[0].holder(), join_all(acquires)) });
    poll_pending(&mut calls);
    std::thread::sleep(PAUSE);
    let (holder, acquires) = calls.await;
    holder.expect("a pause in the client must not fail a call to a healthy server");
    for outcome in acquires {
        assert!(
            outcome
                .expect("a pause in the client must not fail a call to a healthy server")
                .is_some()
        );
    }
    guard.unlock().await.unwrap();
}

#[tokio::test]
async fn p13_a_blocked_runtime_fails_no_call() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    proxy.set(Mode::Pass, Mode::Delay(Duration::from_millis(10)));
    block_during_calls(locker).await;
}

#[tokio::test]
async fn p13_a_blocked_runtime_fails_no_call_to_a_quorum() {
    let servers = Servers::start(3);
    block_during_calls(Locker::quorum(servers.urls()).await.unwrap()).await;
}

/// The child process for [`p13_a_waiter_keeps_waiting_after_its_process_was_paused`].
#[tokio::test]
#[ignore = "the main of a child process"]
async fn child() {
    let Ok(url) = std::env::var(CHILD_URL) else {
        return;
    };
    let locker = Locker::connect(url).await.unwrap();
    let lock = locker.mutex(CHILD_KEY).outage_limit(OUTAGE_LIMIT);
    // One call waits in Redis, and the other waits behind it in the local queue.
    let take = async || lock.lock().await.map(drop);
    tokio::try_join!(take(), take())
        .expect("a pause in the client must not fail a call to a healthy server");
}

#[tokio::test]
async fn p13_a_waiter_keeps_waiting_after_its_process_was_paused() {
    let server = Server::start();
    server.command::<()>(&["SET", CHILD_KEY, "foreign"]);
    let proxy = Proxy::in_front_of(server.port);
    proxy.set(DELAY, DELAY);
    let mut command = child_process(module_path!());
    let child = command.env(CHILD_URL, proxy.url()).spawn().unwrap();
    let mut child = DropGuard::new(child, |mut child: Child| {
        let _ = child.kill();
        let _ = child.wait();
    });
    until_queued(&server, CHILD_KEY, 1).await;
    // Pause the process while the reply to a heartbeat is in flight.
    let before = scripts(&server);
    eventually("the waiter sends a heartbeat", || scripts(&server) > before).await;
    freeze(&child);
    sleep(PAUSE).await;
    server.command::<()>(&["DEL", CHILD_KEY]);
    thaw(&child);
    eventually("the child process exits", || {
        child.try_wait().unwrap().is_some()
    })
    .await;
    assert!(child.wait().unwrap().success());
}

/// Pings the server from another thread. The returned closure stops the pings, and returns the
/// longest gap between two replies.
fn watch_for_stalls(server: &Server) -> impl FnOnce() -> Duration + use<> {
    let mut client = server.client();
    let (stop, stopped) = mpsc::channel::<()>();
    let mut last_reply = Instant::now();
    let watcher = std::thread::spawn(move || {
        let mut longest = Duration::ZERO;
        loop {
            let order = stopped.recv_timeout(Duration::from_millis(2));
            redis::cmd("PING").exec(&mut client).unwrap();
            let now = Instant::now();
            longest = longest.max(now - last_reply);
            last_reply = now;
            if order != Err(RecvTimeoutError::Timeout) {
                return longest;
            }
        }
    });
    move || {
        drop(stop);
        watcher.join().unwrap()
    }
}

/// Makes many tasks wait for a taken lock with the same deadline.
///
/// The last attempt gets 100 ms, of which the server gets at least about half. A loaded machine can
/// stall the server for longer than that, which is the only acceptable reason for an error.
async fn give_up_together(server: &Server, lock: Lock, callers: usize) {
    let longest_stall = watch_for_stalls(server);
    let end = Instant::now() + PAUSE;
    let tasks = (0..callers).map(|_| {
        let lock = lock.clone();
        tokio::spawn(async move { lock.try_lock_for(end - Instant::now()).await })
    });
    let mut errors = Vec::new();
    for task in tasks.collect::<Vec<_>>() {
        match done(task).await {
            Ok(guard) => assert!(guard.is_none()),
            Err(error) => errors.push(error),
        }
    }
    let stall = longest_stall();
    assert!(
        errors.is_empty() || stall >= Duration::from_millis(40),
        "no call should fail when the server stalls for only {stall:?}, but {} did, such as {:?}",
        errors.len(),
        errors[0]
    );
}

#[tokio::test]
#[ignore = "extended: scale test"]
async fn p13_callers_that_give_up_on_a_mutex_together_find_it_taken() {
    let server = Server::start();
    let key = unique_key();
    server.command::<()>(&["SET", &key, "foreign"]);
    give_up_together(&server, connect(&server).await.mutex(key), 10_000).await;
}

#[tokio::test]
#[ignore = "extended: scale test"]
async fn p13_readers_that_give_up_together_find_the_lock_taken() {
    let server = Server::start();
    let key = unique_key();
    let writer = connect(&server).await.writer(&key);
    let _guard = writer.lock().await.unwrap();
    give_up_together(&server, connect(&server).await.reader(key), 3_000).await;
}

#[tokio::test]
async fn p13_a_taken_lock_is_reported_as_taken_over_a_link_that_has_become_slow() {
    let server = Server::start();
    let key = unique_key();
    server.command::<()>(&["SET", &key, "foreign"]);
    retry_case_if_unavailable(async || {
        let proxy = Proxy::in_front_of(server.port);
        let locker = Locker::connect(proxy.url()).await.unwrap();
        proxy.set(DELAY, DELAY);
        assert!(locker.mutex(&key).try_lock_for(PAUSE).await?.is_none());
        Ok(())
    })
    .await;
}
