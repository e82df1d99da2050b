//! Measures how locks on several keys behave under contention: `cargo bench --bench multi_key`.
//!
//! The loads run in simulated time on an in-memory store, so the figures do not depend on the machine or
//! the build profile. A round trip takes no time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use parking_lot::Mutex;
use redlease::{InMemory, Lock, Locker};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const LOCKERS: usize = 3;
const SEEDS: u64 = 3;
/// Each seed runs for at least this long, and until it has measured [`MIN_CALLS`].
const MIN_TIME: Duration = Duration::from_secs(60);
const MIN_CALLS: usize = 300;

/// Starts the tasks of a load.
type Load = fn(&mut Simulation);

const LOADS: [(&str, Load); 6] = [
    (
        "3 tasks on 3 of 200 keys for 30 ms, beside 20 that also want one hot key for 150 ms",
        |simulation| {
            simulation.measured(3, 30, |rng| choose(rng, 3, 200));
            simulation.rivals(20, 150, |rng, _| {
                let mut keys = choose(rng, 2, 200);
                keys.insert(200);
                keys
            });
        },
    ),
    ("40 tasks on 3 of 50 keys for 100 ms", |simulation| {
        simulation.measured(40, 100, |rng| choose(rng, 3, 50));
    }),
    ("60 tasks on 2 of 10 keys for 20 ms", |simulation| {
        simulation.measured(60, 20, |rng| choose(rng, 2, 10));
    }),
    (
        "8 keys, each of which a worker locks in a loop for 300 ms",
        |simulation| simulation.busy_keys(8, 300),
    ),
    ("2 such keys, for 1 s", |simulation| {
        simulation.busy_keys(2, 1000);
    }),
    (
        "20 tasks on the same 2 keys for 20 ms, the second of which a worker locks for 100 ms",
        |simulation| {
            simulation.measured(20, 20, |_| (0..2).collect());
            simulation.rivals(1, 100, |_, _| [1].into());
        },
    ),
];

fn main() {
    println!("| load | locks a second | median wait | p90 | p99 |");
    println!("|---|--:|--:|--:|--:|");
    for (name, load) in LOADS {
        let (mut waits, mut time) = (Vec::new(), Duration::ZERO);
        for seed in 0..SEEDS {
            time += run(load, seed, &mut waits);
        }
        waits.sort();
        let rate = waits.len() as f64 / time.as_secs_f64();
        let [median, p90, p99] = [50, 90, 99].map(|percent| waits[waits.len() * percent / 100]);
        println!("| {name} | {rate:.2} | {median:?} | {p90:?} | {p99:?} |");
    }
}

/// Adds the wait of each measured call to `waits`, and returns the simulated time that has passed.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn run(load: Load, seed: u64, waits: &mut Vec<Duration>) -> Duration {
    let store = InMemory::new();
    let mut simulation = Simulation {
        lockers: std::array::from_fn(|_| store.locker()),
        rng: Rng::with_seed(seed),
        tasks: JoinSet::new(),
        waits: Arc::default(),
    };
    load(&mut simulation);
    let began = Instant::now();
    while began.elapsed() < MIN_TIME || simulation.waits.lock().len() < MIN_CALLS {
        sleep(Duration::from_secs(1)).await;
        let ended = simulation.tasks.try_join_next();
        assert!(ended.is_none(), "a task has failed: {ended:?}");
    }
    waits.append(&mut simulation.waits.lock());
    began.elapsed()
}

type Keys = BTreeSet<usize>;

struct Simulation {
    lockers: [Locker; LOCKERS],
    rng: Rng,
    tasks: JoinSet<()>,
    waits: Arc<Mutex<Vec<Duration>>>,
}

impl Simulation {
    /// Starts tasks that lock `keys` in a loop, and records their waits.
    fn measured(&mut self, tasks: usize, hold_millis: u64, keys: fn(&mut Rng) -> Keys) {
        for _ in 0..tasks {
            let (locker, mut rng) = self.next_task();
            let waits = Arc::clone(&self.waits);
            self.tasks.spawn(async move {
                loop {
                    let wait = hold(lock(&locker, keys(&mut rng)), hold_millis).await;
                    waits.lock().push(wait);
                }
            });
        }
    }

    /// Starts tasks whose waits are not recorded. `keys` is also given the number of the task.
    fn rivals(&mut self, tasks: usize, hold_millis: u64, keys: fn(&mut Rng, usize) -> Keys) {
        for task in 0..tasks {
            let (locker, mut rng) = self.next_task();
            self.tasks.spawn(async move {
                sleep(Duration::from_millis(rng.u64(..hold_millis))).await;
                loop {
                    hold(lock(&locker, keys(&mut rng, task)), hold_millis).await;
                }
            });
        }
    }

    /// Starts a worker for each key, and one task that wants all of them. That task pauses between its
    /// calls, and the workers vary their holds, or they would all be in step after the first call.
    fn busy_keys(&mut self, count: usize, hold_millis: u64) {
        for key in 0..count {
            let (locker, mut rng) = self.next_task();
            self.tasks.spawn(async move {
                loop {
                    let millis = rng.u64(hold_millis * 3 / 4..=hold_millis * 5 / 4);
                    hold(lock(&locker, [key].into()), millis).await;
                }
            });
        }
        let (locker, mut rng) = self.next_task();
        let waits = Arc::clone(&self.waits);
        self.tasks.spawn(async move {
            loop {
                sleep(Duration::from_millis(rng.u64(..4 * hold_millis))).await;
                let wait = hold(lock(&locker, (0..count).collect()), 10).await;
                waits.lock().push(wait);
            }
        });
    }

    /// Spreads the tasks evenly over the lockers.
    fn next_task(&mut self) -> (Locker, Rng) {
        let locker = &self.lockers[self.tasks.len() % LOCKERS];
        (locker.clone(), self.rng.fork())
    }
}

/// Chooses `count` different keys out of `total`.
fn choose(rng: &mut Rng, count: usize, total: usize) -> Keys {
    rng.choose_multiple(0..total, count).into_iter().collect()
}

fn lock(locker: &Locker, keys: Keys) -> Lock {
    locker.all(keys.iter().map(|key| format!("item:{key:03}")))
}

/// Holds the lock for a while, and returns how long it took to acquire.
async fn hold(lock: Lock, millis: u64) -> Duration {
    let began = Instant::now();
    let guard = lock.lock().await.expect("acquiring should succeed");
    let wait = began.elapsed();
    sleep(Duration::from_millis(millis)).await;
    guard.unlock().await.expect("unlocking should succeed");
    wait
}
