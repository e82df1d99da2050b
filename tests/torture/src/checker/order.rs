//! Checks for starvation: a waiter for a shared lock is not overtaken by later arrivals.
//!
//! From the outside, we only know that a waiter joins the queue at some point after the call, and
//! that the grant happens at some point before the guard is returned. Claims are therefore only
//! compared if they are further apart than this uncertainty. Disturbed workers are skipped, because
//! a waiter that is cut off for its whole TTL legitimately loses its position. A waiter that is
//! behind another task in its own process has no position yet (P11), so only the rest of its wait
//! is checked.

use crate::checker::idle::LONGEST_IDLE;
use crate::checker::{Checker, MS, SLACK};
use crate::history::Claim;
use crate::primitive::{LONGEST_TTL, Part};

/// A call has joined the queue within this time, even on a slow machine.
const MAX_ENQUEUE_DELAY: u64 = SLACK;
/// How long a waiter can be unaware of its grant. If it misses the push, it finds out at its next
/// heartbeat.
const MAX_GRANT_DELAY: u64 = LONGEST_IDLE;

impl Checker<'_> {
    pub(super) fn order(&mut self, key: usize, by_got: &[&Claim]) {
        let guards = by_got.iter().copied().filter(|claim| claim.guard.is_some());
        let guards: Vec<_> = guards.map(|claim| (got(claim), claim)).collect();
        for claim in by_got.iter().filter(|claim| queues(claim)) {
            let end = claim.guard.as_ref().map(|guard| guard.got);
            let end = end.or(claim.gave_up);
            let until = end.unwrap_or_else(|| self.life_end(claim));
            let earliest_grant = until.saturating_sub(MAX_GRANT_DELAY);
            if earliest_grant <= claim.called + MAX_ENQUEUE_DELAY {
                continue;
            }
            self.findings.long_waits += 1;
            let is_disturbed = self
                .disruptions
                .is_disturbed(claim.lane, claim.called, until);
            if is_disturbed
                || !self
                    .disruptions
                    .no_unsafe_fault_between(claim.called, until)
            {
                continue;
            }
            let came = leaves_local_queue_by(claim, by_got).saturating_add(MAX_ENQUEUE_DELAY);
            if earliest_grant <= came {
                continue;
            }
            self.findings.checked_waits += 1;
            let first = guards.partition_point(|&(got, _)| got <= came);
            let meanwhile = guards[first..]
                .iter()
                .take_while(|&&(got, _)| got < earliest_grant);
            // A claim that gets the lock by handover inherits the first holder's queue position.
            let passed = meanwhile.filter(|(_, other)| self.first_called_at(other) > came);
            let (count, last) = passed.fold((0, None), |(count, _), &(_, other)| {
                (count + 1, Some(other))
            });
            if let Some(other) = last {
                let (part, by) = (claim.part, other.part);
                self.violation(format!(
                    "queue order: key {key}: worker {} waited {} ms for {part}, until system \
                     uptime {} ms, and was overtaken by {count} later calls, such as one for {by} \
                     by worker {}",
                    claim.lane,
                    (until - claim.called) / MS,
                    until / MS,
                    other.lane,
                ));
            }
        }
    }

    /// Returns when the lock that this claim received was first requested.
    fn first_called_at(&self, claim: &Claim) -> u64 {
        let value = claim.guard.as_ref().map(|guard| guard.value.as_str());
        let same = value.and_then(|value| self.by_value.get(value));
        let called = same.into_iter().flatten().map(|claim| claim.called);
        called.min().unwrap_or(claim.called)
    }
}

fn got(claim: &Claim) -> u64 {
    claim.guard.as_ref().map_or(0, |guard| guard.got)
}

/// Returns `true` if the claim joins the queue of a shared lock as soon as it is refused.
fn queues(claim: &Claim) -> bool {
    claim.part.is_shared() && matches!(claim.how.as_str(), "lock" | "try-lock-for" | "cancelled")
}

/// Returns a time by which `claim` certainly no longer waits behind other claims in its process
/// (K2 and K12 in the library's `table/mod.rs`).
///
/// The real time can be much earlier, because the history does not show the local queue. For
/// example, two calls within `MAX_ENQUEUE_DELAY` may each be behind the other, so neither is
/// checked while both wait. A writer is also assumed to keep its turn after a downgrade.
fn leaves_local_queue_by(claim: &Claim, claims: &[&Claim]) -> u64 {
    let may_be_ahead = claims.iter().copied().filter(|&other| {
        !std::ptr::eq(other, claim)
            && (other.lane, other.life) == (claim.lane, claim.life)
            && other.called < claim.called + MAX_ENQUEUE_DELAY
    });
    let blocks_until = |other: &Claim| match (other.part, claim.part, &other.guard) {
        (Part::Reader, Part::Reader, _) => claim.called,
        (_, _, None) => other.gave_up.unwrap_or(u64::MAX),
        (Part::Writer, Part::Writer, Some(guard)) => match (guard.over, &guard.ended) {
            (Some(over), _) => over,
            // A forgotten guard is never released, and keeps its turn until its lease ends.
            (None, Some((at, _))) => at + LONGEST_TTL.as_nanos() as u64,
            (None, None) => u64::MAX,
        },
        (_, _, Some(guard)) => guard.got,
    };
    may_be_ahead.map(blocks_until).fold(claim.called, u64::max)
}

#[cfg(test)]
mod tests {
    use crate::checker::scenario::{Scenario, hold, value, wait, waited};
    use crate::primitive::Part::{self, Mutex, Permits, Reader, Writer};

    /// A writer in worker 0 waits from 1000 to 3000 for an existing reader. A reader in worker 1
    /// calls at `called` and gets the lock at `got`.
    fn passed(called: u64, got: u64) -> Scenario {
        let scenario = Scenario::new().claim(hold(1, 1, (500, 2900)).of(Reader));
        // It has the same fencing token, but its own value.
        let late = waited(1, 1, called, got).with_value("late".to_owned());
        let scenario = scenario.claim(late.of(Reader));
        scenario.claim(waited(0, 2, 1000, 3000).of(Writer))
    }

    #[test]
    fn a_reader_that_overtakes_a_waiting_writer_is_reported() {
        let found = "queue order: key 0: worker 0 waited 2000 ms for a write lock, until system \
                     uptime 3000 ms, and was overtaken by 1 later calls, such as one for a read \
                     lock by worker 1";
        passed(1401, 1500).assert_violation(found);
        passed(1401, 2266).assert_violation(found);
        assert_eq!(passed(1401, 1500).findings().checked_waits, 1);
    }

    #[test]
    fn apparent_overtaking_within_the_timing_margins_is_allowed() {
        // The reader may have joined the queue first.
        passed(1400, 1500).assert_no_violation();
        // The writer may already have been granted the lock without knowing it.
        passed(1401, 2267).assert_no_violation();
    }

    #[test]
    fn a_small_permit_request_that_overtakes_a_large_one_is_reported() {
        let scenario = |called| {
            let scenario = Scenario::new().claim(hold(1, 1, (500, 2900)).of(Permits(2)));
            let scenario = scenario.claim(waited(1, 3, called, 1500).of(Permits(1)));
            scenario.claim(wait(0, (1000, 3000)).of(Permits(3)))
        };
        scenario(1401).assert_violation(
            "queue order: key 0: worker 0 waited 2000 ms for 3 semaphore permits",
        );
        scenario(1400).assert_no_violation();
    }

    #[test]
    fn a_disturbed_waiter_is_counted_but_its_order_is_not_checked() {
        let open = |scenario: Scenario| {
            scenario.assert_no_violation();
            let findings = scenario.findings();
            assert_eq!((findings.long_waits, findings.checked_waits), (1, 0));
        };
        open(passed(1401, 1500).fault("cut", Some(0), (1500, 1550)));
        open(passed(1401, 1500).fault("reset", None, (500, 500)));
        open(passed(1401, 1500).pause(0, (1500, 1750)));
        // Faults of other workers, and pauses too short to miss a heartbeat, are no excuse.
        passed(1401, 1500)
            .fault("cut", Some(1), (1500, 1600))
            .assert_violation("queue order");
        passed(1401, 1500)
            .pause(0, (1500, 1749))
            .assert_violation("queue order");
    }

    #[test]
    fn a_handover_inherits_the_queue_position_of_the_first_holder() {
        let handed = |first: u64| {
            let scenario = Scenario::new().claim(waited(1, 1, first, 1405).of(Writer));
            let next = waited(1, 2, 1450, 1460).of(Writer);
            let scenario = scenario.claim(next.with_value(value(1, 1)));
            scenario.claim(waited(0, 3, 1000, 3000).of(Reader))
        };
        handed(1100).assert_no_violation();
        handed(1401)
            .assert_violation("queue order: key 0: worker 0 waited 2000 ms for a read lock");
    }

    /// Worker 0 waits for `part` from 1000 to 3000, and a later call in worker 1 overtakes it.
    fn overtaken(part: Part) -> Scenario {
        let scenario = Scenario::new().claim(waited(1, 2, 1401, 1500).of(part));
        scenario.claim(wait(0, (1000, 3000)).of(part))
    }

    #[test]
    fn order_is_not_checked_while_a_waiter_is_behind_another_in_its_process() {
        for (ahead, part) in [
            (Writer, Writer),
            (Writer, Reader),
            (Reader, Writer),
            (Permits(3), Permits(2)),
        ] {
            let with = |lane, span| overtaken(part).claim(wait(lane, span).of(ahead));
            with(0, (900, 1010)).assert_no_violation();
            // A slightly later call may have entered the local queue first.
            with(0, (1399, 1410)).assert_no_violation();
            let granted = waited(0, 1, 900, 1010).of(ahead);
            overtaken(part).claim(granted).assert_no_violation();
            // The other waiter is in another process, has already left, or arrives later.
            with(1, (900, 1010)).assert_violation("queue order");
            with(0, (900, 1000)).assert_violation("queue order");
            with(0, (1400, 1410)).assert_violation("queue order");
        }
    }

    #[test]
    fn order_is_checked_once_a_waiter_has_left_its_local_queue() {
        let scenario = |called| {
            let scenario = Scenario::new().claim(wait(0, (900, 1500)).of(Permits(3)));
            let scenario = scenario.claim(waited(1, 2, called, 2000).of(Permits(1)));
            scenario.claim(wait(0, (1000, 3000)).of(Permits(3)))
        };
        scenario(1900).assert_no_violation();
        scenario(1901).assert_violation("queue order");
    }

    #[test]
    fn a_reader_does_not_wait_behind_other_readers_in_its_process() {
        let scenario = overtaken(Reader).claim(wait(0, (900, 1010)).of(Reader));
        scenario.assert_violation("queue order");
    }

    #[test]
    fn a_local_holder_only_blocks_a_waiter_if_both_are_writers() {
        let with = |held, part| overtaken(part).claim(hold(0, 1, (900, 1010)).of(held));
        with(Writer, Writer).assert_no_violation();
        with(Writer, Reader).assert_violation("queue order");
        with(Reader, Writer).assert_violation("queue order");
        with(Permits(3), Permits(2)).assert_violation("queue order");
    }

    #[test]
    fn a_writer_blocks_local_writers_until_its_release_is_over() {
        let over_at = |over| {
            let holder = hold(0, 1, (800, 900)).of(Writer).ended(900, "released");
            overtaken(Writer).claim(holder.over(over))
        };
        over_at(1001).assert_no_violation();
        over_at(1000).assert_violation("queue order");
    }

    #[test]
    fn a_forgotten_writer_blocks_local_writers_until_its_lease_ends() {
        let overtaken_at = |called| {
            let holder = hold(0, 1, (400, 500)).of(Writer).ended(500, "forgotten");
            let scenario = Scenario::new().claim(waited(1, 2, called, 2000).of(Writer));
            scenario
                .claim(holder)
                .claim(wait(0, (1000, 3000)).of(Writer))
        };
        overtaken_at(1900).assert_no_violation();
        overtaken_at(1901).assert_violation("queue order");
    }

    #[test]
    fn a_wait_that_never_ends_only_blocks_its_own_process() {
        let in_life = |life| {
            let mut ahead = wait(0, (900, 900)).of(Writer);
            (ahead.life, ahead.gave_up) = (life, None);
            // The checker skips this mode, so a report can only be about the reader.
            ahead.how = "own-runtime".to_owned();
            overtaken(Reader).claim(ahead)
        };
        in_life(0).assert_no_violation();
        in_life(1).assert_violation("queue order");
    }

    #[test]
    fn order_is_not_checked_for_mutexes_or_calls_that_do_not_queue() {
        let scenario = |part, how: &str| {
            let mut late = wait(0, (1000, 3000)).of(part);
            late.how = how.to_owned();
            let scenario = Scenario::new().claim(waited(1, 1, 1401, 1500).of(part));
            scenario.claim(late)
        };
        scenario(Mutex, "lock").assert_no_violation();
        scenario(Permits(1), "try-lock").assert_no_violation();
        scenario(Permits(1), "own-runtime").assert_no_violation();
        scenario(Permits(1), "lock").assert_violation("queue order");
    }
}
