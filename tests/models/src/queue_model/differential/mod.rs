//! Runs the same random steps through the functions in `calls.rs` and through the scripts on a real
//! server, and compares every reply, every message and the stored state after each step.
//!
//! Time is simulated: a tick moves all timestamps on the server, and the expiry times of its keys,
//! one tick into the past. A tick is much longer than all the steps of a run take, so the model
//! needs no other clock. A run that takes too long is inconclusive and is repeated.

mod real;

use std::cell::RefCell;
use std::time::{Duration, Instant};

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::{RngSeed, TestRunner};
use redis::{Connection, PubSub};

use super::calls::{Call, Inheritance};
use super::fault::Fault;
use super::server::{Demand, Message, Name, Reply, Server, Tick, Token};
use real::Real;

const TICK: u64 = 1000;
/// The longest that a run may take before its ticks can no longer be told apart.
const MAX_RUN_TIME: Duration = Duration::from_millis(TICK / 2 - 100);
/// How long a retired lock stays taken.
const RETIRED: Tick = 1;
/// The number of ticks after the last heartbeat at which the queue expires.
const QUEUE_TTL: Tick = 10;
const CASES: u32 = 300;
/// The seed for the random steps, unless `PROPTEST_RNG_SEED` overrides it.
const SEED: u64 = 21;
/// The maximum number of attempts at a run that takes too long.
const MAX_ATTEMPTS: u32 = 100;
const CHANNEL: &str = "redlease:tie";

#[derive(Clone, Copy, Debug)]
enum Step {
    Acquire(Name),
    Enqueue(Name, Option<Inheritance>),
    /// A heartbeat group. Each value has a bit that says whether it is a [member](Run::members).
    Heartbeats(u8),
    Renew(Name),
    Release(Name),
    Leave(Name),
    Downgrade(Name),
    Keep(Name),
    Refill(Name),
    Retire(Name),
    Check(Name),
    /// Queries the holders, as a client with the same demand as this value.
    Holders(Name),
    ForceRelease,
    /// A foreign client deletes the lock key.
    Delete,
    Tick,
}

#[derive(Clone, Debug)]
struct Run {
    /// The demand of each value.
    demands: Vec<Demand>,
    ttl: Tick,
    life: Tick,
    steps: Vec<Step>,
}

impl Run {
    /// Returns the values in `bits` that the crate could send in one heartbeat group.
    fn members(&self, bits: u8) -> Vec<(Name, Demand)> {
        let mut members = Vec::from_iter((0..).zip(self.demands.iter().copied()));
        members.retain(|(name, demand)| {
            bits & (1 << name) != 0 && ![Demand::MUTEX, Demand::WRITER].contains(demand)
        });
        let kind = members.first().map(|(_, demand)| demand.kind);
        members.retain(|(_, demand)| Some(demand.kind) == kind);
        members
    }
}

/// Generates the demands of the waiters for one shared lock.
fn shared() -> impl Strategy<Value = Vec<Demand>> {
    let rwlock = prop_oneof![Just(Demand::READER), Just(Demand::WRITER)];
    let semaphore = (1..4_u64, 1..4_u64).prop_map(|(a, b)| Demand::permits(a.min(b), a.max(b)));
    let any = prop_oneof![rwlock.clone(), semaphore.clone()];
    prop_oneof![
        4 => vec(rwlock, 5),
        4 => vec(semaphore, 5),
        1 => vec(any, 5),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let name = || 0..5_u8;
    let inheritance =
        (name(), proptest::option::of(name())).prop_map(|(predecessor, behind)| Inheritance {
            predecessor,
            behind,
        });
    prop_oneof![
        4 => name().prop_map(Step::Acquire),
        8 => name().prop_map(|name| Step::Enqueue(name, None)),
        4 => (name(), inheritance).prop_map(|(name, it)| Step::Enqueue(name, Some(it))),
        5 => (1..32_u8).prop_map(Step::Heartbeats),
        2 => name().prop_map(Step::Renew),
        4 => name().prop_map(Step::Release),
        2 => name().prop_map(Step::Leave),
        2 => name().prop_map(Step::Downgrade),
        1 => name().prop_map(Step::Keep),
        1 => name().prop_map(Step::Refill),
        1 => name().prop_map(Step::Retire),
        1 => name().prop_map(Step::Check),
        1 => name().prop_map(Step::Holders),
        4 => Just(Step::Tick),
        1 => prop_oneof![
            4 => Just(Step::Tick),
            1 => Just(Step::ForceRelease),
            1 => Just(Step::Delete),
        ],
    ]
}

fn run(demands: impl Strategy<Value = Vec<Demand>>) -> impl Strategy<Value = Run> {
    (demands, 1..4_u8, 1..4_u8, vec(step(), 1..60)).prop_map(|(demands, ttl, life, steps)| Run {
        demands,
        ttl,
        life,
        steps,
    })
}

/// The server's state for live holders and waiters, in a form that both the model and the real
/// server can report.
#[derive(Debug, Default, PartialEq)]
struct State {
    /// Each holder's value, remaining lease and weight minus one, sorted by value.
    holders: Vec<(Name, Tick, u64)>,
    /// Each waiter's value, remaining lifetime and heartbeat age, in queue order.
    queue: Vec<(Name, Tick, Tick)>,
    fence: Token,
}

struct Model {
    server: Server,
    run: Run,
    /// Ticks since the last heartbeat.
    quiet: Tick,
}

impl Model {
    fn new(run: &Run) -> Self {
        Self {
            server: Server::default(),
            run: run.clone(),
            quiet: 0,
        }
    }

    fn apply(&mut self, step: Step) -> (Vec<Option<Reply>>, Vec<Message>) {
        let mut call = Call {
            server: &mut self.server,
            fault: Fault::None,
            ttl: self.run.ttl,
            life: self.run.life,
            messages: Vec::new(),
        };
        let demand = |name: Name| self.run.demands[usize::from(name)];
        let reply = match step {
            Step::Acquire(name) => call.acquire(name, demand(name)),
            Step::Enqueue(name, inheritance) => {
                self.quiet = 0;
                call.enqueue(name, demand(name), 0, inheritance)
            }
            Step::Heartbeats(bits) => {
                let replies = call.heartbeats(&self.run.members(bits));
                let was_queued = |reply| !matches!(reply, &Reply::AlreadyGranted(_));
                if replies.iter().flatten().any(was_queued) {
                    self.quiet = 0;
                }
                return (replies, call.messages);
            }
            Step::Renew(name) => call.renew(name, demand(name)),
            Step::Release(name) => call.release(name, demand(name)),
            Step::Leave(name) => call.leave(name),
            Step::Downgrade(name) => call.downgrade(name),
            Step::Keep(name) => call.keep(name, demand(name)),
            Step::Refill(name) => call.refill(name, demand(name)),
            Step::Retire(name) => call.retire(name, RETIRED),
            Step::Check(name) => call.check(name),
            Step::Holders(name) => call.holders(demand(name)),
            Step::ForceRelease => call.force_release(),
            Step::Delete => {
                self.server.clear_holders();
                return (vec![None], Vec::new());
            }
            Step::Tick => {
                self.quiet += 1;
                self.server.pass_time(Tick::MAX);
                if self.quiet >= QUEUE_TTL {
                    self.server.clear_queue();
                }
                return (vec![None], Vec::new());
            }
        };
        (vec![Some(reply)], call.messages)
    }

    fn state(&self) -> State {
        let holders = self.server.holders.iter().filter(|h| h.remaining > 0);
        let mut holders: Vec<_> = holders
            .map(|h| (h.value, h.remaining, h.extra_weight))
            .collect();
        holders.sort_unstable();
        let queue = self.server.queue.iter().filter(|p| p.remaining > 0);
        State {
            holders,
            queue: queue.map(|p| (p.value, p.remaining, p.stamp)).collect(),
            fence: self.server.fence.unwrap_or(0),
        }
    }
}

/// Returns whether the crate could send this request. Only writers downgrade, and only an exclusive
/// holder keeps its lease.
fn is_allowed(step: Step, model: &Model) -> bool {
    let demand = |name: Name| model.run.demands[usize::from(name)];
    match step {
        Step::Enqueue(
            name,
            Some(Inheritance {
                predecessor,
                behind,
            }),
        ) => {
            // The model and the scripts remove dead waiters at different times.
            let can_follow = |ahead| !demand(name).is_mutex() && model.server.is_live_waiter(ahead);
            predecessor != name && behind.is_none_or(can_follow)
        }
        Step::Heartbeats(bits) => !model.run.members(bits).is_empty(),
        Step::Downgrade(name) => demand(name) == Demand::WRITER,
        Step::Keep(name) | Step::Refill(name) => {
            let holder = model.server.holder(name);
            let holds = holder.map_or(demand(name), |holder| holder.demand);
            demand(name).is_mutex() || holds == Demand::WRITER
        }
        _ => true,
    }
}

/// Compares the model with the scripts and reports the first difference. Returns `None` if the run
/// took too long.
fn difference(
    connection: &mut Connection,
    channel: &mut PubSub<'_>,
    key: &str,
    run: &Run,
) -> Option<Result<(), String>> {
    let mut model = Model::new(run);
    let (mut steps, mut expected) = (Vec::new(), Vec::new());
    for &step in &run.steps {
        if is_allowed(step, &model) {
            let (reply, messages) = model.apply(step);
            steps.push(step);
            expected.push((reply, messages, model.state()));
        }
    }
    if steps.is_empty() {
        return Some(Ok(()));
    }
    let start = Instant::now();
    let observed = Real::new(connection, channel, key, run).run(&steps);
    if start.elapsed() > MAX_RUN_TIME {
        return None;
    }
    let differs = observed
        .iter()
        .zip(&expected)
        .position(|(observed, it)| observed != it);
    Some(match differs {
        None => Ok(()),
        Some(at) => Err(format!(
            "at step {at} of {steps:?}, Redis gave {:?} but the model gave {:?}",
            observed[at], expected[at]
        )),
    })
}

#[test]
fn the_mutex_scripts_match_the_model() {
    assert_scripts_match_model(Just(vec![Demand::MUTEX; 5]));
}

#[test]
fn the_shared_lock_scripts_match_the_model() {
    assert_scripts_match_model(shared());
}

fn assert_scripts_match_model(demands: impl Strategy<Value = Vec<Demand>>) {
    let server = testkit::Server::start();
    let mut listener = server.client();
    let mut channel = listener.as_pubsub();
    channel
        .subscribe(CHANNEL)
        .expect("subscribing to the grant channel should succeed");
    let mut connection = server.client();
    let mut number = 0;
    let cases = match std::env::var("PROPTEST_CASES") {
        Ok(cases) => cases.parse().expect("PROPTEST_CASES should be a number"),
        Err(_) => CASES,
    };
    // Failures are reproduced from the seed. A regression file would need a place in the
    // repository.
    let mut config = ProptestConfig {
        cases,
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    if config.rng_seed == RngSeed::Random {
        config.rng_seed = RngSeed::Fixed(SEED);
    }
    let both = RefCell::new((&mut connection, &mut channel, &mut number));
    let outcome = TestRunner::new(config).run(&run(demands), |run| {
        let (connection, channel, number) = &mut *both.borrow_mut();
        for _ in 0..MAX_ATTEMPTS {
            **number += 1;
            let key = format!("k{number}");
            if let Some(same) = difference(connection, channel, &key, &run) {
                return same.map_err(TestCaseError::fail);
            }
        }
        panic!(
            "running {} steps took longer than {MAX_RUN_TIME:?} in every attempt",
            run.steps.len()
        );
    });
    outcome.unwrap_or_else(|error| panic!("{error}"));
    assert!(number >= cases);
}
