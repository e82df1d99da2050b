//! Checks locks that stay held without a guard because of `hold_at_least` or `unlock_after`.

use crate::checker::Checker;
use crate::checker::keys::margin;
use crate::history::{Claim, MS};
use crate::primitive::Part;

impl Checker<'_> {
    /// Checks that no conflicting claim gets the lock before a minimum hold ends.
    pub(super) fn min_holds(&mut self, key: usize, by_got: &[&Claim]) {
        for (place, claim) in by_got.iter().enumerate() {
            let Some(until) = claim.kept_at_least() else {
                continue;
            };
            if !self
                .disruptions
                .no_unsafe_fault_between(claim.called, until)
            {
                continue;
            }
            // The check only says something about a minimum hold that outlasts its guard.
            let outlasts_guard = claim.guard.as_ref().is_some_and(|guard| guard.held < until);
            self.findings.min_holds += usize::from(outlasts_guard);
            let is_reader = claim.guard.as_ref().is_some_and(|g| g.downgraded.is_some());
            let part = if is_reader { Part::Reader } else { claim.part };
            let later = by_got[place + 1..].iter();
            let later = later.filter_map(|other| Some((other.certain()?.0, other)));
            let mut early = later.take_while(|&(got, _)| got < until);
            let fits = |other: Part| part.weight() + other.weight() <= other.limit();
            if let Some((got, other)) = early.find(|(_, other)| !fits(other.part)) {
                self.violation(format!(
                    "minimum hold: key {key}: worker {} got the lock {:.1} ms before the \
                     hold_at_least() or unlock_after() period of worker {} ended, at system uptime \
                     {} ms",
                    other.lane,
                    (until - got) as f64 / MS as f64,
                    claim.lane,
                    got / MS
                ));
            }
        }
    }
}

impl Claim {
    /// Returns the longest minimum hold that was requested.
    pub(super) fn longest_min_hold(&self) -> u64 {
        let keeps = self.guard.iter().flat_map(|guard| &guard.keeps);
        keeps.map(|&(_, time)| time).max().unwrap_or(0)
    }

    /// Returns the latest time at which the minimum hold can end, given that the process exited at
    /// `life_end`.
    pub(super) fn kept_at_most(&self, life_end: u64) -> u64 {
        let Some(guard) = &self.guard else { return 0 };
        let began_by = |since: u64| match since <= guard.got {
            // `hold_at_least` counts from the acquisition, and `unlock_after` from some point
            // during the call.
            true => guard.got,
            false => guard.over.unwrap_or(life_end),
        };
        let ends = guard
            .keeps
            .iter()
            .map(|&(since, time)| began_by(since) + time);
        ends.max().unwrap_or(0)
    }

    /// Returns the time until which the lock certainly stays held. An unconfirmed release may never
    /// reach Redis, in which case only the lease counts.
    fn kept_at_least(&self) -> Option<u64> {
        let guard = self.guard.as_ref().filter(|guard| guard.lost.is_none())?;
        let ends = guard
            .keeps
            .iter()
            .map(|&(since, time)| since + time - time / 100);
        let until = ends.max()?.saturating_sub(margin(self.key));
        Some(match guard.is_min_hold_confirmed {
            true => until,
            false => until.min(guard.deadline),
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::checker::scenario::{Scenario, hold, value};
    use crate::history::Claim;
    use crate::primitive::Part::{Permits, Reader, Writer};

    /// A one-second minimum hold starting at 100, which ends at 1085 after subtracting the margins.
    fn kept() -> Claim {
        let held = hold(0, 1, (100, 200)).deadline(400).ended(200, "dropped");
        held.keeps(100, 1000)
    }

    fn next(kept: Claim, got: u64) -> Scenario {
        Scenario::new()
            .claim(kept)
            .claim(hold(1, 2, (got, got + 10)))
    }

    #[test]
    fn a_lock_acquired_before_the_minimum_hold_ends_is_reported() {
        next(kept().confirmed(), 1085).assert_no_violation();
        next(kept().confirmed(), 1084)
            .assert_violation("minimum hold: key 0: worker 1 got the lock 1.0 ms before");
    }

    #[test]
    fn an_unconfirmed_minimum_hold_only_counts_until_the_lease_deadline() {
        next(kept(), 400).assert_no_violation();
        next(kept(), 399).assert_violation("minimum hold");
    }

    #[test]
    fn a_loss_or_an_unsafe_fault_may_end_a_minimum_hold_early() {
        next(kept().lost(201, "expired"), 300).assert_no_violation();
        let scenario = next(kept().confirmed(), 500).under_unsafe_faults();
        scenario
            .fault("flushall", None, (300, 350))
            .assert_no_violation();
    }

    #[test]
    fn a_minimum_hold_on_a_shared_lock_only_excludes_conflicting_claims() {
        let beside = |kept: Claim, part, token| {
            Scenario::new()
                .claim(kept)
                .claim(hold(1, token, (300, 310)).of(part))
        };
        beside(kept().of(Permits(2)), Permits(2), 2).assert_no_violation();
        beside(kept().of(Permits(2)), Permits(3), 2).assert_violation("minimum hold");
        beside(kept().of(Writer), Reader, 1).assert_violation("minimum hold");
        beside(kept().of(Writer).downgraded(150), Reader, 1).assert_no_violation();
    }

    #[test]
    fn p9_a_value_that_outlasts_its_minimum_hold_is_reported() {
        let stays = |until| {
            Scenario::new()
                .claim(kept())
                .sees(Some(value(0, 1)), (100, until))
        };
        stays(100 + 1000 + 400).assert_no_violation();
        stays(100 + 1000 + 401).assert_violation("P9, P10");
    }
}
