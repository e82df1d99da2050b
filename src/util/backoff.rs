//! `Backoff`: how long to wait before the next attempt.

use std::time::Duration;

/// Exponential backoff: pauses that double up to a maximum. Each pause has jitter, so that contenders
/// that failed together do not come back together.
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    first: Duration,
    /// The next pause, before jitter.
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

    /// Begins again with the first pause.
    pub(crate) fn reset(&mut self) {
        self.next = self.first;
    }

    /// Returns the next pause.
    pub(crate) fn next(&mut self) -> Duration {
        let pause = self.next;
        self.next = (pause * 2).min(self.max);
        jittered(pause)
    }
}

/// Between one half and three halves of `duration`, at random.
pub(crate) fn jittered(duration: Duration) -> Duration {
    duration.mul_f64(0.5 + fastrand::f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_grow_to_the_longest_and_stay_within_the_jitter() {
        let mut backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(8));
        for expected in [1, 2, 4, 8, 8, 8] {
            let wait = backoff.next();
            let middle = Duration::from_millis(expected);
            assert!(wait >= middle / 2 && wait <= middle * 3 / 2, "{wait:?}");
        }
    }
}
