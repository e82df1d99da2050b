//! Repeats requests that have failed for now, such as releases.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::backend::BackendFuture;
use crate::error::Fault;
use crate::util::backoff::Backoff;

const FIRST_PAUSE: Duration = Duration::from_millis(5);
const MAX_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE_FOR_CALLER: Duration = Duration::from_millis(100);
/// The release of a lock that was held is repeated for this long although it is refused. The cause may be
/// gone soon, as with an old password.
const MAX_REFUSAL: Duration = Duration::from_secs(3);

/// Decides when a request is repeated, and for how long.
#[derive(Debug)]
pub(crate) struct Retry {
    pauses: Backoff,
    deadline: Instant,
    /// Until when a refusal does not end the retries.
    ignores_refusals_until: Instant,
}

impl Retry {
    /// For a request that a caller waits for, from now on for at most `limit`.
    pub(crate) fn for_caller(limit: Duration) -> Self {
        Self::new(limit, MAX_PAUSE_FOR_CALLER)
    }

    /// For a release in the background, from now on for at most `limit`.
    pub(crate) fn in_background(limit: Duration) -> Self {
        Self::new(limit, MAX_PAUSE)
    }

    /// Goes on for a while even if the request is refused. For the release of a lock that was held.
    pub(crate) fn despite_refusals(mut self) -> Self {
        self.ignores_refusals_until = Instant::now() + MAX_REFUSAL;
        self
    }

    fn new(limit: Duration, max_pause: Duration) -> Self {
        Self {
            pauses: Backoff::new(FIRST_PAUSE, max_pause),
            deadline: Instant::now() + limit,
            ignores_refusals_until: Instant::now(),
        }
    }

    /// Repeats a request that failed with `fault` until it has a reply or is refused for good, or the
    /// time is over. `context` is what the request borrows.
    pub(crate) async fn repeat<C, T>(
        mut self,
        mut fault: Fault,
        context: &mut C,
        request: impl for<'a> Fn(&'a mut C) -> BackendFuture<'a, T>,
    ) -> Result<T, Fault> {
        while self.pause_after(&fault).await {
            match request(context).await {
                Ok(reply) => return Ok(reply),
                Err(again) => fault = again,
            }
        }
        Err(fault)
    }

    /// Waits until the next request is due. Returns `false` at once if it is time to give up.
    pub(crate) async fn pause_after(&mut self, fault: &Fault) -> bool {
        let deadline = if fault.permanent {
            self.deadline.min(self.ignores_refusals_until)
        } else {
            self.deadline
        };
        if Instant::now() >= deadline {
            return false;
        }
        sleep(self.pauses.next()).await;
        true
    }
}
