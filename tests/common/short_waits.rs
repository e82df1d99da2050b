//! Waits whose time limit runs out.
//!
//! The last request of such a wait has 100 ms. A healthy server on a busy machine can miss that, and the
//! call then rightly fails with `Unavailable`. So the wait is repeated until the server has replied.

use std::time::{Duration, Instant};

use futures_util::FutureExt;
use redlease::Error;
use testkit::DEADLINE;

/// Returns the outcome of the first wait that the server replied to. Asserts that it lasted for `limit`.
pub async fn answered<T, Wait>(limit: Duration, wait: impl Fn() -> Wait) -> Result<T, Error>
where
    Wait: Future<Output = Result<T, Error>>,
{
    let deadline = Instant::now() + DEADLINE;
    loop {
        let began = Instant::now();
        match wait().await {
            Err(Error::Unavailable { .. }) if Instant::now() < deadline => {}
            outcome => {
                assert!(began.elapsed() >= limit, "it ended before its limit");
                return outcome;
            }
        }
    }
}

/// [`answered`] for the blocking API.
pub fn answered_blocking<T>(
    limit: Duration,
    wait: impl Fn() -> Result<T, Error>,
) -> Result<T, Error> {
    let outcome = answered(limit, || std::future::ready(wait())).now_or_never();
    outcome.expect("a blocking wait is never pending")
}

/// Runs a case whose wait cannot be repeated alone. One of three runs has to get its replies.
pub async fn in_one_of_three_runs(case: impl AsyncFn() -> Result<(), Error>) {
    for _ in 0..2 {
        match case().await {
            Err(Error::Unavailable { .. }) => {}
            outcome => return outcome.unwrap(),
        }
    }
    case().await.unwrap();
}
