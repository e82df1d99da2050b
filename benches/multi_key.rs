//! Measures how locks on several keys behave under contention: `cargo bench --bench multi_key`.
//!
//! The loads run in simulated time on an in-memory store, so the figures do not depend on the machine or
//! the build profile. A round trip takes no time. To run only some loads, add `-- TEXT` with a part of
//! their names.

use std::collections::BTreeSet;
use std::env;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use parking_lot::Mutex;
use redlease::{Error, InMemory, LockGuard, Locker};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

const LOCKERS: usize = 3;
const SEEDS: u64 = 3;
/// A load that never ends runs for at least this long, and until it has measured [`MIN_CALLS`].
const MIN_TIME: Duration = Duration::from_secs(60);
const MIN_CALLS: usize = 300;
const NO_LIMIT: Duration = Duration::MAX;

/// Starts the tasks of a load.
type Load = fn(&mut Simulation);

const LOADS: [(&str, Load); 13] = [
    (
        "3 tasks on 3 of 200 keys for 30 ms, beside 20 that also want one hot key for 150 ms",
        |simulation| {
            simulation.measured(3, 30, |rng| choose(rng, 3, 200));
            simulation.rivals(20, 150, |rng| {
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
        |simulation| simulation.busy_keys(&[(1, 300); 8], NO_LIMIT),
    ),
    ("2 such keys, for 1 s", |simulation| {
        simulation.busy_keys(&[(1, 1000); 2], NO_LIMIT);
    }),
    ("2 such keys, for 1 s, with 2 workers each", |simulation| {
        simulation.busy_keys(&[(2, 1000); 2], NO_LIMIT);
    }),
    (
        "2 such keys, for 100 ms and 5 s, with a limit of 10 s",
        |simulation| simulation.busy_keys(&[(1, 100), (1, 5000)], Duration::from_secs(10)),
    ),
    (
        "2 such keys, for 100 ms and 5 s, with that limit and 2 workers on the first",
        |simulation| simulation.busy_keys(&[(2, 100), (1, 5000)], Duration::from_secs(10)),
    ),
    (
        "20 tasks on the same 2 keys for 20 ms, the second of which a worker locks for 100 ms",
        |simulation| {
            simulation.measured(20, 20, |_| (0..2).collect());
            simulation.rivals(1, 100, |_| [1].into());
        },
    ),
    (
        "10 jobs a second on 2 keys for 30 ms, with a limit of 12 s, and a stall of 10 s on the second",
        |simulation| simulation.stall(1),
    ),
    ("that stall, with 30 lockers", |simulation| {
        simulation.lockers = 30;
        simulation.stall(1);
    }),
    ("that stall, with 5 different first keys", |simulation| {
        simulation.stall(5);
    }),
    (
        "a call for a free key, behind 5 that also want a key that is stuck for 40 s",
        Simulation::burst,
    ),
];

fn main() {
    let filter = env::args().skip(1).find(|it| !it.starts_with('-'));
    println!(
        "In parentheses: the same load with mutexes that are taken in sorted order and kept.\n"
    );
    println!("| load | locks a second | failed calls | median wait | p90 | p99 |");
    println!("|---|--:|--:|--:|--:|--:|");
    for (name, load) in LOADS {
        if filter.as_ref().is_some_and(|text| !name.contains(text)) {
            continue;
        }
        let [all, sorted] = [Method::All, Method::SortedMutexes].map(|it| figures(load, it));
        print!("| {name} |");
        for (all, sorted) in all.iter().zip(sorted) {
            print!(" {all} ({sorted}) |");
        }
        println!();
    }
}

/// Runs a load with each seed, and returns the cells of its row. The waits include the calls that failed.
fn figures(load: Load, method: Method) -> [String; 5] {
    let (mut calls, mut time) = (Vec::new(), Duration::ZERO);
    for seed in 0..SEEDS {
        time += run(load, method, seed, &mut calls);
    }
    calls.sort_by_key(|call| call.wait);
    let failed = calls.iter().filter(|call| call.has_failed).count();
    let rate = (calls.len() - failed) as f64 / time.as_secs_f64();
    let percentile = |percent: usize| format!("{:?}", calls[calls.len() * percent / 100].wait);
    [
        format!("{rate:.2}"),
        format!("{failed} of {}", calls.len()),
        percentile(50),
        percentile(90),
        percentile(99),
    ]
}

/// Adds the measured calls to `calls`, and returns the simulated time that has passed.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn run(load: Load, method: Method, seed: u64, calls: &mut Vec<Call>) -> Duration {
    let mut simulation = Simulation {
        store: InMemory::new(),
        method,
        lockers: LOCKERS,
        clients: Vec::new(),
        rng: Rng::with_seed(seed),
        tasks: JoinSet::new(),
        calls: Arc::default(),
    };
    load(&mut simulation);
    let began = Instant::now();
    while !simulation.tasks.is_empty()
        && (began.elapsed() < MIN_TIME || simulation.calls.lock().len() < MIN_CALLS)
    {
        sleep(Duration::from_secs(1)).await;
        while let Some(ended) = simulation.tasks.try_join_next() {
            ended.expect("no task should panic");
        }
    }
    calls.append(&mut simulation.calls.lock());
    began.elapsed()
}

type Keys = BTreeSet<usize>;

struct Call {
    wait: Duration,
    has_failed: bool,
}

struct Simulation {
    store: InMemory,
    method: Method,
    /// The number of lockers that the tasks are spread over.
    lockers: usize,
    clients: Vec<Client>,
    rng: Rng,
    tasks: JoinSet<()>,
    /// The calls that were measured.
    calls: Arc<Mutex<Vec<Call>>>,
}

impl Simulation {
    /// Starts tasks that lock `keys` in a loop, and measures their calls.
    fn measured(&mut self, tasks: usize, hold_millis: u64, keys: fn(&mut Rng) -> Keys) {
        for _ in 0..tasks {
            let (client, mut rng) = self.next_task();
            let calls = Arc::clone(&self.calls);
            self.tasks.spawn(async move {
                loop {
                    let call = client.hold(keys(&mut rng), hold_millis, NO_LIMIT).await;
                    calls.lock().push(call);
                }
            });
        }
    }

    /// Starts tasks whose calls are not measured.
    fn rivals(&mut self, tasks: usize, hold_millis: u64, keys: fn(&mut Rng) -> Keys) {
        for _ in 0..tasks {
            let (client, mut rng) = self.next_task();
            self.tasks.spawn(async move {
                sleep(Duration::from_millis(rng.u64(..hold_millis))).await;
                loop {
                    client.hold(keys(&mut rng), hold_millis, NO_LIMIT).await;
                }
            });
        }
    }

    /// Starts workers for each key, and one task that wants all of them. `keys` has the number of each key's
    /// workers and their hold in milliseconds. That task pauses between its calls, and the workers vary their
    /// holds, or they would all be in step after the first call.
    fn busy_keys(&mut self, keys: &[(usize, u64)], limit: Duration) {
        let mut longest_hold = 0;
        for (key, &(workers, hold_millis)) in keys.iter().enumerate() {
            longest_hold = longest_hold.max(hold_millis);
            for _ in 0..workers {
                let (client, mut rng) = self.next_task();
                self.tasks.spawn(async move {
                    loop {
                        let millis = rng.u64(hold_millis * 3 / 4..=hold_millis * 5 / 4);
                        client.hold([key].into(), millis, NO_LIMIT).await;
                    }
                });
            }
        }
        let (client, mut rng) = self.next_task();
        let (calls, count) = (Arc::clone(&self.calls), keys.len());
        self.tasks.spawn(async move {
            loop {
                sleep(Duration::from_millis(rng.u64(..4 * longest_hold))).await;
                let call = client.hold((0..count).collect(), 10, limit).await;
                calls.lock().push(call);
            }
        });
    }

    /// Starts 220 jobs that each want one of `first_keys` keys and a last key, which is taken for the first
    /// 10 s, as after a crash.
    fn stall(&mut self, first_keys: usize) {
        self.block_key(first_keys, 10_000);
        for job in 0..220 {
            let start = 100 * job + self.rng.u64(1..100);
            let keys = [self.rng.usize(..first_keys), first_keys].into();
            self.measured_call(start, keys, 30, Duration::from_secs(12));
        }
    }

    /// Starts five calls for a free key and a stuck one, and then measures a call for only the free key.
    fn burst(&mut self) {
        self.block_key(1, 40_000);
        for call in 1..=5 {
            let (client, _) = self.next_task();
            self.tasks.spawn(async move {
                sleep(Duration::from_millis(5 * call)).await;
                client.hold([0, 1].into(), 1, NO_LIMIT).await;
            });
        }
        self.measured_call(30, [0].into(), 1, NO_LIMIT);
    }

    fn measured_call(&mut self, start_millis: u64, keys: Keys, hold_millis: u64, limit: Duration) {
        let ((client, _), calls) = (self.next_task(), Arc::clone(&self.calls));
        self.tasks.spawn(async move {
            sleep(Duration::from_millis(start_millis)).await;
            let call = client.hold(keys, hold_millis, limit).await;
            calls.lock().push(call);
        });
    }

    /// Holds a key once, in a process that does nothing else.
    fn block_key(&mut self, key: usize, hold_millis: u64) {
        let client = Client::new(&self.store, self.method);
        self.tasks.spawn(async move {
            client.hold([key].into(), hold_millis, NO_LIMIT).await;
        });
    }

    /// Spreads the tasks evenly over the lockers.
    fn next_task(&mut self) -> (Client, Rng) {
        let new_client = || Client::new(&self.store, self.method);
        self.clients.resize_with(self.lockers, new_client);
        let client = &self.clients[self.tasks.len() % self.lockers];
        (client.clone(), self.rng.fork())
    }
}

/// Chooses `count` different keys out of `total`.
fn choose(rng: &mut Rng, count: usize, total: usize) -> Keys {
    rng.choose_multiple(0..total, count).into_iter().collect()
}

/// How a task locks several keys.
#[derive(Clone, Copy)]
enum Method {
    All,
    /// Locks a mutex for each key in sorted order, and keeps it while waiting for the next.
    SortedMutexes,
}

#[derive(Clone)]
struct Client {
    locker: Locker,
    method: Method,
}

impl Client {
    fn new(store: &InMemory, method: Method) -> Self {
        let locker = store.locker();
        Self { locker, method }
    }

    /// Holds the keys for a while, unless acquiring them takes longer than `limit`.
    async fn hold(&self, keys: Keys, millis: u64, limit: Duration) -> Call {
        let began = Instant::now();
        let acquired = timeout(limit, self.acquire(keys)).await;
        let call = Call {
            wait: began.elapsed(),
            has_failed: acquired.is_err(),
        };
        if let Ok(guards) = acquired {
            sleep(Duration::from_millis(millis)).await;
            for guard in guards.expect("acquiring should succeed") {
                guard.unlock().await.expect("unlocking should succeed");
            }
        }
        call
    }

    async fn acquire(&self, keys: Keys) -> Result<Vec<LockGuard>, Error> {
        let names = keys.iter().map(|key| format!("item:{key:03}"));
        match self.method {
            Method::All => Ok(vec![self.locker.all(names).lock().await?]),
            Method::SortedMutexes => {
                let mut guards = Vec::new();
                for name in names {
                    // Like `all`, this never hands a key to a local waiter ahead of other processes.
                    let mutex = self.locker.mutex(name).handover_for(Duration::ZERO);
                    guards.push(mutex.lock().await?);
                }
                Ok(guards)
            }
        }
    }
}
