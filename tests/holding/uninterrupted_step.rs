//! The guide's `refresh`, which must only start its step if the lease outlasts it.

use std::cell::Cell;
use std::time::Duration;

use redlease::Locker;

include!("../guide/refresh.rs");

thread_local! {
    static EXCHANGES: Cell<usize> = const { Cell::new(0) };
}

async fn load_token() -> String {
    "old".to_owned()
}

async fn exchange(_old: &str) -> String {
    EXCHANGES.set(EXCHANGES.get() + 1);
    "new".to_owned()
}

async fn replace_token(_old: &str, _new: &str) {}

#[test]
fn the_tested_example_is_the_one_in_the_guide() {
    assert!(
        include_str!("../../docs/pitfalls.md").contains(include_str!("../guide/refresh.rs")),
        "copy `refresh` from docs/pitfalls.md to tests/guide/refresh.rs"
    );
}

#[tokio::test(start_paused = true)]
async fn the_step_only_starts_if_max_hold_leaves_time_for_it() {
    let lock = Locker::in_memory().mutex("token");

    let limited = lock.clone().max_hold(Duration::from_secs(20));
    let outcome = refresh(limited.lock().await.unwrap()).await;
    assert_eq!(EXCHANGES.get(), 0, "a short max_hold must prevent the step");
    assert!(outcome.unwrap_err().to_string().contains("too short"));

    refresh(lock.lock().await.unwrap()).await.unwrap();
    assert_eq!(EXCHANGES.get(), 1, "the step must run without max_hold");
}
