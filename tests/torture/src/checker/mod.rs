//! Checks a history for violations.
//!
//! Timestamps are only compared if program order determines which came first, because a process may
//! be paused between any two steps. The pause monitor (`pause_monitor.rs`) distinguishes delays in
//! the crate from delays caused by the machine. Anything that a fault can explain is ignored for as
//! long as the fault's effects can last.

mod claims;
mod disruptions;
mod failovers;
mod idle;
mod keys;
mod lead;
mod leaders;
mod min_hold;
mod order;
#[cfg(test)]
mod scenario;

use std::collections::{BTreeMap, HashMap};

use disruptions::Disruptions;
pub use lead::boot_time;
pub use leaders::Leaders;

use crate::faults::{Class, Fault};
use crate::history::{Claim, MS, Record};
use crate::observer::ValueRun;
use crate::primitive::{Part, TTLS};

/// Added to time bounds to allow for scheduling delays on a busy machine.
const SLACK: u64 = 400 * MS;

/// The results of checking a run.
#[derive(Debug, Default)]
pub struct Findings {
    pub violations: Vec<String>,
    /// The start time of each period in which two conflicting claims were certainly held.
    pub overlaps: Vec<u64>,
    pub longest_overlap: u64,
    pub holds: usize,
    /// How many times a lock passed from one worker process to another.
    pub handovers: usize,
    /// The number of holds that lasted longer than a TTL, which requires renewal.
    pub long_holds: usize,
    /// The number of holds that lasted through slow replies for longer than a TTL.
    pub slow_holds: usize,
    /// The number of faults that lose keys and began while a lock was held. `holds_after` is the
    /// number of holds after the last fault that loses keys.
    pub unsafe_faults_during_holds: usize,
    pub holds_after: usize,
    pub losses: usize,
    pub false_losses: usize,
    /// The shortest time between the end of a certain hold and the expiry of its key, in
    /// nanoseconds.
    pub least_margin: Option<i64>,
    /// How many cancellation tokens could be compared with the expiry of their keys.
    pub tokens: usize,
    /// The longest delay between a key's expiry and the observed cancellation of its token.
    /// `latest_token_net` is the same with scheduling delays subtracted.
    pub latest_token: Option<i64>,
    pub latest_token_net: Option<i64>,
    pub longest_idle: u64,
    /// The longest time for which a process did not run.
    pub longest_pause: u64,
    /// The number of waits that were long enough to be overtaken. `checked_waits` is how many of
    /// those could be checked.
    pub long_waits: usize,
    pub checked_waits: usize,
    /// The number of readers whose token was too small, after a fault that may have lost the
    /// counter.
    pub inconclusive_reader_tokens: usize,
    /// How far any fencing token was ahead of the clock, in nanoseconds, if that was checked.
    pub largest_lead: Option<u64>,
    /// The number of minimum holds that could be checked.
    pub min_holds: usize,
    pub leaders: Leaders,
    /// The number of calls and guards for each kind of lock.
    pub parts: BTreeMap<Part, (usize, usize)>,
    pub downgrades: usize,
    /// The number of calls and guards for each wait mode. `ends` counts each way of releasing a
    /// guard.
    pub waits: BTreeMap<String, (usize, usize)>,
    pub ends: BTreeMap<String, usize>,
}

pub fn check(record: &Record, runs: &[Vec<ValueRun>], class: Class, end: u64) -> Findings {
    let mut checker = Checker::new(record, runs, class, end);
    for (key, runs) in runs.iter().enumerate() {
        let mut claims: Vec<&Claim> = record.claims.iter().filter(|c| c.key == key).collect();
        claims.sort_by_key(|claim| claim.guard.as_ref().map_or(claim.called, |g| g.got));
        checker.count(&claims);
        checker.overlaps(key, &claims);
        checker.tokens(key, &claims);
        checker.reader_tokens(key, &claims);
        checker.order(key, &claims);
        checker.losses(&claims);
        checker.min_holds(key, &claims);
        checker.tokens_at_loss(&claims);
        checker.values(key, runs);
        checker.idle(key, &claims, runs);
    }
    checker.overfull_holder_lists();
    checker.fenced_writes();
    checker.leaders();
    checker.progress();
    let pauses = record.pauses.iter().map(|&(_, from, until)| (from, until));
    let pauses = pauses.chain(record.starved.iter().copied());
    let longest = pauses.map(|(from, until)| until - from).max();
    checker.findings.longest_pause = longest.unwrap_or(0);
    for line in &record.unparsable {
        checker.violation(format!(
            "cannot parse this line of a worker's output: {line:?}"
        ));
    }
    checker.findings
}

/// P9, P10: finds values that stayed too long in the keys of one server in a quorum.
pub fn leaks(record: &Record, runs: &[Vec<ValueRun>], end: u64) -> Vec<String> {
    let mut checker = Checker::new(record, runs, Class::Safe, end);
    for (key, runs) in runs.iter().enumerate() {
        runs.iter().for_each(|run| checker.leak(key, run));
    }
    checker.findings.violations
}

/// P11: finds waiters that were repeatedly passed over. This does not apply to a quorum, whose
/// servers briefly disagree at times when the lock is not actually free.
pub fn passed_over(record: &Record, runs: &[Vec<ValueRun>], end: u64) -> Vec<String> {
    let mut checker = Checker::new(record, runs, Class::Safe, end);
    for (key, runs) in runs.iter().enumerate() {
        let claims: Vec<&Claim> = record.claims.iter().filter(|c| c.key == key).collect();
        checker.passed_over(key, &claims, runs);
    }
    checker.findings.violations
}

/// P4, P13: finds guards that outlived their keys, and locks that were not acquired again after the
/// last fault. Across failovers, the keys are observed on the current master.
pub fn failed_over(record: &Record, runs: &[Vec<ValueRun>], class: Class, end: u64) -> Vec<String> {
    let mut checker = Checker::new(record, runs, class, end);
    for (key, runs) in runs.iter().enumerate() {
        let claims: Vec<&Claim> = record.claims.iter().filter(|c| c.key == key).collect();
        checker.unnoticed_losses(key, &claims, runs);
        checker.not_recovered(key, &claims, runs);
    }
    checker.findings.violations
}

struct Checker<'a> {
    record: &'a Record,
    class: Class,
    end: u64,
    disruptions: Disruptions,
    by_value: HashMap<&'a str, Vec<&'a Claim>>,
    findings: Findings,
}

impl<'a> Checker<'a> {
    fn new(record: &'a Record, runs: &[Vec<ValueRun>], class: Class, end: u64) -> Self {
        let mut by_value: HashMap<&str, Vec<&Claim>> = HashMap::new();
        for claim in &record.claims {
            if let Some(guard) = &claim.guard {
                by_value.entry(&guard.value).or_default().push(claim);
            }
        }
        Self {
            record,
            class,
            end,
            disruptions: Disruptions::new(record, runs),
            by_value,
            findings: Findings::default(),
        }
    }

    fn violation(&mut self, text: String) {
        self.findings.violations.push(text);
    }

    /// Returns `true` if nothing in the run can excuse two holders.
    fn must_exclude(&self) -> bool {
        self.class == Class::Safe || self.disruptions.unsafe_faults.is_empty()
    }

    /// Returns `true` if, at `until`, Redis must still have everything that it confirmed since
    /// `from`. In a safe run, a failover promotes a replica that the workers have waited for.
    fn keeps_what_it_confirmed(&self, from: u64, until: u64) -> bool {
        let may_lose = |fault: Fault| match self.class {
            Class::Safe => fault.class() == Class::Unsafe && !fault.is_failover(),
            Class::Unsafe => fault.class() == Class::Unsafe,
        };
        !self.disruptions.between(from, until).any(may_lose)
    }

    fn count(&mut self, by_got: &[&Claim]) {
        let mut previous: Option<&Claim> = None;
        for claim in by_got {
            let (waits, guards) = self.findings.waits.entry(claim.how.clone()).or_default();
            *waits += 1;
            *guards += usize::from(claim.guard.is_some());
            let parts = &mut self.findings.parts;
            let (waits, guards) = parts.entry(claim.part).or_default();
            *waits += 1;
            *guards += usize::from(claim.guard.is_some());
            let Some(guard) = &claim.guard else { continue };
            self.findings.holds += 1;
            if previous.is_some_and(|previous| previous.lane != claim.lane) {
                self.findings.handovers += 1;
            }
            previous = Some(claim);
            self.findings.downgrades += usize::from(guard.downgraded.is_some());
            self.findings.long_holds += usize::from(guard.held > guard.got + TTLS[claim.key] * MS);
            self.findings.slow_holds += usize::from(self.was_renewed_slowly(claim));
            if let Some((_, how)) = &guard.ended {
                *self.findings.ends.entry(how.clone()).or_default() += 1;
            }
        }
    }

    fn was_renewed_slowly(&self, claim: &Claim) -> bool {
        let Some((got, held)) = claim.certain() else {
            return false;
        };
        self.record.disturbances.iter().any(|fault| {
            fault.name == Fault::SlowReplies.name()
                && fault.lane == Some(claim.lane)
                && held.min(fault.until) > got.max(fault.from) + TTLS[claim.key] * MS
        })
    }

    /// Returns when the claim's process exited.
    fn life_end(&self, claim: &Claim) -> u64 {
        self.end_of_life(claim.lane, claim.life)
    }

    fn end_of_life(&self, lane: usize, life: usize) -> u64 {
        let life = self
            .record
            .lives
            .iter()
            .filter(|l| l.lane == lane)
            .nth(life);
        life.and_then(|life| life.until).unwrap_or(self.end)
    }
}
