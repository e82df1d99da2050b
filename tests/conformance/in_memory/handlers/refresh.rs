//! The guide's `refresh`, which must never lose or reuse a rotating token.

use std::cell::{Cell, RefCell};
use std::error::Error;
use std::time::Duration;

use redlease::{InMemory, Lock, Locker};
use tokio::time::{sleep, timeout};

use super::{KEY, SECOND, SEEDS, serve_impatient_clients};

include!("../../../guide/refresh.rs");

thread_local! {
    static STORED: RefCell<String> = RefCell::new("old".to_owned());
    static EXCHANGES: Cell<usize> = const { Cell::new(0) };
}

async fn load_token() -> String {
    sleep(SECOND / 100).await;
    STORED.with_borrow(String::clone)
}

/// Uses up the old token as soon as it is called.
async fn exchange(_old: &str) -> String {
    EXCHANGES.set(EXCHANGES.get() + 1);
    sleep(SECOND).await;
    "new".to_owned()
}

async fn replace_token(old: &str, new: &str) {
    sleep(SECOND / 100).await;
    assert_eq!(STORED.replace(new.to_owned()), old);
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
        let handler = |locker: Locker| refresh(locker.mutex(KEY), "old".to_owned());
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
    let request = tokio::spawn(refresh(store.locker().mutex(KEY), "old".to_owned()));
    sleep(SECOND / 2).await;
    assert!(store.remove(KEY));
    assert_eq!(request.await.unwrap().unwrap(), "new");
    assert_eq!(load_token().await, "new");
}

#[tokio::test(start_paused = true)]
async fn a_crash_locks_others_out_for_no_longer_than_the_default_ttl() {
    let lock = Locker::in_memory().mutex(KEY);
    tokio::spawn(refresh(lock.clone(), "old".to_owned()));
    sleep(SECOND / 2).await;
    let holder = lock.holder().await.unwrap().unwrap();
    assert!(holder.ttl.unwrap() <= 10 * SECOND, "{holder:?}");
}

#[tokio::test(start_paused = true)]
async fn the_step_only_starts_if_max_hold_leaves_time_for_it() {
    let lock = Locker::in_memory().mutex(KEY);

    let outcome = refresh(lock.clone().max_hold(TIMEOUT), "old".to_owned()).await;
    assert_eq!(EXCHANGES.get(), 0, "a short max_hold must prevent the step");
    assert!(outcome.unwrap_err().to_string().contains("too short"));

    refresh(lock, "old".to_owned()).await.unwrap();
    assert_eq!(EXCHANGES.get(), 1, "the step must run without max_hold");
}
