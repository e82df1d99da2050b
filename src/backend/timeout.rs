//! Timeouts that do not blame the server when this process was paused (P13).
//!
//! When a blocked runtime or a stopped process resumes, all of its timers fire together. At that
//! point a request may not have been written yet, or its reply may be sitting unread in the socket.
//! We detect such a pause by the timer firing late, and give the request more time.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// A timer that fires within this much of its deadline is considered on time.
const TIMER_TOLERANCE: Duration = Duration::from_millis(5);
/// The maximum time to add after a single pause.
const MAX_EXTENSION: Duration = Duration::from_millis(500);
/// How many times the deadline can be extended, so that a timeout still fires on a runtime that is
/// always late.
const MAX_EXTENSIONS: u32 = 3;

/// Sleeps until `deadline`. If the task wakes up late, it sleeps again for as long as it was late.
///
/// A pause that ended just before the deadline would go unnoticed and leave the server no time to
/// reply. To catch this, the task also wakes up halfway. If it finds that it was paused, the second
/// half starts from that moment.
pub(crate) async fn pause_aware_sleep(mut deadline: Instant) {
    let halfway = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
    sleep_until(halfway).await;
    let late = halfway.elapsed();
    if late > TIMER_TOLERANCE {
        let extension = late.max(deadline - halfway).min(MAX_EXTENSION);
        deadline = deadline.max(Instant::now() + extension);
    }
    for _ in 0..MAX_EXTENSIONS {
        sleep_until(deadline).await;
        let late = deadline.elapsed();
        if late <= TIMER_TOLERANCE {
            return;
        }
        deadline = Instant::now() + late.min(MAX_EXTENSION);
    }
    sleep_until(deadline).await;
}

/// Runs a future with a timeout that is measured by [`pause_aware_sleep`]. Returns `None` if it
/// times out.
pub(crate) async fn pause_aware_timeout<F: Future>(
    deadline: Instant,
    future: F,
) -> Option<F::Output> {
    tokio::select! {
        biased;
        output = future => Some(output),
        () = pause_aware_sleep(deadline) => None,
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use tokio::time::advance;

    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(100);

    #[tokio::test(start_paused = true)]
    async fn sleep_ends_at_the_deadline_without_a_pause() {
        let deadline = Instant::now() + TIMEOUT;
        pause_aware_sleep(deadline).await;
        assert_eq!(Instant::now(), deadline);
    }

    #[tokio::test(start_paused = true)]
    async fn p13_a_pause_of_any_length_leaves_the_server_about_half_of_the_timeout() {
        for pause in (0..1000).map(Duration::from_millis) {
            let mut timed_out = pin!(pause_aware_sleep(Instant::now() + TIMEOUT));
            assert!(timed_out.as_mut().now_or_never().is_none());
            advance(pause).await;
            let resumed = Instant::now();
            timed_out.await;
            let left = resumed.elapsed();
            assert!(
                left >= TIMEOUT / 2 - TIMER_TOLERANCE,
                "too little time was left after a pause of {pause:?}: {left:?}"
            );
            assert!(
                left <= MAX_EXTENSION,
                "too much time was left after a pause of {pause:?}: {left:?}"
            );
        }
    }
}
