//! Handwritten histories for testing the checker. Times are in milliseconds.

use crate::checker::{Findings, check, failed_over, passed_over};
use crate::faults::Class;
use crate::history::{Claim, Disturbance, Guard, Life, MS, Record, Term, Write};
use crate::observer::ValueRun;
use crate::primitive::Part;
use crate::worker::owner_label;

/// A 20-second history with two workers and one key, key 0, whose TTL is 300 ms.
pub(super) struct Scenario {
    record: Record,
    runs: Vec<ValueRun>,
    class: Class,
}

pub(super) const END: u64 = 20_000;

/// A hold with the given fencing token, which is sampled continuously and never released.
pub(super) fn hold(lane: usize, token: u64, (from, until): (u64, u64)) -> Claim {
    Claim {
        lane,
        called: from * MS,
        how: "lock".to_owned(),
        guard: Some(Guard {
            got: from * MS,
            token,
            value: value(lane, token),
            held: until * MS,
            deadline: until * MS,
            ..Guard::default()
        }),
        ..Claim::default()
    }
}

/// A hold that was requested at `called` and acquired at `got`.
pub(super) fn waited(lane: usize, token: u64, called: u64, got: u64) -> Claim {
    hold(lane, token, (got, got + 50)).called(called)
}

/// A wait that ended without a guard.
pub(super) fn wait(lane: usize, (from, until): (u64, u64)) -> Claim {
    Claim {
        lane,
        called: from * MS,
        how: "lock".to_owned(),
        gave_up: Some(until * MS),
        ..Claim::default()
    }
}

pub(super) fn value(lane: usize, token: u64) -> String {
    format!("{token}:worker-{lane}.0")
}

impl Claim {
    pub(super) fn called(mut self, at: u64) -> Self {
        self.called = at * MS;
        self
    }

    pub(super) fn of(mut self, part: Part) -> Self {
        self.part = part;
        self
    }

    pub(super) fn with_value(self, value: String) -> Self {
        self.with(|guard| guard.value = value)
    }

    pub(super) fn downgraded(self, at: u64) -> Self {
        self.with(|guard| guard.downgraded = Some(at * MS))
    }

    pub(super) fn ended(self, at: u64, how: &str) -> Self {
        self.with(|guard| guard.ended = Some((at * MS, how.to_owned())))
    }

    pub(super) fn over(self, at: u64) -> Self {
        self.with(|guard| guard.over = Some(at * MS))
    }

    pub(super) fn lost(self, at: u64, reason: &str) -> Self {
        self.with(|guard| guard.lost = Some((at * MS, at * MS, reason.to_owned())))
    }

    /// Adds a minimum hold of `time`, starting at `since`.
    pub(super) fn keeps(self, since: u64, time: u64) -> Self {
        self.with(|guard| guard.keeps.push((since * MS, time * MS)))
    }

    pub(super) fn confirmed(self) -> Self {
        self.with(|guard| guard.is_min_hold_confirmed = true)
    }

    pub(super) fn fired(self, at: u64) -> Self {
        self.with(|guard| guard.fired = Some(at * MS))
    }

    pub(super) fn deadline(self, at: u64) -> Self {
        self.with(|guard| guard.deadline = at * MS)
    }

    fn with(mut self, change: impl FnOnce(&mut Guard)) -> Self {
        if let Some(guard) = &mut self.guard {
            change(guard);
        }
        self
    }
}

impl Scenario {
    pub(super) fn new() -> Self {
        let mut record = Record::default();
        record.lives.extend((0..2).map(|lane| Life {
            lane,
            until: Some(END * MS),
        }));
        Self {
            record,
            runs: Vec::new(),
            class: Class::Safe,
        }
    }

    /// Makes a worker's process exit early.
    pub(super) fn life_of(mut self, lane: usize, until: u64) -> Self {
        self.record.lives[lane].until = Some(until * MS);
        self
    }

    pub(super) fn claim(mut self, claim: Claim) -> Self {
        self.record.claims.push(claim);
        self
    }

    /// The observer sees `value` in the key every 4 ms, including at both ends of the span.
    pub(super) fn sees(self, value: Option<String>, (from, until): (u64, u64)) -> Self {
        self.sees_until(value, (from, until), until)
    }

    /// Like `sees`, but also sets the key's expiry as of the last observation.
    pub(super) fn sees_until(
        mut self,
        value: Option<String>,
        (from, until): (u64, u64),
        expires: u64,
    ) -> Self {
        let previous = self.runs.last().map(|run| run.last / MS);
        self.runs.push(ValueRun {
            value,
            shared: Vec::new(),
            first: (from * MS, from * MS),
            last: until * MS,
            expires: expires * MS,
            is_change: previous.is_some_and(|previous| from - previous < 25),
        });
        self
    }

    /// The observer sees these holders in a shared lock, each with its lease's expiry as of the
    /// last observation. `is_free` says whether there is room for a waiter.
    pub(super) fn sees_shared(
        mut self,
        holders: &[(String, u64)],
        is_free: bool,
        span: (u64, u64),
    ) -> Self {
        self = self.sees((!is_free).then(String::new), span);
        let run = self.runs.last_mut().expect("`sees` has just added a run");
        run.shared = holders
            .iter()
            .map(|(value, end)| (value.clone(), end * MS))
            .collect();
        self
    }

    pub(super) fn term(mut self, lane: usize, (from, until): Span) -> Self {
        self.record.terms.push(Term {
            lane,
            life: 0,
            from: from * MS,
            until: until * MS,
        });
        self
    }

    /// The worker's watch reports this leader starting at `at`. A worker that watches also
    /// campaigns.
    pub(super) fn watches(mut self, lane: usize, at: u64, leader: Option<usize>) -> Self {
        let reports = self.record.watches.entry((lane, 0)).or_default();
        reports.push((at * MS, leader.map(|lane| owner_label(lane, 0))));
        self
    }

    pub(super) fn overfull_holder_list(mut self, overfull_holder_list: &str) -> Self {
        self.record
            .overfull_holder_lists
            .push(overfull_holder_list.to_owned());
        self
    }

    pub(super) fn fault(mut self, name: &'static str, lane: Option<usize>, span: Span) -> Self {
        self.record.disturbances.push(Disturbance {
            name,
            from: span.0 * MS,
            until: span.1 * MS,
            lane,
        });
        self
    }

    pub(super) fn pause(mut self, lane: usize, (from, until): Span) -> Self {
        self.record.pauses.push((lane, from * MS, until * MS));
        self
    }

    pub(super) fn starved(mut self, (from, until): Span) -> Self {
        self.record.starved.push((from * MS, until * MS));
        self
    }

    pub(super) fn write(mut self, claim: u64, token: u64) -> Self {
        self.record.writes.push(Write {
            key: 0,
            claim: (0, 0, claim),
            token,
            accepted: true,
        });
        self
    }

    pub(super) fn under_unsafe_faults(mut self) -> Self {
        self.class = Class::Unsafe;
        self
    }

    pub(super) fn findings(&self) -> Findings {
        check(
            &self.record,
            std::slice::from_ref(&self.runs),
            self.class,
            END * MS,
        )
    }

    pub(super) fn passed_over(&self) -> Vec<String> {
        passed_over(&self.record, std::slice::from_ref(&self.runs), END * MS)
    }

    pub(super) fn failed_over(&self) -> Vec<String> {
        failed_over(
            &self.record,
            std::slice::from_ref(&self.runs),
            self.class,
            END * MS,
        )
    }

    /// Asserts that there is exactly one violation, and that it starts with `promise`.
    pub(super) fn assert_violation(&self, promise: &str) {
        let violations = self.findings().violations;
        assert!(
            violations.len() == 1 && violations[0].starts_with(promise),
            "expected one violation that starts with {promise:?}, but found {violations:?}"
        );
    }

    pub(super) fn assert_no_violation(&self) {
        let violations = self.findings().violations;
        assert!(
            violations.is_empty(),
            "expected no violations, but found {violations:?}"
        );
    }
}

type Span = (u64, u64);
