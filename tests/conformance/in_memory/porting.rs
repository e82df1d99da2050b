//! Runs the functions in `docs/porting.md` that keep no guard.

use std::collections::HashMap;
use std::time::Duration;

use redlease::{Error, Lock, Locker};

include!("../../guide/acquire_by_name.rs");
include!("../../guide/may_send.rs");

#[test]
fn the_tested_functions_are_the_ones_in_the_guide() {
    for example in [
        include_str!("../../guide/acquire_by_name.rs"),
        include_str!("../../guide/may_send.rs"),
    ] {
        assert!(
            include_str!("../../../docs/porting.md").contains(example),
            "copy the example from docs/porting.md to tests/guide: {example}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_plain_map_leaks() -> Result<(), Error> {
    let locker = Locker::in_memory();
    let mut guards = HashMap::new();
    guards.insert("a", locker.mutex("a").lock().await?); // never released
    guards.insert("b", locker.mutex("b").max_hold(TTL).lock().await?);
    assert!(acquire(&locker, "c", "first").await?);

    tokio::time::sleep(100 * TTL).await; // none of the locks is released
    assert!(!acquire(&locker, "a", "second").await?);
    assert!(acquire(&locker, "b", "second").await?);
    assert!(acquire(&locker, "c", "second").await?);
    assert!(!release(&locker, "c", "first").await?);
    assert!(release(&locker, "c", "second").await?);
    Ok(())
}

#[tokio::test]
async fn the_throttle_refuses_a_second_call() -> Result<(), Error> {
    let lock = Locker::in_memory().mutex("lock:mail:7");
    assert!(may_send(&lock).await?);
    assert!(!may_send(&lock).await?);
    Ok(())
}
