//! P2: locks keep working normally while a minority of the servers is failing. Also records what
//! happens when a minority loses its keys.

use std::collections::BTreeMap;

use crate::history::{MS, Record};
use crate::target::Outage;

/// How long after an outage of a majority the locks are not expected to work.
const RECOVERY: u64 = 1500 * MS;
/// The shortest outage that is worth checking. By chance, all keys may be held for a long time, and
/// the next acquire starts at a random time.
const MIN_OUTAGE: u64 = 1000 * MS;

/// What was observed during outages that left a majority working.
#[derive(Debug, Default)]
pub struct Minority {
    /// The number of outages that could be checked.
    pub outages: usize,
    pub holds: usize,
    /// The number of leases that expired even though their process was not paused.
    pub losses: usize,
    pub overlaps: usize,
    pub violations: Vec<String>,
}

pub fn check(record: &Record, outages: &[Outage], overlaps: &[u64]) -> Minority {
    let mut seen = Minority::default();
    for (index, outage) in outages.iter().enumerate() {
        let (from, until) = (outage.from, outage.until);
        let is_alone = outages.iter().enumerate().all(|(other_index, other)| {
            let recovered = match other.spares_a_majority {
                true => other.until,
                false => other.until + RECOVERY,
            };
            other_index == index || other.from > until || recovered < from
        });
        if !outage.spares_a_majority || !is_alone || until - from < MIN_OUTAGE {
            continue;
        }
        seen.outages += 1;
        let during = |at: u64| (from..until).contains(&at);
        let guards = record
            .claims
            .iter()
            .filter_map(|claim| Some((claim, claim.guard.as_ref()?)));
        let holds = guards
            .clone()
            .filter(|(_, guard)| during(guard.got))
            .count();
        seen.holds += holds;
        seen.overlaps += overlaps.iter().filter(|&&from| during(from)).count();
        let length = until - from;
        if holds == 0 && length > MIN_OUTAGE + paused(record, from, until) {
            let length = length / MS;
            let text = format!(
                "P2: no lock was acquired for {length} ms, although a majority of the servers \
                 was working"
            );
            seen.violations.push(text);
        }
        seen.losses += guards
            .filter(|(claim, guard)| {
                guard.lost.as_ref().is_some_and(|(at, _, reason)| {
                    let was_paused = record.pauses.iter().any(|&(lane, began, ended)| {
                        lane == claim.lane && ended > guard.got && began < *at
                    });
                    reason == "expired" && during(*at) && guard.got > from && !was_paused
                })
            })
            .count();
    }
    seen
}

/// Returns the total time within the interval for which the worst affected worker was paused.
fn paused(record: &Record, from: u64, until: u64) -> u64 {
    let mut lanes = BTreeMap::<usize, u64>::new();
    for &(lane, began, ended) in &record.pauses {
        *lanes.entry(lane).or_default() += ended.min(until).saturating_sub(began.max(from));
    }
    lanes.into_values().max().unwrap_or(0)
}
