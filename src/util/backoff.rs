//! `Backoff`, which computes the delay between retries.

use std::time::Duration;

/// Exponential backoff. The delay doubles up to a maximum, with jitter so that clients that failed
/// at the same time do not all retry at the same time.
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    first: Duration,
    /// The next delay, before jitter is applied.
    next: Duration,
    max: Duration,
}

impl Backoff {
    pub(crate) const fn new(first: Duration, max: Duration) -> Self {
        Self {
            first,
            next: first,
            max,
        }
    }

    /// Resets the backoff to its initial delay.
    pub(crate) fn reset(&mut self) {
        self.next = self.first;
    }

    /// Returns the next delay.
    pub(crate) fn next(&mut self) -> Duration {
        let pause = self.next;
        self.next = (pause * 2).min(self.max);
        jittered(pause)
    }
}

/// Returns a random duration between 0.5 and 1.5 times `duration`.
pub(crate) fn jittered(duration: Duration) -> Duration {
    duration.mul_f64(0.5 + fastrand::f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum_and_stay_within_the_jitter() {
        let mut backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(8));
        for expected in [1, 2, 4, 8, 8, 8] {
            let wait = backoff.next();
            let middle = Duration::from_millis(expected);
            assert!(
                wait >= middle / 2 && wait <= middle * 3 / 2,
                "the delay {wait:?} should be within 50% of {middle:?}"
            );
        }
    }
}
