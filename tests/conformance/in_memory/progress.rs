//! Every process gets its turns on a busy lock, although requests keep arriving and time out. These
//! tests use a paused clock. `waiting/busy_service.rs` runs the main cases on real servers.

use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};
use redlease::{InMemory, Lock};
use tokio::time::sleep;

use super::KEY;
use crate::common::load::{Behaviour, Calls, Counts, Limit, Load};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
/// Well above a round, in which up to four processes each hold the lock for up to 150 ms.
const LIMIT: Duration = Duration::from_millis(1500);

#[derive(Clone, Copy, Debug)]
enum Kind {
    Mutex,
    /// A mutex without automatic renewal, which is never handed over.
    FixedTtl,
    Writer,
    /// One permit out of this many.
    Permit(u32),
    /// Several keys, of which the first is contended.
    All,
}

impl Kind {
    fn lock_in_new_process(self, store: &InMemory) -> Lock {
        let locker = store.locker();
        match self {
            Self::Mutex => locker.mutex(KEY),
            Self::FixedTtl => locker.mutex(KEY).auto_renew(false),
            Self::Writer => locker.writer(KEY),
            Self::Permit(limit) => locker.permit(KEY, limit.into()),
            Self::All => locker.all([KEY.to_owned(), format!("{KEY}:details")]),
        }
    }

    /// Returns how many contenders a process can have in the queue. A process whose calls time out
    /// only keeps one place, so it is compared with one of its rival's contenders.
    fn contenders(self, process: Behaviour) -> u32 {
        match (self, process.calls) {
            (Self::Permit(limit), Calls::Loops(tasks)) => limit.min(tasks),
            (Self::Permit(limit), Calls::PerSecond(_)) => limit,
            _ => 1,
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Disturbance {
    LongHold,
    Burst,
    Outage,
}

fn service() -> impl Strategy<Value = Behaviour> {
    let calls = prop_oneof![
        3 => (5..50_u32).prop_map(Calls::PerSecond),
        1 => (2..40_u32).prop_map(Calls::Loops),
    ];
    let limits = [Limit::Wait, Limit::TryLockFor, Limit::Timeout].map(|limit| limit(LIMIT));
    (calls, select(limits.to_vec()), 1..60_u32).prop_map(|(calls, limit, millis)| Behaviour {
        calls,
        limit,
        work: millis * MILLISECOND,
    })
}

fn rival() -> impl Strategy<Value = Behaviour> {
    let workers = (1..8_u32, 20..150_u32).prop_map(|(tasks, millis)| Behaviour {
        calls: Calls::Loops(tasks),
        ..Behaviour::worker(millis * MILLISECOND)
    });
    prop_oneof![3 => workers, 1 => service()]
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn measure_after(
    disturbance: Disturbance,
    kind: Kind,
    processes: &[Behaviour],
) -> Vec<Counts> {
    let store = InMemory::new();
    let mut load = Load::default();
    for &process in processes {
        load.start(kind.lock_in_new_process(&store), process);
    }
    sleep(SECOND / 2).await;
    match disturbance {
        Disturbance::LongHold => {
            let whole = match kind {
                Kind::Permit(limit) => store.locker().permits(KEY, limit.into(), limit.into()),
                _ => kind.lock_in_new_process(&store),
            };
            let _guard = whole.lock().await.unwrap();
            sleep(2 * LIMIT).await;
        }
        Disturbance::Burst => load.burst(0, 100),
        Disturbance::Outage => {
            store.set_available(false);
            sleep(2 * LIMIT).await;
            store.set_available(true);
        }
    }
    // After an outage, the processes return at different times.
    sleep(LIMIT).await;
    load.measure(16).await
}

#[test]
fn p11_no_waiting_process_gets_less_than_half_of_a_rivals_turns() {
    let kinds = prop_oneof![
        2 => select(vec![Kind::Mutex, Kind::FixedTtl, Kind::Writer, Kind::All]),
        1 => (1..5_u32).prop_map(Kind::Permit),
    ];
    let disturbances = select(vec![
        Disturbance::LongHold,
        Disturbance::Burst,
        Disturbance::Outage,
    ]);
    let config = ProptestConfig {
        cases: 32,
        max_shrink_iters: 50,
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    let mut runner =
        TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let cases = (kinds, disturbances, service(), vec(rival(), 1..4));
    let outcome = runner.run(&cases, |(kind, disturbance, service, mut processes)| {
        processes.insert(0, service);
        let all = measure_after(disturbance, kind, &processes);
        for (number, counts) in all.iter().enumerate() {
            for (&rival, turns) in processes.iter().zip(&counts.turns_waited_for) {
                // The measurement can end just before a turn.
                prop_assert!(
                    2 * (counts.turns + 1) >= turns / kind.contenders(rival),
                    "P11: process {number} must get half as many turns as each rival: {all:?}"
                );
            }
        }
        Ok(())
    });
    outcome.unwrap_or_else(|error| panic!("{error}"));
}

/// Runs the example under "Busy locks" in the guide. Returns the service's counts, and a worker's.
async fn guides_example(handover_for: Duration) -> (Counts, Counts) {
    let store = InMemory::new();
    let mut load = Load::default();
    let service = Behaviour {
        calls: Calls::PerSecond(20),
        limit: Limit::Wait(SECOND),
        work: 20 * MILLISECOND,
    };
    load.start(
        store.locker().mutex(KEY).handover_for(handover_for),
        service,
    );
    for _ in 0..3 {
        load.start(
            store.locker().mutex(KEY),
            Behaviour::worker(100 * MILLISECOND),
        );
    }
    let counts = load.measure(60).await;
    (counts[0].clone(), counts[1].clone())
}

#[tokio::test(start_paused = true)]
async fn p11_an_overloaded_service_gets_exactly_one_turn_in_each_round() {
    let (service, worker) = guides_example(10 * MILLISECOND).await;
    assert!(service.gave_up > service.served, "{service:?}");
    assert!(
        service.turns.abs_diff(worker.turns) <= 2,
        "{service:?}, {worker:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn the_handover_window_that_the_guide_recommends_serves_every_request() {
    let (service, _) = guides_example(400 * MILLISECOND).await;
    assert!(service.served > 0 && service.gave_up == 0, "{service:?}");
}
