//! An exhaustively checked model of the locks on one Redis and their waiters, with differential
//! tests that run the same steps through the model and the scripts.
//!
//! One model covers mutexes, read-write locks and semaphores, treating a mutex as a semaphore with
//! one permit. `mutexes.rs` and `shared.rs` define the configurations that are checked.
//!
//! # What is modelled
//!
//! * The scripts in `src/lua` that grant, renew, pass on and release a lock, case by case, in
//!   `calls.rs`. This covers the holders with their expiry times and weights, the queue in arrival
//!   order, and the fencing counter. `differential/` keeps these functions in sync with the scripts
//!   by running random steps through both.
//! * The clients, in `client.rs`. Each performs one acquisition, from the first attempt (or the
//!   heartbeat that precedes it) through grants, renewals, keeping and a downgrade to the release.
//!   A client may also give up, even while a grant is in flight, in which case the grant is passed
//!   on. Its successor may then remove it from the queue, and join ahead of the first waiter.
//! * Time, in ticks. Leases expire both on the server and by the holder's own clock, waiters die,
//!   and the queue expires.
//! * An *unreliable* network, for safety. Requests and messages arrive at any time, in any order
//!   (and therefore over any number of connections), or never. Replies are lost, requests run
//!   twice, and a client may send a request before its previous one has run. No client is ever
//!   required to act. A client that is killed or paused at any point, with all its requests still
//!   in flight, is simply one that takes no steps for a while, or forever.
//! * A *timely* network, for the time bounds of mutexes. Requests run in order and within a bounded
//!   delay, and running clients send their heartbeats and release what they hold. Grant messages
//!   either arrive immediately, or at any time and possibly never. Clients can crash, pause
//!   (`SIGSTOP`) and resume at any point.
//! * Progress on an unreliable network. From every reachable state, the guaranteed steps
//!   (heartbeats, running requests, releases and lease expiry) lead to a state in which every
//!   client has finished and nothing is left behind. All messages may be lost, and clients may
//!   crash.
//! * Foreign clients, which may hold a mutex at the start and delete its key at any time. A lease
//!   whose key they deleted does not count as held.
//!
//! # What is not modelled
//!
//! * Clock drift. All clocks run at the same rate, so the margin in P3 is zero.
//! * Blocks of fencing tokens, the handover within a process that uses them, and hints (client
//!   tracking pushes and zero-length grants).
//! * Ordering for callers that do not wait in the queue. An attempt may take a mutex that expired
//!   or was deleted ahead of its waiters. (A release never leaves the mutex free for that to
//!   happen.)
//! * Which calls inherit a place, and how large their head start is (K13).
//! * More dead waiters or expired holders than one call removes, running out of memory, and server
//!   restarts. `force_release` and `hold_at_least` are compared with the scripts, but are not part
//!   of the search.
//! * That a process ignores a grant for a former holder until its release has a reply. The effect
//!   is the same as that of a lost message, which is modelled.
//! * A second acquisition by the same process. It has a new value, so it counts as a separate
//!   client.
//!
//! # Bounds
//!
//! Time is unbounded. The state space is still finite, because ages are capped where they stop
//! making a difference, and only the order of fencing tokens is kept. The number of requests and
//! messages in flight is bounded, as is the number of failures (`Setup::failures`).
//! `REDLEASE_MODEL_DEPTH=n` adds n failures to every check. The default is 0. From 1 upwards, it
//! also allows two requests in flight per client in the check with three mutex clients.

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
            .expect("REDLEASE_MODEL_DEPTH should be a number from 0 to 255"),
        Err(_) => 0,
    }
}

/// Explores all states and asserts every property.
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

/// Searches until it has found a violation of each property in `broken`.
fn assert_finds_violations(setup: Setup, broken: &[&'static str]) {
    let until = stateright::HasDiscoveries::AllOf(broken.iter().copied().collect());
    let checker = setup.checker().finish_when(until).spawn_bfs().join();
    for name in broken {
        let path = checker.discovery(name);
        let path = path.unwrap_or_else(|| {
            panic!(
                "with the fault {:?}, the checker should find a violation of: {name}",
                setup.fault
            )
        });
        println!("{name}: broken by {:?}", path.into_actions());
    }
}

/// Returns a state from which the guaranteed steps cannot finish every client and leave nothing
/// behind, assuming that every message is lost. Uses a network with little traffic in flight.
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

/// Defines tests that check that a fault violates the given properties.
macro_rules! fault_tests {
    ($($name:ident: $fault:ident in $setup:expr, $broken:expr;)+) => {$(
        #[test]
        fn $name() {
            assert_finds_violations(Setup { fault: Fault::$fault, ..$setup }, &$broken);
        }
    )+};
}
use fault_tests;
