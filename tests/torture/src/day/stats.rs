//! Measures how each step affected the workload, and checks that against what the guide says.

use std::collections::BTreeMap;

use crate::day::commits::{Commit, Outcome};
use crate::day::setup::TTL;
use crate::day::work::{Call, Purpose, Record};
use crate::history::MS;

/// The impact that a step is allowed to have. No step may make a call fail, but any step may leave
/// commits in doubt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cost {
    /// Locks stall for up to 3 s.
    Pause,
    /// Locks stall for up to 7 s, because their master restarts or is replaced by a server that has
    /// just started.
    Restart,
    /// The old master briefly keeps serving clients. Locks that it grants are lost and can get a
    /// second holder, its commits are lost, and locks that it releases stay held for a TTL.
    FreshLeases,
    /// The server restarts empty. All leases and earlier commits are lost, and no new leases are
    /// granted during its grace period.
    AllLeases,
}

pub struct Step {
    pub name: &'static str,
    pub cost: Cost,
    pub from: u64,
    /// Whatever had not recovered when the operator moved on.
    pub stuck: Vec<String>,
    /// The expected effects of the step's commands that did not occur.
    pub missing_effects: Vec<&'static str>,
}

/// What happened between the start of a step and the start of the next one.
pub struct StepStats {
    step: Step,
    holds: usize,
    /// The duration of each overlap between two holders.
    overlaps: Vec<u64>,
    /// The number of long leases and terms that were lost. `short_lost` counts all other lost
    /// leases.
    long_lost: usize,
    short_lost: usize,
    failures: Vec<String>,
    commits: Vec<Commit>,
    /// The longest time that a free lock had a waiter, and that lock's key.
    stall: (u64, String),
    latest_timer: u64,
}

/// Computes the statistics for each step of a day that ended at `end`.
pub fn of(steps: Vec<Step>, record: &Record, end: u64) -> Vec<StepStats> {
    let mut day = Day(steps.into_iter().map(StepStats::new).collect());
    let mut by_key: BTreeMap<&str, Vec<&Call>> = BTreeMap::new();
    for call in &record.calls {
        by_key.entry(&call.key).or_default().push(call);
        if let Some(stats) = call.lost.and_then(|at| day.at(at)) {
            match call.purpose {
                Purpose::Long | Purpose::Leader => stats.long_lost += 1,
                Purpose::Contended | Purpose::Job => stats.short_lost += 1,
            }
        }
    }
    for (at, text) in &record.failures {
        if let Some(stats) = day.at(*at) {
            stats.failures.push(text.clone());
        }
    }
    for commit in &record.commits {
        if let Some(stats) = day.at(commit.at) {
            stats.commits.push(commit.clone());
        }
    }
    for &(at, late) in &record.late_timers {
        if let Some(stats) = day.at(at) {
            stats.latest_timer = late.max(stats.latest_timer);
        }
    }
    for calls in by_key.into_values() {
        day.add_key(calls, end);
    }
    day.0
}

struct Day(Vec<StepStats>);

impl Day {
    /// Returns the statistics of the step in progress at `moment`, or `None` before the first step.
    fn at(&mut self, moment: u64) -> Option<&mut StepStats> {
        self.0.iter_mut().rfind(|one| one.step.from <= moment)
    }

    /// Counts the holds, overlaps and stalls of one key. A call that is still waiting counts as
    /// granted at `end`.
    fn add_key(&mut self, mut calls: Vec<&Call>, end: u64) {
        let hold = |call: &Call| call.hold.unwrap_or((end, end));
        calls.sort_by_key(|call| hold(call));
        let mut held_until = 0;
        for (place, call) in calls.iter().enumerate() {
            let (got, until) = hold(call);
            let waiting = calls[place..].iter().map(|call| call.called);
            let stalled_since = held_until.max(waiting.min().unwrap_or(got));
            if let Some(stats) = self.at(got) {
                stats.holds += usize::from(call.hold.is_some());
                let both_until = until.min(held_until);
                stats
                    .overlaps
                    .extend((got < both_until).then(|| both_until - got));
                let stall = got.saturating_sub(stalled_since);
                if stall > stats.stall.0 {
                    stats.stall = (stall, call.key.clone());
                }
            }
            held_until = held_until.max(until);
        }
    }
}

impl Cost {
    fn longest_stall(self) -> u64 {
        let seconds = match self {
            Self::Pause => 3,
            // A pause plus the default grace period in a cluster.
            Self::Restart => 3 + 4,
            // A pause plus a TTL.
            Self::FreshLeases => 3 + 10,
            // One second of downtime, a grace period of up to 18 s, and a waiter's next attempt.
            Self::AllLeases => 1 + 18 + 1,
        };
        seconds * 1000 * MS
    }
}

impl StepStats {
    fn new(step: Step) -> Self {
        Self {
            step,
            holds: 0,
            overlaps: Vec::new(),
            long_lost: 0,
            short_lost: 0,
            failures: Vec::new(),
            commits: Vec::new(),
            stall: (0, String::new()),
            latest_timer: 0,
        }
    }

    fn commits_with(&self, outcome: Outcome) -> impl Iterator<Item = &Commit> {
        self.commits
            .iter()
            .filter(move |one| one.outcome == outcome)
    }

    /// Returns the commits that returned `Ok` but are missing at the end of the day.
    fn lost_commits(&self) -> impl Iterator<Item = &Commit> {
        self.commits_with(Outcome::Written)
            .filter(|one| !one.is_there)
    }

    fn commit_problems(&self) -> Vec<String> {
        let may_be_lost = |commit: &&Commit| match self.step.cost {
            Cost::Pause | Cost::Restart => false,
            Cost::FreshLeases => true,
            // The grace period lasts longer than a TTL, so any later commit was made after the restart.
            Cost::AllLeases => commit.at < self.step.from + TTL.as_nanos() as u64,
        };
        let lost = self.lost_commits().filter(|one| !may_be_lost(one));
        let refused = self.commits_with(Outcome::NotWritten);
        let written = refused.filter(|one| one.is_there);
        let counts = [
            (lost.count(), "returned Ok, but their writes were lost"),
            (
                written.count(),
                "returned Error::Lost, but were written anyway",
            ),
        ];
        let found = counts.into_iter().filter(|(count, _)| *count > 0);
        found
            .map(|(count, what)| format!("{count} commits {what}"))
            .collect()
    }

    pub fn problems(&self) -> Vec<String> {
        let (cost, mut problems) = (self.step.cost, Vec::new());
        if !self.overlaps.is_empty() && cost != Cost::FreshLeases {
            problems.push(format!(
                "a lock had two holders {} times",
                self.overlaps.len()
            ));
        }
        if self.long_lost > 0 && cost != Cost::AllLeases {
            problems.push(format!("{} long-held locks were lost", self.long_lost));
        }
        if self.short_lost > 0 && matches!(cost, Cost::Pause | Cost::Restart) {
            problems.push(format!("{} briefly held locks were lost", self.short_lost));
        }
        if let Some(first) = self.failures.first() {
            problems.push(format!(
                "{} calls failed, the first with: {first}",
                self.failures.len()
            ));
        }
        problems.extend(self.commit_problems());
        for effect in &self.step.missing_effects {
            problems.push(format!("this check failed: {effect}"));
        }
        let (stall, key) = &self.stall;
        if *stall > cost.longest_stall() {
            problems.push(format!(
                "the free lock {key} kept a caller waiting for {}",
                seconds(*stall)
            ));
        }
        if !self.step.stuck.is_empty() {
            problems.push(format!(
                "these were still stuck after the step: {:?}",
                self.step.stuck
            ));
        }
        if self.holds == 0 {
            problems.push("no lock was acquired".to_owned());
        }
        let named = |problem| format!("{}: {problem}", self.step.name);
        problems.into_iter().map(named).collect()
    }
}

pub fn print(day: &[StepStats]) {
    for (number, one) in (1..).zip(day) {
        let longest = one.overlaps.iter().max();
        let longest = longest.map(|&nanos| format!(" (for up to {})", seconds(nanos)));
        println!("maintenance step {number}: {}", one.step.name);
        println!(
            "  locks acquired: {}; calls that failed: {}; times a lock had two holders: {}{}",
            one.holds,
            one.failures.len(),
            one.overlaps.len(),
            longest.unwrap_or_default()
        );
        println!(
            "  long-held locks that were lost: {}; briefly held locks that were lost: {}",
            one.long_lost, one.short_lost
        );
        println!(
            "  writes with commit(): {} succeeded, {} of those were later lost, {} had an unknown \
             outcome",
            one.commits_with(Outcome::Written).count(),
            one.lost_commits().count(),
            one.commits_with(Outcome::InDoubt).count()
        );
        println!(
            "  longest wait for a free lock: {} (machine load delayed timers by up to {})",
            seconds(one.stall.0),
            seconds(one.latest_timer)
        );
    }
}

fn seconds(nanos: u64) -> String {
    format!("{:.2} s", nanos as f64 / 1e9)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Times are in milliseconds.
    fn call(purpose: Purpose, called: u64, hold: Option<(u64, u64)>) -> Call {
        Call {
            key: "k".to_owned(),
            purpose,
            locker: 0,
            called: called * MS,
            hold: hold.map(|(got, until)| (got * MS, until * MS)),
            lost: None,
        }
    }

    /// Returns the problems of a day with a single step, which lasts from 1 s to 20 s.
    fn problems_in(record: &Record, cost: Cost) -> String {
        let step = Step {
            name: "step",
            cost,
            from: 1000 * MS,
            stuck: Vec::new(),
            missing_effects: Vec::new(),
        };
        of(vec![step], record, 20_000 * MS)[0].problems().join(", ")
    }

    fn problems(calls: &[Call], cost: Cost) -> String {
        let record = Record {
            calls: calls.to_vec(),
            ..Record::default()
        };
        problems_in(&record, cost)
    }

    #[test]
    fn a_stall_is_measured_from_the_end_of_a_hold_or_the_first_call_after_it() {
        let problems_with_stall = |called, got, cost| {
            let first = call(Purpose::Contended, 0, Some((0, 2000)));
            // This call waits the longest, but is not the next to get the lock.
            let passed = call(Purpose::Contended, called, Some((got + 10, got + 20)));
            let next = call(Purpose::Contended, got - 1, Some((got, got + 10)));
            problems(&[first, passed, next], cost)
        };
        assert_eq!(problems_with_stall(0, 5000, Cost::Pause), "");
        assert_eq!(
            problems_with_stall(0, 5010, Cost::Pause),
            "step: the free lock k kept a caller waiting for 3.01 s"
        );
        assert_eq!(problems_with_stall(0, 6000, Cost::Restart), "");
        assert_eq!(problems_with_stall(2010, 5010, Cost::Pause), "");
    }

    #[test]
    fn a_call_that_is_never_granted_counts_as_stalled_until_the_end() {
        let held = call(Purpose::Long, 0, Some((1000, 15_000)));
        let calls = [held, call(Purpose::Long, 0, None)];
        assert_eq!(
            problems(&calls, Cost::Pause),
            "step: the free lock k kept a caller waiting for 5.00 s"
        );
    }

    #[test]
    fn overlapping_holds_are_reported_but_adjacent_holds_are_not() {
        let first = call(Purpose::Job, 0, Some((0, 2000)));
        let with = |got| [first.clone(), call(Purpose::Job, 0, Some((got, 3000)))];
        assert_eq!(problems(&with(2000), Cost::Pause), "");
        assert_eq!(
            problems(&with(1999), Cost::AllLeases),
            "step: a lock had two holders 1 times"
        );
        assert_eq!(problems(&with(1999), Cost::FreshLeases), "");
    }

    #[test]
    fn a_step_may_only_lose_the_leases_that_its_cost_allows() {
        let loses = |purpose, cost| {
            let mut lost = call(purpose, 1000, Some((1000, 2000)));
            lost.lost = Some(2050 * MS);
            !problems(&[lost], cost).is_empty()
        };
        assert!(loses(Purpose::Job, Cost::Pause) && loses(Purpose::Contended, Cost::Restart));
        assert!(loses(Purpose::Long, Cost::FreshLeases) && loses(Purpose::Leader, Cost::Pause));
        assert!(!loses(Purpose::Job, Cost::FreshLeases) && !loses(Purpose::Long, Cost::AllLeases));
    }

    #[test]
    fn stored_commits_must_match_their_reported_outcomes() {
        let is_fine = |outcome, is_there, at: u64, cost| {
            let commit = Commit {
                set: "s".to_owned(),
                call: 0,
                at: at * MS,
                outcome,
                is_there,
            };
            let record = Record {
                calls: vec![call(Purpose::Job, 1000, Some((1000, 2000)))],
                commits: vec![commit],
                ..Record::default()
            };
            problems_in(&record, cost).is_empty()
        };
        for there in [false, true] {
            assert_eq!(is_fine(Outcome::Written, there, 2000, Cost::Restart), there);
            assert_eq!(
                is_fine(Outcome::NotWritten, there, 2000, Cost::Pause),
                !there
            );
            assert!(is_fine(Outcome::InDoubt, there, 2000, Cost::Pause));
        }
        assert!(is_fine(Outcome::Written, false, 2000, Cost::FreshLeases));
        assert!(is_fine(Outcome::Written, false, 2000, Cost::AllLeases));
        assert!(!is_fine(Outcome::Written, false, 12_000, Cost::AllLeases));
    }

    #[test]
    fn failed_calls_and_steps_without_holds_are_reported() {
        let mut record = Record::default();
        record.failures.push((2000 * MS, "down".to_owned()));
        let found = problems_in(&record, Cost::AllLeases);
        assert_eq!(
            found,
            "step: 1 calls failed, the first with: down, step: no lock was acquired"
        );
    }
}
