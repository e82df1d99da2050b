//! The guide's `refresh`, which must never lose or reuse a rotating token.

use std::cell::{Cell, RefCell};
use std::error::Error;
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{InMemory, Lock, Locker};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::TaskTracker;

use super::{KEY, SECOND, SEEDS, serve_impatient_clients};

include!("../../../guide/refresh.rs");

thread_local! {
    static STORED: RefCell<String> = RefCell::new("old".to_owned());
    static EXCHANGES: Cell<usize> = const { Cell::new(0) };
    static EXCHANGE_TIME: Cell<Duration> = const { Cell::new(SECOND) };
}

async fn load_token() -> String {
    sleep(SECOND / 100).await;
    STORED.with_borrow(String::clone)
}

/// Uses up the old token as soon as it is called.
async fn exchange(_old: &str) -> String {
    EXCHANGES.set(EXCHANGES.get() + 1);
    sleep(EXCHANGE_TIME.get()).await;
    "new".to_owned()
}

async fn replace_token(old: &str, new: &str) {
    sleep(SECOND / 100).await;
    assert_eq!(STORED.replace(new.to_owned()), old);
}

async fn refresh_old(lock: Lock) -> Result<String, Box<dyn Error + Send + Sync>> {
    refresh(lock, TaskTracker::new(), "old".to_owned()).await
}

#[test]
fn the_tested_example_is_the_one_in_the_guide() {
    assert!(
        include_str!("../../../../docs/pitfalls.md")
            .contains(include_str!("../../../guide/refresh.rs")),
        "copy `refresh` from docs/pitfalls.md to tests/guide/refresh.rs"
    );
}

#[tokio::test(start_paused = true)]
async fn the_token_is_exchanged_once_and_saved() {
    for seed in SEEDS {
        let handler = |locker: Locker| refresh_old(locker.mutex(KEY));
        for response in serve_impatient_clients(seed, handler).await {
            assert_eq!(response.unwrap(), "new", "seed {seed}");
        }
        assert_eq!(EXCHANGES.take(), 1, "seed {seed}");
        assert_eq!(STORED.replace("old".to_owned()), "new", "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_token_is_saved_although_the_lock_is_lost() {
    let store = InMemory::new();
    let request = tokio::spawn(refresh_old(store.locker().mutex(KEY)));
    sleep(SECOND / 2).await;
    assert!(store.remove(KEY));
    assert_eq!(request.await.unwrap().unwrap(), "new");
    assert_eq!(load_token().await, "new");
}

#[tokio::test(start_paused = true)]
async fn a_crash_locks_others_out_for_no_longer_than_the_default_ttl() {
    let lock = Locker::in_memory().mutex(KEY);
    tokio::spawn(refresh_old(lock.clone()));
    sleep(SECOND / 2).await;
    let holder = lock.holder().await.unwrap().unwrap();
    assert!(holder.ttl.unwrap() <= 10 * SECOND, "{holder:?}");
}

#[tokio::test(start_paused = true)]
async fn the_step_only_starts_if_max_hold_leaves_time_for_it() {
    let lock = Locker::in_memory().mutex(KEY);

    let outcome = refresh_old(lock.clone().max_hold(TIMEOUT)).await;
    assert_eq!(EXCHANGES.get(), 0, "a short max_hold must prevent the step");
    assert!(outcome.unwrap_err().to_string().contains("too short"));

    refresh_old(lock).await.unwrap();
    assert_eq!(EXCHANGES.get(), 1, "the step must run without max_hold");
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_waits_for_the_token_of_a_client_that_has_left() {
    let (locker, tasks) = (Locker::in_memory(), TaskTracker::new());
    let request = refresh(locker.mutex(KEY), tasks.clone(), "old".to_owned());
    assert!(timeout(SECOND / 2, request).await.is_err());

    tasks.close();
    tasks.wait().await;
    locker.close(5 * SECOND).await.unwrap();
    assert_eq!(STORED.take(), "new");
}

#[tokio::test(start_paused = true)]
async fn callers_give_up_while_the_provider_hangs() {
    EXCHANGE_TIME.set(3600 * SECOND);
    let (lock, start) = (Locker::in_memory().mutex(KEY), Instant::now());
    let responses = join_all((0..20).map(|_| refresh_old(lock.clone()))).await;
    assert!(responses.iter().all(Result::is_err));
    assert!(start.elapsed() < 30 * SECOND); // 100 s without the `wait_limit`
}

#[tokio::test(start_paused = true)]
async fn a_caller_outlasts_a_holder_that_crashes() {
    let store = InMemory::new();
    let crashed = store.locker();
    let guard = crashed.mutex(KEY).lock().await.unwrap();
    guard.extend(2 * TIMEOUT).await.unwrap();
    store.set_available_for(&crashed, false);
    assert_eq!(refresh_old(store.locker().mutex(KEY)).await.unwrap(), "new");
}
