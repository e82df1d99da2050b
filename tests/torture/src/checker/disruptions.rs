//! Tracks which workers were disrupted, and when. Liveness bounds are measured from the end of a
//! disruption.

use crate::faults::{Class, Fault};
use crate::history::{MS, Record};
use crate::observer::{LONGEST_GAP, ValueRun};

/// How long the effects of a fault may last after it ends. Retries back off for half a second.
pub const RECOVERY: u64 = 1500 * MS;
/// Shorter pauses do not cause any request to time out, so they need no recovery time.
const MIN_HARMFUL_PAUSE: u64 = 100 * MS;
/// A pause shorter than this, half of a waiter's TTL, does not cost the waiter its queue position.
const LONG_PAUSE: u64 = 250 * MS;
/// A request that was delayed by a fault runs within this time after the fault ends.
const DELIVERY_DELAY: u64 = 100 * MS;

/// A start time and an end time.
pub type Span = (u64, u64);

pub struct Disruptions {
    lanes: Vec<Lane>,
    /// The faults that make Redis lose locks.
    pub unsafe_faults: Vec<(Fault, Span)>,
}

/// The disruptions that affected one lane, including those that affected all lanes, sorted and
/// merged.
#[derive(Default)]
struct Lane {
    /// The disruptions, including their recovery time.
    disturbed_spans: Vec<Span>,
    /// The periods during which a request may be delayed.
    delays: Vec<Span>,
    /// The periods that may cost a waiter its queue position: all faults, and long pauses.
    breaks: Vec<Span>,
}

impl Disruptions {
    pub fn new(record: &Record, runs: &[Vec<ValueRun>]) -> Self {
        // If a server did not reply to the observer, which bypasses the faults, it did not reply to
        // any worker either.
        let gaps = runs.iter().flat_map(|runs| runs.windows(2));
        let gaps = gaps.map(|pair| (pair[0].last, pair[1].first.1));
        let gaps = gaps.filter(|(from, until)| until - from > LONGEST_GAP);
        let mut all: Vec<Span> = gaps.chain(record.starved.iter().copied()).collect();
        let mut of_lanes = Vec::new();
        let mut unsafe_faults = Vec::new();
        for fault in &record.disturbances {
            let known = Fault::ALL.iter().copied().find(|f| f.name() == fault.name);
            let mut span = (fault.from, fault.until);
            if known.is_some_and(Fault::closes_connections) {
                // Unlike a short pause, this makes requests fail, and reconnecting backs off.
                span.1 = span.1.max(fault.from + MIN_HARMFUL_PAUSE);
            }
            match fault.lane {
                Some(lane) => of_lanes.push((lane, span)),
                None => all.push(span),
            }
            let unsafe_fault = known.filter(|f| f.class() == Class::Unsafe);
            unsafe_faults.extend(unsafe_fault.map(|f| (f, span)));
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

    /// Returns `true` if no unsafe fault overlaps the interval.
    pub fn no_unsafe_fault_between(&self, from: u64, until: u64) -> bool {
        self.between(from, until).next().is_none()
    }

    /// Returns the unsafe faults that overlap the interval.
    pub fn between(&self, from: u64, until: u64) -> impl Iterator<Item = Fault> {
        let all = self.unsafe_faults.iter();
        let between = all.filter(move |&&(_, (began, ended))| from <= ended && began <= until);
        between.map(|&(fault, _)| fault)
    }

    /// Returns, in order, the spans between `from` and `until` during which `lane` or something it
    /// depends on was disturbed or still recovering.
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

    /// Returns `true` if `lane` or something it depends on was disturbed for long enough to lose
    /// its queue position, or was still recovering.
    pub fn is_disturbed(&self, lane: usize, from: u64, until: u64) -> bool {
        let mut spans = self
            .lanes
            .get(lane)
            .into_iter()
            .flat_map(|lane| &lane.breaks);
        spans.any(|&(began, ended)| began <= until && from <= ended + RECOVERY)
    }

    /// Returns the latest time at which a request that `lane` sent at `at` can run, or `None` if
    /// nothing that happened before `by` can have delayed it.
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

/// Appends a span, merging it with the last one if they are at most `gap` apart.
fn add(spans: &mut Vec<Span>, (from, until): Span, gap: u64) {
    match spans.last_mut() {
        Some(last) if from <= last.1 + gap => last.1 = last.1.max(until),
        _ => spans.push((from, until)),
    }
}
