//! A worker process, which is another instance of this program that receives its instructions on
//! stdin.
//!
//! Every slice starts new processes, so that one contender's CPU time and memory are never
//! attributed to another.

use std::io::{BufRead, BufReader, Write, stdin, stdout};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::blocking::{self, Cycle};
use crate::contender::{Client, Contender, Lock, Store, TTL};
use crate::floor::Floor;
use crate::hold::{self, Hold};
use crate::load::{self, Cycles, Report};
use crate::neighbour;
use crate::ours::Committing;
use crate::peers::{
    AsyncRedisLock, Distkit, REDISSUN_DEFAULT_POOL, REDISSUN_LARGE_POOL, Redissun, Rslock,
    RslockEager,
};
use crate::polling::{self, Polling};
use crate::scoped::{self, Scoped};
use crate::semaphore::{self, Semaphore};
use crate::with_lock;

/// A worker that overruns its slice by this much is considered stuck.
const STUCK_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of cycles to run on a private key before the load, to load the scripts and open the
/// connections.
const WARM_UP: usize = 50;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Load {
    Cycles(Cycles),
    Hold(Hold),
    Scoped(Scoped),
    /// Like `Scoped`, but synchronous, with one thread per task.
    Blocking(Scoped),
    /// Like `Scoped`, but each holder also commits a write.
    Commit(Scoped),
    /// One task on its own key, without and then with a poller on the same locker.
    Neighbour,
    /// Like `Blocking`, but each cycle runs the `with_lock` command.
    WithLock(Scoped),
    Polling(Polling),
    Semaphore(Semaphore),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Task {
    pub contender: Contender,
    pub store: Store,
    pub load: Load,
    /// This process's index among the load's processes.
    pub process: usize,
    /// The number of threads in its runtime.
    pub threads: usize,
}

/// The start and end of a slice, on the clock that all processes share.
type Slice = (u64, u64);

/// A worker process, which is killed when this value is dropped.
pub struct Worker {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Worker {
    /// Starts a worker from `program` if it belongs to another build, or from this executable
    /// otherwise.
    pub fn start(program: Option<&Path>, task: &Task) -> Result<Self> {
        let program = program.map_or_else(std::env::current_exe, |other| Ok(other.to_owned()))?;
        let mut child = Command::new(program)
            .arg("worker")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let output = BufReader::new(child.stdout.take().context("no output")?);
        let mut worker = Self { child, output };
        worker.send(task)?;
        Ok(worker)
    }

    /// Waits until the worker has connected and warmed up.
    pub fn wait_ready(&mut self) -> Result<()> {
        let line = read_line(&mut self.output)?;
        ensure!(line == "ready", "a worker said {line:?}");
        Ok(())
    }

    pub fn go(&mut self, slice: Slice) -> Result<()> {
        self.send(&slice)
    }

    pub fn collect(mut self) -> Result<Report> {
        let line = read_line(&mut self.output)?;
        let report = serde_json::from_str(&line).context("a worker failed")?;
        let status = self.child.wait()?;
        ensure!(status.success(), "a worker ended with {status}");
        Ok(report)
    }

    fn send(&mut self, what: &impl Serialize) -> Result<()> {
        let mut line = serde_json::to_string(what)?;
        line.push('\n');
        let input = self.child.stdin.as_mut().context("no input")?;
        input.write_all(line.as_bytes())?;
        Ok(())
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The entry point of a worker process.
pub fn main() -> Result<()> {
    let task: Task = receive()?;
    let report = match task.load {
        Load::Blocking(scoped) => {
            let cycles = blocking::connect(task.contender, &task.store, scoped.tasks)?;
            run_blocking(&task, cycles, scoped)?
        }
        Load::WithLock(scoped) => {
            let cycles = (0..scoped.tasks).map(|_| with_lock::cycle(&task.store));
            run_blocking(&task, cycles.collect::<Result<_>>()?, scoped)?
        }
        _ => run_async(&task)?,
    };
    println!("{}", serde_json::to_string(&report)?);
    Ok(())
}

fn run_blocking(task: &Task, mut cycles: Vec<Cycle>, scoped: Scoped) -> Result<Report> {
    for _ in 0..WARM_UP {
        cycles[0](&format!("warm-up:{}", task.process))?;
    }
    blocking::run(cycles, scoped, block_until_slice()?)
}

fn run_async(task: &Task) -> Result<Report> {
    let mut builder = match task.threads {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    if task.threads > 1 {
        builder.worker_threads(task.threads);
    }
    let runtime = builder.enable_all().build()?;
    runtime.block_on(async {
        match (task.contender, &task.load) {
            (Contender::Floor, Load::Hold(hold)) => {
                let client = Floor::connect(&task.store).await?;
                begin().await?;
                hold::bare(client, hold).await
            }
            (Contender::Redlease, Load::Hold(hold)) => {
                hold::run(connect::<redlease::Locker>(task).await?, hold).await
            }
            (Contender::AsyncRedisLock, Load::Hold(hold)) => {
                hold::run(connect::<AsyncRedisLock>(task).await?, hold).await
            }
            (Contender::Distkit, Load::Hold(hold)) => {
                hold::run(connect::<Distkit>(task).await?, hold).await
            }
            (Contender::Redlease, Load::Commit(_)) => cycles::<Committing>(task).await,
            (Contender::Redlease, Load::Neighbour) => {
                run_slice(task, async |locker, slice| {
                    neighbour::run(locker, &task.store, slice).await
                })
                .await
            }
            (Contender::Redlease, Load::Polling(load)) => {
                run_slice(task, async |locker, slice| {
                    polling::run(locker, *load, slice).await
                })
                .await
            }
            (Contender::Redlease, Load::Semaphore(load)) => {
                run_slice(task, async |locker, slice| {
                    semaphore::run(locker, *load, slice).await
                })
                .await
            }
            (Contender::OtherBuild | Contender::RedleaseNoWait, _) => {
                bail!("{} runs as `Contender::Redlease`", task.contender.name())
            }
            (Contender::Rslock | Contender::RslockEager, Load::Hold(_)) => {
                bail!("rslock does not renew a guard")
            }
            (Contender::Floor, _) => cycles::<Floor>(task).await,
            (Contender::Redlease, _) => cycles::<redlease::Locker>(task).await,
            (Contender::Rslock, _) => cycles::<Rslock>(task).await,
            (Contender::RslockEager, _) => cycles::<RslockEager>(task).await,
            (Contender::AsyncRedisLock, _) => cycles::<AsyncRedisLock>(task).await,
            (Contender::Distkit, _) => cycles::<Distkit>(task).await,
            (Contender::Redissun, _) => cycles::<Redissun<REDISSUN_DEFAULT_POOL>>(task).await,
            (Contender::RedissunLargePool, _) => {
                cycles::<Redissun<REDISSUN_LARGE_POOL>>(task).await
            }
        }
    })
}

async fn cycles<C: Client>(task: &Task) -> Result<Report> {
    run_slice(task, async |client: C, slice| match &task.load {
        Load::Cycles(cycles) => load::run(client, cycles, slice, task.process).await,
        Load::Scoped(load) | Load::Commit(load) => scoped::run(client, *load, slice).await,
        other => bail!("{} does not support {other:?}", task.contender.name()),
    })
    .await
}

/// Connects, warms up, and runs `load` once the slice is known.
async fn run_slice<C: Client>(
    task: &Task,
    load: impl AsyncFnOnce(C, Slice) -> Result<Report>,
) -> Result<Report> {
    let client = C::connect(&task.store).await?;
    let mut lock = client.lock(&format!("warm-up:{}", task.process), TTL);
    for _ in 0..WARM_UP {
        let guard = lock.acquire().await?;
        lock.release(guard).await?;
    }
    let slice = begin().await?;
    let length = Duration::from_nanos(slice.1.saturating_sub(slice.0));
    let limit = length + STUCK_TIMEOUT;
    tokio::time::timeout(limit, load(client, slice))
        .await
        .context("it is stuck")?
}

async fn connect<C: Client>(task: &Task) -> Result<C> {
    let client = C::connect(&task.store).await?;
    begin().await?;
    Ok(client)
}

async fn begin() -> Result<Slice> {
    tokio::task::spawn_blocking(block_until_slice).await?
}

/// Reports that this process is ready, and waits for its slice. Fails if stdin is closed, which
/// ends the process.
fn block_until_slice() -> Result<Slice> {
    let mut output = stdout();
    output.write_all(b"ready\n")?;
    output.flush()?;
    receive()
}

fn receive<T: DeserializeOwned>() -> Result<T> {
    Ok(serde_json::from_str(&read_line(&mut stdin().lock())?)?)
}

fn read_line(from: &mut impl BufRead) -> Result<String> {
    let mut line = String::new();
    from.read_line(&mut line)?;
    line.truncate(line.trim_end().len());
    Ok(line)
}
