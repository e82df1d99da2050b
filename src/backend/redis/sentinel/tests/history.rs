//! Runs generated steps, and records them so that an invariant can refer to the past.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::LazyLock;
use std::thread;

use tokio::time::Instant;

use super::steps::{Generator, Inquiry, Named, Step};
use super::subject::{Effects, Subject, View};
use crate::backend::redis::sentinel::choice::InquiryKind;

const HISTORIES: u64 = 2000;
const STEPS: usize = 80;

/// A step, its circumstances and its result.
pub(super) struct Record {
    pub(super) at: Instant,
    pub(super) step: Step,
    /// The step's reply, unless the locker has to ignore it.
    pub(super) reply: Option<Inquiry>,
    pub(super) is_shared: bool,
    pub(super) peers: Vec<Option<u64>>,
    /// If the step should adopt a pending epoch, this already has it. E1 then checks that it did.
    pub(super) before: View,
    pub(super) after: View,
    pub(super) effects: Effects,
}

impl Record {
    pub(super) fn switches(&self) -> bool {
        self.before.master.port != self.after.master.port
    }

    pub(super) fn accepts(&self) -> bool {
        self.reply
            .is_some_and(|reply| reply.named == self.after.master)
    }

    pub(super) fn falls_back(&self) -> bool {
        self.switches() && self.reply.is_none()
    }

    pub(super) fn blocks(&self) -> bool {
        !self.before.is_blocked && self.after.is_blocked
    }

    pub(super) fn lifts_block(&self) -> bool {
        self.before.is_blocked && !self.after.is_blocked && !self.switches()
    }

    pub(super) fn inquiry_began(&self) -> Instant {
        self.at - self.reply.expect("the step should be a reply").took
    }

    /// Returns whether the step is an epoch check that found nothing new (E1).
    fn only_confirms(&self) -> bool {
        let is_check = |reply: Inquiry| reply.kind == InquiryKind::EpochCheck;
        self.reply.is_some_and(is_check) && self.before.master == self.after.master
    }

    /// Returns whether the step is the evidence that E12 waits for.
    fn shows_failover_of(&self, ours: Named) -> bool {
        let is_successor = |named: Named| named.port != ours.port && named.epoch > ours.epoch;
        match self.step {
            Step::Promotion(old) => old == ours.port,
            Step::PeerReport { agreed, named } => agreed == ours.port && is_successor(named),
            _ => self.reply.is_some_and(|reply| {
                reply.has_majority && !self.is_shared && is_successor(reply.named)
            }),
        }
    }
}

/// A locker and everything that has happened to it. This is printed if a test fails.
pub(super) struct History {
    pub(super) generator: Generator,
    pub(super) records: Vec<Record>,
    seed: u64,
    subject: Subject,
}

impl History {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        (0..HISTORIES).map(Self::generate)
    }

    fn generate(seed: u64) -> Self {
        let mut generator = Generator::new(seed);
        let first = generator.inquiry(Named {
            port: 1,
            epoch: Some(2),
        });
        let subject = Subject::new();
        let mut history = Self {
            generator,
            records: Vec::new(),
            seed,
            subject,
        };
        history.push(Step::Reply(first));
        while history.records.len() < STEPS {
            for step in history.generator.steps(history.view().master) {
                history.push(step);
            }
        }
        history
    }

    pub(super) fn view(&self) -> View {
        self.subject
            .view()
            .expect("the first reply should name a master")
    }

    pub(super) fn push(&mut self, step: Step) -> Effects {
        let effects = self.subject.apply(&step);
        let (at, after, last) = (self.subject.now(), self.view(), self.records.last());
        let before = last.map_or(after, |last| last.after);
        let ours = before.master.epoch;
        let reply = match step {
            Step::Reply(inquiry) => Some(inquiry),
            Step::PatientReply(inquiry) if ours.is_some() && inquiry.named.epoch > ours => {
                Some(inquiry)
            }
            _ => None,
        };
        let overtakes = |record: &&Record| record.accepts() && !record.only_confirms();
        let accepted = self
            .records
            .iter()
            .rfind(overtakes)
            .or(self.records.first());
        let is_latest =
            |inquiry: &Inquiry| accepted.is_none_or(|it| it.inquiry_began() <= at - inquiry.took);
        let is_shared =
            matches!(step, Step::AddressIsShared) || last.is_some_and(|it| it.is_shared);
        let is_ignored_check = |inquiry: &Inquiry| {
            let may_be_old = inquiry.named.port != before.master.port || inquiry.named.epoch > ours;
            is_shared && inquiry.kind == InquiryKind::EpochCheck && may_be_old
        };
        let mut record = Record {
            at,
            reply: reply.filter(|inquiry| is_latest(inquiry) && !is_ignored_check(inquiry)),
            is_shared,
            peers: match &step {
                Step::PeersChanged(epochs) => epochs.clone(),
                _ => last.map(|last| last.peers.clone()).unwrap_or_default(),
            },
            step,
            before,
            after,
            effects,
        };
        if let Some(pending) = before.pending
            && record.shows_failover_of(pending)
        {
            (record.before.master, record.before.pending) = (pending, None);
        }
        self.records.push(record);
        effects
    }

    fn print(&self, steps: usize) {
        eprintln!("seed {}, {:?}", self.seed, self.generator.addresses);
        for record in &self.records[..steps] {
            eprintln!("{:?}", record.step);
            eprintln!("    {:?}\n    {:?}", record.effects, record.after);
        }
    }
}

impl Drop for History {
    fn drop(&mut self) {
        if thread::panicking() {
            self.print(self.records.len());
        }
    }
}

/// The records before a step.
#[derive(Clone, Copy)]
pub(super) struct Past<'a>(&'a [Record]);

impl<'a> Past<'a> {
    pub(super) fn last(self, matches: impl Fn(&Record) -> bool) -> Option<&'a Record> {
        self.0.iter().rfind(|record| matches(record))
    }

    pub(super) fn last_reply(self) -> (&'a Record, Inquiry) {
        let record = self.last(|record| record.reply.is_some()).unwrap();
        (record, record.reply.unwrap())
    }

    /// Returns the records after the last one that matches.
    pub(super) fn since(self, matches: impl Fn(&Record) -> bool) -> Self {
        Self(self.0.rsplit(matches).next().unwrap_or_default())
    }

    pub(super) fn count(self, matches: impl Fn(&Record) -> bool) -> usize {
        self.0.iter().filter(|record| matches(record)).count()
    }

    pub(super) fn predecessor(self) -> Option<u16> {
        Some(self.last(Record::switches)?.before.master.port)
    }
}

/// Calls `check` for each step after the first reply, in every history.
pub(super) fn for_each_step(check: impl Fn(&Record, Past<'_>)) {
    static ALL: LazyLock<Vec<History>> = LazyLock::new(|| History::all().collect());
    for history in &*ALL {
        for (index, record) in history.records.iter().enumerate().skip(1) {
            let past = Past(&history.records[..index]);
            if let Err(panic) = catch_unwind(AssertUnwindSafe(|| check(record, past))) {
                history.print(index + 1);
                resume_unwind(panic);
            }
        }
    }
}
