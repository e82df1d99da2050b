//! How long a client that polls waits for a lock that processes of ours use all the time.
//!
//! It polls as redis-py, node-redlock and most others do: `SET` with `NX` and `PX`, a rest, and again.

use std::thread;
use std::time::{Duration, Instant};

use redlease::redis::{Connection, cmd};
use redlease::{Error, Lock, LockGuard, Locker};
use testkit::{Server, unique_key};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

const RUN: Duration = Duration::from_secs(30);
const TASKS: usize = 8;
/// How long each holder has the lock.
const SECTION: Duration = Duration::from_millis(5);
/// Between two attempts: redis-py's default, and a tenth of it.
const POLLS: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(10)];

/// Who uses the lock beside the poller.
struct Load {
    what: &'static str,
    /// Each stands for a process: it has its own waiters and its own place in the queue.
    lockers: usize,
    handover_for: Duration,
    /// Of each task, between two holds; on average.
    rest: Duration,
    /// Whether the tasks poll as well, instead of waiting in turn.
    polls: bool,
}

impl Load {
    const fn new(what: &'static str, lockers: usize, handover_ms: u64, rest_ms: u64) -> Self {
        Self {
            what,
            lockers,
            handover_for: Duration::from_millis(handover_ms),
            rest: Duration::from_millis(rest_ms),
            polls: false,
        }
    }

    const fn polling(mut self) -> Self {
        self.polls = true;
        self
    }
}

const LOADS: [Load; 6] = [
    Load::new("1 process, never idle", 1, 10, 0),
    Load::new("1 process, never idle, handover_for(ZERO)", 1, 0, 0),
    Load::new("2 processes, never idle, handover_for(ZERO)", 2, 0, 0),
    Load::new("2 processes that poll with try_lock", 2, 10, 0).polling(),
    Load::new("1 process, idle now and then", 1, 10, 40),
    Load::new("1 process, idle half of the time", 1, 10, 80),
];

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let server = Server::start();
    println!("| load | taken | polls every | gets it in {RUN:?} | longest wait |");
    println!("|---|---|---|---|---|");
    for load in &LOADS {
        for every in POLLS {
            measure(&server, load, every).await?;
        }
    }
    Ok(())
}

async fn measure(server: &Server, load: &Load, every: Duration) -> anyhow::Result<()> {
    let key = unique_key();
    let until = Instant::now() + RUN;
    let mut tasks = Vec::new();
    for _ in 0..load.lockers {
        let locker = Locker::connect(server.url()).await?;
        for _ in 0..TASKS {
            let lock = locker.mutex(&key).handover_for(load.handover_for);
            let (rest, polls) = (load.rest, load.polls);
            tasks.push(tokio::spawn(async move {
                let mut held = Duration::ZERO;
                while Instant::now() < until {
                    let guard = match polls {
                        true => lock_by_polling(&lock).await?,
                        false => lock.lock().await?,
                    };
                    let start = Instant::now();
                    sleep(SECTION).await;
                    held += start.elapsed();
                    guard.unlock().await?;
                    sleep(rest.mul_f64(2.0 * fastrand::f64())).await;
                }
                Ok::<_, Error>(held)
            }));
        }
    }
    let client = server.client();
    let waits = spawn_blocking(move || poll(client, &key, every, until)).await?;
    let mut held = Duration::ZERO;
    for task in tasks {
        held += task.await??;
    }
    let taken = 100.0 * held.as_secs_f64() / RUN.as_secs_f64();
    let (load, times) = (load.what, waits.len() - 1);
    let longest = waits.iter().max().expect("at least the last");
    println!("| {load} | {taken:.0} % | {every:?} | {times} times | {longest:.1?} |");
    Ok(())
}

/// As `docs/other_libraries.md` advises.
async fn lock_by_polling(lock: &Lock) -> Result<LockGuard, Error> {
    loop {
        if let Some(guard) = lock.try_lock().await? {
            return Ok(guard);
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Each wait for the lock; the last one was cut short.
fn poll(mut client: Connection, key: &str, every: Duration, until: Instant) -> Vec<Duration> {
    let mut waits = Vec::new();
    let mut start = Instant::now();
    while Instant::now() < until {
        let mut set = cmd("SET");
        set.arg(key).arg("poller").arg("NX").arg("PX").arg(60_000);
        let taken: Option<String> = set.query(&mut client).expect("a reply");
        if taken.is_some() {
            waits.push(start.elapsed());
            thread::sleep(SECTION);
            let () = cmd("DEL").arg(key).query(&mut client).expect("a reply");
            start = Instant::now();
        }
        thread::sleep(every);
    }
    waits.push(start.elapsed());
    waits
}
