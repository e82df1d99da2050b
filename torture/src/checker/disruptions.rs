//! What was done to whom, and when: bounds on what must happen count from its end.

use crate::faults::{Class, Fault};
use crate::history::{MS, Record};
use crate::observer::{LONGEST_GAP, ValueRun};

/// How long after a fault its after-effects may last: retries back off for half a second.
pub const RECOVERY: u64 = 1500 * MS;
/// A pause that is shorter makes no request time out, and so has no after-effects.
const MIN_HARMFUL_PAUSE: u64 = 100 * MS;
/// One that is shorter than half the life of a waiter does not cost it its place in a queue.
const LONG_PAUSE: u64 = 250 * MS;
/// A request that a fault has kept is carried out this soon after the fault.
const DELIVERY_DELAY: u64 = 100 * MS;

/// From, until.
pub type Span = (u64, u64);

pub struct Disruptions {
    lanes: Vec<Lane>,
    /// Those under which Redis forgets a lock.
    pub unsafe_faults: Vec<(Fault, Span)>,
}

/// What was done to a lane or to all, in order and merged.
#[derive(Default)]
struct Lane {
    /// With the time of recovery.
    disturbed_spans: Vec<Span>,
    /// What can keep a request, as long as it is kept.
    delays: Vec<Span>,
    /// What can cost a waiter its place: each fault, and long pauses.
    breaks: Vec<Span>,
}

impl Disruptions {
    pub fn new(record: &Record, runs: &[Vec<ValueRun>]) -> Self {
        // Where a server did not answer beside the faults, it answered nobody.
        let gaps = runs.iter().flat_map(|runs| runs.windows(2));
        let gaps = gaps.map(|pair| (pair[0].last, pair[1].first.1));
        let gaps = gaps.filter(|(from, until)| until - from > LONGEST_GAP);
        let mut all: Vec<Span> = gaps.chain(record.starved.iter().copied()).collect();
        let mut of_lanes = Vec::new();
        let mut unsafe_faults = Vec::new();
        for fault in &record.disturbances {
            let span = (fault.from, fault.until);
            match fault.lane {
                Some(lane) => of_lanes.push((lane, span)),
                None => all.push(span),
            }
            let is_unsafe = |f: &&Fault| f.name() == fault.name && f.class() == Class::Unsafe;
            unsafe_faults.extend(Fault::ALL.iter().find(is_unsafe).map(|&f| (f, span)));
        }
        for life in &record.lives {
            of_lanes.extend(life.until.map(|until| (life.lane, (until, until))));
        }
        let pauses = record.pauses.iter();
        of_lanes.extend(pauses.map(|&(lane, from, until)| (lane, (from, until))));
        let lives = record.lives.iter().map(|life| life.lane);
        let count = lives.chain(of_lanes.iter().map(|&(lane, _)| lane)).max();
        let mut lanes = vec![all; count.map_or(1, |last| last + 1)];
        for (lane, span) in of_lanes {
            lanes[lane].push(span);
        }
        let mut lanes: Vec<_> = lanes.into_iter().map(Lane::new).collect();
        for fault in &record.disturbances {
            let hit = (0..).zip(&mut lanes);
            let hit = hit.filter(|(lane, _)| fault.lane.is_none_or(|only| only == *lane));
            hit.for_each(|(_, lane)| lane.breaks.push((fault.from, fault.until)));
        }
        Self {
            lanes,
            unsafe_faults,
        }
    }

    /// Whether no fault that is unsafe came between.
    pub fn no_unsafe_fault_between(&self, from: u64, until: u64) -> bool {
        self.between(from, until).next().is_none()
    }

    /// The unsafe faults that came between.
    pub fn between(&self, from: u64, until: u64) -> impl Iterator<Item = Fault> {
        let all = self.unsafe_faults.iter();
        let between = all.filter(move |&&(_, (began, ended))| from <= ended && began <= until);
        between.map(|&(fault, _)| fault)
    }

    /// The times from `from` to `until` in which `lane`, or what it needs, was disturbed or had not
    /// recovered, in order.
    pub fn disturbed_spans(
        &self,
        lane: usize,
        from: u64,
        until: u64,
    ) -> impl Iterator<Item = Span> {
        let spans = self
            .lanes
            .get(lane)
            .map_or(&[][..], |lane| &lane.disturbed_spans);
        let first = spans.partition_point(|&(_, ended)| ended < from);
        let spans = spans[first..].iter().copied();
        spans.take_while(move |&(began, _)| began <= until)
    }

    /// Whether `lane`, or what it needs, was disturbed for so long that it can have lost its place
    /// in a queue, or had not recovered.
    pub fn is_disturbed(&self, lane: usize, from: u64, until: u64) -> bool {
        let mut spans = self
            .lanes
            .get(lane)
            .into_iter()
            .flat_map(|lane| &lane.breaks);
        spans.any(|&(began, ended)| began <= until && from <= ended + RECOVERY)
    }

    /// By when a request of `lane` has been carried out that was sent at `at`, if anything can have
    /// kept it that happened before `by`.
    pub fn delivery(&self, lane: usize, at: u64, by: u64) -> Option<u64> {
        let spans = self.lanes.get(lane).map_or(&[][..], |lane| &lane.delays);
        let first = spans.partition_point(|&(_, until)| until + RECOVERY < at);
        let mut kept = spans[first..].iter().filter(|&&(from, _)| from <= by);
        kept.next_back()
            .map(|&(_, until)| until.max(at) + DELIVERY_DELAY)
    }
}

impl Lane {
    fn new(mut spans: Vec<Span>) -> Self {
        spans.sort_unstable();
        let is_harmful =
            |&&(from, until): &&Span| from == until || until - from >= MIN_HARMFUL_PAUSE;
        let mut lane = Self::default();
        for &(from, until) in &spans {
            let recovery = if is_harmful(&&(from, until)) {
                RECOVERY
            } else {
                0
            };
            add(&mut lane.disturbed_spans, (from, until + recovery), 0);
        }
        let is_break = |&&(from, until): &&Span| from == until || until - from >= LONG_PAUSE;
        lane.breaks.extend(spans.iter().filter(is_break));
        for &span in spans.iter().filter(is_harmful) {
            add(&mut lane.delays, span, DELIVERY_DELAY);
        }
        lane
    }
}

/// Adds a span to those before it, as one with the last if there is no more than `gap` between.
fn add(spans: &mut Vec<Span>, (from, until): Span, gap: u64) {
    match spans.last_mut() {
        Some(last) if from <= last.1 + gap => last.1 = last.1.max(until),
        _ => spans.push((from, until)),
    }
}
