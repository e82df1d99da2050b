//! What the claims say of each other.

use std::collections::HashMap;

use crate::checker::Checker;
use crate::faults::Class;
use crate::history::{Claim, MS};
use crate::primitive::Part;

impl Checker<'_> {
    /// P1: at no instant do certain claims of a key weigh more than the limit. Of mutexes that means
    /// no two, of readers and writers that a writer is alone.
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
                        "P1: key {key} was held by workers {} and {} at once for {:.3} ms, at {}{}",
                        other.lane,
                        claim.lane,
                        (overlap_end - from) as f64 / MS as f64,
                        from / MS,
                        beside(claim.part, other.part, used),
                    ));
                }
                self.findings.overlaps.push(from);
            }
            present.push((until, weight, claim));
        }
    }

    /// P1: those who were said to hold a key at one moment fit beside each other.
    pub(super) fn crowds(&mut self) {
        if self.class == Class::Safe {
            for crowd in &self.record.crowds {
                self.findings
                    .violations
                    .push(format!("P1: key {crowd} were said to hold it"));
            }
        }
    }

    /// P8: the tokens of all but readers are unique, and grow in real time.
    pub(super) fn tokens(&mut self, key: usize, by_got: &[&Claim]) {
        let numbered = || by_got.iter().filter(|claim| claim.part.takes_number());
        let guards = || numbered().filter_map(|c| Some((*c, c.guard.as_ref()?)));
        let mut seen: HashMap<u64, &Claim> = HashMap::new();
        for (claim, guard) in guards() {
            if let Some(other) = seen.insert(guard.token, claim) {
                let lanes = (other.lane, claim.lane);
                self.violation(format!(
                    "P8: key {key}: two tokens {} {lanes:?}",
                    guard.token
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
                    "P8: key {key}: token {} of worker {} came after {largest}",
                    guard.token, claim.lane
                ));
            }
        }
    }

    /// P8: a reader's token is not smaller than that of a writer that came before it, and smaller
    /// than that of one that comes after it.
    pub(super) fn readers(&mut self, key: usize, by_got: &[&Claim]) {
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
                // A reader does not make a counter anew that a fault took.
                if self.keeps_what_it_confirmed(since, reader.got) {
                    self.violation(format!(
                        "P8: key {key}: token {token} of reader {lane} came after {largest}"
                    ));
                } else {
                    self.findings.open_readers += 1;
                }
            }
            let next = after.partition_point(|&(called, _)| called <= reader.got);
            if let Some(&(_, next)) = after.get(next)
                && next <= token
            {
                self.violation(format!(
                    "P8: key {key}: writer's token {next} came after {token} of reader {lane}"
                ));
            }
        }
    }

    /// Fencing: a token that was accepted belongs to one claim, and none is accepted after a
    /// larger one.
    pub(super) fn log(&mut self) {
        let mut owners = HashMap::new();
        let mut largest: HashMap<usize, u64> = HashMap::new();
        for write in self.record.writes.iter().filter(|write| write.accepted) {
            let owner = owners
                .entry((write.key, write.token))
                .or_insert(write.claim);
            if *owner != write.claim {
                let text = format!("fencing: {:?} and {owner:?} share a token", write.claim);
                self.findings.violations.push(text);
            }
            let largest = largest.entry(write.key).or_default();
            if write.token < *largest {
                let text = format!("fencing: {} was accepted after {largest}", write.token);
                self.findings.violations.push(text);
            }
            *largest = write.token.max(*largest);
        }
    }

    /// P6: nobody takes a lock away while its lease lasts.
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
                    "P6: key {} of worker {} was {reason} {:.1} ms before its deadline",
                    claim.key,
                    claim.lane,
                    (guard.deadline - after) as f64 / MS as f64
                ));
            }
        }
    }
}

/// As what two held a shared lock.
fn beside(one: Part, other: Part, used: u64) -> String {
    let (one_is, other_is) = (one.to_word(), other.to_word());
    match one {
        Part::Permits(_) => format!(", {one_is} beside {other_is}: {used} of {}", one.limit()),
        _ if one.is_shared() => format!(", a {one_is} beside a {other_is}"),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use crate::checker::story::{Story, hold};
    use crate::primitive::Part::{OneOfSeveral, Permits, Reader, Writer};

    #[test]
    fn p1_readers_beside_each_other_are_fine_and_a_writer_beside_one_is_found() {
        let readers = |writer: (u64, u64)| {
            let story = Story::new().claim(hold(0, 1, (100, 300)).of(Reader));
            let story = story.claim(hold(1, 1, (150, 250)).of(Reader));
            story.claim(hold(1, 2, writer).of(Writer))
        };
        readers((300, 400)).is_fine();
        readers((299, 400)).shows("P1: key 0 was held by workers 0 and 1 at once for 1.000 ms");
        let story = Story::new().claim(hold(0, 1, (100, 200)).of(Writer));
        let story = story.claim(hold(1, 2, (199, 300)).of(Writer));
        story.shows("P1: key 0");
    }

    #[test]
    fn p1_a_writer_that_became_a_reader_lets_readers_in_and_no_writer() {
        let downgraded = |part, token, from| {
            let writer = hold(0, 1, (100, 300)).of(Writer).downgraded(200);
            Story::new()
                .claim(writer)
                .claim(hold(1, token, (from, 400)).of(part))
        };
        downgraded(Reader, 1, 200).is_fine();
        downgraded(Reader, 1, 199).shows("P1: key 0");
        downgraded(Writer, 2, 299).shows("P1: key 0");
        downgraded(Writer, 2, 300).is_fine();
    }

    #[test]
    fn p1_more_permits_than_there_are_are_found() {
        let permits = |count, until| {
            let story = Story::new().claim(hold(0, 1, (100, 200)).of(Permits(1)));
            let story = story.claim(hold(1, 2, (150, until)).of(Permits(1)));
            story.claim(hold(0, 3, (180, 400)).of(Permits(count)))
        };
        permits(2, 300).is_fine();
        // Until one of them has gone.
        permits(3, 300).shows("P1: key 0 was held by workers 1 and 0 at once for 20.000 ms");
        permits(3, 180).is_fine();
    }

    #[test]
    fn p1_holders_that_are_said_to_be_too_many_are_found() {
        Story::new()
            .crowd("0 5 of …")
            .shows("P1: key 0 5 of … were said");
        let story = Story::new().under_unsafe_faults().crowd("0 5 of …");
        story.is_fine();
    }

    #[test]
    fn p1_a_lock_on_several_keys_excludes_the_holder_of_one() {
        let story = |until| {
            let story = Story::new().claim(hold(0, 1, (100, until)));
            story.claim(hold(1, 2, (200, 300)).of(OneOfSeveral))
        };
        story(200).is_fine();
        story(201).shows("P1: key 0");
    }

    #[test]
    fn p8_readers_share_the_token_of_the_last_writer() {
        let story = |token| {
            let story = Story::new().claim(hold(0, 7, (100, 200)).of(Writer));
            let story = story.claim(hold(1, token, (300, 400)).of(Reader));
            let story = story.claim(hold(0, 7, (350, 450)).of(Reader));
            story.claim(hold(1, 9, (500, 600)).of(Writer))
        };
        story(7).is_fine();
        story(8).is_fine();
        story(6).shows("P8: key 0: token 6 of reader 1 came after 7");
        story(9).shows("P8: key 0: writer's token 9 came after 9 of reader 1");
    }

    #[test]
    fn p8_a_reader_that_called_before_the_writer_came_may_have_the_smaller_token() {
        let story = Story::new().claim(hold(0, 7, (100, 200)).of(Writer));
        story
            .claim(hold(1, 6, (250, 300)).called(100).of(Reader))
            .is_fine();
        let story = Story::new().claim(hold(0, 7, (100, 200)).of(Reader));
        story
            .claim(hold(1, 7, (250, 300)).called(100).of(Writer))
            .is_fine();
    }

    #[test]
    fn p8_a_counter_that_an_unsafe_fault_took_is_counted_and_no_violation() {
        let story = Story::new().claim(hold(0, 7, (100, 200)).of(Writer));
        let story = story.claim(hold(1, 6, (300, 400)).of(Reader));
        let story = story
            .under_unsafe_faults()
            .fault("promote", None, (150, 250));
        story.is_fine();
        assert_eq!(story.findings().open_readers, 1);
    }

    #[test]
    fn p8_tokens_of_permits_are_unique_and_grow() {
        let story = Story::new().claim(hold(0, 7, (100, 200)).of(Permits(1)));
        let equal = story.claim(hold(1, 7, (150, 300)).called(50).of(Permits(1)));
        equal.shows("P8: key 0: two tokens 7");
        let story = Story::new().claim(hold(0, 7, (100, 200)).of(Permits(1)));
        let smaller = story.claim(hold(1, 6, (150, 300)).called(101).of(Permits(1)));
        smaller.shows("P8: key 0: token 6 of worker 1 came after 7");
    }

    #[test]
    fn p1_two_certain_claims_at_once_are_found() {
        let story = Story::new().claim(hold(0, 1, (100, 200)));
        story.claim(hold(1, 2, (199, 300))).shows("P1: key 0");
    }

    #[test]
    fn p1_claims_that_touch_are_fine() {
        let story = Story::new().claim(hold(0, 1, (100, 200)));
        story.claim(hold(1, 2, (200, 300))).is_fine();
    }

    #[test]
    fn p1_a_claim_overlaps_one_that_came_long_before_others() {
        let long = Story::new().claim(hold(0, 1, (100, 900)));
        let findings = long
            .claim(hold(1, 2, (300, 310)))
            .claim(hold(1, 3, (800, 810)))
            .findings();
        assert_eq!(findings.overlaps.len(), 2);
    }

    #[test]
    fn p1_a_guard_that_was_never_asked_claims_nothing() {
        // Paused between the guard's coming and the first question, by which it was lost.
        let story = Story::new().claim(hold(0, 1, (900, 900)).called(100));
        story.claim(hold(1, 2, (800, 1000)).called(100)).is_fine();
    }

    #[test]
    fn p1_under_an_unsafe_fault_an_overlap_is_counted_and_no_violation() {
        let story = Story::new()
            .under_unsafe_faults()
            .fault("flushall", None, (50, 60))
            .claim(hold(0, 1, (100, 200)))
            .claim(hold(1, 2, (199, 300)));
        story.is_fine();
        assert_eq!(story.findings().overlaps.len(), 1);
    }

    #[test]
    fn p8_two_equal_tokens_are_found() {
        // Both were called before either came, so that their order says nothing.
        let story = Story::new().claim(hold(0, 7, (100, 200)));
        let story = story.claim(hold(1, 7, (250, 300)).called(50));
        story.shows("P8: key 0: two tokens 7");
    }

    #[test]
    fn p8_a_smaller_token_after_a_larger_one_is_found() {
        let story = Story::new().claim(hold(0, 7, (100, 200)));
        let story = story.claim(hold(1, 6, (250, 300)).called(101));
        story.shows("P8: key 0: token 6 of worker 1 came after 7");
    }

    #[test]
    fn p8_who_called_before_the_other_came_may_have_the_smaller_token() {
        let story = Story::new().claim(hold(0, 7, (100, 200)));
        story.claim(hold(1, 6, (250, 300)).called(100)).is_fine();
    }

    #[test]
    fn fencing_an_accepted_token_of_two_claims_is_found() {
        let story = Story::new().write(1, 5).write(2, 5);
        story.shows("fencing: (0, 0, 2) and (0, 0, 1) share a token");
    }

    #[test]
    fn fencing_a_stale_token_that_is_accepted_is_found() {
        Story::new()
            .write(1, 6)
            .write(2, 5)
            .shows("fencing: 5 was accepted after 6");
    }

    #[test]
    fn fencing_several_writes_of_one_claim_are_fine() {
        Story::new().write(1, 5).write(1, 5).write(2, 6).is_fine();
    }

    #[test]
    fn p6_a_lock_that_is_taken_away_before_its_deadline_is_found() {
        for reason in ["removed", "stolen"] {
            let taken = hold(0, 1, (100, 200)).deadline(400).lost(399, reason);
            let story = Story::new().claim(taken);
            story.shows(&format!("P6: key 0 of worker 0 was {reason} 1.0 ms"));
        }
    }

    #[test]
    fn p14_a_failover_that_is_covered_explains_no_overlap_no_loss_and_no_token() {
        let after = |name| Story::new().fault(name, None, (150, 350));
        let first = || hold(0, 7, (100, 200));
        let overlap = |name| after(name).claim(first()).claim(hold(1, 8, (199, 300)));
        overlap("partition").shows("P1: key 0");
        overlap("restart-empty").shows("P1: key 0");
        let taken = |name| after(name).claim(first().deadline(400).lost(300, "removed"));
        taken("partition").shows("P6");
        taken("restart-empty").is_fine();
        let reader = hold(1, 6, (300, 400)).of(Reader);
        let story = after("partition").claim(first().of(Writer));
        story.claim(reader).shows("P8");
    }

    #[test]
    fn p6_what_is_taken_after_the_deadline_or_expires_is_fine() {
        let late = hold(0, 1, (100, 200)).deadline(400).lost(400, "removed");
        let expired = hold(1, 2, (500, 600)).deadline(700).lost(690, "expired");
        Story::new().claim(late).claim(expired).is_fine();
    }

    #[test]
    fn p6_only_what_an_unsafe_fault_met_may_be_taken_away() {
        let taken = || hold(0, 1, (100, 200)).deadline(400).lost(300, "removed");
        let story = Story::new().under_unsafe_faults();
        let story = story.fault("flushall", None, (250, 350)).claim(taken());
        story.is_fine();
        let story = Story::new().under_unsafe_faults();
        let story = story.fault("flushall", None, (301, 350)).claim(taken());
        story.shows("P6");
        let story = Story::new().under_unsafe_faults();
        let story = story.fault("freeze", None, (250, 350)).claim(taken());
        story.shows("P6");
    }
}
