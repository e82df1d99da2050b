//! Helpers that wait for a condition, so that tests do not have to guess how long it takes.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// A timeout that is longer than anything takes on a slow machine. Reaching it is a failure.
pub const DEADLINE: Duration = Duration::from_secs(30);

/// How often a condition is polled at first.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The timeout for servers to reach agreement, which takes longer. A sentinel that was starved of
/// CPU time takes no action for half a minute, and a failed election is not retried immediately.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// How often agreement is polled. Each poll sends many queries to many servers.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// How long [`rounds`] keeps starting new rounds.
const TIME_FOR_ROUNDS: Duration = Duration::from_secs(5);

/// Like `0..count`, but ends early on a machine that is too busy to get through all rounds within a
/// few seconds. The first round always runs, and clones end at the same time.
pub fn rounds(count: usize) -> impl Iterator<Item = usize> + Clone {
    let end = Instant::now() + TIME_FOR_ROUNDS;
    (0..count).take_while(move |&round| round == 0 || Instant::now() < end)
}

/// Returns a key that no other test uses.
pub fn unique_key() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("test:{}:{number}", std::process::id())
}

/// Blocks until `done` returns `true`, without needing a runtime. Panics after [`DEADLINE`].
pub fn eventually_blocking(what: &str, mut done: impl FnMut() -> bool) {
    let began = Instant::now();
    while !done() {
        assert!(
            began.elapsed() < DEADLINE,
            "timed out waiting until: {what}"
        );
        std::thread::sleep(backoff(began.elapsed()));
    }
}

/// Waits until `done` returns `true`. Panics after [`DEADLINE`].
pub async fn eventually(what: &str, done: impl FnMut() -> bool) {
    poll_until(what, DEADLINE, backoff, done).await;
}

/// Waits until `done` reports that the servers have reached agreement. Panics after
/// [`CONVERGENCE_TIMEOUT`].
pub(crate) async fn eventually_converged(what: &str, done: impl FnMut() -> bool) {
    poll_until(what, CONVERGENCE_TIMEOUT, |_| SLOW_POLL_INTERVAL, done).await;
}

/// Like [`eventually_converged`], but polls often enough to tell when it happened.
pub(crate) async fn eventually_converged_fast(what: &str, done: impl FnMut() -> bool) {
    poll_until(what, CONVERGENCE_TIMEOUT, |_| POLL_INTERVAL, done).await;
}

async fn poll_until(
    what: &str,
    limit: Duration,
    pause_after: fn(Duration) -> Duration,
    mut done: impl FnMut() -> bool,
) {
    let began = Instant::now();
    while !done() {
        assert!(began.elapsed() < limit, "timed out waiting until: {what}");
        tokio::time::sleep(pause_after(began.elapsed())).await;
    }
}

/// Returns the pause before the next poll. Most polls open a connection, so a long wait that polled
/// at the initial rate would take CPU time away from the other tests.
fn backoff(waited: Duration) -> Duration {
    (waited / 20).clamp(POLL_INTERVAL, SLOW_POLL_INTERVAL)
}
