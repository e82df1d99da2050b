//! The history of a run, which the workers report line by line. Times are nanoseconds on
//! `CLOCK_BOOTTIME`, which all processes share and which leases also use.

use std::collections::HashMap;
use std::sync::Mutex;

use rustix::time::{ClockId, clock_gettime};

use crate::primitive::Part;

pub fn now() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

pub const MS: u64 = 1_000_000;

pub fn key(index: usize) -> String {
    format!("torture:{index}")
}

/// One wait for a lock, and the resulting guard, if any.
#[derive(Clone, Debug, Default)]
pub struct Claim {
    /// The worker's lane. `life` is the number of its process within that lane.
    pub lane: usize,
    pub life: usize,
    pub key: usize,
    /// The part of the key that is claimed. A multi-key lock has one claim per key, all with the
    /// same guard.
    pub part: Part,
    pub called: u64,
    /// The name of the wait mode.
    pub how: String,
    /// When the wait ended without a guard.
    pub gave_up: Option<u64>,
    pub guard: Option<Guard>,
}

#[derive(Clone, Debug, Default)]
pub struct Guard {
    /// A timestamp taken after the guard was returned.
    pub got: u64,
    pub token: u64,
    pub value: String,
    /// A timestamp taken before `is_lost` last returned `false`. The lock was certainly held until
    /// then.
    pub held: u64,
    /// A lower bound on the deadline at that time.
    pub deadline: u64,
    /// Timestamps taken before and after `is_lost` first returned `true`, and the reason for the
    /// loss.
    pub lost: Option<(u64, u64, String)>,
    /// When the cancellation token was seen to fire.
    pub fired: Option<u64>,
    /// When a writer was about to be downgraded to a reader.
    pub downgraded: Option<u64>,
    /// When the guard was about to be released, and how.
    pub ended: Option<(u64, String)>,
    /// When the release finished, or the caller stopped waiting for it.
    pub over: Option<u64>,
    /// The minimum holds requested with `hold_at_least` and `unlock_after`. Each has a timestamp
    /// taken before it started, and its length.
    pub keeps: Vec<(u64, u64)>,
    /// Whether `unlock_after` succeeded.
    pub is_min_hold_confirmed: bool,
}

/// A period during which a campaign was certainly the leader.
#[derive(Clone, Debug)]
pub struct Term {
    pub lane: usize,
    pub life: usize,
    pub from: u64,
    pub until: u64,
}

/// When a watch reported a leader, and that leader's owner label, if there was one.
pub type Report = (u64, Option<String>);

impl Claim {
    /// Returns the period during which the guard certainly existed and was not lost.
    pub fn certain(&self) -> Option<(u64, u64)> {
        let guard = self.guard.as_ref()?;
        (guard.got < guard.held).then_some((guard.got, guard.held))
    }

    /// Like `certain`, but with the weight held in each part of the period, since a writer may be
    /// downgraded.
    pub fn shares(&self) -> Vec<(u64, u64, u64)> {
        let Some((from, until)) = self.certain() else {
            return Vec::new();
        };
        let downgraded = self.guard.as_ref().and_then(|guard| guard.downgraded);
        let changes = downgraded.unwrap_or(until).clamp(from, until);
        let parts = [
            (from, changes, self.part.weight()),
            (changes, until, Part::Reader.weight()),
        ];
        parts.into_iter().filter(|(a, b, _)| a < b).collect()
    }
}

/// The lifetime of a worker process, as seen by its parent.
#[derive(Clone, Debug)]
pub struct Life {
    pub lane: usize,
    pub until: Option<u64>,
}

/// A request to the protected resource.
#[derive(Clone, Debug)]
pub struct Write {
    pub key: usize,
    pub claim: (usize, usize, u64),
    pub token: u64,
    pub accepted: bool,
}

/// A fault and the period during which it was active.
#[derive(Clone, Debug)]
pub struct Disturbance {
    pub name: &'static str,
    pub from: u64,
    pub until: u64,
    /// The affected lane, or `None` if the fault affected all lanes or a server.
    pub lane: Option<usize>,
}

#[derive(Default)]
pub struct Record {
    pub claims: Vec<Claim>,
    pub lives: Vec<Life>,
    /// In the order in which they were reported.
    pub terms: Vec<Term>,
    /// Each process's watch reports, keyed by lane and life.
    pub watches: HashMap<(usize, usize), Vec<Report>>,
    pub writes: Vec<Write>,
    pub disturbances: Vec<Disturbance>,
    /// The times when a worker woke up late purely because of scheduling or a signal. Each entry
    /// has the lane, when the worker last ran, and when it woke up.
    pub pauses: Vec<(usize, u64, u64)>,
    /// Like `pauses`, but for the driver, which relays all traffic to and from the servers.
    pub starved: Vec<(u64, u64)>,
    /// How often each error occurred, in workers of the current version and of the earlier one.
    pub errors: HashMap<String, [u64; 2]>,
    /// Lists of simultaneous holders that exceeded their key's limit.
    pub overfull_holder_lists: Vec<String>,
    pub unparsable: Vec<String>,
    /// The index of each call's first claim, and its number of claims.
    index: HashMap<(usize, usize, u64), (usize, usize)>,
}

#[derive(Default)]
pub struct History(Mutex<Record>);

impl History {
    pub fn with<T>(&self, f: impl FnOnce(&mut Record) -> T) -> T {
        match self.0.lock() {
            Ok(mut record) => f(&mut record),
            Err(poisoned) => f(&mut poisoned.into_inner()),
        }
    }

    /// Records a line of a worker's output.
    pub fn apply_line(&self, lane: usize, life: usize, line: &str) {
        self.with(|record| {
            if record.apply_line(lane, life, line).is_none() {
                record.unparsable.push(line.to_owned());
            }
        });
    }
}

impl Record {
    fn apply_line(&mut self, lane: usize, life: usize, line: &str) -> Option<()> {
        let (kind, rest) = line.split_once(' ')?;
        let mut words = rest.split(' ');
        if kind == "pause" {
            let (from, until) = (number(&mut words)?, number(&mut words)?);
            self.pauses.push((lane, from, until));
            return Some(());
        }
        if kind == "error" {
            let versions = self.errors.entry(rest.to_owned()).or_default();
            versions[usize::from(is_earlier(lane))] += 1;
            return Some(());
        }
        if kind == "leads" {
            let (from, until) = (number(&mut words)?, number(&mut words)?);
            let is_it = |term: &&mut Term| (term.lane, term.from) == (lane, from);
            match self.terms.iter_mut().rfind(is_it) {
                Some(term) => term.until = until,
                None => self.terms.push(Term {
                    lane,
                    life,
                    from,
                    until,
                }),
            }
            return Some(());
        }
        if kind == "sees" {
            let report = (number(&mut words)?, words.next().map(str::to_owned));
            self.watches.entry((lane, life)).or_default().push(report);
            return Some(());
        }
        if kind == "crowd" {
            self.overfull_holder_lists.push(rest.to_owned());
            return Some(());
        }
        let id = (lane, life, number(&mut words)?);
        if kind == "call" {
            let keys: Result<Vec<usize>, _> = words.next()?.split('+').map(str::parse).collect();
            let (keys, first) = (keys.ok()?, self.claims.len());
            let called = number(&mut words)?;
            let (how, part) = (words.next()?, Part::parse(words.next()?)?);
            self.claims.extend(keys.iter().map(|&key| Claim {
                lane,
                life,
                key,
                part,
                called,
                how: how.to_owned(),
                ..Claim::default()
            }));
            self.index.insert(id, (first, keys.len()));
            return Some(());
        }
        let &(first, count) = self.index.get(&id)?;
        for claim in &mut self.claims[first..first + count] {
            claim.apply_line(kind, words.clone())?;
        }
        Some(())
    }
}

impl Claim {
    fn apply_line<'a>(
        &mut self,
        kind: &str,
        mut words: impl Iterator<Item = &'a str>,
    ) -> Option<()> {
        let words = &mut words;
        if kind == "none" {
            self.gave_up = Some(number(words)?);
            return Some(());
        }
        if kind == "got" {
            let (got, token) = (number(words)?, number(words)?);
            self.guard = Some(Guard {
                got,
                token,
                value: words.next()?.to_owned(),
                held: got,
                deadline: got,
                ..Guard::default()
            });
            return Some(());
        }
        let guard = self.guard.as_mut()?;
        match kind {
            "held" => {
                guard.held = guard.held.max(number(words)?);
                guard.deadline = guard.deadline.max(number(words)?);
            }
            "lost" => {
                let (before, after) = (number(words)?, number(words)?);
                guard.lost = Some((before, after, words.next()?.to_owned()));
            }
            "fired" => guard.fired = Some(number(words)?),
            "downgrade" => guard.downgraded = Some(number(words)?),
            "keeps" => guard.keeps.push((number(words)?, number(words)?)),
            "confirmed" => guard.is_min_hold_confirmed = true,
            "over" => guard.over = Some(number(words)?),
            "end" => guard.ended = Some((number(words)?, words.next()?.to_owned())),
            _ => return None,
        }
        Some(())
    }
}

fn number<'a>(words: &mut impl Iterator<Item = &'a str>) -> Option<u64> {
    words.next()?.parse().ok()
}

/// Returns `true` if this lane runs the earlier version in a run with two versions.
pub fn is_earlier(lane: usize) -> bool {
    lane % 2 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_lines_are_parsed_into_a_claim() {
        let mut record = Record::default();
        for line in [
            "call 7 2 100 lock writer",
            "got 7 110 41 v",
            "held 7 120 400",
            "held 7 115 390",
            "downgrade 7 117",
            "lost 7 401 402 expired",
            "fired 7 403",
            "end 7 404 dropped",
            "over 7 405",
            "pause 90 99",
        ] {
            assert!(record.apply_line(3, 1, line).is_some(), "{line}");
        }
        let claim = &record.claims[0];
        assert_eq!((claim.lane, claim.life, claim.key), (3, 1, 2));
        assert_eq!(claim.certain(), Some((110, 120)));
        assert_eq!(claim.shares(), [(110, 117, 1 << 40), (117, 120, 1)]);
        let guard = claim.guard.as_ref().unwrap();
        assert_eq!((guard.token, guard.deadline), (41, 400));
        assert_eq!(guard.lost, Some((401, 402, "expired".to_owned())));
        assert_eq!((guard.fired, guard.over), (Some(403), Some(405)));
        assert_eq!(record.pauses, [(3, 90, 99)]);
    }

    #[test]
    fn a_multi_key_lock_is_recorded_as_one_claim_per_key() {
        let mut record = Record::default();
        for line in [
            "call 7 2+5 100 lock all",
            "got 7 110 41 v",
            "end 7 200 dropped",
        ] {
            assert!(record.apply_line(3, 1, line).is_some(), "{line}");
        }
        let keys: Vec<_> = record.claims.iter().map(|claim| claim.key).collect();
        assert_eq!(keys, [2, 5]);
        for claim in &record.claims {
            let guard = claim.guard.as_ref().unwrap();
            assert_eq!((claim.part, guard.token), (Part::OneOfSeveral, 41));
            assert_eq!(guard.ended, Some((200, "dropped".to_owned())));
        }
    }

    #[test]
    fn candidate_lines_are_parsed_into_terms_and_watch_reports() {
        let mut record = Record::default();
        for line in [
            "sees 5",
            "leads 10 12",
            "sees 13 a",
            "leads 10 20",
            "leads 30 31",
        ] {
            assert!(record.apply_line(3, 1, line).is_some(), "{line}");
        }
        let terms: Vec<_> = record.terms.iter().map(|t| (t.from, t.until)).collect();
        assert_eq!(terms, [(10, 20), (30, 31)]);
        assert_eq!(
            record.watches[&(3, 1)],
            [(5, None), (13, Some("a".to_owned()))]
        );
    }

    #[test]
    fn unparsable_lines_are_recorded() {
        let history = History::default();
        for line in [
            "",
            "got 7 110 41 v",
            "call 7 2",
            "call 7 2 100 lock me",
            "what 1",
        ] {
            history.apply_line(0, 0, line);
        }
        history.with(|record| assert_eq!(record.unparsable.len(), 5));
    }
}
