//! The election: never two leaders, never none for long, and the watches know who it is.

use crate::checker::Checker;
use crate::checker::idle::{LONGEST_IDLE, longest_between};
use crate::checker::keys::WAITER;
use crate::history::{MS, Term};
use crate::primitive::TERM_TTL;
use crate::worker::owner_label;

/// How long nobody may lead while nobody is disturbed: the key of a leader that has gone runs out, then that of a
/// waiter that has gone, and then the next one asks.
const LONGEST_VACANCY: u64 = TERM_TTL.as_nanos() as u64 + WAITER + LONGEST_IDLE;

/// What was seen of the election.
#[derive(Debug, Default)]
pub struct Leaders {
    pub terms: usize,
    pub overlaps: usize,
    /// The longest time between two terms, with the faults in it.
    pub longest_vacancy: u64,
    pub judged_reports: usize,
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

    /// P1.
    fn two_leaders(&mut self, one: &Term, other: &Term) {
        self.findings.leaders.overlaps += 1;
        if self.must_exclude() {
            self.violation(format!(
                "P1: workers {} and {} led at once for {:.3} ms, at {}",
                one.lane,
                other.lane,
                (one.until.min(other.until) - other.from) as f64 / MS as f64,
                other.from / MS
            ));
        }
    }

    /// P13: somebody leads again after a fault. A worker that is disturbed can have the key without knowing it, so
    /// only the time counts in which none is.
    fn vacancy(&mut self, from: u64, until: u64) {
        let longest = &mut self.findings.leaders.longest_vacancy;
        *longest = until.saturating_sub(from).max(*longest);
        let lanes = self.record.lives.iter().map(|life| life.lane);
        let unrest = lanes.flat_map(|lane| self.disruptions.unrest(lane, from, until));
        let (calm, at) = longest_between(unrest.collect(), from, until);
        if calm > LONGEST_VACANCY {
            let (calm, at) = (calm / MS, at / MS);
            self.violation(format!(
                "P13: nobody led for {calm} ms at {at}, and nobody was disturbed"
            ));
        }
    }

    /// By the end of a term, each watch that has had the time to hear of it names the leader.
    fn watches(&mut self, term: &Term) {
        let (since, until) = (term.until.saturating_sub(LONGEST_IDLE), term.until);
        if since < term.from || until > self.end || !self.disruptions.spare(term.from, until) {
            return;
        }
        let leader = owner_label(term.lane, term.life);
        for (&(lane, life), reports) in &self.record.watches {
            let has_begun = reports.first().is_some_and(|&(at, _)| at < since);
            let is_disturbed = self.disruptions.is_disturbed(lane, since, until);
            if !has_begun || is_disturbed || self.end_of_life(lane, life) < until {
                continue;
            }
            self.findings.leaders.judged_reports += 1;
            let last = reports.iter().rfind(|&&(at, _)| at <= until);
            let named = last.and_then(|(_, named)| named.as_deref());
            if named != Some(&leader) {
                self.violation(format!(
                    "watch: worker {lane} named {named:?} at {}, when {leader} had led for {} ms",
                    until / MS,
                    (until - term.from) / MS
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::checker::story::{END, Story};

    #[test]
    fn p1_two_leaders_are_found_unless_a_fault_is_unsafe() {
        let next = |from| Story::new().term(0, (100, 900)).term(1, (from, END));
        next(900).is_fine();
        next(899).shows("P1: workers 0 and 1 led at once for 1.000 ms");
        let story = next(899)
            .under_unsafe_faults()
            .fault("flushall", None, (800, 850));
        story.is_fine();
        assert_eq!(story.findings().leaders.overlaps, 1);
    }

    #[test]
    fn p13_somebody_has_to_lead_again_after_each_fault() {
        let next = |from| {
            let story = Story::new().term(0, (100, 1000)).term(1, (from, END));
            story.fault("cut", Some(1), (1000, 3000))
        };
        next(3000 + 1500 + 1733).is_fine();
        next(3000 + 1500 + 1734).shows("P13: nobody led for 1734 ms");
        // A later fault excuses nothing.
        let story = next(9000).fault("freeze", None, (7000, 8000));
        story.shows("P13: nobody led for 2500 ms");
        Story::new()
            .term(0, (100, 1000))
            .shows("P13: nobody led for 19000 ms");
    }

    #[test]
    fn a_watch_that_is_not_disturbed_has_to_name_the_leader() {
        let stale = |from| Story::new().term(0, (from, 19_000)).watches(1, 0, None);
        stale(100).shows("watch: worker 1 named None");
        stale(100).watches(1, 19_000, Some(0)).is_fine();
        stale(100).watches(1, 200, Some(1)).shows("watch");
        stale(19_000 - 732).is_fine();
        stale(100).fault("cut", Some(1), (16_000, 17_000)).is_fine();
        stale(100).life_of(1, 50).is_fine();
    }
}
