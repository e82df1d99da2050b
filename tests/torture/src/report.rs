//! Prints the report at the end of a run, and decides whether the run passed.

use std::collections::HashMap;

use crate::checker::Findings;
use crate::engine::Engine;
use crate::faults::Class;
use crate::history::MS;
use crate::minority::Minority;
use crate::plan::Plan;
use crate::primitive::Primitive;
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

/// The suffix of the message for an inconclusive run.
const INCONCLUSIVE: &str = "so the run is inconclusive";

pub struct Outcome {
    pub findings: Findings,
    /// What was observed in a quorum while a minority was failing.
    pub minority: Minority,
    /// How many guards each version's workers got, in a run with two versions.
    pub shares: Option<Shares>,
    /// How many heartbeat groups were seen for each kind of shared lock, in a run with a crowd.
    pub groups: Vec<(Primitive, usize)>,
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
            problems.push(format!(
                "fencing: {} updates were lost despite fencing tokens",
                self.tally.lost_fenced
            ));
        }
        for (error, &[this, earlier]) in &self.errors {
            let count = this + earlier;
            // None of the injected faults requires manual repair, so no call should be refused.
            if error.starts_with("refused") && count > 0 {
                problems.push(format!(
                    "P13: {count} calls failed permanently during a temporary fault ({error})"
                ));
            }
        }
        for key in &self.left {
            problems.push(format!(
                "P10: the key {key} was still in Redis after all workers had exited"
            ));
        }
        for (first, last) in &self.usage {
            if has_grown(first, last) {
                problems.push(format!(
                    "resource leak: a worker's usage grew from {first} to {last}"
                ));
            }
        }
        if let Some(lack) = self.lack_of_progress(plan) {
            problems.push(format!("{lack}, {INCONCLUSIVE}"));
        }
        if plan.must_overlap() && self.findings.overlaps.is_empty() {
            problems.push(
                "these faults should give a lock two holders, but that was never detected, so the \
                 checker may be broken"
                    .to_owned(),
            );
        }
        problems
    }

    /// Returns the reason, if any, why the run would have found no violation even with broken
    /// locks.
    fn lack_of_progress(&self, plan: &Plan) -> Option<String> {
        let Findings {
            holds,
            holds_after,
            slow_holds,
            unsafe_faults_during_holds,
            ..
        } = self.findings;
        let is_covered = plan.loses_keys() && plan.class() == Class::Safe;
        if holds < MIN_HOLDS {
            Some(format!("only {holds} locks were acquired"))
        } else if self.findings.leaders.terms == 0 {
            Some("no worker was ever elected leader".to_owned())
        } else if plan.has_slow_replies() && slow_holds == 0 {
            Some("no lock outlasted its TTL while replies were slow".to_owned())
        } else if let Some((kind, _)) = self.groups.iter().find(|(_, count)| *count == 0) {
            Some(format!("no heartbeat group was seen for {}", kind.name()))
        } else if is_covered && unsafe_faults_during_holds == 0 {
            Some("none of the data-loss faults was injected while a lock was held".to_owned())
        } else if is_covered && holds_after < MIN_HOLDS_AFTER {
            Some(format!(
                "only {holds_after} locks were acquired after the last fault"
            ))
        } else {
            None
        }
    }

    pub fn print(&self, plan: &Plan) {
        self.print_plan(plan);
        println!();
        self.print_locks(plan);
        println!();
        self.print_fencing();
        println!();
        self.print_timing();
        println!();
        self.print_leaders();
        println!();
        self.print_breakdown();
        self.print_errors();
        println!();
        let problems = self.problems(plan);
        for problem in problems.iter().take(20) {
            println!("VIOLATION {problem}");
        }
        match problems.len() {
            0 => println!("no violations found"),
            count => {
                println!("violations found: {count} (labels such as P1 refer to docs/promises.md)")
            }
        }
    }

    fn print_plan(&self, plan: &Plan) {
        let deployment = match plan.engine {
            Engine::Server => "one server".to_owned(),
            Engine::Quorum => format!("a quorum of {} independent servers", plan.servers),
            Engine::Sentinel => "Redis Sentinel".to_owned(),
            Engine::Cluster => "Redis Cluster".to_owned(),
        };
        let describe = |primitive: &Primitive| match primitive {
            Primitive::All => "multi-key (\"all\")",
            other => other.name(),
        };
        let primitives: Vec<_> = plan.primitives.iter().map(describe).collect();
        let options = match plan.protection.to_args().join(" ") {
            options if options.is_empty() => "none".to_owned(),
            options => options,
        };
        println!("Redis deployment: {deployment}");
        println!(
            "kinds of lock tested (--primitive): {}",
            primitives.join(", ")
        );
        println!(
            "faults selected (--fault): {} ({})",
            plan.title,
            plan.class()
        );
        println!("options that protect locks against failovers and restarts: {options}");
        println!("random seed: {}", plan.seed);
        println!("duration of the run: {:.1} s", self.length as f64 / 1e9);
        println!(
            "faults injected (a fault aimed at 3 workers counts as 3): {}",
            self.disturbances
        );
        println!(
            "worker processes started, including restarts: {}",
            self.lives
        );
    }

    fn print_locks(&self, plan: &Plan) {
        let findings = &self.findings;
        println!("locks acquired: {}", findings.holds);
        println!(
            "times a lock passed from one worker process to another: {}",
            findings.handovers
        );
        println!(
            "locks held for longer than their TTL, which requires renewal: {}",
            findings.long_holds
        );
        for (kind, count) in &self.groups {
            println!(
                "heartbeat groups seen in Redis for {} (a lower bound): {count}",
                kind.name()
            );
        }
        if plan.has_slow_replies() {
            println!(
                "locks held for longer than their TTL while replies were slow: {}",
                findings.slow_holds
            );
        }
        println!(
            "locks whose minimum hold time (hold_at_least() or unlock_after()) was checked: {}",
            findings.min_holds
        );
        println!(
            "overlaps (times a lock had two conflicting holders): {}, the longest for {} ms",
            findings.overlaps.len(),
            findings.longest_overlap / MS
        );
        println!(
            "locks that were lost before their holder released them: {}",
            findings.losses
        );
        println!(
            "locks that the holder considered expired although the key was still in Redis, per \
             1000 acquired: {:.2}",
            findings.false_losses as f64 * 1000.0 / findings.holds.max(1) as f64
        );
        if plan.servers > 1 {
            let seen = &self.minority;
            println!(
                "outages of 1 s or more that affected only a minority of the servers: {}",
                seen.outages
            );
            println!(
                "while only a minority of the servers was failing: {} locks were acquired, {} \
                 expired, and {} had two holders",
                seen.holds, seen.losses, seen.overlaps
            );
        }
        if plan.loses_keys() {
            println!(
                "data-loss faults injected while a lock was held: {}",
                findings.unsafe_faults_during_holds
            );
            println!(
                "locks acquired after the last data-loss fault: {}",
                findings.holds_after
            );
        }
    }

    fn print_fencing(&self) {
        let tally = &self.tally;
        println!(
            "writes accepted by the data store that checks fencing tokens: {}",
            tally.accepted
        );
        println!(
            "writes rejected because of a stale fencing token: {}",
            tally.refused
        );
        println!(
            "lost updates to a counter protected by a lock and fencing tokens (must be 0): {}",
            tally.lost_fenced
        );
        println!(
            "lost updates to a counter protected by a lock alone, without fencing tokens: {}",
            tally.lost_unfenced
        );
        let lead = match self.findings.largest_lead {
            Some(lead) => format!("{:.1} ms", lead as f64 / MS as f64),
            None => "not checked".to_owned(),
        };
        println!("furthest that a fencing token was ahead of the clock: {lead}");
        let stale = self.findings.inconclusive_reader_tokens;
        if stale > 0 {
            println!(
                "read locks with a stale fencing token, which is allowed after Redis lost \
                 data: {stale}"
            );
        }
    }

    fn print_timing(&self) {
        let findings = &self.findings;
        println!(
            "latest time that is_lost() still returned false, relative to the key's expiry: {}",
            relative_to_expiry(findings.least_margin.map(|margin| -margin))
        );
        println!(
            "expired locks for which the timing of lost() was measured: {}",
            findings.tokens
        );
        println!(
            "latest time that lost() fired, relative to the key's expiry: {}",
            relative_to_expiry(findings.latest_token)
        );
        println!(
            "latest time that lost() fired, relative to the key's expiry and excluding process \
             pauses: {}",
            relative_to_expiry(findings.latest_token_net)
        );
        println!(
            "longest time a lock stayed free while a healthy worker was waiting for it: {}",
            millis(findings.longest_idle)
        );
        println!(
            "long waits for a read-write lock or semaphore: {}, of which {} were checked for FIFO \
             order",
            findings.long_waits, findings.checked_waits
        );
        println!(
            "longest time a process was paused, by a fault or by the OS scheduler: {}",
            millis(findings.longest_pause)
        );
    }

    fn print_leaders(&self) {
        let seen = &self.findings.leaders;
        println!("times a worker was elected leader: {}", seen.terms);
        println!(
            "times there were two leaders at the same time: {}",
            seen.overlaps
        );
        println!(
            "longest time without a leader, including during faults: {} ms",
            seen.longest_vacancy / MS
        );
        println!(
            "times a worker's view of who is leader was checked against the actual leader: {}",
            seen.checked_reports
        );
    }

    /// Prints the number of guards by wait mode, by kind of lock, and by how they were released.
    fn print_breakdown(&self) {
        let findings = &self.findings;
        for (mode, (calls, guards)) in &findings.waits {
            println!("{}: {guards} of {calls} got the lock", describe_wait(mode));
        }
        for (part, (calls, guards)) in &findings.parts {
            println!("attempts to acquire {part}: {guards} of {calls} succeeded");
        }
        for (part, [this, earlier]) in self.shares.iter().flatten() {
            println!(
                "times {part} was acquired: {this} by the current version, {earlier} by the \
                 earlier version"
            );
        }
        println!(
            "write locks downgraded to read locks: {}",
            findings.downgrades
        );
        for (end, count) in &findings.ends {
            println!("{}: {count}", describe_end(end));
        }
    }

    fn print_errors(&self) {
        let mut errors: Vec<_> = self.errors.iter().collect();
        errors.sort();
        for (error, [this, earlier]) in errors {
            let label = format!("calls that returned the error \"{error}\"");
            match self.shares {
                Some(_) => {
                    println!(
                        "{label}: {this} in the current version, {earlier} in the earlier \
                         version"
                    )
                }
                None => println!("{label}: {}", this + earlier),
            }
        }
    }
}

/// Describes a wait mode, given its name in the history.
fn describe_wait(mode: &str) -> &str {
    match mode {
        "lock" => "calls to lock() without a timeout",
        "try-lock" => "calls to try_lock()",
        "try-lock-for" => "calls to try_lock_for()",
        "cancelled" => "calls to lock() with a random timeout of up to 300 ms",
        "cancelled-early" => "calls to lock() with a random timeout of up to 3 ms",
        "own-runtime" => "calls to try_lock_for() on a tokio runtime that shuts down afterwards",
        other => other,
    }
}

/// Describes a way of releasing a guard, given its name in the history.
fn describe_end(end: &str) -> &str {
    match end {
        "dropped" => "locks released by dropping the guard",
        "panicked" => "locks released by a deliberate panic in the holder's task",
        "released" => "locks released with unlock()",
        "release-cut-short" => "calls to unlock() with a random timeout of up to 3 ms",
        "left-taken" => "locks released after a delay, with unlock_after()",
        "forgotten" => "locks whose guard was deliberately leaked with mem::forget()",
        "aborted" => "locks held by a worker that deliberately crashed with abort()",
        other => other,
    }
}

/// Describes a moment that is `nanos` after the expiry of a key, or before it if negative.
fn relative_to_expiry(nanos: Option<i64>) -> String {
    let Some(nanos) = nanos else {
        return "not measured in this run".to_owned();
    };
    let side = if nanos > 0 { "after" } else { "before" };
    format!("{} {side} expiry", millis(nanos.unsigned_abs()))
}

fn millis(nanos: u64) -> String {
    format!("{:.1} ms", nanos as f64 / MS as f64)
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
            groups: Vec::new(),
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
    fn a_time_is_described_as_before_or_after_the_expiry() {
        let describe = |millis: i64| relative_to_expiry(Some(millis * MS as i64));
        assert_eq!(describe(-3), "3.0 ms before expiry");
        assert_eq!(describe(2), "2.0 ms after expiry");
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
        assert!(grown(threads + 1, 0, 0).starts_with("resource leak"));
        assert!(grown(0, descriptors + 1, 0).starts_with("resource leak"));
        assert!(grown(0, 0, MAX_KILOBYTE_GROWTH + 1).starts_with("resource leak"));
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
        assert_eq!(
            left,
            "P10: the key torture:1 was still in Redis after all workers had exited"
        );
        let hung = problem(|o| o.hung.push("worker 1 did not exit".to_owned()));
        assert_eq!(hung, "worker 1 did not exit");
        let lost = problem(|o| o.tally.lost_fenced = 1);
        assert_eq!(lost, "fencing: 1 updates were lost despite fencing tokens");
        let few = problem(|o| o.findings.holds = 99);
        assert_eq!(
            few,
            "only 99 locks were acquired, so the run is inconclusive"
        );
        let unled = problem(|o| o.findings.leaders.terms = 0);
        assert_eq!(
            unled,
            "no worker was ever elected leader, so the run is inconclusive"
        );
    }

    #[test]
    fn p13_a_refusal_is_a_problem_and_an_outage_is_not() {
        let error = |text: &str| problem(|o| o.errors = HashMap::from([(text.to_owned(), [0, 1])]));
        assert_eq!(
            error("refused: NOSCRIPT"),
            "P13: 1 calls failed permanently during a temporary fault (refused: NOSCRIPT)"
        );
        assert_eq!(error("unavailable"), "");
    }

    #[test]
    fn a_covered_run_needs_a_fault_during_a_hold_and_enough_holds_afterwards() {
        let protection = Protection {
            replicas: Some(1),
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
        assert!(problems(0, MIN_HOLDS_AFTER).ends_with(INCONCLUSIVE));
        assert!(problems(1, MIN_HOLDS_AFTER - 1).ends_with(INCONCLUSIVE));
    }

    #[test]
    fn a_run_with_slow_replies_needs_a_lock_that_survived_them() {
        let mut outcome = good();
        assert!(outcome.problems(&plan("slow-replies"))[0].ends_with(INCONCLUSIVE));
        outcome.findings.slow_holds = 1;
        assert!(outcome.problems(&plan("slow-replies")).is_empty());
    }

    #[test]
    fn a_run_with_a_crowd_needs_a_group_for_each_kind_of_shared_lock() {
        let groups = |count| vec![(Primitive::ReadersWriters, 5), (Primitive::Permits, count)];
        assert!(problem(|o| o.groups = groups(0)).ends_with(INCONCLUSIVE));
        assert_eq!(problem(|o| o.groups = groups(1)), "");
    }

    #[test]
    fn an_unsafe_run_without_an_overlap_is_reported_as_a_checker_failure() {
        let mut outcome = good();
        assert!(outcome.problems(&plan("unsafe"))[0].ends_with("the checker may be broken"));
        outcome.findings.overlaps.push(0);
        assert!(outcome.problems(&plan("unsafe")).is_empty());
    }
}
