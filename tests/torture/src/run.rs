//! A single run: starts the servers and workers, injects faults, and then checks the history.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use testkit::{Launch, Network};

use crate::checker::{self, Findings};
use crate::crowd::GroupCounter;
use crate::deployment::Deployment;
use crate::engine::Engine;
use crate::failover::Replicas;
use crate::faults::Class;
use crate::history::{History, MS, Record, now};
use crate::links::Links;
use crate::majority;
use crate::minority::{self, Minority};
use crate::observer::{self, Observer};
use crate::pause_monitor;
use crate::plan::Plan;
use crate::primitive::TTLS;
use crate::probe;
use crate::protection::PAST_GRACE;
use crate::releases::Releases;
use crate::report::{self, Outcome};
use crate::resource::Resource;
use crate::rolling;
use crate::server::{PERSISTENT, Server};
use crate::target::{Node, Target};
use crate::versions;
use crate::workers::Workers;

const WORKERS: usize = 8;
/// No faults are injected at the end of a run, so that the checker can see everything recover.
const FAULT_FREE_TAIL: u64 = 3000 * MS;
/// How long the workers may take to exit. They tolerate an unreachable server for this long.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

pub async fn run(plan: &Plan) -> Result<Outcome, Box<dyn Error>> {
    let folder = tempfile::tempdir()?;
    let history = Arc::new(History::default());
    let resource = Arc::new(Resource::default());
    let socket = folder.path().join("resource");
    resource.serve(tokio::net::UnixListener::bind(&socket)?, &history);
    testkit::runtime().spawn(pause_monitor::monitor_proxies(Arc::clone(&history)));
    let network = Network::new();
    let launch = launch(plan, &network);
    let nodes = start_nodes(plan, &launch)?;
    let replicas = match plan.needs_replicas() {
        true => Some(Replicas::start(&*nodes[0].server.lock().await, &launch).await?),
        false => None,
    };
    let deployment = Deployment::start(plan, &launch);
    if plan.protection.restart_grace {
        tokio::time::sleep(PAST_GRACE).await;
    }
    let observers = match &deployment {
        None => observers(plan, &nodes),
        Some(deployment) => deployment.observers(&plan.keys()),
    };
    let groups = plan
        .crowd
        .then(|| count_groups(plan, &nodes, deployment.as_ref()));
    let ports = |lane| match &deployment {
        None => nodes.iter().map(|n| n.links.lane(lane).port()).collect(),
        Some(deployment) => deployment.ports(),
    };
    let ports: Vec<Vec<u16>> = (0..WORKERS).map(ports).collect();
    let rolled = plan.beside.as_ref().and_then(|earlier| {
        let outcome = rolling::run(plan.engine, &ports[0], earlier);
        outcome
            .err()
            .map(|error| format!("rolling upgrade: {error}"))
    });
    let mut releases = Releases::prepare(plan, &ports).await?;
    let workers = Workers::start(plan, ports, socket, &history)?;
    let target = Target {
        engine: plan.engine,
        nodes,
        replicas: replicas.map(tokio::sync::Mutex::new),
        deployment: deployment.map(tokio::sync::Mutex::new),
        launch,
        network,
        protection: plan.protection,
        workers: Arc::clone(&workers),
        history: Arc::clone(&history),
        outages: std::sync::Mutex::default(),
    };
    workers.wait_until_active().await;
    let from = now();
    let until = from + plan.seconds * 1000 * MS;
    let probed = disturb(plan, &target, &mut releases, until).await?;
    let end = now();
    let usage = workers.measure();
    let finishing = Arc::clone(&workers);
    let hung = tokio::task::spawn_blocking(move || finishing.finish(SHUTDOWN_TIMEOUT)).await?;
    // Anything left by a forgotten guard or a killed worker expires within a lock's TTL plus a
    // waiter's TTL.
    tokio::time::sleep(Duration::from_millis(2500)).await;
    let left = target.keys_on_masters(left_over).await?;
    let seen = seen_by(plan, observers);
    let groups = groups.map(GroupCounter::finish).unwrap_or_default();
    let tally = match resource.tally.lock() {
        Ok(tally) => *tally,
        Err(_) => return Err("the data store panicked during the run".into()),
    };
    let (mut findings, minority) = check(plan, &target, &seen, end)?;
    findings.violations.extend(probed.into_iter().chain(rolled));
    findings.violations.extend(releases.check(&target).await?);
    let shares = history.with(|record| versions::shares(record));
    let (lives, errors) =
        history.with(|record| (record.lives.len(), std::mem::take(&mut record.errors)));
    Ok(Outcome {
        findings,
        minority,
        shares: plan.beside.is_some().then_some(shares),
        groups,
        tally,
        hung,
        left,
        usage,
        lives,
        errors,
        disturbances: history.with(|record| record.disturbances.len()),
        length: end - from,
    })
}

/// The network's relays add latency, so they are only used in runs that may need them.
fn launch(plan: &Plan, network: &Network) -> Launch {
    let launch = Launch::with(&PERSISTENT);
    match plan.loses_keys() || plan.has_slow_replies() {
        true => launch.network(network),
        false => launch,
    }
}

fn observers(plan: &Plan, nodes: &[Node]) -> Vec<Observer> {
    let observer = |node: &Node| Observer::of_server(Arc::clone(&node.links.target), plan.keys());
    nodes.iter().map(observer).collect()
}

fn count_groups(plan: &Plan, nodes: &[Node], deployment: Option<&Deployment>) -> GroupCounter {
    let servers = deployment.into_iter().flat_map(Deployment::servers);
    let fixed = servers.map(|server| Arc::new(server.port.into()));
    let current = nodes.iter().map(|node| Arc::clone(&node.links.target));
    GroupCounter::start(fixed.chain(current).collect(), plan.keys())
}

fn start_nodes(plan: &Plan, launch: &Launch) -> io::Result<Vec<Node>> {
    let server = |_| match plan.needs_clocks() {
        true => Server::start_with_clock(launch.clone()),
        false => Server::start(launch.clone()),
    };
    let count = if plan.engine.is_deployment() {
        0
    } else {
        plan.servers
    };
    let servers: Vec<_> = (0..count).map(server).collect::<io::Result<_>>()?;
    let ports: Vec<_> = servers.iter().map(|server| server.port).collect();
    let nodes = servers.into_iter().zip(Links::to(&ports, WORKERS));
    let node = |(server, links)| Node {
        links,
        server: tokio::sync::Mutex::new(server),
    };
    Ok(nodes.map(node).collect())
}

/// Returns the runs for each key, either on each server or on whichever server was its master.
fn seen_by(plan: &Plan, observers: Vec<Observer>) -> Vec<Vec<Vec<observer::ValueRun>>> {
    let finished: Vec<_> = observers.into_iter().map(Observer::finish).collect();
    if plan.engine == Engine::Cluster {
        return finished;
    }
    let mut seen = vec![Vec::new(); TTLS.len()];
    for runs in finished {
        for (seen, runs) in seen.iter_mut().zip(runs) {
            seen.push(runs);
        }
    }
    seen
}

/// Injects the plan's faults, and returns the violations that the probe found in the meantime.
async fn disturb(
    plan: &Plan,
    target: &Target,
    releases: &mut Releases,
    until: u64,
) -> Result<Vec<String>, Box<dyn Error>> {
    let calm_from = until.saturating_sub(FAULT_FREE_TAIL).max(now());
    let measure = async {
        while now() < until {
            tokio::time::sleep(Duration::from_secs(1)).await;
            target.workers.measure();
        }
    };
    let second = match plan.concurrent_faults {
        1 => &[][..],
        _ => &plan.faults,
    };
    let probe = async {
        match &target.nodes[..] {
            [only] => probe::run(Arc::clone(&only.links.target), until).await,
            // On a quorum, a key that is deleted from one server at a time is legitimately restored
            // as long as a majority still has it.
            _ => Vec::new(),
        }
    };
    let (first, second, (), (), probed) = tokio::join!(
        target.disturb(&plan.faults, plan.seed, calm_from),
        target.disturb(second, plan.seed + 1, calm_from),
        releases.spread_until(calm_from),
        measure,
        probe,
    );
    first.and(second).map_err(|error| error.to_string())?;
    if target.deployment.is_some() || plan.loses_keys() {
        // The last fault may have extended into the fault-free period.
        let ends = |record: &mut Record| record.disturbances.iter().map(|d| d.until).max();
        let calm_until = target.history.with(ends).unwrap_or(0) + FAULT_FREE_TAIL;
        tokio::time::sleep(Duration::from_nanos(calm_until.saturating_sub(now()))).await;
    }
    Ok(probed)
}

/// Checks the history against `seen`, which is indexed by key and then by server.
fn check(
    plan: &Plan,
    target: &Target,
    seen: &[Vec<Vec<observer::ValueRun>>],
    end: u64,
) -> Result<(Findings, Minority), Box<dyn Error>> {
    let history = &target.history;
    let runs: Vec<_> = seen.iter().map(|servers| majority::of(servers)).collect();
    let mut findings = history.with(|record| checker::check(record, &runs, plan.class(), end));
    if plan.bounds_token_lead() {
        let window = plan.handover_for * MS;
        history.with(|record| findings.check_leads(record, checker::boot_time(), window));
    }
    if plan.class() == Class::Safe {
        findings.violations.extend(match plan.engine {
            Engine::Quorum => leaks(history, seen, end),
            _ => history.with(|record| checker::passed_over(record, &runs, end)),
        });
    }
    if plan.engine.is_deployment() {
        let violations =
            history.with(|record| checker::failed_over(record, &runs, plan.class(), end));
        findings.violations.extend(violations);
    }
    let outages = match target.outages.lock() {
        Ok(outages) => outages.clone(),
        Err(_) => return Err("the fault injector panicked during the run".into()),
    };
    let mut minority = history.with(|record| minority::check(record, &outages, &findings.overlaps));
    if plan.class() == Class::Unsafe {
        minority.violations.clear();
    }
    Ok((findings, minority))
}

/// Checks P10 separately on each server of a quorum.
fn leaks(history: &History, seen: &[Vec<Vec<observer::ValueRun>>], end: u64) -> Vec<String> {
    let mut violations = Vec::new();
    for server in 0..seen[0].len() {
        let runs: Vec<_> = seen.iter().map(|servers| servers[server].clone()).collect();
        let leaks = history.with(|record| checker::leaks(record, &runs, end));
        violations.extend(
            leaks
                .into_iter()
                .map(|leak| format!("{leak}, on server {server} of the quorum")),
        );
    }
    violations
}

/// Returns the keys that should not be on the server once there are no holders or waiters.
fn left_over(server: &testkit::Server) -> redis::RedisResult<Vec<String>> {
    let mut left: Vec<String> = server.query(&["KEYS", "torture:*"])?;
    for key in server.query::<Vec<String>>(&["KEYS", "{torture:*"])? {
        let millis: i64 = server.query(&["PTTL", &key])?;
        if report::is_left_over(&key, millis) {
            left.push(key);
        }
    }
    Ok(left)
}
