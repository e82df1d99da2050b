//! Helpers that wait for a condition, so that tests do not have to guess how long it takes.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// A timeout that is longer than anything takes on a slow machine. Reaching it is a failure.
pub const DEADLINE: Duration = Duration::from_secs(30);

/// How often a condition is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The timeout for servers to reach agreement, which takes longer. A sentinel that was starved of
/// CPU time takes no action for half a minute, and a failed election is not retried immediately.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// How often agreement is polled. Each poll sends many queries to many servers.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Returns a key that no other test uses.
pub fn unique_key() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("test:{}:{number}", std::process::id())
}

/// Blocks until `done` returns `true`, without needing a runtime. Panics after [`DEADLINE`].
pub fn eventually_blocking(what: &str, mut done: impl FnMut() -> bool) {
    let until = Instant::now() + DEADLINE;
    while !done() {
        assert!(Instant::now() < until, "timed out waiting until: {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until `done` returns `true`. Panics after [`DEADLINE`].
pub async fn eventually(what: &str, done: impl FnMut() -> bool) {
    poll_until(what, DEADLINE, POLL_INTERVAL, done).await;
}

/// Waits until `done` reports that the servers have reached agreement. Panics after
/// [`CONVERGENCE_TIMEOUT`].
pub(crate) async fn eventually_converged(what: &str, done: impl FnMut() -> bool) {
    poll_until(what, CONVERGENCE_TIMEOUT, SLOW_POLL_INTERVAL, done).await;
}

/// Like [`eventually_converged`], but polls often enough to tell when it happened.
pub(crate) async fn eventually_converged_fast(what: &str, done: impl FnMut() -> bool) {
    poll_until(what, CONVERGENCE_TIMEOUT, POLL_INTERVAL, done).await;
}

async fn poll_until(what: &str, limit: Duration, every: Duration, mut done: impl FnMut() -> bool) {
    let until = Instant::now() + limit;
    while !done() {
        assert!(Instant::now() < until, "timed out waiting until: {what}");
        tokio::time::sleep(every).await;
    }
}
