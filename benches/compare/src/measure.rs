//! Runs rounds of time slices. Every contender gets one slice per round, so that background
//! activity on the machine affects them all equally. Figures are compared within a round.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::contender::{Contender, Store};
use crate::counts::Counts;
use crate::deployment::Deployment;
use crate::load::{Held, Report, now};
use crate::worker::{Load, Task, Worker};

/// The delay between sending "go" and the start of a slice, so that every process receives it in
/// time.
const HEAD_START: Duration = Duration::from_millis(10);

/// A load, and the contenders that run it.
#[derive(Clone)]
pub struct Case {
    pub contenders: Vec<Contender>,
    pub servers: usize,
    /// Whether the servers form a cluster, with the slots divided between them.
    pub is_cluster: bool,
    /// Whether each server has a replica.
    pub has_replica: bool,
    /// Additional arguments for the servers, which persist nothing by default.
    pub server_arguments: &'static [&'static str],
    /// The one-way delay of the link to each server, or `None` for a direct loopback connection. A
    /// replica reaches its master through the same link as the clients.
    pub delay: Option<Duration>,
    /// Whether each process is next to one of the servers, and only uses the links to the others.
    pub has_regions: bool,
    /// Whether the first server's process is stopped while the load runs.
    pub frozen: bool,
    pub processes: usize,
    pub load: Load,
    pub slice: Duration,
    pub rounds: usize,
    pub threads: usize,
    /// The executable for [`Contender::OtherBuild`], if it takes part.
    pub other_build: Option<PathBuf>,
}

/// One contender's results for one slice.
pub struct Sample {
    pub slice: Duration,
    /// The number of cycles that each task in each process completed within the slice.
    pub counts: Vec<u64>,
    pub acquired: u64,
    /// All acquisitions in chronological order, if the load reports them.
    pub held: Vec<Held>,
    /// How long each call took in nanoseconds, if the load reports it.
    pub calls: Vec<u64>,
    /// The same for the calls before a poller started, if the load has one.
    pub calls_alone: Vec<u64>,
    pub cpu: Duration,
    pub resident: f64,
    pub lost: u64,
    pub requests: u64,
    pub server_cpu: Duration,
}

/// One sample per round for each contender.
pub type Samples = BTreeMap<Contender, Vec<Sample>>;

/// Runs a case on its own set of servers.
pub fn run(case: &Case) -> Result<Samples> {
    let deployment = Deployment::start(case)?;
    let mut samples = Samples::new();
    for round in 0..case.rounds {
        let mut order = case.contenders.clone();
        let turn = round % order.len();
        order.rotate_left(turn);
        for contender in order {
            let sample = slice(case, contender, &deployment)
                .with_context(|| format!("{} in round {round}", contender.name()))?;
            samples.entry(contender).or_default().push(sample);
        }
    }
    Ok(samples)
}

fn slice(case: &Case, contender: Contender, deployment: &Deployment) -> Result<Sample> {
    let servers = &deployment.masters;
    let mut load = case.load.clone();
    if let Load::Cycles(cycles) = &mut load
        && let Some(key) = &mut cycles.key
    {
        // Give each contender its own key, so that it is not affected by what another leaves
        // behind.
        *key = format!("{key}:{contender:?}");
    }
    let mut workers = (0..case.processes)
        .map(|process| {
            let program = match contender {
                Contender::OtherBuild => case.other_build.as_deref(),
                _ => None,
            };
            let mut urls = deployment.urls.clone();
            if case.has_regions {
                let near = process % servers.len();
                urls[near] = servers[near].url();
            }
            let task = Task {
                contender: match contender {
                    Contender::OtherBuild | Contender::RedleaseNoWait => Contender::Redlease,
                    this => this,
                },
                store: Store {
                    urls,
                    is_cluster: case.is_cluster,
                    sentinel_port: deployment.sentinel.as_ref().map(|sentinel| sentinel.port),
                    ignores_replicas: contender == Contender::RedleaseNoWait,
                },
                load: load.clone(),
                process,
                threads: case.threads,
            };
            Worker::start(program, &task)
        })
        .collect::<Result<Vec<_>>>()?;
    for worker in &mut workers {
        worker.wait_ready()?;
    }
    let before = servers.iter().map(Counts::of).collect::<Result<Vec<_>>>()?;
    if case.frozen {
        servers[0].freeze();
    }
    let start = now() + HEAD_START.as_nanos() as u64;
    let end = start + case.slice.as_nanos() as u64;
    for worker in &mut workers {
        worker.go((start, end))?;
    }
    let reports = workers
        .into_iter()
        .map(Worker::collect)
        .collect::<Result<Vec<_>>>()?;
    if case.frozen {
        servers[0].thaw();
    }
    let mut sample = sample(case.slice, reports)?;
    let mut waits = 0;
    for (server, before) in servers.iter().zip(&before) {
        let after = Counts::of(server)?;
        sample.requests += after.requests_since(before, contender.has_request_per_set());
        sample.server_cpu += after.cpu_since(before);
        waits += after.calls_since(before, "wait");
    }
    if case.has_replica {
        check_waits(contender, waits, sample.acquired)?;
    }
    Ok(sample)
}

/// Fails unless the masters received the `WAIT`s that the contender is said to send. A library that
/// has not noticed the replica would otherwise just look fast.
fn check_waits(contender: Contender, waits: u64, acquired: u64) -> Result<()> {
    let is_expected = match contender {
        // Concurrent calls share a `WAIT`.
        Contender::Redlease | Contender::OtherBuild => waits > 0,
        Contender::Redissun | Contender::RedissunLargePool => waits >= acquired,
        _ => waits == 0,
    };
    ensure!(
        is_expected,
        "unexpected number of WAITs: {waits} for {acquired} acquisitions"
    );
    Ok(())
}

fn sample(slice: Duration, reports: Vec<Report>) -> Result<Sample> {
    let mut sample = Sample {
        slice,
        counts: Vec::new(),
        acquired: 0,
        held: Vec::new(),
        calls: Vec::new(),
        calls_alone: Vec::new(),
        cpu: Duration::ZERO,
        resident: 0.0,
        lost: 0,
        requests: 0,
        server_cpu: Duration::ZERO,
    };
    for report in reports {
        sample.counts.extend(report.counts);
        sample.acquired += report.acquired;
        sample.held.extend(report.held);
        sample.calls.extend(report.calls);
        sample.calls_alone.extend(report.calls_alone);
        sample.cpu += report.cpu;
        sample.resident += report.resident;
        sample.lost += report.lost;
    }
    sample.held.sort_by_key(|held| held.from);
    let alone = |pair: &[Held]| pair[0].until <= pair[1].from;
    ensure!(sample.held.windows(2).all(alone), "two holders at once");
    Ok(sample)
}
