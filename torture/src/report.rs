//! Prints the table at the end of a run, and decides whether the run passed.

use std::collections::HashMap;

use crate::checker::Findings;
use crate::faults::Class;
use crate::history::MS;
use crate::minority::Minority;
use crate::plan::Plan;
use crate::resource::Tally;
use crate::versions::{self, Shares};
use crate::workers::Usage;

/// How much a worker's resource usage may grow during a run.
const MAX_THREAD_GROWTH: u64 = 8;
const MAX_DESCRIPTOR_GROWTH: u64 = 40;
const MAX_KILOBYTE_GROWTH: u64 = 64 * 1024;

/// The minimum number of holds in a run. `MIN_HOLDS_AFTER` is the minimum after the last fault that
/// loses keys.
const MIN_HOLDS: usize = 100;
const MIN_HOLDS_AFTER: usize = 20;

/// Errors that release `6bdd33f` treats as refusals, and later versions treat as a cluster outage.
const REFUSED_BY_OLD_RELEASE: [&str; 3] = ["cluster is down", "slot not served", "non local key"];

/// The suffix of the message for an inconclusive run.
const NOTHING_PROVEN: &str = "nothing is proven";

pub struct Outcome {
    pub findings: Findings,
    /// What was observed in a quorum while a minority was failing.
    pub minority: Minority,
    /// How many guards each version's workers got, in a run with two versions.
    pub shares: Option<Shares>,
    pub tally: Tally,
    pub hung: Vec<String>,
    /// Keys that should not have been left on the server at the end.
    pub left: Vec<String>,
    pub usage: Vec<(Usage, Usage)>,
    pub lives: usize,
    pub errors: HashMap<String, [u64; 2]>,
    pub disturbances: usize,
    pub length: u64,
}

impl Outcome {
    pub fn problems(&self, plan: &Plan) -> Vec<String> {
        let mut problems = self.findings.violations.clone();
        problems.extend(self.minority.violations.iter().cloned());
        problems.extend(self.shares.iter().flat_map(versions::starved));
        problems.extend(self.hung.iter().cloned());
        if self.tally.lost_fenced > 0 {
            problems.push(format!("fencing: {} lost updates", self.tally.lost_fenced));
        }
        for (error, &[this, earlier]) in &self.errors {
            let is_known = REFUSED_BY_OLD_RELEASE
                .iter()
                .any(|text| error.contains(text));
            let is_mended = self.shares.is_some() && is_known;
            let count = if is_mended { this } else { this + earlier };
            // None of the injected faults requires manual repair, so no call should be refused.
            if error.starts_with("refused") && count > 0 {
                problems.push(format!("P13: {count} times {error}"));
            }
        }
        for key in &self.left {
            problems.push(format!("P10: {key} is left on the server"));
        }
        for (first, last) in &self.usage {
            if has_grown(first, last) {
                problems.push(format!("a worker grew from {first:?} to {last:?}"));
            }
        }
        if let Some(lack) = self.lack_of_progress(plan) {
            problems.push(format!("{lack}: {NOTHING_PROVEN}"));
        }
        if plan.must_overlap() && self.findings.overlaps.is_empty() {
            problems.push("no overlap under an unsafe fault: the checker is blind".to_owned());
        }
        problems
    }

    /// Returns the reason, if any, why the run would have found no violation even with broken
    /// locks.
    fn lack_of_progress(&self, plan: &Plan) -> Option<String> {
        let Findings {
            holds,
            holds_after,
            unsafe_faults_during_holds,
            ..
        } = self.findings;
        let is_covered = plan.loses_keys() && plan.class() == Class::Safe;
        if holds < MIN_HOLDS {
            Some(format!("only {holds} holds"))
        } else if self.findings.leaders.terms == 0 {
            Some("nobody has led".to_owned())
        } else if is_covered && unsafe_faults_during_holds == 0 {
            Some("no fault that loses keys met a holder".to_owned())
        } else if is_covered && holds_after < MIN_HOLDS_AFTER {
            Some(format!("only {holds_after} holds after the last fault"))
        } else {
            None
        }
    }

    pub fn print(&self, plan: &Plan) {
        let findings = &self.findings;
        let seconds = self.length as f64 / 1e9;
        let millis = |nanos: Option<i64>| match nanos {
            Some(nanos) => format!("{:.1} ms", nanos as f64 / MS as f64),
            None => "-".to_owned(),
        };
        let class = plan.class();
        let servers = match plan.engine.is_deployment() {
            true => plan.engine.name().to_owned(),
            false => plan.servers.to_string(),
        };
        let primitives: Vec<_> = plan.primitives.iter().map(|one| one.name()).collect();
        let rows = [
            (
                "fault",
                format!("{} ({class:?}), seed {}", plan.title, plan.seed),
            ),
            ("servers", servers),
            ("primitives", primitives.join(", ")),
            ("options", plan.protection.to_args().join(" ")),
            (
                "length",
                format!("{seconds:.1} s, {} disturbances", self.disturbances),
            ),
            ("worker processes started", self.lives.to_string()),
            ("holds", findings.holds.to_string()),
            (
                "hand-overs between processes",
                findings.handovers.to_string(),
            ),
            ("holds longer than the TTL", findings.long_holds.to_string()),
            ("locks left taken, judged", findings.min_holds.to_string()),
            ("overlaps", findings.overlaps.len().to_string()),
            ("losses", findings.losses.to_string()),
            (
                "of these false, per 1000 holds",
                format!(
                    "{:.2}",
                    findings.false_losses as f64 * 1000.0 / findings.holds.max(1) as f64
                ),
            ),
            ("writes accepted", self.tally.accepted.to_string()),
            ("stale writes refused", self.tally.refused.to_string()),
            ("lost updates, fenced", self.tally.lost_fenced.to_string()),
            (
                "lost updates, not fenced",
                self.tally.lost_unfenced.to_string(),
            ),
            (
                "least from last claim to expiry",
                millis(findings.least_margin),
            ),
            ("tokens against expiries", findings.tokens.to_string()),
            ("latest token after expiry", millis(findings.latest_token)),
            (
                "the same, less what all were late",
                millis(findings.latest_token_net),
            ),
            (
                "longest idle with a waiter",
                millis(Some(findings.longest_idle as i64)),
            ),
            (
                "long waits in shared queues",
                format!("{}, {} judged", findings.long_waits, findings.checked_waits),
            ),
            (
                "longest pause of a process",
                millis(Some(findings.longest_pause as i64)),
            ),
        ];
        for (name, value) in rows {
            println!("{name:34} {value}");
        }
        self.print_faults(plan);
        self.print_leaders();
        self.print_breakdown();
        let mut errors: Vec<_> = self.errors.iter().collect();
        errors.sort();
        for (error, [this, earlier]) in errors {
            match self.shares {
                Some(_) => println!("{this:6} and {earlier} times: {error}"),
                None => println!("{:6} times: {error}", this + earlier),
            }
        }
        let problems = self.problems(plan);
        for problem in problems.iter().take(20) {
            println!("VIOLATION {problem}");
        }
        match problems.len() {
            0 => println!("no violation"),
            count => println!("{count} violations"),
        }
    }

    /// Prints what happened during the faults.
    fn print_faults(&self, plan: &Plan) {
        if plan.servers > 1 {
            let seen = &self.minority;
            let text = format!(
                "{} times, {} holds, {} losses, {} overlaps",
                seen.outages, seen.holds, seen.losses, seen.overlaps
            );
            println!("{:34} {text}", "only a minority in trouble");
        }
        if plan.loses_keys() {
            let (met, after) = (
                self.findings.unsafe_faults_during_holds,
                self.findings.holds_after,
            );
            let text = format!("{met} met a holder, {after} holds after the last");
            println!("{:34} {text}", "faults that lose keys");
        }
    }

    fn print_leaders(&self) {
        let seen = &self.findings.leaders;
        println!(
            "terms: {}, {} overlaps, at most {} ms without a leader, {} reports of watches judged",
            seen.terms,
            seen.overlaps,
            seen.longest_vacancy / MS,
            seen.checked_reports
        );
    }

    /// Prints the number of guards by wait mode and by kind of lock.
    fn print_breakdown(&self) {
        let findings = &self.findings;
        let waits = findings.waits.iter();
        let waits = waits.map(|(way, (count, guards))| format!("{way} {guards}/{count}"));
        let ends = findings.ends.iter();
        let ends = ends.map(|(way, count)| format!("{way} {count}"));
        println!("guards of waits: {}", waits.collect::<Vec<_>>().join(", "));
        let parts = findings.parts.iter();
        let parts = parts.map(|(part, (count, guards))| format!("{part} {guards}/{count}"));
        let parts = parts.collect::<Vec<_>>().join(", ");
        println!(
            "guards of kinds: {parts}; {} became readers",
            findings.downgrades
        );
        if findings.inconclusive_reader_tokens > 0 {
            println!(
                "numbers of readers left open: {}",
                findings.inconclusive_reader_tokens
            );
        }
        if let Some(shares) = &self.shares {
            let shares = shares.iter();
            let shares = shares.map(|(kind, [this, earlier])| format!("{kind} {this}/{earlier}"));
            let shares = shares.collect::<Vec<_>>().join(", ");
            println!("guards of this version and the earlier one: {shares}");
        }
        println!("given up: {}", ends.collect::<Vec<_>>().join(", "));
    }
}

fn has_grown(first: &Usage, last: &Usage) -> bool {
    last.threads > first.threads + MAX_THREAD_GROWTH
        || last.descriptors > first.descriptors + MAX_DESCRIPTOR_GROWTH
        || last.kilobytes > first.kilobytes + MAX_KILOBYTE_GROWTH
}

/// Returns `true` if an auxiliary key should not exist once there are no holders or waiters.
/// `millis` is its TTL, or -1 if it never expires.
pub fn is_left_over(key: &str, millis: i64) -> bool {
    // Killed waiters leave a queue that expires by itself.
    let is_counter = key.ends_with(":fence") || key.ends_with(":fence-owner");
    // Weights are removed together with their holders.
    key.ends_with(":lock-weights") || !is_counter && !(0..=10_000).contains(&millis)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Leaders;
    use crate::engine::Engine;
    use crate::protection::Protection;

    fn good() -> Outcome {
        Outcome {
            findings: Findings {
                holds: 100,
                leaders: Leaders {
                    terms: 1,
                    ..Leaders::default()
                },
                ..Findings::default()
            },
            minority: Minority::default(),
            shares: None,
            tally: Tally::default(),
            hung: Vec::new(),
            left: Vec::new(),
            usage: vec![(Usage::default(), Usage::default())],
            lives: 8,
            errors: HashMap::new(),
            disturbances: 0,
            length: 0,
        }
    }

    fn plan(fault: &str) -> Plan {
        Plan::new(fault, Engine::Server, 1).unwrap()
    }

    fn problem(change: impl FnOnce(&mut Outcome)) -> String {
        let mut outcome = good();
        change(&mut outcome);
        outcome.problems(&plan("mix")).join(", ")
    }

    #[test]
    fn a_good_run_has_no_problem() {
        assert_eq!(problem(|_| {}), "");
    }

    #[test]
    fn growth_in_threads_descriptors_or_memory_beyond_the_limit_is_reported() {
        let grown = |threads, descriptors, kilobytes| {
            problem(|outcome| {
                outcome.usage.push((
                    Usage::default(),
                    Usage {
                        threads,
                        descriptors,
                        kilobytes,
                    },
                ));
            })
        };
        let (threads, descriptors) = (MAX_THREAD_GROWTH, MAX_DESCRIPTOR_GROWTH);
        assert_eq!(grown(threads, descriptors, MAX_KILOBYTE_GROWTH), "");
        assert!(grown(threads + 1, 0, 0).starts_with("a worker grew"));
        assert!(grown(0, descriptors + 1, 0).starts_with("a worker grew"));
        assert!(grown(0, 0, MAX_KILOBYTE_GROWTH + 1).starts_with("a worker grew"));
    }

    #[test]
    fn a_queue_that_does_not_expire_in_time_is_left_over() {
        assert!(is_left_over("{torture:1}:queue", -1));
        assert!(is_left_over("{torture:1}:queue", 10_001));
        assert!(!is_left_over("{torture:1}:queue", 10_000));
        assert!(!is_left_over("{torture:1}:fence", 604_800_000));
        assert!(is_left_over("{torture:1}:lock-weights", 10));
    }

    #[test]
    fn leftover_keys_hung_workers_lost_updates_and_lack_of_progress_are_reported() {
        let left = problem(|o| o.left.push("torture:1".to_owned()));
        assert_eq!(left, "P10: torture:1 is left on the server");
        let hung = problem(|o| o.hung.push("worker 1 does not end".to_owned()));
        assert_eq!(hung, "worker 1 does not end");
        let lost = problem(|o| o.tally.lost_fenced = 1);
        assert_eq!(lost, "fencing: 1 lost updates");
        let few = problem(|o| o.findings.holds = 99);
        assert_eq!(few, "only 99 holds: nothing is proven");
        let unled = problem(|o| o.findings.leaders.terms = 0);
        assert_eq!(unled, "nobody has led: nothing is proven");
    }

    #[test]
    fn p13_a_refusal_is_a_problem_and_an_outage_is_not() {
        let error = |text: &str| problem(|o| o.errors = HashMap::from([(text.to_owned(), [0, 1])]));
        assert_eq!(error("refused: NOSCRIPT"), "P13: 1 times refused: NOSCRIPT");
        assert_eq!(error("unavailable"), "");
        let beside = |text: &str, versions| {
            problem(|o| {
                o.shares = Some(Shares::new());
                o.errors = HashMap::from([(text.to_owned(), versions)]);
            })
        };
        assert_eq!(beside("refused: the cluster is down", [0, 1]), "");
        assert_ne!(beside("refused: the cluster is down", [1, 0]), "");
        assert_ne!(beside("refused: NOSCRIPT", [0, 1]), "");
    }

    #[test]
    fn a_covered_run_needs_a_fault_during_a_hold_and_enough_holds_afterwards() {
        let protection = Protection {
            replicas: 1,
            ..Protection::default()
        };
        let plan = plan("partition").protected_by(protection).unwrap();
        let problems = |met, after| {
            let mut outcome = good();
            outcome.findings.unsafe_faults_during_holds = met;
            outcome.findings.holds_after = after;
            outcome.problems(&plan).join(", ")
        };
        assert_eq!(problems(1, MIN_HOLDS_AFTER), "");
        assert!(problems(0, MIN_HOLDS_AFTER).ends_with(NOTHING_PROVEN));
        assert!(problems(1, MIN_HOLDS_AFTER - 1).ends_with(NOTHING_PROVEN));
    }

    #[test]
    fn an_unsafe_run_without_an_overlap_is_reported_as_a_checker_failure() {
        let mut outcome = good();
        assert!(outcome.problems(&plan("unsafe"))[0].ends_with("the checker is blind"));
        outcome.findings.overlaps.push(0);
        assert!(outcome.problems(&plan("unsafe")).is_empty());
    }
}
