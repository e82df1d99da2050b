//! P9, P11: a lock does not stay free while it has waiters.

use crate::checker::disruptions::{RECOVERY, Span};
use crate::checker::{Checker, SLACK};
use crate::history::{Claim, MS};
use crate::observer::ValueRun;
use crate::primitive::Part;

/// How long a lock may stay free while it has a waiter. The longest heartbeat interval is 333 ms.
pub(super) const LONGEST_IDLE: u64 = 333 * MS + SLACK;

impl Checker<'_> {
    /// Checks that an undisturbed waiter requests a free lock by itself, regardless of what other
    /// workers do.
    pub(super) fn idle(&mut self, key: usize, claims: &[&Claim], runs: &[ValueRun]) {
        let got = |claim: &Claim| claim.guard.as_ref().map(|guard| guard.got);
        let taken: Vec<u64> = claims.iter().copied().filter_map(got).collect();
        for run in runs.iter().filter(|run| run.value.is_none()) {
            let mut longest = (0, 0);
            for claim in single_key_claims(claims) {
                let end = got(claim).or(claim.gave_up);
                let from = run.first.1.max(claim.called);
                let until = run.last.min(end.unwrap_or_else(|| self.life_end(claim)));
                if from < until {
                    longest =
                        longest.max(self.longest_undisturbed(claim.lane, from, until, &taken));
                }
            }
            let (idle, at) = longest;
            self.findings.longest_idle = self.findings.longest_idle.max(idle);
            if idle > LONGEST_IDLE {
                let (idle, at) = (idle / MS, at / MS);
                self.violation(format!(
                    "P11: key {key} was free for {idle} ms while a worker was waiting for it, from \
                     system uptime {at} ms"
                ));
            }
        }
    }

    /// Checks that a waiter is not passed over. Its request either takes a free lock or grants it
    /// to an earlier waiter, so the lock cannot repeatedly be left free for others to take.
    pub(super) fn passed_over(&mut self, key: usize, claims: &[&Claim], runs: &[ValueRun]) {
        for claim in single_key_claims(claims) {
            let end = claim.guard.as_ref().map(|guard| guard.got);
            let end = end.or(claim.gave_up);
            let until = end.unwrap_or_else(|| self.life_end(claim));
            let free = match until.saturating_sub(claim.called) {
                0..=LONGEST_IDLE => 0,
                _ => self.free_time(claim.lane, claim.called, until, runs),
            };
            if free > LONGEST_IDLE {
                let (waited, free) = ((until - claim.called) / MS, free / MS);
                let (lane, at) = (claim.lane, until / MS);
                self.violation(format!(
                    "P11: key {key} was free for a total of {free} ms while worker {lane} waited \
                     {waited} ms for it, until system uptime {at} ms"
                ));
            }
        }
    }

    /// Returns the largest total time for which the lock was free between two disturbances of
    /// `lane`.
    fn free_time(&self, lane: usize, from: u64, until: u64, runs: &[ValueRun]) -> u64 {
        let mut disturbed_spans: Vec<_> = self
            .disruptions
            .disturbed_spans(lane, from, until)
            .collect();
        disturbed_spans.push((until, until + RECOVERY));
        let first = runs.partition_point(|run| run.last < from);
        let free = runs[first..].iter().filter(|run| run.value.is_none());
        let free: Vec<_> = free.map(|run| (run.first.1, run.last)).collect();
        let (mut longest, mut sum, mut calm_from) = (0, 0, from);
        for (began, ended) in disturbed_spans {
            let within =
                |&(since, to): &(u64, u64)| to.min(began).saturating_sub(since.max(calm_from));
            sum += free.iter().map(within).sum::<u64>();
            longest = longest.max(sum);
            // A short pause is skipped, and does not reset the total.
            if ended - began >= RECOVERY {
                sum = 0;
            }
            calm_from = calm_from.max(ended);
        }
        longest
    }

    /// Returns the length and start of the longest period in which `lane` was undisturbed and the
    /// lock was not acquired, not even briefly between two observations.
    fn longest_undisturbed(&self, lane: usize, from: u64, until: u64, taken: &[u64]) -> (u64, u64) {
        let first = taken.partition_point(|&at| at < from);
        let taken = taken[first..].iter().take_while(|&&at| at <= until);
        let mut breaks: Vec<_> = taken.map(|&at| (at, at)).collect();
        breaks.extend(self.disruptions.disturbed_spans(lane, from, until));
        longest_between(breaks, from, until)
    }
}

/// Returns the length and start of the longest period between `from` and `until` that contains no
/// break.
pub(super) fn longest_between(mut breaks: Vec<Span>, from: u64, until: u64) -> (u64, u64) {
    breaks.push((until, until));
    breaks.sort_unstable();
    let mut longest = (0, from);
    let mut began = from;
    for (at, ended) in breaks {
        longest = longest.max((at.min(until).saturating_sub(began), began));
        began = began.max(ended);
    }
    longest
}

/// Returns the claims that are certainly waiting for this key. A multi-key acquire may be waiting
/// for one of its other keys.
pub(super) fn single_key_claims<'c>(claims: &[&'c Claim]) -> impl Iterator<Item = &'c Claim> {
    let claims = claims.iter().copied();
    claims.filter(|claim| claim.part != Part::OneOfSeveral)
}

#[cfg(test)]
mod tests {
    use crate::checker::scenario::{Scenario, hold, value, wait};
    use crate::history::MS;
    use crate::primitive::Part::{OneOfSeveral, Permits};

    /// Worker 0 has a waiter throughout, and the key is free for `length` starting at 5000.
    fn free_for(length: u64) -> Scenario {
        let scenario = Scenario::new().claim(wait(0, (1000, 19_000)));
        scenario.sees(None, (5000, 5000 + length))
    }

    #[test]
    fn p11_a_lock_that_stays_free_despite_a_waiter_is_reported() {
        free_for(734).assert_violation("P11: key 0 was free for 734 ms");
    }

    #[test]
    fn p11_a_lock_may_stay_free_for_one_heartbeat_interval() {
        free_for(733).assert_no_violation();
        assert_eq!(free_for(733).findings().longest_idle, 733 * MS);
    }

    #[test]
    fn p11_without_a_waiter_a_lock_may_stay_free() {
        let scenario = Scenario::new().claim(wait(0, (1000, 5000)));
        let scenario = scenario.claim(wait(1, (8000, 8700)));
        scenario.sees(None, (5000, 9000)).assert_no_violation();
    }

    #[test]
    fn p11_a_hold_that_the_observer_missed_ends_the_idle_period() {
        let missed = |at| free_for(1400).claim(hold(1, 1, (at, at + 2)).ended(at + 2, "dropped"));
        missed(5700).assert_no_violation();
        missed(5600).assert_violation("P11: key 0 was free for 800 ms");
    }

    #[test]
    fn p11_idle_time_is_excused_while_the_waiter_is_disturbed() {
        free_for(1400)
            .fault("cut", Some(0), (5100, 6000))
            .assert_no_violation();
        free_for(1400).pause(0, (5700, 5710)).assert_no_violation();
        free_for(1400).starved((5700, 5710)).assert_no_violation();
    }

    #[test]
    fn p11_a_short_pause_gets_no_recovery_time() {
        let scenario = free_for(1600).pause(0, (5100, 5110));
        scenario.assert_violation("P11: key 0 was free for 1490 ms");
    }

    #[test]
    fn p11_a_fault_of_another_worker_does_not_excuse_idle_time() {
        let scenario = free_for(1400).fault("cut", Some(1), (5100, 6000));
        scenario.assert_violation("P11");
    }

    #[test]
    fn p11_a_waiter_must_recover_within_a_bounded_time() {
        let after = |length| free_for(length).fault("freeze", None, (4000, 6000));
        after(1000 + 1500 + 733).assert_no_violation();
        after(1000 + 1500 + 734).assert_violation("P11");
    }

    #[test]
    fn p11_a_key_may_stay_free_while_a_multi_key_acquire_waits() {
        let scenario = Scenario::new().claim(wait(0, (1000, 19_000)).of(OneOfSeveral));
        scenario.sees(None, (5000, 9000)).assert_no_violation();
    }

    #[test]
    fn p11_a_shared_lock_with_unused_room_for_a_waiter_is_reported() {
        let room = |is_free| {
            let scenario = Scenario::new().claim(wait(0, (1000, 19_000)).of(Permits(2)));
            let holder = hold(1, 1, (4000, 9000)).called(900).of(Permits(1));
            let seen = [(value(1, 1), 9500)];
            scenario
                .claim(holder)
                .sees_shared(&seen, is_free, (5000, 5734))
        };
        room(true).assert_violation("P11: key 0 was free for 734 ms");
        room(false).assert_no_violation();
    }

    /// Worker 0 has a waiter throughout, and the key alternates between being free and being held
    /// by others.
    fn alternating_holds(turns: u64) -> Scenario {
        let scenario = Scenario::new().claim(wait(0, (1000, 19_000)));
        (0..turns).fold(scenario, |scenario, turn| {
            let at = 5000 + 200 * turn;
            let taken = hold(1, turn + 1, (at + 100, at + 190)).ended(at + 190, "dropped");
            let scenario = scenario.sees(None, (at, at + 98)).claim(taken);
            scenario.sees(Some(value(1, turn + 1)), (at + 102, at + 188))
        })
    }

    #[test]
    fn p11_a_waiter_that_is_repeatedly_passed_over_is_reported() {
        assert!(alternating_holds(7).passed_over().is_empty());
        let found = alternating_holds(8).passed_over();
        assert_eq!(
            found,
            [
                "P11: key 0 was free for a total of 784 ms while worker 0 waited 18000 ms for it, \
                 until system uptime 19000 ms"
            ]
        );
    }

    #[test]
    fn p11_passing_over_a_waiter_is_excused_by_a_fault_but_not_by_a_short_pause() {
        let cut = alternating_holds(8).fault("cut", Some(0), (5700, 5900));
        assert!(cut.passed_over().is_empty());
        let paused = alternating_holds(9).pause(0, (5700, 5710));
        assert_eq!(paused.passed_over().len(), 1);
    }

    #[test]
    fn p11_gaps_in_the_observation_do_not_count_as_idle_time() {
        let scenario = free_for(700).sees(None, (5800, 6500));
        scenario.assert_no_violation();
        let scenario = free_for(700).sees(Some(value(1, 1)), (5704, 5708));
        scenario.sees(None, (5712, 6400)).assert_no_violation();
    }
}
