//! A model of the locks that live in one Redis and of those who wait for them, searched
//! exhaustively; and the same steps through the model and through the scripts.
//!
//! There is one model for mutexes, readers and writers, and permits: a mutex is a semaphore of one
//! permit. `mutexes.rs` and `shared.rs` say what is searched.
//!
//! # What is modelled
//!
//! * The scripts of `src/lua` that let in, renew, pass on and let go, case by case, in `calls.rs`:
//!   holders with the end of their lease and what they weigh, the queue by arrival, the fencing
//!   counter. `differential/` ties these functions to the scripts: random steps through both.
//! * The clients in `client.rs`: one acquisition each, from the first try (or the heartbeat that
//!   goes before it) through grants, renewals, keeping and a downgrade to the release, or to
//!   giving up, also with a grant on its way: what was granted to one who has left is passed on.
//! * Time, in ticks. Leases end on the server and by the holder's own count, waiters die, the queue
//!   expires.
//! * A *wild* network, for safety: requests and messages arrive at any time, in any order (so over
//!   any number of connections), or never; answers are lost; requests run twice; a client sends the
//!   next request before the last one has run. No client ever has to act: one that was killed or
//!   stopped at any moment, with all that it had sent still under way, is one that takes no more
//!   steps for a while or for ever.
//! * A *timely* network, for the time that mutexes may take: requests run within a delay and in
//!   order, and clients that run send their heartbeats and release what they hold. Grants are told
//!   at once, or else at any time and perhaps never. Clients crash and stop (`SIGSTOP`) at any
//!   moment, and go on.
//! * Progress on a wild network: from every state that can be reached, what is owed
//!   (heartbeats, requests that run, releases, the ends of leases) leads to one where all are
//!   through and nothing is left. All messages may be lost, and clients crash.
//! * Others that hold a mutex at the start, and that delete its key at any moment. A lease whose
//!   key they deleted is not counted as held.
//!
//! # What is not modelled
//!
//! * Clock rates: all clocks run alike, so the margin of P3 is zero.
//! * Blocks of fencing numbers, the hand-over within a process that uses them, and the hints: pushes of
//!   client tracking, and grants of zero length.
//! * Order among those who do not wait in the queue: a try may take a mutex that expired or was
//!   deleted before those who wait for it. (A release never leaves it free for that.)
//! * More that are dead or over than one call takes out, memory that runs out, a server that
//!   restarts. `force_release` and `hold_at_least` are tied to the scripts, but not searched.
//! * A second acquisition of the same process: it has a new value, so it is a client of its own.
//!
//! # Bounds
//!
//! Time has no bound: ages are counted only up to where they make no difference, and of fencing
//! numbers only the order, so the states are finite. How many requests and messages are under way
//! at once is bounded, and so is the number of mishaps (`Setup::failures`).
//! `REDLEASE_MODEL_DEPTH=n` adds n mishaps to every check, and from 1 on room for two requests of
//! each of three mutexes' clients; the default is 0.

mod calls;
mod client;
mod differential;
mod fault;
mod mutexes;
mod normalise;
mod promises;
mod server;
mod setup;
mod shared;
mod steps;
mod world;

use std::time::Instant;

use stateright::{Checker, Model};

use crate::progress;
use setup::Setup;
use steps::Step;
use world::World;

fn depth() -> u8 {
    match std::env::var("REDLEASE_MODEL_DEPTH") {
        Ok(depth) => depth
            .parse()
            .expect("REDLEASE_MODEL_DEPTH is a small number"),
        Err(_) => 0,
    }
}

/// Searches all states, and asserts every property in them.
fn check(setup: Setup) {
    let start = Instant::now();
    let setup = Setup {
        failures: setup.failures + depth(),
        ..setup
    };
    let checker = setup.checker().spawn_bfs().join();
    println!(
        "{} states in {:?}",
        checker.unique_state_count(),
        start.elapsed()
    );
    checker.assert_properties();
}

/// Searches until each of these properties is found broken.
fn assert_finds_violations(setup: Setup, broken: &[&'static str]) {
    let until = stateright::HasDiscoveries::AllOf(broken.iter().copied().collect());
    let checker = setup.checker().finish_when(until).spawn_bfs().join();
    for name in broken {
        let path = checker.discovery(name);
        let path = path.unwrap_or_else(|| panic!("{:?} is not found: {name}", setup.fault));
        println!("{name}: broken by {:?}", path.into_actions());
    }
}

/// A state of a quiet network from which no steps that are owed lead to where all are through and
/// nothing is left, though every message be lost.
fn stuck(setup: Setup) -> Option<World> {
    let setup = Setup {
        requests: 1,
        failures: depth(),
        crashes: 1,
        ..setup
    };
    let is_guaranteed = |world: &World, step: &Step| step.is_guaranteed(world);
    progress::stuck(&setup, is_guaranteed, World::is_over)
}

/// Tests that the fault breaks these promises.
macro_rules! fault_tests {
    ($($name:ident: $fault:ident in $setup:expr, $broken:expr;)+) => {$(
        #[test]
        fn $name() {
            assert_finds_violations(Setup { fault: Fault::$fault, ..$setup }, &$broken);
        }
    )+};
}
use fault_tests;
