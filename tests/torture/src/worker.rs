//! A worker process. Its tasks contend for the locks, while a separate thread continuously checks
//! whether each guard is lost, regardless of what the tasks' runtime is doing.

use std::collections::HashMap;
use std::error::Error;
use std::io::Write as _;
use std::os::unix::process::parent_id;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clap::Args;
use redlease::{Builder, CancellationToken, LockGuard, Locker, LostReason};
use testkit::{MASTER, Network};
use tokio::runtime::{self, Handle};

use crate::engine::Engine;
use crate::history::{MS, now};
use crate::primitive::{self, Primitive};
use crate::protection::Protection;
use crate::{crowd, pause_monitor, slow_replies, task};

const SAMPLE_EVERY: Duration = Duration::from_millis(2);
/// How often to report that `is_lost` returned `false`. The last such result before a change is
/// always reported.
const NOTE_EVERY: u64 = 8 * MS;
const THREADS: usize = 2;
/// The number of ordinary tasks. Any further tasks belong to the crowd.
pub const TASKS: usize = 4;

#[derive(Args, Debug)]
pub struct Arguments {
    #[arg(long)]
    pub engine: Engine,
    #[arg(long, value_enum, value_delimiter = ',')]
    pub primitives: Vec<Primitive>,
    #[command(flatten)]
    pub protection: Protection,
    /// Use the short `command_timeout` of runs with slow replies
    #[arg(long)]
    pub short_timeout: bool,
    /// Take part in a run with a crowd
    #[arg(long)]
    pub crowd: bool,
    /// The locker's `handover_for`, in milliseconds
    #[arg(long)]
    pub handover_for: u64,
    /// Ports of the proxies in front of the servers, of the sentinels, or of the cluster nodes
    #[arg(long, value_delimiter = ',')]
    pub ports: Vec<u16>,
    /// Unix socket of the data store that the locks protect
    #[arg(long)]
    pub resource: PathBuf,
    /// Number of this worker, which stays the same when its process is restarted
    #[arg(long)]
    pub lane: usize,
    /// Number of times that this worker has been restarted
    #[arg(long)]
    pub life: usize,
    #[arg(long)]
    pub seed: u64,
}

impl Arguments {
    pub fn to_args(&self) -> Vec<String> {
        let ports: Vec<_> = self.ports.iter().map(u16::to_string).collect();
        let primitives: Vec<_> = self.primitives.iter().map(|one| one.name()).collect();
        let mut words = vec![
            format!("--engine={}", self.engine.name()),
            format!("--primitives={}", primitives.join(",")),
            format!("--handover-for={}", self.handover_for),
            format!("--ports={}", ports.join(",")),
            format!("--resource={}", self.resource.display()),
            format!("--lane={}", self.lane),
            format!("--life={}", self.life),
            format!("--seed={}", self.seed),
        ];
        words.extend(self.protection.to_args());
        words.extend(self.short_timeout.then(|| "--short-timeout".to_owned()));
        words.extend(self.crowd.then(|| "--crowd".to_owned()));
        words
    }

    fn builder(&self) -> Builder {
        let mut builder = Locker::builder()
            .owner(owner_label(self.lane, self.life))
            .handover_for(Duration::from_millis(self.handover_for));
        if self.short_timeout {
            builder = builder.command_timeout(slow_replies::COMMAND_TIMEOUT);
        }
        self.protection.apply(builder)
    }
}

/// The entry point of a worker process. Connects and starts the tasks.
pub fn run(arguments: Arguments) -> Result<(), Box<dyn Error>> {
    let mut task_count = TASKS;
    if arguments.crowd {
        primitive::enlarge_semaphores();
        if arguments.lane < crowd::WORKERS {
            task_count += crowd::TASKS;
        }
    }
    let runtime = runtime::Builder::new_multi_thread()
        .worker_threads(THREADS)
        .enable_all()
        .build()?;
    let witness = runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let stop = CancellationToken::new();
    let client = client_name(arguments.lane);
    let builder = || arguments.builder();
    let locker = runtime.block_on(connect(
        arguments.engine,
        &arguments.ports,
        &client,
        arguments.protection.query(),
        builder,
    ));
    let worker = Arc::new(Worker {
        arguments,
        locker,
        stop,
        slots: Mutex::default(),
        numbers: AtomicU64::new(0),
        linger_until: AtomicU64::new(0),
        witness: witness.handle().clone(),
    });
    let listening = Arc::clone(&worker);
    let blocked = runtime.handle().clone();
    std::thread::spawn(move || listening.listen(&blocked));
    let sampling = Arc::clone(&worker);
    std::thread::spawn(move || sampling.sample());
    let witnessing = worker.witness.clone();
    std::thread::spawn(move || pause_monitor::monitor_worker(&witnessing));
    crate::election::begin(Arc::clone(&worker))?;
    runtime.block_on(async {
        let tasks: Vec<_> = (0..task_count)
            .map(|index| tokio::spawn(task::run(Arc::clone(&worker), index)))
            .collect();
        for task in tasks {
            task.await?;
        }
        let _ = worker.locker.close(Duration::from_secs(2)).await;
        Ok::<_, tokio::task::JoinError>(())
    })?;
    // Exiting disposes of any forgotten guards and the sampling threads.
    std::process::exit(0)
}

/// Holds a guard that is being observed. The task takes the guard out to release it.
pub struct Slot {
    pub number: u64,
    pub token: u64,
    guard: Mutex<Option<Arc<LockGuard>>>,
}

impl Slot {
    pub fn take(&self) -> Option<LockGuard> {
        let guard = self.guard.lock().ok()?.take()?;
        Arc::into_inner(guard)
    }

    /// Returns a shared reference to the guard, which must be dropped before the guard is taken
    /// out.
    pub fn share(&self) -> Option<Arc<LockGuard>> {
        self.guard.lock().ok()?.clone()
    }

    /// Returns `true` if the slot still has its guard and the lease is not lost.
    pub fn is_held(&self) -> bool {
        let guard = self.guard.lock();
        guard.is_ok_and(|guard| guard.as_ref().is_some_and(|guard| !guard.is_lost()))
    }
}

/// State shared by a worker's tasks.
pub struct Worker {
    pub arguments: Arguments,
    pub locker: Locker,
    pub stop: CancellationToken,
    pub slots: Mutex<HashMap<u64, Arc<Slot>>>,
    pub numbers: AtomicU64,
    /// Holders stay in their critical sections until this time, unless they lose their locks.
    pub linger_until: AtomicU64,
    /// The runtime that observes the cancellation tokens. The worker's tasks cannot block it.
    pub witness: Handle,
}

/// Returns the name that identifies a lane's processes to the network.
pub fn client_name(lane: usize) -> String {
    format!("worker-{lane}")
}

/// The owner label of a process.
pub fn owner_label(lane: usize, life: usize) -> String {
    format!("{}.{life}", client_name(lane))
}

/// Connects to the given ports as `client`, retrying until it succeeds.
pub async fn connect(
    engine: Engine,
    ports: &[u16],
    client: &str,
    query: &str,
    builder: impl Fn() -> Builder,
) -> Locker {
    let login = Network::login(client);
    let urls: Vec<_> = ports
        .iter()
        .map(|port| format!("redis://{login}@127.0.0.1:{port}/{query}"))
        .collect();
    let master = format!("redis://{login}@{MASTER}/{query}");
    let driver = parent_id();
    // A worker may be started in the middle of a fault.
    loop {
        assert_eq!(
            parent_id(),
            driver,
            "the process that started this worker has exited"
        );
        let builder = builder();
        let locker = match engine {
            Engine::Server => builder.connect(&urls[0]).await,
            Engine::Quorum => builder.quorum(&urls).await,
            Engine::Sentinel => builder.sentinel(&urls, &master).await,
            Engine::Cluster => builder.cluster(&urls).await,
        };
        match locker {
            Ok(locker) => return locker,
            Err(error @ redlease::Error::Invalid { .. }) => panic!("{error}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

/// Writes a line of history immediately, so that it is not lost if the process is killed.
pub fn emit(line: &str) {
    let mut output = std::io::stdout().lock();
    if output.write_all(format!("{line}\n").as_bytes()).is_err() {
        // The driver has exited.
        std::process::exit(3);
    }
}

impl Worker {
    pub fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    /// Starts observing a guard.
    pub fn observe(self: &Arc<Self>, number: u64, guard: LockGuard) -> Arc<Slot> {
        let got = now();
        emit(&format!(
            "got {number} {got} {} {}",
            guard.fencing_token(),
            guard.value()
        ));
        let lost = guard.lost();
        let slot = Arc::new(Slot {
            number,
            token: guard.fencing_token(),
            guard: Mutex::new(Some(Arc::new(guard))),
        });
        if let Ok(mut slots) = self.slots.lock() {
            slots.insert(number, Arc::clone(&slot));
        }
        let witnessed = Arc::downgrade(&slot);
        self.witness.spawn(async move {
            let given_up = async {
                while witnessed.upgrade().is_some() {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            };
            tokio::select! {
                () = lost.cancelled() => emit(&format!("fired {number} {}", now())),
                () = given_up => {}
            }
        });
        slot
    }

    /// Stops observing a guard and returns it.
    pub fn take(&self, slot: &Slot, how: &str) -> Option<LockGuard> {
        let guard = slot.take();
        emit(&format!("end {} {} {how}", slot.number, now()));
        guard
    }

    /// Polls every guard in a loop.
    pub fn sample(&self) {
        // For each guard: when it was last seen held, its deadline then, and when that was last
        // reported.
        let mut last: HashMap<u64, Sample> = HashMap::new();
        loop {
            std::thread::sleep(SAMPLE_EVERY);
            let slots: Vec<Arc<Slot>> = match self.slots.lock() {
                Ok(slots) => slots.values().cloned().collect(),
                Err(_) => return,
            };
            for slot in slots {
                let sample = last.entry(slot.number).or_default();
                if sample.poll(&slot) {
                    if let Ok(mut slots) = self.slots.lock() {
                        slots.remove(&slot.number);
                    }
                    last.remove(&slot.number);
                }
            }
        }
    }

    /// Reads commands from the driver, and exits if the driver does.
    pub fn listen(&self, tasks: &Handle) {
        for line in std::io::stdin().lines() {
            let Ok(line) = line else { break };
            if line == "stop" {
                self.stop.cancel();
            } else if let Some(millis) = line.strip_prefix("linger ") {
                let until = now() + millis.parse().unwrap_or(0) * MS;
                self.linger_until.store(until, Ordering::Relaxed);
            } else if let Some(millis) = line.strip_prefix("block ") {
                let block = Duration::from_millis(millis.parse().unwrap_or(0));
                for _ in 0..THREADS {
                    tasks.spawn(async move { std::thread::sleep(block) });
                }
            }
        }
        if !self.stop.is_cancelled() {
            std::process::exit(3);
        }
    }
}

#[derive(Default)]
struct Sample {
    held: u64,
    deadline: u64,
    noted: u64,
    is_lost: bool,
}

impl Sample {
    /// Samples the guard once. Returns `true` if the guard is gone.
    fn poll(&mut self, slot: &Slot) -> bool {
        let Ok(guard) = slot.guard.lock() else {
            return true;
        };
        let Some(guard) = guard.as_ref() else {
            self.note(slot.number);
            return true;
        };
        if self.is_lost {
            return false;
        }
        let before = now();
        let is_lost = guard.is_lost();
        let after = now();
        if is_lost {
            self.note(slot.number);
            self.is_lost = true;
            let reason = match guard.lost_reason() {
                Some(LostReason::Expired) => "expired",
                Some(LostReason::Removed) => "removed",
                Some(LostReason::Stolen) => "stolen",
                Some(LostReason::MaxHold) => "max-hold",
                _ => "closed",
            };
            emit(&format!("lost {} {before} {after} {reason}", slot.number));
            return false;
        }
        // `is_lost` may have read the clock as early as `before`, so no later time is certain. The
        // deadline only increases while the lease is held, and `remaining` is read after `before`.
        let remaining = guard.remaining().as_nanos() as u64;
        self.held = before;
        if remaining > 0 {
            self.deadline = after + remaining;
        }
        if before - self.noted > NOTE_EVERY {
            self.note(slot.number);
        }
        false
    }

    fn note(&mut self, number: u64) {
        if self.held > self.noted {
            self.noted = self.held;
            emit(&format!("held {number} {} {}", self.held, self.deadline));
        }
    }
}
