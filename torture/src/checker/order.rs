//! Checks for starvation: a waiter for a shared lock is not overtaken by later arrivals.
//!
//! From the outside, we only know that a waiter joins the queue at some point after the call, and
//! that the grant happens at some point before the guard is returned. Claims are therefore only
//! compared if they are further apart than this uncertainty. Disturbed workers are skipped, because
//! a waiter that is cut off for its whole TTL legitimately loses its position.

use crate::checker::idle::LONGEST_IDLE;
use crate::checker::{Checker, MS, SLACK};
use crate::history::Claim;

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
            let (came, earliest_grant) = (
                claim.called + MAX_ENQUEUE_DELAY,
                until.saturating_sub(MAX_GRANT_DELAY),
            );
            if earliest_grant <= came {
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
            if claim.part.takes_turns() && has_local_competitor(claim, until, by_got) {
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

/// Returns `true` if another claim in the same process took turns with this one, and may have been
/// ahead of it.
fn has_local_competitor(claim: &Claim, until: u64, claims: &[&Claim]) -> bool {
    claims.iter().any(|other| {
        let guard = other.guard.as_ref();
        let over = guard.map(|guard| match (&guard.ended, guard.over) {
            (_, Some(over)) => over,
            (Some((at, _)), None) => *at,
            (None, None) => u64::MAX,
        });
        !std::ptr::eq(*other, claim)
            && (other.lane, other.life) == (claim.lane, claim.life)
            && other.part.takes_turns()
            && other.called < until
            && over.or(other.gave_up).unwrap_or(u64::MAX) > claim.called
    })
}

#[cfg(test)]
mod tests {
    use crate::checker::scenario::{Scenario, hold, value, wait, waited};
    use crate::primitive::Part::{Mutex, Permits, Reader, Writer};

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

    #[test]
    fn order_is_not_checked_for_a_waiter_behind_another_in_its_process() {
        let scenario = |lane| {
            let another = wait(lane, (900, 1010)).of(Writer);
            passed(1401, 1500).claim(another)
        };
        scenario(0).assert_no_violation();
        scenario(1).assert_violation("queue order");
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
