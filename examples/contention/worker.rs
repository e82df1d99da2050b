//! A worker process that competes for the lock.

#![allow(unreachable_pub, reason = "a module of a program")]

use std::error::Error;
use std::io::{BufWriter, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use redlease::{Lock, Locker};

const CONNECT_WITHIN: Duration = Duration::from_secs(20);

/// The workload that each process runs.
pub struct Load {
    pub tasks: usize,
    /// How long a task holds the lock.
    pub section: Duration,
    /// How long a task sleeps before it acquires the lock again.
    pub pause: Duration,
    pub handover: Duration,
    /// Whether a task awaits `unlock()` instead of dropping the guard.
    pub waits: bool,
}

impl Load {
    pub fn arguments(&self) -> [String; 5] {
        [
            self.tasks.to_string(),
            self.section.as_micros().to_string(),
            self.pause.as_micros().to_string(),
            self.handover.as_micros().to_string(),
            u8::from(self.waits).to_string(),
        ]
    }
}

/// An interval during which the lock was held, in nanoseconds on a clock shared by all processes.
pub struct Hold {
    pub process: usize,
    pub from: u64,
    pub until: u64,
}

impl Hold {
    /// Parses a line of a worker's output.
    pub fn parse(process: usize, line: &str) -> Option<Self> {
        let (from, until) = line.split_once(' ')?;
        Some(Self {
            process,
            from: from.parse().ok()?,
            until: until.parse().ok()?,
        })
    }
}

pub fn run(arguments: &[String]) -> Result<(), Box<dyn Error>> {
    let [url, key, numbers @ ..] = arguments else {
        return Err("too few arguments".into());
    };
    let numbers = numbers
        .iter()
        .map(|number| number.parse::<u64>())
        .collect::<Result<Vec<_>, _>>()?;
    let [tasks, section, pause, handover, waits, length] = numbers[..] else {
        return Err("too few numbers".into());
    };
    let load = Arc::new(Load {
        tasks: usize::try_from(tasks)?,
        section: Duration::from_micros(section),
        pause: Duration::from_micros(pause),
        handover: Duration::from_micros(handover),
        waits: waits > 0,
    });
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(contend(url, key, load, Duration::from_micros(length)))
}

async fn contend(
    url: &str,
    key: &str,
    load: Arc<Load>,
    length: Duration,
) -> Result<(), Box<dyn Error>> {
    // Use a generous timeout, because many processes start at the same time.
    let builder = Locker::builder().command_timeout(CONNECT_WITHIN);
    let locker = builder.connect(url).await?;
    let lock = locker.mutex(key).handover_for(load.handover);
    println!("ready");
    tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new())).await??;
    let end = Instant::now() + length;
    let tasks: Vec<_> = (0..load.tasks)
        .map(|_| tokio::spawn(task(lock.clone(), Arc::clone(&load), end)))
        .collect();
    let mut output = BufWriter::new(std::io::stdout());
    for task in tasks {
        let (count, holds) = task.await??;
        writeln!(output, "count {count}")?;
        for (from, until) in holds {
            writeln!(output, "{from} {until}")?;
        }
    }
    output.flush()?;
    Ok(())
}

async fn task(
    lock: Lock,
    load: Arc<Load>,
    end: Instant,
) -> Result<(u64, Vec<(u64, u64)>), redlease::Error> {
    let mut count = 0;
    let mut holds = Vec::new();
    while Instant::now() < end {
        let guard = lock.lock().await?;
        count += 1;
        if load.section.is_zero() {
            // There are millions of empty sections, so only count them.
            drop(guard);
            continue;
        }
        let from = now();
        tokio::time::sleep(load.section).await;
        holds.push((from, now()));
        match load.waits {
            true => guard.unlock().await?,
            false => drop(guard),
        }
        tokio::time::sleep(load.pause).await;
    }
    Ok((count, holds))
}

#[cfg(unix)]
pub fn now() -> u64 {
    use rustix::time::{ClockId, clock_gettime};

    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Falls back to the wall clock, the only clock in the standard library that all processes share.
#[cfg(not(unix))]
pub fn now() -> u64 {
    let time = std::time::UNIX_EPOCH.elapsed();
    time.map_or(0, |time| time.as_nanos() as u64)
}
