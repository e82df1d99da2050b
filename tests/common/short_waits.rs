//! Waits whose time limit runs out.
//!
//! The last request of such a wait has 100 ms. A healthy server on a busy machine can miss that, and the
//! call then rightly fails with `Unavailable`. So the wait is repeated. But a call that is `Unavailable`
//! for no reason breaks P13, so each repetition is printed, and a test program has only a few.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use redlease::Error;
use testkit::report_retry;

/// The repetitions that any program has: enough for a server that does not run for two seconds.
const FREE_REPETITIONS: usize = 20;
/// A program has one more for so many waits that were answered.
const WAITS_PER_REPETITION: usize = 20;

static ANSWERED: AtomicUsize = AtomicUsize::new(0);
static REPETITIONS: AtomicUsize = AtomicUsize::new(0);

/// Returns the outcome of the first wait that the server replied to. Asserts that it lasted for `limit`.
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
                assert!(began.elapsed() >= limit, "it ended before its limit");
                return outcome;
            }
        }
    }
}

/// [`retry_if_unavailable`] for the blocking API.
pub fn retry_if_unavailable_blocking<T>(
    limit: Duration,
    wait: impl Fn() -> Result<T, Error>,
) -> Result<T, Error> {
    let outcome = retry_if_unavailable(limit, || std::future::ready(wait())).now_or_never();
    outcome.expect("a blocking wait is never pending")
}

/// Runs a case whose wait cannot be repeated alone. One of three runs has to get its replies.
pub async fn retry_case_if_unavailable(case: impl AsyncFn() -> Result<(), Error>) {
    for _ in 0..2 {
        match case().await {
            Err(error @ Error::Unavailable { .. }) => count_repetition(&error),
            outcome => return outcome.unwrap(),
        }
    }
    case().await.unwrap();
}

/// Panics if this program has no repetition left.
fn count_repetition(error: &Error) {
    let count = REPETITIONS.fetch_add(1, Ordering::Relaxed) + 1;
    let answered = ANSWERED.load(Ordering::Relaxed);
    assert!(
        count <= FREE_REPETITIONS + answered / WAITS_PER_REPETITION,
        "P13: in this program, {count} waits were unavailable and {answered} were answered: {error:?}"
    );
    report_retry("a wait was unavailable");
}
