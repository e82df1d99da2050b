//! Checks that compare claims with each other.

use std::collections::HashMap;

use crate::checker::Checker;
use crate::faults::Class;
use crate::history::{Claim, MS};
use crate::primitive::Part;

impl Checker<'_> {
    /// P1: the total weight of the claims that certainly hold a key never exceeds the limit. This
    /// means that a mutex has at most one holder, and that a writer excludes all other holders.
    pub(super) fn overlaps(&mut self, key: usize, claims: &[&Claim]) {
        let shares = claims.iter().flat_map(|claim| {
            let shares = claim.shares().into_iter();
            shares.map(move |(from, until, weight)| (from, until, weight, *claim))
        });
        let mut shares: Vec<_> = shares.collect();
        shares.sort_by_key(|&(from, ..)| from);
        let mut present: Vec<(u64, u64, &Claim)> = Vec::new();
        for (from, until, weight, claim) in shares {
            present.retain(|&(end, ..)| from < end);
            present.sort_by_key(|&(end, ..)| end);
            let (limit, others) = (claim.part.limit(), present.iter());
            let used = weight + others.map(|(_, weight, _)| weight).sum::<u64>();
            if used > limit
                && let Some(&(_, _, other)) = present.last()
            {
                let mut left = used;
                let ends = present.iter().map(|&(end, weight, _)| {
                    left -= weight;
                    (end, left)
                });
                let fits = ends
                    .filter(|&(_, left)| left <= limit)
                    .map(|(end, _)| end)
                    .next();
                let overlap_end = until.min(fits.unwrap_or(until));
                if self.must_exclude() {
                    self.violation(format!(
                        "P1: key {key} was held by both workers {} and {} for {:.3} ms, at system \
                         uptime {} ms{}",
                        other.lane,
                        claim.lane,
                        (overlap_end - from) as f64 / MS as f64,
                        from / MS,
                        describe_overlap(claim.part, other.part, used),
                    ));
                }
                self.findings.overlaps.push(from);
                let longest = &mut self.findings.longest_overlap;
                *longest = (*longest).max(overlap_end - from);
            }
            present.push((until, weight, claim));
        }
    }

    /// P1: the holders that are listed for a key at any one moment must fit within its limit.
    pub(super) fn overfull_holder_lists(&mut self) {
        if self.class == Class::Safe {
            for overfull_holder_list in &self.record.overfull_holder_lists {
                self.findings.violations.push(format!(
                    "P1: holders() listed more holders than the lock allows (key, total weight, \
                     holders): {overfull_holder_list}"
                ));
            }
        }
    }

    /// P8: fencing tokens are unique and increase in real time, except for readers' tokens.
    pub(super) fn tokens(&mut self, key: usize, by_got: &[&Claim]) {
        let numbered = || by_got.iter().filter(|claim| claim.part.has_own_token());
        let guards = || numbered().filter_map(|c| Some((*c, c.guard.as_ref()?)));
        let mut seen: HashMap<u64, &Claim> = HashMap::new();
        for (claim, guard) in guards() {
            if let Some(other) = seen.insert(guard.token, claim) {
                self.violation(format!(
                    "P8: key {key}: fencing token {} was issued twice, to workers {} and {}",
                    guard.token, other.lane, claim.lane
                ));
            }
        }
        let mut by_called: Vec<_> = guards().collect();
        by_called.sort_by_key(|(claim, _)| claim.called);
        let mut returned = guards().peekable();
        let mut largest = 0;
        for (claim, guard) in by_called {
            while let Some((_, earlier)) = returned.next_if(|(_, g)| g.got < claim.called) {
                largest = largest.max(earlier.token);
            }
            if guard.token <= largest {
                self.violation(format!(
                    "P8: key {key}: worker {} got fencing token {} after {largest} had already \
                     been issued",
                    claim.lane, guard.token
                ));
            }
        }
    }

    /// P8: a reader's token is at least as large as any earlier writer's token, and smaller than
    /// any later writer's token.
    pub(super) fn reader_tokens(&mut self, key: usize, by_got: &[&Claim]) {
        let of = |part| {
            by_got
                .iter()
                .copied()
                .filter(move |claim| claim.part == part)
        };
        let guards = |part| of(part).filter_map(|c| Some((c, c.guard.as_ref()?)));
        let before: Vec<_> = guards(Part::Writer)
            .scan((0, 0), |largest, (claim, guard)| {
                *largest = (guard.token, claim.called).max(*largest);
                Some((guard.got, *largest))
            })
            .collect();
        let mut after: Vec<_> = guards(Part::Writer)
            .map(|(claim, guard)| (claim.called, guard.token))
            .collect();
        after.sort_unstable_by(|one, other| other.cmp(one));
        let mut smallest = u64::MAX;
        for (_, token) in &mut after {
            smallest = smallest.min(*token);
            *token = smallest;
        }
        after.reverse();
        for (claim, reader) in guards(Part::Reader) {
            let (token, lane) = (reader.token, claim.lane);
            let come = before.partition_point(|&(got, _)| got < claim.called);
            let last = come.checked_sub(1).map(|last| before[last].1);
            if let Some((largest, since)) = last
                && token < largest
            {
                // A reader does not recreate a counter that was lost in a fault.
                if self.keeps_what_it_confirmed(since, reader.got) {
                    self.violation(format!(
                        "P8: key {key}: a reader in worker {lane} got fencing token {token} after \
                         a writer got {largest}"
                    ));
                } else {
                    self.findings.inconclusive_reader_tokens += 1;
                }
            }
            let next = after.partition_point(|&(called, _)| called <= reader.got);
            if let Some(&(_, next)) = after.get(next)
                && next <= token
            {
                self.violation(format!(
                    "P8: key {key}: a writer got fencing token {next} after a reader in worker \
                     {lane} got {token}"
                ));
            }
        }
    }

    /// Fencing: an accepted token belongs to only one claim, and no token is accepted after a
    /// larger one.
    pub(super) fn fenced_writes(&mut self) {
        let mut owners = HashMap::new();
        let mut largest: HashMap<usize, u64> = HashMap::new();
        for write in self.record.writes.iter().filter(|write| write.accepted) {
            let owner = owners
                .entry((write.key, write.token))
                .or_insert(write.claim);
            if *owner != write.claim {
                let text = format!(
                    "fencing: the data store accepted token {} from two holders, {owner:?} and \
                     {:?} (worker, restarts, call number)",
                    write.token, write.claim
                );
                self.findings.violations.push(text);
            }
            let largest = largest.entry(write.key).or_default();
            if write.token < *largest {
                let text = format!(
                    "fencing: the data store accepted token {} after the larger token {largest}",
                    write.token
                );
                self.findings.violations.push(text);
            }
            *largest = write.token.max(*largest);
        }
    }

    /// P6: a lock is never removed or stolen before its lease expires.
    pub(super) fn losses(&mut self, claims: &[&Claim]) {
        for claim in claims {
            let Some(guard) = &claim.guard else { continue };
            let Some((_, after, reason)) = &guard.lost else {
                continue;
            };
            self.findings.losses += usize::from(reason != "max-hold");
            if matches!(reason.as_str(), "removed" | "stolen")
                && *after < guard.deadline
                && self.keeps_what_it_confirmed(claim.called, *after)
            {
                self.violation(format!(
                    "P6: key {} of worker {} was {reason} {:.1} ms before its lease was due to \
                     expire",
                    claim.key,
                    claim.lane,
                    (guard.deadline - after) as f64 / MS as f64
                ));
            }
        }
    }
}

/// Describes the roles of two overlapping holders of a shared lock.
fn describe_overlap(one: Part, other: Part, used: u64) -> String {
    match one {
        Part::Permits(_) => format!(
            " ({used} permits were held, but the limit is {})",
            one.limit()
        ),
        _ if one.is_shared() => format!(" ({other} and {one})"),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use crate::checker::scenario::{Scenario, hold};
    use crate::primitive::Part::{OneOfSeveral, Permits, Reader, Writer};

    #[test]
    fn p1_readers_may_overlap_but_an_overlapping_writer_is_reported() {
        let readers = |writer: (u64, u64)| {
            let scenario = Scenario::new().claim(hold(0, 1, (100, 300)).of(Reader));
            let scenario = scenario.claim(hold(1, 1, (150, 250)).of(Reader));
            scenario.claim(hold(1, 2, writer).of(Writer))
        };
        readers((300, 400)).assert_no_violation();
        readers((299, 400))
            .assert_violation("P1: key 0 was held by both workers 0 and 1 for 1.000 ms");
        let scenario = Scenario::new().claim(hold(0, 1, (100, 200)).of(Writer));
        let scenario = scenario.claim(hold(1, 2, (199, 300)).of(Writer));
        scenario.assert_violation("P1: key 0");
    }

    #[test]
    fn p1_a_downgraded_writer_may_overlap_readers_but_not_writers() {
        let downgraded = |part, token, from| {
            let writer = hold(0, 1, (100, 300)).of(Writer).downgraded(200);
            Scenario::new()
                .claim(writer)
                .claim(hold(1, token, (from, 400)).of(part))
        };
        downgraded(Reader, 1, 200).assert_no_violation();
        downgraded(Reader, 1, 199).assert_violation("P1: key 0");
        downgraded(Writer, 2, 299).assert_violation("P1: key 0");
        downgraded(Writer, 2, 300).assert_no_violation();
    }

    #[test]
    fn p1_exceeding_the_permit_limit_is_reported() {
        let permits = |count, until| {
            let scenario = Scenario::new().claim(hold(0, 1, (100, 200)).of(Permits(1)));
            let scenario = scenario.claim(hold(1, 2, (150, until)).of(Permits(1)));
            scenario.claim(hold(0, 3, (180, 400)).of(Permits(count)))
        };
        permits(2, 300).assert_no_violation();
        // The overlap lasts until one of the holders leaves.
        permits(3, 300)
            .assert_violation("P1: key 0 was held by both workers 1 and 0 for 20.000 ms");
        permits(3, 180).assert_no_violation();
    }

    #[test]
    fn p1_a_holder_list_over_the_limit_is_reported_unless_faults_are_unsafe() {
        Scenario::new()
            .overfull_holder_list("0 5 of …")
            .assert_violation("P1: holders() listed more holders than the lock allows");
        let scenario = Scenario::new()
            .under_unsafe_faults()
            .overfull_holder_list("0 5 of …");
        scenario.assert_no_violation();
    }

    #[test]
    fn p1_a_multi_key_lock_that_overlaps_a_single_key_lock_is_reported() {
        let scenario = |until| {
            let scenario = Scenario::new().claim(hold(0, 1, (100, until)));
            scenario.claim(hold(1, 2, (200, 300)).of(OneOfSeveral))
        };
        scenario(200).assert_no_violation();
        scenario(201).assert_violation("P1: key 0");
    }

    #[test]
    fn p8_readers_share_the_token_of_the_last_writer() {
        let scenario = |token| {
            let scenario = Scenario::new().claim(hold(0, 7, (100, 200)).of(Writer));
            let scenario = scenario.claim(hold(1, token, (300, 400)).of(Reader));
            let scenario = scenario.claim(hold(0, 7, (350, 450)).of(Reader));
            scenario.claim(hold(1, 9, (500, 600)).of(Writer))
        };
        scenario(7).assert_no_violation();
        scenario(8).assert_no_violation();
        scenario(6).assert_violation("P8: key 0: a reader in worker 1 got fencing token 6 after");
        scenario(9).assert_violation("P8: key 0: a writer got fencing token 9 after a reader");
    }

    #[test]
    fn p8_tokens_of_concurrent_reader_and_writer_acquires_may_be_in_any_order() {
        let scenario = Scenario::new().claim(hold(0, 7, (100, 200)).of(Writer));
        scenario
            .claim(hold(1, 6, (250, 300)).called(100).of(Reader))
            .assert_no_violation();
        let scenario = Scenario::new().claim(hold(0, 7, (100, 200)).of(Reader));
        scenario
            .claim(hold(1, 7, (250, 300)).called(100).of(Writer))
            .assert_no_violation();
    }

    #[test]
    fn p8_a_counter_lost_in_an_unsafe_fault_is_counted_but_not_a_violation() {
        let scenario = Scenario::new().claim(hold(0, 7, (100, 200)).of(Writer));
        let scenario = scenario.claim(hold(1, 6, (300, 400)).of(Reader));
        let scenario = scenario
            .under_unsafe_faults()
            .fault("promote", None, (150, 250));
        scenario.assert_no_violation();
        assert_eq!(scenario.findings().inconclusive_reader_tokens, 1);
    }

    #[test]
    fn p8_permit_tokens_must_be_unique_and_increasing() {
        let scenario = Scenario::new().claim(hold(0, 7, (100, 200)).of(Permits(1)));
        let equal = scenario.claim(hold(1, 7, (150, 300)).called(50).of(Permits(1)));
        equal.assert_violation("P8: key 0: fencing token 7 was issued twice");
        let scenario = Scenario::new().claim(hold(0, 7, (100, 200)).of(Permits(1)));
        let smaller = scenario.claim(hold(1, 6, (150, 300)).called(101).of(Permits(1)));
        smaller.assert_violation("P8: key 0: worker 1 got fencing token 6 after 7");
    }

    #[test]
    fn p1_overlapping_holds_are_reported() {
        let scenario = Scenario::new().claim(hold(0, 1, (100, 200)));
        scenario
            .claim(hold(1, 2, (199, 300)))
            .assert_violation("P1: key 0");
    }

    #[test]
    fn p1_adjacent_holds_are_allowed() {
        let scenario = Scenario::new().claim(hold(0, 1, (100, 200)));
        scenario.claim(hold(1, 2, (200, 300))).assert_no_violation();
    }

    #[test]
    fn p1_every_overlap_with_a_long_hold_is_counted() {
        let long = Scenario::new().claim(hold(0, 1, (100, 900)));
        let findings = long
            .claim(hold(1, 2, (300, 310)))
            .claim(hold(1, 3, (800, 810)))
            .findings();
        assert_eq!(findings.overlaps.len(), 2);
    }

    #[test]
    fn p1_a_guard_that_was_never_sampled_as_held_causes_no_overlap() {
        // The worker was paused after it got the guard, and the lease was lost by the first sample.
        let scenario = Scenario::new().claim(hold(0, 1, (900, 900)).called(100));
        scenario
            .claim(hold(1, 2, (800, 1000)).called(100))
            .assert_no_violation();
    }

    #[test]
    fn p1_an_overlap_under_an_unsafe_fault_is_counted_but_not_a_violation() {
        let scenario = Scenario::new()
            .under_unsafe_faults()
            .fault("flushall", None, (50, 60))
            .claim(hold(0, 1, (100, 200)))
            .claim(hold(1, 2, (199, 300)));
        scenario.assert_no_violation();
        assert_eq!(scenario.findings().overlaps.len(), 1);
    }

    #[test]
    fn p8_duplicate_tokens_are_reported() {
        // Both calls started before either returned, so their tokens may be in any order.
        let scenario = Scenario::new().claim(hold(0, 7, (100, 200)));
        let scenario = scenario.claim(hold(1, 7, (250, 300)).called(50));
        scenario.assert_violation("P8: key 0: fencing token 7 was issued twice");
    }

    #[test]
    fn p8_a_smaller_token_after_a_larger_one_is_reported() {
        let scenario = Scenario::new().claim(hold(0, 7, (100, 200)));
        let scenario = scenario.claim(hold(1, 6, (250, 300)).called(101));
        scenario.assert_violation("P8: key 0: worker 1 got fencing token 6 after 7");
    }

    #[test]
    fn p8_tokens_of_concurrent_acquires_may_be_in_any_order() {
        let scenario = Scenario::new().claim(hold(0, 7, (100, 200)));
        scenario
            .claim(hold(1, 6, (250, 300)).called(100))
            .assert_no_violation();
    }

    #[test]
    fn fencing_a_token_accepted_from_two_claims_is_reported() {
        let scenario = Scenario::new().write(1, 5).write(2, 5);
        scenario.assert_violation("fencing: the data store accepted token 5 from two holders");
    }

    #[test]
    fn fencing_an_accepted_stale_token_is_reported() {
        Scenario::new()
            .write(1, 6)
            .write(2, 5)
            .assert_violation("fencing: the data store accepted token 5 after the larger token 6");
    }

    #[test]
    fn fencing_several_writes_by_one_claim_are_allowed() {
        Scenario::new()
            .write(1, 5)
            .write(1, 5)
            .write(2, 6)
            .assert_no_violation();
    }

    #[test]
    fn p6_a_lock_removed_or_stolen_before_its_deadline_is_reported() {
        for reason in ["removed", "stolen"] {
            let taken = hold(0, 1, (100, 200)).deadline(400).lost(399, reason);
            let scenario = Scenario::new().claim(taken);
            scenario.assert_violation(&format!("P6: key 0 of worker 0 was {reason} 1.0 ms"));
        }
    }

    #[test]
    fn p14_a_covered_failover_does_not_excuse_overlaps_losses_or_stale_tokens() {
        let after = |name| Scenario::new().fault(name, None, (150, 350));
        let first = || hold(0, 7, (100, 200));
        let overlap = |name| after(name).claim(first()).claim(hold(1, 8, (199, 300)));
        overlap("partition").assert_violation("P1: key 0");
        overlap("restart-empty").assert_violation("P1: key 0");
        let taken = |name| after(name).claim(first().deadline(400).lost(300, "removed"));
        taken("partition").assert_violation("P6");
        taken("restart-empty").assert_no_violation();
        let reader = hold(1, 6, (300, 400)).of(Reader);
        let scenario = after("partition").claim(first().of(Writer));
        scenario.claim(reader).assert_violation("P8");
    }

    #[test]
    fn p6_expiry_and_removal_after_the_deadline_are_allowed() {
        let late = hold(0, 1, (100, 200)).deadline(400).lost(400, "removed");
        let expired = hold(1, 2, (500, 600)).deadline(700).lost(690, "expired");
        Scenario::new()
            .claim(late)
            .claim(expired)
            .assert_no_violation();
    }

    #[test]
    fn p6_early_removal_is_only_excused_by_an_unsafe_fault_during_the_hold() {
        let taken = || hold(0, 1, (100, 200)).deadline(400).lost(300, "removed");
        let scenario = Scenario::new().under_unsafe_faults();
        let scenario = scenario.fault("flushall", None, (250, 350)).claim(taken());
        scenario.assert_no_violation();
        let scenario = Scenario::new().under_unsafe_faults();
        let scenario = scenario.fault("flushall", None, (301, 350)).claim(taken());
        scenario.assert_violation("P6");
        let scenario = Scenario::new().under_unsafe_faults();
        let scenario = scenario.fault("freeze", None, (250, 350)).claim(taken());
        scenario.assert_violation("P6");
    }
}
