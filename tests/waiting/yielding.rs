//! A loop of calls that return immediately lets other tasks run.

use std::assert_matches;
use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use futures_util::future::{join, lazy, try_join};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use redlease::{Error, InMemory, Lock, LockGuard, Locker, Term, blocking};
use testkit::{DEADLINE, Server, eventually, eventually_blocking};
use tokio::runtime::{Builder, Runtime};
use tokio::task::{coop, yield_now};
use tokio::time::sleep;

use crate::common::waiters::*;

/// Far more calls than tokio's budget allows in one poll.
const MANY: usize = 1_000;

tokio::task_local! {
    static CALLS_IN_THIS_POLL: Cell<usize>;
}

/// Runs a future that calls [`count_call`].
async fn counting_calls<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    poll_fn(|context| CALLS_IN_THIS_POLL.sync_scope(Cell::new(0), || future.as_mut().poll(context)))
        .await
}

/// Makes a loop that never yields panic instead of hang.
fn count_call(call: &str) {
    let calls = CALLS_IN_THIS_POLL.with(|calls| calls.replace(calls.get() + 1));
    assert!(calls < MANY, "a loop of `{call}` must let other tasks run");
}

/// Asserts that a loop of each of the calls yields.
macro_rules! assert_loops_yield {
    ($($call:expr),+ $(,)?) => {$(
        counting_calls(async {
            for _ in 0..=MANY {
                count_call(stringify!($call));
                let _ = $call.await;
            }
        })
        .await;
    )+};
}

async fn use_up_budget() {
    while coop::has_budget_remaining() {
        coop::consume_budget().await;
    }
}

async fn lost_guard_and_ended_term(locker: &Locker) -> (LockGuard, Term) {
    let lock = locker.writer("job");
    let guard = lock.lock().await.unwrap();
    lock.force_release().await.unwrap();
    guard.renew().await.unwrap_err();
    let campaign = locker.mutex("leader").campaign();
    let term = campaign.elected().await.unwrap();
    campaign.resign().await.unwrap();
    (guard, term)
}

async fn take_turn_by_polling(lock: Lock) {
    let _guard = loop {
        count_call("try_lock");
        if let Some(guard) = lock.try_lock().await.unwrap() {
            break guard;
        }
    };
    sleep(Duration::from_millis(5)).await;
}

fn both_kinds_of_runtime() -> [Runtime; 2] {
    [Builder::new_current_thread(), Builder::new_multi_thread()]
        .map(|mut builder| builder.worker_threads(1).enable_all().build().unwrap())
}

/// Runs `program` on each kind of runtime, both as its `main` function and as a task.
fn run_everywhere<F: Future<Output = ()> + Send + 'static>(program: impl Fn() -> F) {
    for runtime in both_kinds_of_runtime() {
        runtime.block_on(counting_calls(program()));
        let task = runtime.spawn(counting_calls(program()));
        runtime.block_on(task).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn two_tasks_on_one_worker_take_turns_by_polling_with_try_lock() {
    let server = Server::start();
    let locker = connect(&server).await;
    for lock in exclusive_locks(&locker) {
        let tasks = [lock.clone(), lock]
            .map(|lock| tokio::spawn(counting_calls(take_turn_by_polling(lock))));
        for task in tasks {
            done(task).await;
        }
    }
}

#[test]
fn two_futures_of_one_task_take_turns_by_polling_with_try_lock() {
    run_everywhere(|| async {
        let lock = Locker::in_memory().mutex("job");
        let take_turn = || take_turn_by_polling(lock.clone());
        let joined = async { tokio::join!(take_turn(), take_turn()) };
        within(DEADLINE, "the futures of a `join!` take turns", joined).await;
        // Unlike tokio's macro, this `join` always polls the loop before the holder.
        let after_the_other = async {
            yield_now().await;
            take_turn().await;
        };
        let joined = join(after_the_other, take_turn());
        within(DEADLINE, "joined futures take turns", joined).await;
        let unordered = FuturesUnordered::from_iter([take_turn(), take_turn()]);
        within(DEADLINE, "unordered futures take turns", unordered.count()).await;
    });
}

#[test]
fn a_loop_of_elected_as_the_leader_lets_a_timer_fire() {
    run_everywhere(|| async {
        let campaign = Locker::in_memory().mutex("leader").campaign();
        campaign.elected().await.unwrap();
        let timer = tokio::spawn(sleep(Duration::from_millis(10)));
        while !timer.is_finished() {
            count_call("elected");
            campaign.elected().await.unwrap();
        }
    });
}

#[test]
fn a_runtime_shuts_down_while_a_task_ignores_the_errors_of_a_closed_locker() {
    let server = Server::start();
    for call in ["changed", "elected", "lock"] {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(4).enable_all().build().unwrap();
        let locker = runtime.block_on(connect(&server));
        let lock = locker.mutex(call);
        let errors = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&errors);
        let task = runtime.spawn(counting_calls(async move {
            let (mut watch, campaign) = (lock.watch(), lock.campaign());
            loop {
                count_call(call);
                let has_failed = match call {
                    "changed" => watch.changed().await.is_err(),
                    "elected" => campaign.elected().await.is_err(),
                    _ => lock.lock().await.is_err(),
                };
                counter.fetch_add(has_failed.into(), Ordering::Relaxed);
            }
        }));
        runtime.block_on(async {
            locker.close(DEADLINE).await.unwrap();
            let is_looping = || errors.load(Ordering::Relaxed) > MANY || task.is_finished();
            eventually("the task has ignored many errors", is_looping).await;
        });
        drop(runtime);
        let end = task.now_or_never().unwrap().unwrap_err();
        assert!(end.is_cancelled(), "{end}");
    }
}

/// `try_join` would go on to poll its other future if the call yielded.
#[tokio::test]
async fn a_batch_that_skips_its_items_after_a_loss_takes_no_step() {
    async fn assert_fails_first<F: Future<Output = Result<(), E>>, E>(call: impl Fn() -> F) {
        use_up_budget().await;
        for _ in 0..MANY {
            let step = lazy(|_| -> Result<(), E> { panic!("the loss should come first") });
            assert!(try_join(call(), step).await.is_err());
        }
    }
    let server = Server::start();
    let (guard, term) = lost_guard_and_ended_term(&connect(&server).await).await;
    let pipeline = redis::pipe();
    assert_fails_first(|| guard.run_until_lost(pending())).await;
    assert_fails_first(|| guard.renew()).await;
    assert_fails_first(|| guard.extend(TTL)).await;
    assert_fails_first(|| guard.downgrade()).await;
    assert_fails_first(|| guard.commit(&pipeline)).await;
    assert_fails_first(|| term.run_until_ended(pending()).map(|done| done.ok_or(()))).await;
    assert_fails_first(|| term.renew()).await;
    assert_fails_first(|| term.commit(&pipeline)).await;
}

#[tokio::test]
async fn calls_on_a_closed_locker_yield() {
    let server = Server::start();
    let locker = connect(&server).await;
    let lock = locker.mutex("job");
    let lease = lock.lock().await.unwrap().into_lease().await.unwrap();
    let mut watch = lock.watch();
    watch.changed().await.unwrap();
    locker.close(DEADLINE).await.unwrap();
    assert_loops_yield!(
        watch.changed(),
        lock.watch().changed(),
        lock.lock(),
        lock.try_lock(),
        lock.try_lock_for(TTL),
        lock.run(async |_| ()),
        lock.holder(),
        lock.holders(),
        lock.force_release(),
        lock.force_release_owner("owner"),
        lock.campaign().resign(),
        locker.adopt(&lease),
        locker.list(""),
        locker.close(DEADLINE),
    );
}

#[tokio::test]
async fn calls_that_fail_immediately_in_an_outage_yield() {
    let store = InMemory::new();
    let locker = store.locker();
    let lock = locker.mutex("job").outage_limit(Duration::ZERO);
    store.set_available(false);
    assert_loops_yield!(
        lock.try_lock(),
        lock.holder(),
        lock.force_release(),
        locker.list(""),
    );
}

#[tokio::test]
async fn calls_with_invalid_input_yield() {
    let locker = Locker::in_memory();
    assert_loops_yield!(
        locker.mutex("").lock(),
        locker.mutex("").watch().changed(),
        locker.adopt("not a lease"),
        Locker::connect("not a url"),
        Locker::quorum(["not a url"]),
        Locker::sentinel(["not a url"], "master"),
        Locker::cluster(["not a url"]),
    );
}

#[tokio::test]
async fn queries_that_succeed_immediately_yield() {
    let locker = Locker::in_memory();
    let held = locker.mutex("held");
    let _guard = held.lock().await.unwrap();
    assert_loops_yield!(held.holder(), held.holders(), locker.list(""));
}

#[tokio::test]
async fn close_takes_effect_in_its_first_poll() {
    let locker = Locker::in_memory();
    let guard = locker.mutex("job").lock().await.unwrap();
    use_up_budget().await;
    locker.close(DEADLINE).now_or_never();
    until_lost(&guard).await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_is_cancelled_while_it_yields_loses_no_change_or_outage() {
    let store = InMemory::new();
    let lock = store.locker().mutex("job").outage_limit(Duration::ZERO);
    let mut watch = lock.watch();
    watch.changed().await.unwrap();
    let mut next_news = async || {
        // The clock is paused, so this ends once the watch has its news.
        sleep(TTL).await;
        use_up_budget().await;
        assert!(watch.changed().now_or_never().is_none());
        within(TTL, "the next call returns the news", watch.changed()).await
    };
    let _guard = lock.lock().await.unwrap();
    assert_eq!(next_news().await.unwrap().holders.len(), 1);
    store.set_available(false);
    assert_matches!(next_news().await, Err(Error::Unavailable { .. }));
}

#[test]
fn blocking_calls_return_in_a_task_that_has_used_up_its_budget() {
    let server = Server::start();
    let url = server.url();
    let calls = async move {
        use_up_budget().await;
        let locker = blocking::Locker::connect(url).unwrap();
        let lock = locker.mutex("job");
        let _guard = lock.lock().unwrap();
        let (mut watch, campaign) = (lock.watch(), locker.mutex("leader").campaign());
        watch.changed().unwrap();
        lock.holders().unwrap();
        locker.list("").unwrap();
        locker.adopt("not a lease").unwrap_err();
        for _ in 0..MANY {
            assert!(lock.try_lock().unwrap().is_none());
            campaign.elected().unwrap();
        }
        locker.close(DEADLINE).unwrap();
        for _ in 0..MANY {
            assert!(watch.changed().is_err() && campaign.elected().is_err());
        }
        campaign.resign().unwrap();
    };
    // On another thread, the test fails instead of hanging with the calls.
    let runtime = Builder::new_current_thread().build().unwrap();
    let thread = thread::spawn(move || runtime.block_on(calls));
    eventually_blocking("the calls have returned", || thread.is_finished());
    thread.join().unwrap();
}
