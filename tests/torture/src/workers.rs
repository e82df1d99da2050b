//! Manages the worker processes from the parent.

use std::fmt;
use std::io::{self, BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::engine::Engine;
use crate::history::{History, Life, is_earlier, now};
use crate::plan::Plan;
use crate::primitive::Primitive;
use crate::protection::Protection;
use crate::worker::Arguments;

/// How long a process works before its resource usage is measured. Startup can be slow on a busy
/// machine.
const WARM_UP: Duration = Duration::from_secs(2);

pub struct Workers {
    engine: Engine,
    primitives: Vec<Primitive>,
    protection: Protection,
    short_timeout: bool,
    crowd: bool,
    handover_for: u64,
    lanes: Vec<Mutex<Lane>>,
    history: Arc<History>,
    ending: AtomicBool,
    seed: u64,
    resource: PathBuf,
    beside: Option<PathBuf>,
}

#[derive(Default)]
struct Lane {
    ports: Vec<u16>,
    lives: usize,
    child: Option<(Child, ChildStdin)>,
    /// When the process first reported anything. During a fault, it can take seconds to connect.
    began: Option<Instant>,
    reader: Option<JoinHandle<()>>,
    /// The current process's resource usage at its first and latest measurements.
    first_and_last_usage: Option<(Usage, Usage)>,
}

/// A process's resource usage.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub threads: u64,
    pub descriptors: u64,
    pub kilobytes: u64,
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} threads, {} file descriptors and {} kB of memory",
            self.threads, self.descriptors, self.kilobytes
        )
    }
}

impl Workers {
    pub fn start(
        plan: &Plan,
        ports: Vec<Vec<u16>>,
        resource: PathBuf,
        history: &Arc<History>,
    ) -> io::Result<Arc<Self>> {
        let lane = |ports| {
            Mutex::new(Lane {
                ports,
                ..Lane::default()
            })
        };
        let workers = Arc::new(Self {
            engine: plan.engine,
            primitives: plan.primitives.clone(),
            protection: plan.protection,
            short_timeout: plan.has_slow_replies(),
            crowd: plan.crowd,
            handover_for: plan.handover_for,
            lanes: ports.into_iter().map(lane).collect(),
            history: Arc::clone(history),
            ending: AtomicBool::new(false),
            seed: plan.seed,
            resource,
            beside: plan.beside.clone(),
        });
        for lane in 0..workers.count() {
            workers.spawn_worker(lane)?;
        }
        Ok(workers)
    }

    /// Waits until every worker has requested a lock. A fault before then would have no effect.
    pub async fn wait_until_active(&self) {
        let has_called = |lane| {
            self.history
                .with(|record| record.claims.iter().any(|claim| claim.lane == lane))
        };
        testkit::eventually("every worker has requested a lock", || {
            (0..self.count()).all(has_called)
        })
        .await;
    }

    pub fn count(&self) -> usize {
        self.lanes.len()
    }

    pub fn pid(&self, lane: usize) -> Option<u32> {
        self.in_lane(lane, |lane| {
            lane.child.as_ref().map(|(child, _)| child.id())
        })
    }

    pub fn kill(&self, lane: usize) {
        self.in_lane(lane, |lane| {
            if let Some((child, _)) = &mut lane.child {
                let _ = child.kill();
            }
        });
    }

    pub fn order(&self, lane: usize, order: &str) {
        self.in_lane(lane, |lane| {
            if let Some((_, input)) = &mut lane.child {
                let _ = input.write_all(format!("{order}\n").as_bytes());
            }
        });
    }

    /// Tells the tasks in these lanes to keep their locks for the next 2 s, unless they lose them.
    pub fn linger(&self, lanes: &[usize]) {
        for &lane in lanes {
            self.order(lane, "linger 2000");
        }
    }

    /// Measures the workers' resource usage, and returns each process's first and latest
    /// measurements.
    pub fn measure(&self) -> Vec<(Usage, Usage)> {
        let mut all = Vec::new();
        for lane in 0..self.count() {
            let pid = self.pid(lane);
            self.in_lane(lane, |lane| {
                if lane.began.is_none_or(|began| began.elapsed() < WARM_UP) {
                    return;
                }
                let Some(usage) = pid.and_then(usage) else {
                    return;
                };
                let (first, last) = lane.first_and_last_usage.get_or_insert((usage, usage));
                *last = usage;
                all.push((*first, *last));
            });
        }
        all
    }

    /// Stops all workers, and reports those that had to be killed.
    pub fn finish(&self, timeout: Duration) -> Vec<String> {
        self.ending.store(true, Ordering::SeqCst);
        for lane in 0..self.count() {
            self.order(lane, "stop");
        }
        let until = Instant::now() + timeout;
        let mut hung = Vec::new();
        for lane in 0..self.count() {
            while self.pid(lane).is_some() {
                if Instant::now() > until {
                    hung.push(format!(
                        "worker {lane} did not exit in time, and had to be killed"
                    ));
                    self.kill(lane);
                }
                std::thread::sleep(Duration::from_millis(10));
            }
            let reader = self.in_lane(lane, |lane| lane.reader.take());
            if let Some(reader) = reader {
                let _ = reader.join();
            }
        }
        hung
    }

    fn spawn_worker(self: &Arc<Self>, number: usize) -> io::Result<()> {
        let workers = Arc::clone(self);
        self.in_lane(number, |lane| {
            let arguments = Arguments {
                engine: workers.engine,
                primitives: workers.primitives.clone(),
                protection: workers.protection,
                short_timeout: workers.short_timeout,
                crowd: workers.crowd,
                handover_for: workers.handover_for,
                ports: lane.ports.clone(),
                resource: workers.resource.clone(),
                lane: number,
                life: lane.lives,
                seed: workers.seed,
            };
            let program = match &workers.beside {
                Some(earlier) if is_earlier(number) => earlier.clone(),
                _ => std::env::current_exe()?,
            };
            let mut child = Command::new(program)
                .arg("worker")
                .args(arguments.to_args())
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()?;
            let (Some(input), Some(output)) = (child.stdin.take(), child.stdout.take()) else {
                return Err(io::Error::other(
                    "cannot open the worker's stdin and stdout",
                ));
            };
            lane.child = Some((child, input));
            lane.began = None;
            lane.first_and_last_usage = None;
            let life = lane.lives;
            lane.lives += 1;
            lane.reader = Some(std::thread::spawn(move || {
                let index = workers.history.with(|record| {
                    record.lives.push(Life {
                        lane: number,
                        until: None,
                    });
                    record.lives.len() - 1
                });
                let mut lines = BufReader::new(output).lines().peekable();
                if lines.peek().is_some() {
                    workers.in_lane(number, |lane| lane.began = Some(Instant::now()));
                }
                for line in lines.map_while(Result::ok) {
                    workers.history.apply_line(number, life, &line);
                }
                let child = workers.in_lane(number, |lane| lane.child.take());
                if let Some((mut child, _)) = child {
                    let _ = child.wait();
                }
                workers
                    .history
                    .with(|record| record.lives[index].until = Some(now()));
                if !workers.ending.load(Ordering::SeqCst) {
                    let _ = workers.spawn_worker(number);
                }
            }));
            Ok(())
        })
    }

    fn in_lane<T>(&self, lane: usize, f: impl FnOnce(&mut Lane) -> T) -> T {
        match self.lanes[lane].lock() {
            Ok(mut lane) => f(&mut lane),
            Err(poisoned) => f(&mut poisoned.into_inner()),
        }
    }
}

fn usage(pid: u32) -> Option<Usage> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let field = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_whitespace().next()?.parse().ok()
    };
    Some(Usage {
        threads: field("Threads:")?,
        descriptors: std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count() as u64,
        kilobytes: field("VmRSS:")?,
    })
}
