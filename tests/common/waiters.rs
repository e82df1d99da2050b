//! Helpers shared by the tests that wait for locks.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use redlease::{Error, Lock, LockGuard, Locker, LostReason};
use testkit::{DEADLINE, Server, eventually, report_retry, unique_key, until_all_released};
use tokio::task::{JoinHandle, coop, yield_now};
use tokio::time::timeout;

/// A TTL that is well clear of every fallback. Renewals are sent every 10 s, heartbeats are sent
/// every second, and a dead waiter expires after 3 s.
pub const TTL: Duration = Duration::from_secs(30);

pub async fn connect(server: &Server) -> Locker {
    Locker::connect(server.url()).await.unwrap()
}

/// Returns three lockers, which behave like three processes.
pub async fn three_lockers(server: &Server) -> [Locker; 3] {
    [
        connect(server).await,
        connect(server).await,
        connect(server).await,
    ]
}

/// Returns one lock of each kind, all on different keys.
pub fn each_kind(locker: &Locker) -> [Lock; 5] {
    [
        locker.mutex("mutex"),
        locker.reader("reader"),
        locker.writer("writer"),
        locker.permits("permits", 2, 3),
        locker.all(["first", "second"]),
    ]
}

/// Returns a mutex, a writer and a multi-key lock, all on new keys. Only one task per process
/// contends for each of these at a time, and their releases are pipelined.
pub fn exclusive_locks(locker: &Locker) -> [Lock; 3] {
    [
        locker.mutex(unique_key()),
        locker.writer(unique_key()),
        locker.all([unique_key(), unique_key()]),
    ]
}

/// Spawns a task that waits for the lock.
pub fn wait_for(lock: &Lock) -> JoinHandle<LockGuard> {
    let lock = lock.clone();
    tokio::spawn(async move { lock.lock().await.unwrap() })
}

/// Like [`wait_for`], but only returns once the waiter is at position `place` in the queue in
/// Redis.
pub async fn queue(server: &Server, lock: &Lock, place: u64) -> JoinHandle<LockGuard> {
    let waiter = wait_for(lock);
    until_queued(server, lock.key(), place).await;
    waiter
}

/// Returns the output of a task, or panics if it does not finish.
pub async fn done<T>(task: impl Future<Output = Result<T, tokio::task::JoinError>>) -> T {
    within(DEADLINE, "the spawned task finishes", task)
        .await
        .unwrap()
}

/// Returns the output of a future, or panics if it takes longer than `limit`.
pub async fn within<T>(limit: Duration, what: &str, future: impl Future<Output = T>) -> T {
    match timeout(limit, future).await {
        Ok(output) => output,
        Err(_) => panic!("timed out after {limit:?} waiting until: {what}"),
    }
}

/// Returns the number of waiters for `key` in the queue in Redis.
pub fn queued(server: &Server, key: &str) -> u64 {
    server.command(&["ZCARD", &format!("{{{key}}}:lock-queue")])
}

pub async fn until_queued(server: &Server, key: &str, count: u64) {
    let what = format!("the queue for {key} in Redis has {count} waiters");
    eventually(&what, || queued(server, key) == count).await;
}

/// Like [`until_queued`], but for any store.
pub async fn until_one_waits(lock: &Lock) {
    let queued = async {
        while lock.holders().await.unwrap().waiting == 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    within(DEADLINE, "the waiter is in the queue", queued).await;
}

/// Asserts that the waiter that `wait_and_give_up` creates leaves the queue before its entry would
/// expire. A busy machine can delay that, so one of three rounds is enough.
pub async fn assert_leaves_queue(lock: &Lock, wait_and_give_up: impl AsyncFn()) {
    for _ in 0..3 {
        within(DEADLINE, "the queue is empty", until_none_waits(lock)).await;
        wait_and_give_up().await;
        let gave_up = Instant::now();
        let empty_since = within(DEADLINE, "the queue is empty", until_none_waits(lock)).await;
        if empty_since < gave_up + Duration::from_secs(2) {
            return;
        }
        report_retry("a waiter was slow to leave the queue");
    }
    panic!("a waiter that gives up should leave the queue");
}

/// Waits until the queue stays empty, and returns when it was first seen to be empty.
pub async fn until_none_waits(lock: &Lock) -> Instant {
    // A quorum also reports no waiters whenever the server with the queue is the last to reply.
    let mut empty_in_a_row = Vec::new();
    while empty_in_a_row.len() < 20 {
        match lock.holders().await.unwrap().waiting {
            0 => empty_in_a_row.push(Instant::now()),
            _ => {
                empty_in_a_row.clear();
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        }
    }
    empty_in_a_row[0]
}

/// Waits until every lease ends more than `span` after this call. If `span` is at least the TTL,
/// only a renewal that was sent after the call can achieve that.
pub async fn until_renewed<'a>(guards: impl IntoIterator<Item = &'a LockGuard>, span: Duration) {
    let began = Instant::now();
    for guard in guards {
        eventually("the lease is renewed", || {
            assert!(!guard.is_lost(), "{:?}", guard.lost_reason());
            began.elapsed() + guard.remaining() > span
        })
        .await;
    }
}

/// Waits until the guard's `lost()` token fires.
pub async fn until_lost(guard: &LockGuard) {
    within(DEADLINE, "the lost token fires", guard.lost().cancelled()).await;
}

/// Unlocks a guard, and accepts that it has expired. A grant from the queue lasts at most 3 s,
/// whatever the TTL, and a runtime with many tasks on a busy machine can take longer than that.
pub async fn unlock_or_expire(guard: LockGuard) {
    match guard.unlock().await {
        Err(Error::Lost(lost)) => assert_eq!(lost.reason(), LostReason::Expired),
        released => released.unwrap(),
    }
}

/// Returns the number of scripts that the server has run.
pub fn scripts(server: &Server) -> u64 {
    server.calls("evalsha") + server.calls("eval")
}

/// Returns the number of scripts that were sent with tracking enabled. These are the waiters'
/// heartbeats and the watchdog's renewals and checks.
pub fn tracked(server: &Server) -> u64 {
    // Before Redis 7, the statistics do not name the subcommand.
    server.calls("client|caching") + server.calls("client")
}

/// Polls a future once, and panics if it is ready.
pub fn poll_pending<F: Future>(future: &mut Pin<Box<F>>) {
    let mut context = Context::from_waker(Waker::noop());
    assert!(
        future.as_mut().poll(&mut context).is_pending(),
        "the future should still be pending"
    );
}

/// Polls a future at most `times` times, once per wakeup, and then drops it.
pub async fn poll_times<F: Future>(future: F, times: usize) -> Option<F::Output> {
    let mut future = pin!(future);
    let mut polled = 0;
    poll_fn(|context| {
        if polled == times {
            return Poll::Ready(None);
        }
        polled += 1;
        match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if polled == times => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

/// Polls one call for the first time after the task has exhausted its tokio coop budget, and then
/// polls a second call. Panics unless the first call gets the lock first.
pub async fn assert_call_without_budget_keeps_its_place(lock: &Lock) {
    let holder = lock.lock().await.unwrap();
    while coop::has_budget_remaining() {
        coop::consume_budget().await;
    }
    let mut first = Box::pin(lock.lock());
    poll_pending(&mut first);
    yield_now().await;
    let mut second = Box::pin(lock.lock());
    poll_pending(&mut second);
    drop(holder);
    tokio::select! {
        guard = first => drop(guard.unwrap()),
        _ = second => panic!("the second call must not get the lock before the first: {lock:?}"),
    }
}

/// Waits until only fencing counters are left on the server, and returns how many there are.
/// Panics if another key expires instead of being deleted.
pub async fn until_only_fences_are_left(server: &Server) -> usize {
    until_all_released(server, |key| !key.ends_with(":fence")).await;
    let left: Vec<String> = server.command(&["KEYS", "*:fence"]);
    for key in &left {
        let ttl: i64 = server.command(&["PTTL", key]);
        assert!(ttl > 0, "the fencing counter {key} must have a TTL");
    }
    left.len()
}

/// Advances the current runtime's clock. The watchdog and the servers do not notice.
pub async fn skip_time(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}
