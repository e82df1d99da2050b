//! `Throttle`, a rate limiter for repeated events.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Allows one event per subject, either once only or once per period.
#[derive(Debug)]
pub(crate) struct Throttle<Subject = ()> {
    period: Duration,
    max_subjects: usize,
    /// When an event was last allowed for each subject.
    passed: Mutex<Vec<(Subject, Instant)>>,
}

impl<Subject: PartialEq> Default for Throttle<Subject> {
    fn default() -> Self {
        Self::once()
    }
}

impl<Subject: PartialEq> Throttle<Subject> {
    pub(crate) const fn once() -> Self {
        Self::every(Duration::MAX)
    }

    pub(crate) const fn every(period: Duration) -> Self {
        Self {
            period,
            max_subjects: usize::MAX,
            passed: Mutex::new(Vec::new()),
        }
    }

    /// Allows events for at most `count` different subjects per period, which bounds memory use.
    pub(crate) const fn with_max_subjects(mut self, count: usize) -> Self {
        self.max_subjects = count;
        self
    }

    /// Returns `true` if an event for `subject` should be emitted now, and if so, starts a new
    /// period for it.
    pub(crate) fn allows(&self, subject: Subject) -> bool {
        self.allows_at(subject, Instant::now())
    }

    /// Like [`allows`](Self::allows), but takes the current time, for callers whose clock may be
    /// paused in tests.
    pub(crate) fn allows_at(&self, subject: Subject, now: Instant) -> bool {
        let mut passed = self.passed.lock();
        passed.retain(|(_, at)| now - *at < self.period);
        let is_new = passed.iter().all(|(other, _)| *other != subject);
        let is_allowed = is_new && passed.len() < self.max_subjects;
        if is_allowed {
            passed.push((subject, now));
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn each_subject_passes_once_in_its_period() {
        let (throttle, began) = (Throttle::every(MINUTE), Instant::now());
        assert!(throttle.allows_at("a", began));
        assert!(throttle.allows_at("b", began + MINUTE / 2));
        assert!(!throttle.allows_at("a", began + MINUTE / 2));
        assert!(throttle.allows_at("a", began + MINUTE));
        assert!(!throttle.allows_at("b", began + MINUTE));
    }

    #[test]
    fn subjects_beyond_the_limit_do_not_pass() {
        let throttle = Throttle::once().with_max_subjects(2);
        let passed = [1, 1, 2, 3].map(|subject| throttle.allows(subject));
        assert_eq!(passed, [true, false, true, false]);
        assert!(!throttle.allows_at(1, Instant::now() + 1000 * MINUTE));
    }
}
