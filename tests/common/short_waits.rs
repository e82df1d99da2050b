//! Helpers for waits that are expected to time out.
//!
//! The last request of such a wait gets 100 ms. A healthy server on a busy machine can miss that
//! deadline, in which case the call correctly fails with `Unavailable` and we retry the wait.
//! However, a call that returns `Unavailable` for no reason violates P13, so every retry is printed
//! and each test binary is only allowed a few.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use redlease::{Error, Lock, LockGuard};
use testkit::report_retry;
use tokio::time::timeout;

/// The number of retries that every test binary gets. It is enough to cover a server that stalls
/// for two seconds.
const FREE_REPETITIONS: usize = 20;
/// A test binary earns one more retry each time this many waits have been answered.
const WAITS_PER_REPETITION: usize = 20;

static ANSWERED: AtomicUsize = AtomicUsize::new(0);
static REPETITIONS: AtomicUsize = AtomicUsize::new(0);

/// Waits for a lock that may stay taken. This sends no last request, so it needs no retry.
pub async fn lock_or_give_up(limit: Duration, lock: &Lock) -> Option<LockGuard> {
    timeout(limit, lock.lock()).await.ok().map(Result::unwrap)
}

/// Returns the outcome of the first wait that the server replied to, and asserts that it lasted for
/// `limit`.
pub async fn retry_if_unavailable<T, Wait>(
    limit: Duration,
    wait: impl Fn() -> Wait,
) -> Result<T, Error>
where
    Wait: Future<Output = Result<T, Error>>,
{
    loop {
        let began = Instant::now();
        match wait().await {
            Err(error @ Error::Unavailable { .. }) => count_repetition(&error),
            outcome => {
                ANSWERED.fetch_add(1, Ordering::Relaxed);
                assert!(
                    began.elapsed() >= limit,
                    "the call must not return before its wait limit has elapsed"
                );
                return outcome;
            }
        }
    }
}

/// The blocking version of [`retry_if_unavailable`].
pub fn retry_if_unavailable_blocking<T>(
    limit: Duration,
    wait: impl Fn() -> Result<T, Error>,
) -> Result<T, Error> {
    let outcome = retry_if_unavailable(limit, || std::future::ready(wait())).now_or_never();
    outcome.expect("a future that wraps a blocking wait should be ready immediately")
}

/// Retries a whole test case whose wait cannot be retried on its own. One of three runs must get
/// its replies.
pub async fn retry_case_if_unavailable(case: impl AsyncFn() -> Result<(), Error>) {
    for _ in 0..2 {
        match case().await {
            Err(error @ Error::Unavailable { .. }) => count_repetition(&error),
            outcome => return outcome.unwrap(),
        }
    }
    case().await.unwrap();
}

/// Counts a retry, and panics if this test binary has none left.
fn count_repetition(error: &Error) {
    let count = REPETITIONS.fetch_add(1, Ordering::Relaxed) + 1;
    let answered = ANSWERED.load(Ordering::Relaxed);
    assert!(
        count <= FREE_REPETITIONS + answered / WAITS_PER_REPETITION,
        "P13: too many waits failed with `Unavailable` in this test binary ({count} failed, \
         {answered} were answered): {error:?}"
    );
    report_retry("a wait was unavailable");
}
