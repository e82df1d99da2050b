//! Checks that must hold even if a master is replaced by a replica that is missing its last writes.

use crate::checker::disruptions::RECOVERY;
use crate::checker::idle::{LONGEST_IDLE, single_key_claims};
use crate::checker::{Checker, SLACK};
use crate::faults::{Class, Fault};
use crate::history::{Claim, MS};
use crate::observer::{LONGEST_GAP, ValueRun};
use crate::primitive::{Part, TTLS};

impl Checker<'_> {
    /// P4: if a guard's key is deleted or taken by another holder, the guard finds out within its
    /// TTL. Its lease can no longer be extended, unless it is renewed on a server that no other
    /// client uses.
    pub(super) fn unnoticed_losses(&mut self, key: usize, claims: &[&Claim], runs: &[ValueRun]) {
        for claim in claims {
            let (Some(guard), Some((got, held))) = (&claim.guard, claim.certain()) else {
                continue;
            };
            // A multi-key guard only reports the value of one of its keys.
            let has_value = |run: &ValueRun| run.has(&guard.value);
            if claim.part == Part::OneOfSeveral && !runs.iter().any(has_value) {
                continue;
            }
            // Unless the workers wait for replicas, a partitioned master keeps accepting renewals.
            let is_partition = |fault| fault == Fault::Partition;
            if self.class == Class::Unsafe && self.disruptions.between(got, held).any(is_partition)
            {
                continue;
            }
            let absent_for = absence(&guard.value, runs, (got, held));
            let limit = TTLS[key] * MS + SLACK;
            if absent_for > limit {
                self.violation(format!(
                    "P4: key {key}: worker {} took {} ms too long to notice that it had lost the \
                     lock, at system uptime {} ms",
                    claim.lane,
                    (absent_for - limit) / MS,
                    held / MS
                ));
            }
        }
    }

    /// P13: once everything has recovered from the last fault, a lock that has waiters is acquired
    /// again. Other locks may stay free, because all workers may be waiting for different keys.
    pub(super) fn not_recovered(&mut self, key: usize, claims: &[&Claim], runs: &[ValueRun]) {
        let faults = self.record.disturbances.iter();
        let from = faults
            .map(|fault| fault.until + RECOVERY)
            .max()
            .unwrap_or(0);
        let mut guards = claims.iter().filter_map(|claim| claim.guard.as_ref());
        if guards.any(|guard| guard.got < self.end && guard.held >= from) {
            return;
        }
        // A key can outlast its guard, because of a minimum hold, a crash or `mem::forget`.
        let ended = claims.iter().filter(|claim| {
            let has_crashed = self.life_end(claim) < self.end;
            let guard = claim.guard.as_ref();
            guard.is_some_and(|guard| guard.got < from && (guard.ended.is_some() || has_crashed))
        });
        let ends = ended.filter_map(|claim| self.end_of(claim));
        let free_from = ends.fold(from, u64::max);
        let waited = |claim: &&Claim| {
            let until = claim.gave_up.unwrap_or_else(|| self.life_end(claim));
            until
                .min(self.end)
                .saturating_sub(claim.called.max(free_from))
        };
        let waiting = || claims.iter().copied().filter(|claim| claim.guard.is_none());
        // A multi-key acquire can hold this key without having a guard yet, while it waits for its
        // next key.
        let is_taken = runs
            .iter()
            .any(|run| run.last >= from && run.value.is_some());
        let mut several = waiting().filter(|claim| claim.part == Part::OneOfSeveral);
        if is_taken && several.any(|claim| waited(&claim) > 0) {
            return;
        }
        let waits = single_key_claims(claims).filter(|claim| claim.guard.is_none());
        let waited = waits.map(|claim| waited(&claim)).max().unwrap_or(0);
        if waited > LONGEST_IDLE {
            let waited = waited / MS;
            self.violation(format!(
                "P13: key {key} was never acquired after the last fault, although a worker waited \
                 for {waited} ms"
            ));
        }
    }

    /// Counts the faults that lost keys while locks were in use. If there were none, the absence of
    /// overlaps proves nothing.
    pub(super) fn progress(&mut self) {
        let holds = self.record.claims.iter().filter_map(Claim::certain);
        let holds: Vec<_> = holds.collect();
        let faults = &self.disruptions.unsafe_faults;
        let is_held_at = |at| holds.iter().any(|&(from, until)| from <= at && at < until);
        let met = faults.iter().filter(|&&(_, (began, _))| is_held_at(began));
        self.findings.unsafe_faults_during_holds = met.count();
        let last = faults
            .iter()
            .map(|&(_, (_, ended))| ended)
            .max()
            .unwrap_or(0);
        let later = holds.iter().filter(|&&(from, _)| from > last);
        self.findings.holds_after = later.count();
    }
}

/// Returns how long `value` had been missing from the key when the hold ended, according to the
/// observer.
fn absence(value: &str, runs: &[ValueRun], (got, held): (u64, u64)) -> u64 {
    let (mut since, mut observed_until) = (got, 0);
    for run in runs.iter().take_while(|run| run.first.0 <= held) {
        if run.has(value) {
            since = got.max(run.last);
        } else if !run.is_change {
            // The key may have held any value during the gap before this run. However, a value that
            // has been missing for a while does not come back and vanish again in a brief gap.
            let is_gone = observed_until >= since + SLACK;
            let is_brief = run.first.1 < observed_until + SLACK;
            if !(is_gone && is_brief) {
                since = got.max(run.first.1);
            }
        }
        observed_until = run.last;
    }
    let until = match observed_until + LONGEST_GAP < held {
        true => observed_until,
        false => held,
    };
    until.saturating_sub(since)
}

#[cfg(test)]
mod tests {
    use crate::checker::scenario::{END, Scenario, hold, value, wait};
    use crate::primitive::Part;

    /// The guard reports that it is held until `until`, but its value is only observed until 400.
    fn held_until(until: u64) -> Scenario {
        let scenario = Scenario::new().claim(hold(0, 1, (100, until)));
        scenario.sees(Some(value(0, 1)), (100, 400))
    }

    #[test]
    fn p4_a_guard_that_outlives_its_key_by_more_than_a_ttl_is_reported() {
        let gone = |until| held_until(until).sees(None, (404, 5000));
        assert_eq!(gone(1100).failed_over(), [""; 0]);
        let found = gone(1101).failed_over();
        assert!(
            found[0].starts_with("P4: key 0: worker 0 took 1 ms too long"),
            "{found:?}"
        );
        let others = held_until(1200).sees(Some(value(1, 2)), (404, 5000));
        assert_eq!(others.failed_over().len(), 1);
    }

    #[test]
    fn p4_only_an_unprotected_guard_may_outlive_its_key_during_a_partition() {
        let scenario = held_until(3000).sees(None, (404, 5000));
        let scenario = scenario.fault("partition", None, (300, 4000));
        assert_eq!(scenario.failed_over().len(), 1);
        assert_eq!(scenario.under_unsafe_faults().failed_over(), [""; 0]);
    }

    #[test]
    fn p4_a_key_is_assumed_to_exist_while_it_is_not_observed() {
        let gap = |until| held_until(until).sees(None, (2000, 5000));
        assert_eq!(gap(2700).failed_over(), [""; 0]);
        assert_eq!(gap(2701).failed_over().len(), 1);
        // The observation ended before the hold did.
        assert_eq!(held_until(3000).failed_over(), [""; 0]);
    }

    #[test]
    fn p4_a_brief_gap_does_not_excuse_a_guard_whose_key_was_already_gone() {
        let gap = |from, until| {
            let scenario = held_until(1500).sees(None, (404, from));
            scenario.sees(None, (until, 5000))
        };
        assert_eq!(gap(800, 850).failed_over().len(), 1);
        assert_eq!(gap(799, 850).failed_over(), [""; 0]);
        assert_eq!(gap(800, 1200).failed_over(), [""; 0]);
        // The hold ended during the gap.
        assert_eq!(gap(1450, 1550).failed_over().len(), 1);
    }

    #[test]
    fn p4_a_guard_whose_value_was_never_observed_gets_a_full_ttl() {
        let scenario = || Scenario::new().sees(None, (100, 5000));
        let late = |until| scenario().claim(hold(0, 1, (1000, until)));
        assert_eq!(late(1700).failed_over(), [""; 0]);
        assert_eq!(late(1701).failed_over().len(), 1);
    }

    #[test]
    fn p4_a_multi_key_guard_is_only_checked_against_the_key_with_its_value() {
        let scenario = |seen| {
            let scenario = Scenario::new().claim(hold(0, 1, (100, 1200)).of(Part::OneOfSeveral));
            scenario
                .sees(Some(seen), (100, 400))
                .sees(None, (404, 5000))
        };
        assert_eq!(scenario(value(0, 1)).failed_over().len(), 1);
        assert_eq!(scenario(value(0, 2)).failed_over(), [""; 0]);
    }

    #[test]
    fn p13_a_lock_that_is_never_granted_after_the_last_fault_is_reported() {
        let scenario = |held, from| {
            let scenario = Scenario::new().fault("takeover", None, (9000, 10_000));
            let scenario = scenario.claim(hold(0, 1, (8000, held)));
            scenario.claim(wait(1, (from, from + 1000)))
        };
        // Everything has recovered by 11,500.
        let lost = "P13: key 0 was never acquired after the last fault, although a worker waited \
             for 734 ms";
        assert_eq!(scenario(11_499, 11_234).failed_over(), [lost]);
        assert_eq!(scenario(11_499, 11_233).failed_over(), [""; 0]);
        assert_eq!(scenario(11_500, 11_234).failed_over(), [""; 0]);
        assert_eq!(scenario(11_499, END - 733).failed_over(), [""; 0]);
    }

    #[test]
    fn p13_a_wait_does_not_count_while_the_key_may_outlast_its_guard() {
        let held = || hold(0, 1, (11_300, 11_400));
        let dropped = || held().ended(11_400, "dropped");
        // Each case has a claim, when its process exits, and when the key is free.
        for (claim, exit, free) in [
            (dropped(), END, 11_500),
            (dropped().keeps(11_300, 500), END, 11_800),
            (held().ended(11_400, "forgotten"), END, 12_000),
            (held(), 11_400, 11_700),
        ] {
            let violations = |waited: u64| {
                let scenario = Scenario::new().fault("takeover", None, (9000, 10_000));
                let scenario = scenario.claim(claim.clone()).life_of(0, exit);
                let scenario = scenario.claim(wait(1, (11_500, free + waited)));
                scenario.failed_over()
            };
            assert_eq!(violations(733), [""; 0], "free at {free}");
            assert_eq!(violations(734).len(), 1, "free at {free}");
        }
    }

    #[test]
    fn p13_a_key_held_by_a_pending_multi_key_acquire_counts_as_recovered() {
        let scenario = |seen| {
            let scenario = Scenario::new().fault("takeover", None, (9000, 10_000));
            let several = wait(0, (12_000, 18_000)).of(Part::OneOfSeveral);
            let scenario = scenario.claim(several).claim(wait(1, (12_000, 18_000)));
            scenario.sees(seen, (12_000, 18_000)).failed_over()
        };
        assert_eq!(scenario(Some(value(0, 1))), [""; 0]);
        assert_eq!(scenario(None).len(), 1);
    }

    #[test]
    fn only_unsafe_faults_that_begin_during_a_hold_are_counted() {
        let met = |name, began| {
            let scenario = Scenario::new().claim(hold(0, 1, (100, 200)));
            let findings = scenario.fault(name, None, (began, 300)).findings();
            findings.unsafe_faults_during_holds
        };
        assert_eq!(met("partition", 150), 1);
        assert_eq!(met("partition", 200), 0);
        assert_eq!(met("freeze", 150), 0);
    }

    #[test]
    fn holds_count_from_the_end_of_the_last_fault_that_loses_keys() {
        let scenario = Scenario::new().fault("restart-empty", None, (150, 300));
        let scenario = scenario.claim(hold(0, 1, (250, 260)));
        let scenario = scenario.claim(hold(0, 2, (350, 360)));
        assert_eq!(scenario.findings().holds_after, 1);
    }
}
