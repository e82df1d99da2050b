//! The same random steps through the functions of `calls.rs` and through the scripts, on a real
//! server: every answer, every message and what is kept after each step are compared.
//!
//! Time passes at once: all that the server keeps of moments is moved into the past by a tick, and
//! so are the ends of its keys. A tick is far longer than all steps of a run take, so the model
//! needs no other clock; a run that took longer says nothing, and is made again.

mod real;

use std::cell::RefCell;
use std::time::{Duration, Instant};

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::{RngSeed, TestRunner};
use redis::{Connection, PubSub};

use super::calls::Call;
use super::fault::Fault;
use super::server::{Demand, Message, Name, Reply, Server, Tick, Token};
use real::Real;

const TICK: u64 = 1000;
/// How long a run may take for its ticks to be told apart.
const MAX_RUN_TIME: Duration = Duration::from_millis(TICK / 2 - 100);
/// For how long a lock that is retired stays taken.
const RETIRED: Tick = 1;
/// So many ticks after the last heartbeat the queue expires.
const QUEUE_TTL: Tick = 10;
const CASES: u32 = 300;
/// Of the random steps, unless `PROPTEST_RNG_SEED` has another.
const SEED: u64 = 21;
/// How often a run is made that takes too long.
const MAX_ATTEMPTS: u32 = 100;
const CHANNEL: &str = "redlease:tie";

#[derive(Clone, Copy, Debug)]
enum Step {
    Acquire(Name),
    Enqueue(Name),
    Renew(Name),
    Release(Name),
    Leave(Name),
    Downgrade(Name),
    Keep(Name),
    Retire(Name),
    Check(Name),
    /// Asks who has the lock, as one that wants what this value wants.
    Holders(Name),
    ForceRelease,
    /// Others delete the lock key.
    Delete,
    Tick,
}

#[derive(Clone, Debug)]
struct Run {
    /// What each value asks for.
    demands: Vec<Demand>,
    ttl: Tick,
    life: Tick,
    steps: Vec<Step>,
}

/// What the waiters for one shared lock ask for.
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
    prop_oneof![
        4 => name().prop_map(Step::Acquire),
        8 => name().prop_map(Step::Enqueue),
        2 => name().prop_map(Step::Renew),
        4 => name().prop_map(Step::Release),
        2 => name().prop_map(Step::Leave),
        2 => name().prop_map(Step::Downgrade),
        1 => name().prop_map(Step::Keep),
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

/// What the server keeps of those who live, as both can tell it.
#[derive(Debug, Default, PartialEq)]
struct State {
    /// By value: how long it lasts, and how much more than one it weighs.
    holders: Vec<(Name, Tick, u64)>,
    /// In its order: how long each lives, and how long ago it sent its heartbeat.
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

    fn apply(&mut self, step: Step) -> (Option<Reply>, Vec<Message>) {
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
            Step::Enqueue(name) => {
                self.quiet = 0;
                call.enqueue(name, demand(name), 0)
            }
            Step::Renew(name) => call.renew(name, demand(name)),
            Step::Release(name) => call.release(name, demand(name)),
            Step::Leave(name) => call.leave(name),
            Step::Downgrade(name) => call.downgrade(name),
            Step::Keep(name) => call.keep(name, demand(name)),
            Step::Retire(name) => call.retire(name, RETIRED),
            Step::Check(name) => call.check(name),
            Step::Holders(name) => call.holders(demand(name)),
            Step::ForceRelease => call.force_release(),
            Step::Delete => {
                self.server.clear_holders();
                return (None, Vec::new());
            }
            Step::Tick => {
                self.quiet += 1;
                self.server.pass_time(Tick::MAX);
                if self.quiet >= QUEUE_TTL {
                    self.server.clear_queue();
                }
                return (None, Vec::new());
            }
        };
        (Some(reply), call.messages)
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

/// Whether the crate may ask for this: only writers downgrade, and only a holder that is alone keeps
/// its lease.
fn is_allowed(step: Step, model: &Model) -> bool {
    let demand = |name: Name| model.run.demands[usize::from(name)];
    match step {
        Step::Downgrade(name) => demand(name) == Demand::WRITER,
        Step::Keep(name) => {
            let holder = model.server.holder(name);
            let holds = holder.map_or(demand(name), |holder| holder.demand);
            demand(name).is_mutex() || holds == Demand::WRITER
        }
        _ => true,
    }
}

/// What the two do not agree on; nothing if the run took too long.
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
            "step {at} of {steps:?}: {:?}, the model: {:?}",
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
    channel.subscribe(CHANNEL).expect("subscribed");
    let mut connection = server.client();
    let mut number = 0;
    let cases = match std::env::var("PROPTEST_CASES") {
        Ok(cases) => cases.parse().expect("a number"),
        Err(_) => CASES,
    };
    // Steps are found again by their seed; a file of them would need a place in the repository.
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
            "{} steps never took less than {MAX_RUN_TIME:?}",
            run.steps.len()
        );
    });
    outcome.unwrap_or_else(|error| panic!("{error}"));
    assert!(number >= cases);
}
