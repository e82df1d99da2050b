//! Checks the election: there are never two leaders, there is no long period without a leader, and
//! the watches report the current leader.

use crate::checker::Checker;
use crate::checker::idle::{LONGEST_IDLE, longest_between};
use crate::checker::keys::WAITER_TTL;
use crate::history::{MS, Term};
use crate::primitive::TERM_TTL;
use crate::worker::owner_label;

/// How long there may be no leader while no worker is disturbed. In the worst case, a dead leader's
/// key expires, then a grant to a dead waiter expires, and then the next waiter sends its request.
const LONGEST_VACANCY: u64 = TERM_TTL.as_nanos() as u64 + WAITER_TTL + LONGEST_IDLE;

/// Statistics about the election.
#[derive(Debug, Default)]
pub struct Leaders {
    pub terms: usize,
    pub overlaps: usize,
    /// The longest time between two terms, including any faults.
    pub longest_vacancy: u64,
    pub checked_reports: usize,
}

impl Checker<'_> {
    pub(super) fn leaders(&mut self) {
        let mut terms: Vec<_> = self.record.terms.iter().collect();
        terms.sort_by_key(|term| term.from);
        self.findings.leaders.terms = terms.len();
        let mut latest: Option<&Term> = None;
        for term in terms {
            match latest {
                Some(other) if term.from < other.until => self.two_leaders(other, term),
                Some(other) => self.vacancy(other.until, term.from),
                None => {}
            }
            self.watches(term);
            latest = latest
                .filter(|other| other.until > term.until)
                .or(Some(term));
        }
        if let Some(last) = latest {
            self.vacancy(last.until, self.end);
        }
    }

    /// P1: there are never two leaders.
    fn two_leaders(&mut self, one: &Term, other: &Term) {
        self.findings.leaders.overlaps += 1;
        if self.must_exclude() {
            self.violation(format!(
                "P1: workers {} and {} were both the leader for {:.3} ms, at system uptime {} ms",
                one.lane,
                other.lane,
                (one.until.min(other.until) - other.from) as f64 / MS as f64,
                other.from / MS
            ));
        }
    }

    /// P13: a leader is elected again after a fault. A disturbed worker can hold the key without
    /// knowing it, so only the time during which no worker is disturbed counts.
    fn vacancy(&mut self, from: u64, until: u64) {
        let longest = &mut self.findings.leaders.longest_vacancy;
        *longest = until.saturating_sub(from).max(*longest);
        let lanes = self.record.lives.iter().map(|life| life.lane);
        let disturbed_spans =
            lanes.flat_map(|lane| self.disruptions.disturbed_spans(lane, from, until));
        let (calm, at) = longest_between(disturbed_spans.collect(), from, until);
        if calm > LONGEST_VACANCY {
            let (calm, at) = (calm / MS, at / MS);
            self.violation(format!(
                "P13: there was no leader for {calm} ms although no fault was active, from system \
                 uptime {at} ms"
            ));
        }
    }

    /// Checks that by the end of a term, every watch that has had enough time reports the leader.
    fn watches(&mut self, term: &Term) {
        let (since, until) = (term.until.saturating_sub(LONGEST_IDLE), term.until);
        if since < term.from
            || until > self.end
            || !self.disruptions.no_unsafe_fault_between(term.from, until)
        {
            return;
        }
        let leader = owner_label(term.lane, term.life);
        for (&(lane, life), reports) in &self.record.watches {
            let has_begun = reports.first().is_some_and(|&(at, _)| at < since);
            let is_disturbed = self.disruptions.is_disturbed(lane, since, until);
            if !has_begun || is_disturbed || self.end_of_life(lane, life) < until {
                continue;
            }
            self.findings.leaders.checked_reports += 1;
            let last = reports.iter().rfind(|&&(at, _)| at <= until);
            let named = last.and_then(|(_, named)| named.as_deref());
            if named != Some(&leader) {
                self.violation(format!(
                    "leader watch: worker {lane} saw {} as the leader, although {leader} had been \
                     the leader for {} ms, at system uptime {} ms",
                    named.unwrap_or("no worker"),
                    (until - term.from) / MS,
                    until / MS
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::checker::scenario::{END, Scenario};

    #[test]
    fn p1_two_leaders_are_reported_unless_a_fault_is_unsafe() {
        let next = |from| Scenario::new().term(0, (100, 900)).term(1, (from, END));
        next(900).assert_no_violation();
        next(899).assert_violation("P1: workers 0 and 1 were both the leader for 1.000 ms");
        let scenario = next(899)
            .under_unsafe_faults()
            .fault("flushall", None, (800, 850));
        scenario.assert_no_violation();
        assert_eq!(scenario.findings().leaders.overlaps, 1);
    }

    #[test]
    fn p13_a_leader_must_be_elected_after_each_fault() {
        let next = |from| {
            let scenario = Scenario::new().term(0, (100, 1000)).term(1, (from, END));
            scenario.fault("cut", Some(1), (1000, 3000))
        };
        next(3000 + 1500 + 1733).assert_no_violation();
        next(3000 + 1500 + 1734).assert_violation("P13: there was no leader for 1734 ms");
        // A later fault does not excuse the vacancy.
        let scenario = next(9000).fault("freeze", None, (7000, 8000));
        scenario.assert_violation("P13: there was no leader for 2500 ms");
        Scenario::new()
            .term(0, (100, 1000))
            .assert_violation("P13: there was no leader for 19000 ms");
    }

    #[test]
    fn an_undisturbed_watch_must_name_the_leader() {
        let stale = |from| Scenario::new().term(0, (from, 19_000)).watches(1, 0, None);
        stale(100).assert_violation("leader watch: worker 1 saw no worker");
        stale(100).watches(1, 19_000, Some(0)).assert_no_violation();
        stale(100)
            .watches(1, 200, Some(1))
            .assert_violation("leader watch");
        stale(19_000 - 732).assert_no_violation();
        stale(100)
            .fault("cut", Some(1), (16_000, 17_000))
            .assert_no_violation();
        stale(100).life_of(1, 50).assert_no_violation();
    }
}
