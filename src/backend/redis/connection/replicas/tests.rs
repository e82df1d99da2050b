//! Runs seeded histories through [`State`], and checks each decision against a log of what happened.

use std::time::{Duration, Instant};

use fastrand::Rng;

use crate::backend::redis::connection::replicas::state::{Answer, LookNeed, State, Step};
use crate::backend::redis::vetting::facts::Replicas;
use crate::error::Fault;

const TICK: Duration = Duration::from_millis(50);
const WAIT_TIMEOUT: Duration = Duration::from_millis(250);
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Replica {
    Healthy,
    Distant,
    CutOff,
    Loading,
    Down,
    /// Down for so long that the backlog has ended.
    Forgotten,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Witness {
    Vouches,
    Unreachable,
    NamesAnother,
}

/// What the state has been told.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    Looked(Replicas),
    Confirmed,
    TimedOut,
    WaitRefused,
    Answered(Witness, Instant),
}

struct Write {
    answered: Instant,
    /// When its `WAIT` was sent, if one is in flight.
    waiting_since: Option<Instant>,
    /// Whether the replica had been healthy for 3 s when it was sent.
    must_be_confirmed: bool,
}

/// How often each kind of decision was made.
#[derive(Debug, Default)]
struct Counts {
    confirmed: u32,
    vouched: u32,
    gone: u32,
    absent: u32,
    rejected: u32,
    questions: u32,
}

struct World {
    state: State,
    is_monitored: bool,
    now: Instant,
    replica: Replica,
    replica_since: Instant,
    witness: Witness,
    witness_delay: Duration,
    refuses_wait: bool,
    /// The true answer to the question in flight, when it was asked, and when it arrives.
    question: Option<(Witness, Instant, Instant)>,
    writes: Vec<Write>,
    log: Vec<(Instant, Event)>,
    counts: Counts,
}

impl World {
    fn new(is_monitored: bool) -> Self {
        let now = Instant::now();
        let mut world = Self {
            state: State::new(is_monitored, WAIT_TIMEOUT, false, now),
            is_monitored,
            now,
            replica: Replica::Healthy,
            replica_since: now,
            witness: Witness::Vouches,
            witness_delay: TICK,
            refuses_wait: false,
            question: None,
            writes: Vec::new(),
            log: Vec::new(),
            counts: Counts::default(),
        };
        world.look();
        world
    }

    fn set_replica(&mut self, replica: Replica) {
        (self.replica, self.replica_since) = (replica, self.now);
    }

    fn look(&mut self) {
        let replicas = match self.replica {
            Replica::Healthy | Replica::Distant => Replicas::Online,
            Replica::CutOff if self.now < self.replica_since + 2 * SECOND => Replicas::Online,
            Replica::CutOff | Replica::Loading => Replicas::Lagging,
            Replica::Down => Replicas::Unlisted { is_abandoned: true },
            Replica::Forgotten => Replicas::NoBacklog,
        };
        self.state.on_look(Some(replicas), self.now);
        self.log.push((self.now, Event::Looked(replicas)));
    }

    /// Sends a grant. A look in the background only arrives after its reply.
    fn write(&mut self) {
        let last_look = self.last(|event| matches!(event, Event::Looked(_)));
        let is_old = last_look.is_some_and(|time| time + MINUTE <= self.now);
        if is_old || self.state.look_need(self.now) == LookNeed::BeforeGrant {
            self.look();
        }
        let is_healthy = self.replica == Replica::Healthy;
        self.writes.push(Write {
            answered: self.now,
            waiting_since: None,
            must_be_confirmed: is_healthy && self.replica_since + 3 * SECOND <= self.now,
        });
    }

    fn tick(&mut self) {
        if let Some((witness, asked, _)) = self.question.take_if(|it| it.2 <= self.now) {
            let no = Fault::no_reply(&"server".into(), "no");
            let answer = match witness {
                Witness::Vouches => Answer::Master(asked),
                Witness::Unreachable => Answer::Unknown(no),
                Witness::NamesAnother => Answer::Replaced(no),
            };
            self.state.on_answer(answer, self.now);
            self.log.push((self.now, Event::Answered(witness, asked)));
        }
        let mut writes = std::mem::take(&mut self.writes);
        let has_writes = !writes.is_empty();
        writes.retain_mut(|write| self.is_pending(write));
        self.writes = writes;
        if has_writes && self.state.look_need(self.now) != LookNeed::None {
            self.look();
        }
        self.now += TICK;
    }

    /// Does what `Automatic::confirm` would do for the write in this tick.
    fn is_pending(&mut self, write: &mut Write) -> bool {
        if write.waiting_since.is_some() && self.refuses_wait {
            write.waiting_since = None;
            self.state.on_wait_refused();
            self.log.push((self.now, Event::WaitRefused));
        } else if write.waiting_since.is_some() && self.replica == Replica::Healthy {
            self.state.on_confirmed();
            self.log.push((self.now, Event::Confirmed));
            self.counts.confirmed += 1;
            return false;
        } else if (write
            .waiting_since
            .take_if(|it| *it + WAIT_TIMEOUT <= self.now))
        .is_some()
        {
            self.state.on_timeout(self.now);
            self.log.push((self.now, Event::TimedOut));
        }
        let should_wait = match self.state.next_step(write.answered, self.now) {
            Step::Accept => {
                self.check_accepted(write);
                return false;
            }
            Step::Reject(_) => {
                self.counts.rejected += 1;
                return false;
            }
            Step::Wait => true,
            Step::Race {
                should_wait,
                should_ask,
                ..
            } => {
                if should_ask {
                    self.ask();
                }
                should_wait
            }
        };
        if should_wait {
            write.waiting_since.get_or_insert(self.now);
        }
        self.now < write.answered + SECOND
    }

    fn ask(&mut self) {
        assert!(
            self.question.is_none(),
            "V3: only one question is in flight"
        );
        self.question = Some((self.witness, self.now, self.now + self.witness_delay));
        self.counts.questions += 1;
    }

    fn last(&self, matches: impl Fn(Event) -> bool) -> Option<Instant> {
        let found = self.log.iter().rfind(|(_, event)| matches(*event));
        found.map(|(time, _)| *time)
    }

    fn check_accepted(&mut self, write: &Write) {
        if self.has_no_replica_to_wait_for() {
            self.counts.absent += 1;
            return;
        }
        let is_still_healthy = self.replica_since < write.answered;
        assert!(
            !(write.must_be_confirmed && is_still_healthy),
            "V2: a replica that is healthy again must be awaited within 3 s"
        );
        let covers = |asked: Instant| write.answered <= asked + SECOND;
        let is_word = |event| matches!(event, Event::Answered(Witness::Vouches, it) if covers(it));
        if self.last(is_word).is_some() {
            self.counts.vouched += 1;
        } else {
            assert!(self.is_gone(), "a write needs a replica or a witness");
            self.counts.gone += 1;
        }
    }

    /// V1: `WAIT` was refused, or the backlog has ended, and no look has shown a replica since.
    fn has_no_replica_to_wait_for(&self) -> bool {
        let is_sign = |event| matches!(event, Event::Looked(it) if it.is_listed());
        let last_sign = self.log.iter().rposition(|(_, event)| is_sign(*event));
        let since_then = &self.log[last_sign.map_or(0, |index| index + 1)..];
        let has = |wanted: fn(&Event) -> bool| since_then.iter().any(|(_, event)| wanted(event));
        has(|event| *event == Event::WaitRefused)
            || (has(|event| *event == Event::Looked(Replicas::NoBacklog))
                && has(|event| matches!(event, Event::Answered(Witness::Vouches, _))))
    }

    /// V4: the witness has vouched throughout a minute, and nothing has spoken against that since.
    fn is_gone(&self) -> bool {
        let (mut since, mut is_gone) = (None, false);
        for (_, event) in &self.log {
            match *event {
                Event::Answered(Witness::Vouches, asked) => {
                    is_gone |= *since.get_or_insert(asked) + MINUTE <= asked;
                }
                Event::Answered(Witness::Unreachable, _) if is_gone => {}
                Event::Looked(replicas) if !replicas.is_listed() => {}
                Event::TimedOut | Event::WaitRefused => {}
                _ => (since, is_gone) = (None, false),
            }
        }
        is_gone && !self.is_monitored
    }

    /// Writes in every tick for `time`, and returns the decisions.
    fn run_busy(&mut self, time: Duration) -> Counts {
        let end = self.now + time;
        while self.now < end {
            self.write();
            self.tick();
        }
        std::mem::take(&mut self.counts)
    }

    fn run_random_phase(&mut self, rng: &mut Rng) {
        use {Replica::*, Witness::*};
        let replicas = [Healthy, Healthy, Distant, CutOff, Loading, Down, Forgotten];
        let witnesses = [Vouches, Vouches, Unreachable, NamesAnother];
        if rng.bool() {
            self.set_replica(rng.choice(replicas).unwrap());
        } else {
            self.witness = rng.choice(witnesses).unwrap();
            self.witness_delay = TICK * rng.choice([1, 1, 4, 30, 100]).unwrap();
        }
        self.refuses_wait = rng.u8(..20) == 0;
        let ticks = rng.choice([4, 8, 30, 100, 100, 1400]).unwrap();
        let ticks_per_write = rng.choice([2, 10, 66, 500]).unwrap();
        for _ in 0..ticks {
            if rng.u32(..ticks_per_write) == 0 {
                self.write();
            }
            self.tick();
        }
    }
}

#[test]
fn p14_no_write_counts_without_a_replica_or_a_witness_unless_a_rule_allows_it() {
    let mut counts = Counts::default();
    for seed in 0..300 {
        println!("seed {seed}");
        let mut rng = Rng::with_seed(seed);
        let mut world = World::new(rng.bool());
        world.counts = counts;
        (0..20).for_each(|_| world.run_random_phase(&mut rng));
        counts = world.counts;
    }
    let accepted = [counts.vouched, counts.gone, counts.absent];
    let is_covered = accepted.iter().all(|count| *count > 100) && counts.rejected > 100;
    assert!(is_covered, "each decision should occur: {counts:?}");
}

#[test]
fn a_replica_that_is_gone_costs_few_connections_and_no_write_depends_on_them() {
    let mut world = World::new(false);
    world.set_replica(Replica::Down);
    world.run_busy(10 * MINUTE);
    assert!(world.run_busy(MINUTE).questions <= 15);

    (world.witness, world.witness_delay) = (Witness::Unreachable, 10 * SECOND);
    let counts = world.run_busy(MINUTE);
    assert!(counts.gone + counts.vouched >= 1195, "{counts:?}");

    (world.witness, world.witness_delay) = (Witness::NamesAnother, TICK);
    world.run_busy(15 * SECOND);
    let counts = world.run_busy(SECOND);
    assert!(counts.gone == 0 && counts.rejected > 0, "{counts:?}");
}

#[test]
fn the_first_write_after_an_idle_period_notices_that_the_address_has_moved() {
    let mut world = World::new(false);
    world.set_replica(Replica::Down);
    world.run_busy(2 * MINUTE);
    (0..200).for_each(|_| world.tick());
    world.witness = Witness::NamesAnother;
    let counts = world.run_busy(SECOND);
    assert!(counts.gone == 0 && counts.rejected > 0, "{counts:?}");
}

#[test]
fn a_witness_that_says_no_is_asked_at_most_five_times_a_second() {
    let mut world = World::new(true);
    world.set_replica(Replica::Down);
    world.witness = Witness::Unreachable;
    assert!(world.run_busy(10 * SECOND).questions <= 50);
}

/// A replica that has just been cut off looks the same.
#[test]
fn a_replica_that_is_online_but_does_not_confirm_is_no_witness() {
    let mut world = World::new(false);
    world.set_replica(Replica::Distant);
    assert!(world.run_busy(10 * SECOND).vouched > 0);
    world.witness = Witness::Unreachable;
    world.run_busy(2 * SECOND);
    let counts = world.run_busy(10 * SECOND);
    assert_eq!(counts.vouched + counts.gone + counts.absent, 0);
}

/// A question can fail at once. If the next one followed at once too, the caller would never yield.
#[test]
fn the_pause_after_a_no_also_applies_while_a_replica_is_distant() {
    let start = Instant::now();
    let mut state = State::new(true, WAIT_TIMEOUT, true, start);
    state.on_look(Some(Replicas::Online), start);
    state.on_timeout(start);
    let (answered, now) = (start + 5 * SECOND, start + 6 * SECOND);
    let asks = |state: &mut State, now: Instant| match state.next_step(answered, now) {
        Step::Race { should_ask, .. } => should_ask,
        other => panic!("{other:?}"),
    };
    assert!(asks(&mut state, now));
    let no = Fault::no_reply(&"server".into(), "no");
    state.on_answer(Answer::Unknown(no), now);
    assert!(!asks(&mut state, now));
    assert!(asks(&mut state, now + SECOND));
}

#[test]
fn a_replica_ends_a_stall_although_the_witness_hangs() {
    let mut world = World::new(false);
    (world.witness, world.witness_delay) = (Witness::Unreachable, 10 * SECOND);
    world.set_replica(Replica::CutOff);
    world.write();
    (0..8).for_each(|_| world.tick());
    world.set_replica(Replica::Healthy);
    (0..8).for_each(|_| world.tick());
    assert_eq!(world.counts.confirmed, 1);
}
