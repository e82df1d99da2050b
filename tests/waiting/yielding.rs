//! A loop of calls that return immediately lets other tasks run.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::thread;
use std::time::Duration;

use futures_executor::block_on;
use futures_util::future::{join, lazy, select, try_join};
use futures_util::stream::{FuturesUnordered, repeat_with};
use futures_util::{FutureExt, StreamExt};
use redlease::{Error, InMemory, LockGuard, Locker, Term, blocking};
use testkit::{DEADLINE, Server, eventually, eventually_blocking};
use tokio::runtime::Builder;
use tokio::sync::{Mutex, mpsc};
use tokio::task::{LocalSet, coop, yield_now};
use tokio::time::sleep;

use crate::common::waiters::*;

/// How many operations tokio's primitives allow in one poll of a task.
const TOKIO_BUDGET: usize = 128;

/// Far more calls than tokio's budget allows in one poll.
const MANY: usize = 1_000;

/// A batch that gets `Error::Closed` or the leader's term this often does not yield.
const LARGE_BATCH: usize = 60_000;

/// Almost any loop that takes part has yielded after this many calls.
const ENDLESS: usize = 100_000;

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
fn count_call(call: &str, limit: usize) {
    let calls = CALLS_IN_THIS_POLL.with(|calls| calls.replace(calls.get() + 1));
    assert!(calls < limit, "a loop of `{call}` must let other tasks run");
}

/// Asserts that a loop of each of the calls yields within `limit` calls.
macro_rules! assert_loops_yield {
    ($limit:expr; $($call:expr),+ $(,)?) => {$(
        let mut calls = 0;
        while poll_once($call).await.is_some() {
            calls += 1;
            assert!(calls < $limit, "a loop of `{}` must yield", stringify!($call));
        }
    )+};
}

async fn use_up_budget() {
    while coop::has_budget_remaining() {
        coop::consume_budget().await;
    }
}

/// Polls `call` once with the task's waker, and then drops it. Calls never yield to `now_or_never`.
async fn poll_once<F: Future>(call: F) -> Option<F::Output> {
    let mut call = pin!(call);
    match poll_fn(|context| Poll::Ready(call.as_mut().poll(context))).await {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

/// Like [`poll_once`], but at a moment when a refused acquire would yield.
async fn poll_when_due<F: Future>(call: F) -> Option<F::Output> {
    let invalid = Locker::in_memory().mutex("");
    let calls_before_a_yield = async || {
        let mut calls = 0;
        while calls < MANY && poll_once(invalid.lock()).await.is_some() {
            calls += 1;
        }
        calls
    };
    calls_before_a_yield().await;
    for _ in 0..calls_before_a_yield().await {
        poll_once(invalid.lock()).await;
    }
    poll_once(call).await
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

/// Asserts that a biased `select!` would never prefer a later branch to `call`, whatever budget is left.
async fn assert_batch_never_yields<F: Future>(call: impl Fn() -> F) {
    yield_now().await;
    use_up_budget().await;
    for item in 0..LARGE_BATCH {
        assert!(poll_once(call()).await.is_some(), "item {item} yielded");
    }
}

/// Runs `calls` on another thread, so that the test fails if they hang.
fn assert_returns(mut runtime: Builder, calls: impl AsyncFnOnce() + Send + 'static) {
    let runtime = runtime.enable_all().build().unwrap();
    let thread = thread::spawn(move || runtime.block_on(calls()));
    eventually_blocking("the calls have returned", || thread.is_finished());
    thread.join().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn two_tasks_on_one_worker_take_turns_by_polling_with_try_lock() {
    let server = Server::start();
    let locker = connect(&server).await;
    for lock in exclusive_locks(&locker) {
        let tasks = [lock.clone(), lock].map(|lock| {
            tokio::spawn(counting_calls(async move {
                let _guard = loop {
                    count_call("try_lock", MANY);
                    if let Some(guard) = lock.try_lock().await.unwrap() {
                        break guard;
                    }
                };
                sleep(Duration::from_millis(5)).await;
            }))
        });
        for task in tasks {
            done(task).await;
        }
    }
}

#[tokio::test]
async fn two_futures_of_one_task_take_turns_by_polling_with_try_lock() {
    let lock = Locker::in_memory().mutex("job");
    let take_turn = async || {
        let _guard = loop {
            if let Some(guard) = lock.try_lock().await.unwrap() {
                break guard;
            }
            count_call("try_lock", MANY);
        };
        sleep(Duration::from_millis(5)).await;
    };
    let after_the_other = async {
        yield_now().await;
        take_turn().await;
    };
    let joined = counting_calls(join(after_the_other, take_turn()));
    within(DEADLINE, "joined futures take turns", joined).await;
    let unordered = FuturesUnordered::from_iter([take_turn(), take_turn()]);
    let unordered = counting_calls(unordered.count());
    within(DEADLINE, "unordered futures take turns", unordered).await;
}

#[tokio::test]
async fn a_loop_that_mixes_several_calls_lets_other_tasks_run() {
    async fn assert_others_run(mut round: impl AsyncFnMut()) {
        let other = tokio::spawn(async {});
        let mut rounds = 0;
        while !other.is_finished() {
            round().await;
            rounds += 1;
            assert!(rounds < 2 * ENDLESS, "the loop must let other tasks run");
        }
    }
    async fn race(first: impl Future, second: impl Future) {
        select(pin!(first), pin!(second)).await;
    }
    let locker = Locker::in_memory();
    let lock = locker.mutex("job");
    let _guard = lock.lock().await.unwrap();
    let campaign = locker.mutex("leader").campaign();
    campaign.elected().await.unwrap();
    assert_others_run(async || race(lock.try_lock(), lock.try_lock()).await).await;
    assert_others_run(async || race(campaign.elected(), lock.try_lock()).await).await;
    for _ in 0..2 {
        assert_others_run(async || {
            lock.try_lock().await.unwrap();
            poll_once(lock.try_lock()).await;
        })
        .await;
        // Shifts the count, so that the other call is the first to be due.
        lock.try_lock().await.unwrap();
    }
    let mut attempts = repeat_with(|| lock.try_lock()).buffer_unordered(4);
    assert_others_run(async || drop(attempts.next().await)).await;
    drop(attempts);
    locker.close(DEADLINE).await.unwrap();
    let (mut first, mut second) = (lock.watch(), lock.watch());
    assert_others_run(async || race(first.changed(), second.changed()).await).await;
}

/// A buffered stream leaves a call like this behind while the body of its loop runs.
#[tokio::test]
async fn a_call_that_stays_unpolled_does_not_keep_later_calls_from_returning() {
    let lock = Locker::in_memory().mutex("job");
    let _guard = lock.lock().await.unwrap();
    let mut unpolled = pin!(lock.try_lock());
    assert!(poll_when_due(unpolled.as_mut()).await.is_none());
    poll_once(lock.try_lock()).await;
    assert!(poll_once(lock.try_lock()).await.is_some());
}

#[test]
fn blocking_calls_do_not_keep_a_loop_from_yielding() {
    let server = Server::start();
    let mut invalid = blocking::Locker::connect(server.url())
        .unwrap()
        .mutex("")
        .watch();
    assert_returns(Builder::new_current_thread(), async move || {
        let lock = Locker::in_memory().mutex("");
        let mut round = async || {
            let _ = lock.lock().await;
            invalid.changed().unwrap_err();
        };
        assert_loops_yield!(MANY; round());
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
                count_call(call, ENDLESS);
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
            let is_looping = || errors.load(Ordering::Relaxed) > ENDLESS || task.is_finished();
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
        for _ in 0..ENDLESS {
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
async fn a_batch_that_skips_its_items_after_close_takes_no_step() {
    let locker = Locker::in_memory();
    let lock = locker.mutex("job");
    locker.close(DEADLINE).await.unwrap();
    let campaign = lock.campaign();
    campaign.elected().await.unwrap_err();
    assert_batch_never_yields(|| async { lock.watch().changed().await }).await;
    assert_batch_never_yields(|| campaign.elected()).await;
    assert_batch_never_yields(|| lock.lock()).await;
}

#[tokio::test]
async fn a_job_whose_stop_signal_is_a_watch_takes_no_step_after_close() {
    let locker = Locker::in_memory();
    let lock = locker.mutex("job");
    let mut watches: Vec<_> = (0..200).map(|_| lock.watch()).collect();
    for watch in &mut watches {
        watch.changed().await.unwrap();
    }
    locker.close(DEADLINE).await.unwrap();
    // Not even beside a loop that ignores its errors.
    for _ in 0..ENDLESS {
        poll_once(lock.lock()).await;
    }
    use_up_budget().await;
    for watch in &mut watches {
        let signal = poll_once(watch.changed()).await;
        assert!(matches!(signal, Some(Err(Error::Closed { .. }))));
    }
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
        ENDLESS;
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
        MANY;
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
        MANY;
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
    assert_loops_yield!(MANY; held.holder(), held.holders(), locker.list(""));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_loop_of_elected_as_the_leader_lets_another_task_close_the_locker() {
    let server = Server::start();
    let locker = connect(&server).await;
    let campaign = locker.mutex("leader").campaign();
    campaign.elected().await.unwrap();
    let leader = tokio::spawn(counting_calls(async move {
        tokio::spawn(async move { locker.close(DEADLINE).await });
        while campaign.elected().await.is_ok() {
            count_call("elected", ENDLESS);
        }
    }));
    done(leader).await;
}

#[tokio::test]
async fn a_campaign_returns_a_refusal_when_a_yield_is_due() {
    let server = Server::start();
    server.command::<()>(&["RPUSH", "leader", "data"]);
    let campaign = connect(&server).await.mutex("leader").campaign();
    let refusal = within(DEADLINE, "`elected` returns the refusal", async {
        loop {
            yield_now().await;
            if let Some(outcome) = poll_when_due(campaign.elected()).await {
                return outcome;
            }
        }
    })
    .await;
    assert!(matches!(refusal, Err(Error::Refused { .. })), "{refusal:?}");
}

#[test]
fn a_leader_that_checks_its_term_for_each_item_never_looks_like_a_follower() {
    for mut builder in [Builder::new_current_thread(), Builder::new_multi_thread()] {
        let runtime = builder.enable_all().build().unwrap();
        let campaign = Locker::in_memory().mutex("leader").campaign();
        runtime.block_on(campaign.elected()).unwrap();
        runtime.block_on(async {
            for _ in 0..2 {
                assert_batch_never_yields(|| campaign.elected()).await;
            }
        });
        for _ in 0..ENDLESS {
            assert!(runtime.block_on(poll_once(campaign.elected())).is_some());
        }
    }
}

#[tokio::test]
async fn tasks_do_not_yield_because_of_the_refusals_of_their_neighbours() {
    let lock = Locker::in_memory().mutex("job");
    let _guard = lock.lock().await.unwrap();
    let tasks = [(); 100].map(|()| {
        let lock = lock.clone();
        tokio::spawn(async move {
            for _ in 0..20 {
                yield_now().await;
                use_up_budget().await;
                for _ in 0..5 {
                    assert!(poll_once(lock.try_lock()).await.is_some());
                }
            }
        })
    });
    for task in tasks {
        done(task).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_main_function_that_waits_between_batches_takes_no_step_after_close() {
    let locker = Locker::in_memory();
    let lock = locker.mutex("job");
    locker.close(DEADLINE).await.unwrap();
    for _ in 0..3 {
        assert_batch_never_yields(|| lock.lock()).await;
    }
}

#[tokio::test]
async fn a_batch_takes_no_step_after_close_because_of_another_task() {
    let locker = Locker::in_memory();
    let lock = locker.mutex("job");
    locker.close(DEADLINE).await.unwrap();
    let same_lock = lock.clone();
    let batch = tokio::spawn(async move {
        for _ in 0..MANY {
            assert!(poll_once(same_lock.lock()).await.is_some());
        }
    });
    for _ in 0..ENDLESS {
        poll_once(lock.lock()).await;
    }
    done(batch).await;
}

/// The runtime never goes idle here. With a capacity of one, the task waits for each batch, and with
/// more, it never does.
#[test]
fn batches_from_a_busy_channel_do_not_add_up() {
    async fn assert_never_yields<F: Future>(batch: usize, call: impl Fn() -> F) {
        const BATCHES: usize = 8;
        for capacity in [1, BATCHES] {
            let (sender, mut batches) = mpsc::channel(capacity);
            tokio::spawn(async move {
                for _ in 0..BATCHES {
                    sender.send(0..batch).await.unwrap();
                }
            });
            while let Some(items) = batches.recv().await {
                for item in items {
                    assert!(poll_once(call()).await.is_some(), "item {item} yielded");
                }
            }
        }
    }
    for mut builder in [Builder::new_current_thread(), Builder::new_multi_thread()] {
        let runtime = builder.worker_threads(1).enable_all().build().unwrap();
        let task = runtime.spawn(async {
            let locker = Locker::in_memory();
            let lock = locker.mutex("leader");
            let campaign = lock.campaign();
            campaign.elected().await.unwrap();
            assert_never_yields(LARGE_BATCH / 4, || campaign.elected()).await;
            assert_never_yields(150, || lock.try_lock()).await;
            locker.close(DEADLINE).await.unwrap();
            assert_never_yields(LARGE_BATCH / 4, || lock.lock()).await;
        });
        runtime.block_on(task).unwrap();
    }
}

#[tokio::test]
async fn a_leader_in_a_local_set_never_looks_like_a_follower() {
    let campaign = Locker::in_memory().mutex("leader").campaign();
    campaign.elected().await.unwrap();
    let (sender, mut batches) = mpsc::channel(1);
    let tasks = LocalSet::new();
    tasks.spawn_local(async move {
        for _ in 0..8 {
            sender.send(0..LARGE_BATCH).await.unwrap();
        }
    });
    let leader = tasks.spawn_local(async move {
        while let Some(items) = batches.recv().await {
            for item in items {
                let term = poll_once(campaign.elected()).await;
                assert!(term.is_some(), "item {item} yielded");
            }
        }
    });
    tasks.run_until(leader).await.unwrap();
}

/// Such a task could be in a `LocalSet`, so it takes millions of calls.
#[tokio::test]
async fn a_leader_yields_in_a_task_of_a_current_thread_runtime() {
    let campaign = Locker::in_memory().mutex("leader").campaign();
    campaign.elected().await.unwrap();
    let leader = tokio::spawn(async move {
        assert_loops_yield!(50 * ENDLESS; campaign.elected());
    });
    leader.await.unwrap();
}

/// The scheduler only checks for I/O and timers after a few dozen polls, so those have to be short.
#[tokio::test]
async fn an_endless_loop_soon_lets_the_scheduler_check_for_io() {
    let locker = Locker::in_memory();
    let lock = locker.mutex("job");
    locker.close(DEADLINE).await.unwrap();
    let next_check = tokio::spawn(yield_now());
    let task = tokio::spawn(async move {
        for _ in 0..2 * ENDLESS {
            lock.lock().await.unwrap_err();
        }
        assert!(next_check.is_finished());
    });
    task.await.unwrap();
}

#[tokio::test]
async fn two_endless_loops_on_one_thread_both_yield() {
    let locker = Locker::in_memory();
    locker.close(DEADLINE).await.unwrap();
    let loops = [(); 2].map(|()| {
        let lock = locker.mutex("job");
        tokio::spawn(counting_calls(async move {
            for _ in 0..2 * ENDLESS {
                count_call("lock", ENDLESS);
                lock.lock().await.unwrap_err();
            }
        }))
    });
    for task in loops {
        task.await.unwrap();
    }
}

#[tokio::test]
async fn loops_leave_at_most_one_task_in_a_runtime_that_nobody_drives() {
    let idle = Builder::new_current_thread().build().unwrap();
    for _ in 0..3 {
        let invalid = Locker::in_memory().mutex("");
        let idle = idle.handle().clone();
        let mut calls = Box::pin(async move {
            assert_loops_yield!(MANY; invalid.lock());
        });
        let task = tokio::spawn(poll_fn(move |context| {
            let _entered = idle.enter();
            calls.as_mut().poll(context)
        }));
        task.await.unwrap();
    }
    let tasks = idle.metrics().num_alive_tasks();
    idle.shutdown_background();
    assert!(tasks <= 1, "{tasks} tasks");
}

#[tokio::test]
async fn an_unconstrained_loop_never_yields() {
    let lock = Locker::in_memory().mutex("job");
    let _guard = lock.lock().await.unwrap();
    for _ in 0..MANY {
        let refusal = poll_once(coop::unconstrained(lock.try_lock())).await;
        assert!(refusal.is_some());
    }
}

#[tokio::test]
async fn results_that_cancelling_would_lose_never_yield() {
    let locker = Locker::in_memory();
    let lock = locker.mutex("job");
    let campaign = locker.mutex("leader").campaign();
    let term = campaign.elected().await.unwrap();
    let output = poll_when_due(lock.run(async |_| 42)).await;
    assert_eq!(output.unwrap().unwrap(), 42);
    let output = poll_when_due(term.run_until_ended(async { 42 })).await;
    assert_eq!(output.unwrap(), Some(42));
    let guard = poll_when_due(lock.lock()).await;
    let guard = guard.unwrap().unwrap();
    poll_when_due(guard.renew()).await.unwrap().unwrap();
    let output = poll_when_due(guard.run_until_lost(async { 42 })).await;
    assert_eq!(output.unwrap().unwrap(), 42);
    let lease = poll_when_due(guard.into_lease()).await.unwrap().unwrap();
    let _adopted = poll_when_due(locker.adopt(lease)).await.unwrap().unwrap();
    assert!(poll_when_due(lock.force_release()).await.unwrap().unwrap());
}

#[tokio::test]
async fn close_takes_effect_in_its_first_poll() {
    let locker = Locker::in_memory();
    let guard = locker.mutex("job").lock().await.unwrap();
    poll_when_due(locker.close(DEADLINE)).await;
    until_lost(&guard).await;
}

/// Otherwise, cancelling the call while it yields would lose them.
#[tokio::test(start_paused = true)]
async fn a_watch_returns_a_change_or_an_outage_when_a_yield_is_due() {
    let store = InMemory::new();
    let lock = store.locker().mutex("job").outage_limit(Duration::ZERO);
    let mut watch = lock.watch();
    watch.changed().await.unwrap();
    let mut next_news = async || {
        // The clock is paused, so this ends once the watch has its news.
        sleep(TTL).await;
        let next = poll_when_due(watch.changed()).await;
        next.expect("the call must not yield")
    };
    let _guard = lock.lock().await.unwrap();
    assert_eq!(next_news().await.unwrap().holders.len(), 1);
    store.set_available(false);
    let outage = next_news().await;
    assert!(
        matches!(outage, Err(Error::Unavailable { .. })),
        "{outage:?}"
    );
}

#[test]
fn refused_blocking_calls_return_in_one_poll_of_a_tokio_task() {
    let server = Server::start();
    let locker = blocking::Locker::connect(server.url()).unwrap();
    assert_returns(Builder::new_current_thread(), async move || {
        let lock = locker.mutex("job");
        let _guard = lock.lock().unwrap();
        let (mut watch, campaign) = (lock.watch(), lock.campaign());
        use_up_budget().await;
        for _ in 0..MANY {
            assert!(lock.try_lock().unwrap().is_none());
        }
        locker.close(DEADLINE).unwrap();
        for _ in 0..MANY {
            assert!(watch.changed().is_err() && campaign.elected().is_err());
        }
    });
}

/// Such an executor blocks the task, so tokio cannot refill the budget or deliver a deferred wake-up.
#[test]
fn loops_under_another_executor_complete_and_leave_the_whole_budget_to_the_program() {
    for runtime in [Builder::new_current_thread(), Builder::new_multi_thread()] {
        assert_returns(runtime, async || {
            let locker = Locker::in_memory();
            let lock = locker.mutex("job");
            let _guard = lock.lock().await.unwrap();
            let campaign = locker.mutex("leader").campaign();
            campaign.elected().await.unwrap();
            let invalid = locker.mutex("");
            yield_now().await;
            block_on(async {
                for _ in 0..ENDLESS {
                    campaign.elected().await.unwrap();
                }
                for _ in 0..MANY {
                    assert!(lock.try_lock().await.unwrap().is_none());
                    invalid.lock().await.unwrap_err();
                }
                for _ in 0..TOKIO_BUDGET {
                    drop(Mutex::new(()).lock().await);
                }
            });
        });
    }
}

#[tokio::test]
async fn now_or_never_gets_every_immediate_result() {
    let locker = Locker::in_memory();
    let lock = locker.mutex("job");
    let _guard = lock.lock().await.unwrap();
    let mut invalid = Locker::in_memory().mutex("").watch();
    for _ in 0..MANY {
        assert!(lock.try_lock().now_or_never().is_some());
        assert!(lock.holder().now_or_never().is_some());
        assert!(invalid.changed().now_or_never().is_some());
    }
}
