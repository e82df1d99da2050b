//! Injects faults and checks that the locks keep their guarantees. See `--help`.

#![allow(unreachable_pub, reason = "a binary exports nothing")]

mod checker;
mod clock;
mod copy;
mod crowd;
mod day;
mod deployment;
mod election;
mod engine;
mod failover;
mod faults;
mod history;
mod inject;
mod links;
mod majority;
mod minority;
mod mutations;
mod observer;
mod pause_monitor;
mod peer;
mod plan;
mod primitive;
mod probe;
mod protection;
mod releases;
mod report;
mod resource;
mod rolling;
mod run;
mod server;
mod slow_replies;
mod target;
mod task;
mod versions;
mod worker;
mod workers;

use std::error::Error;

use clap::{Parser, Subcommand};

use engine::Engine;
use faults::Fault;
use plan::Plan;
use primitive::Primitive;
use protection::Protection;

/// Tests redlease's locks by injecting faults.
///
/// Starts Redis servers, and worker processes that compete for locks on those servers.
/// Injects faults while they run, then checks the recorded events against docs/promises.md.
/// Prints a report, and exits with an error if a guarantee was violated.
#[derive(Parser)]
#[command(name = "torture", args_conflicts_with_subcommands = true)]
struct Arguments {
    /// Duration of the run, in seconds. No faults are injected in the last 3 seconds
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Number of independent Redis servers: 1, or 3 or 5 for a quorum (majority) lock
    ///
    /// A quorum gets the same faults as a single server. A fault usually hits a minority of the
    /// servers, but sometimes a majority or all of them. A network fault can cut a worker off from
    /// some of the servers or from all of them.
    #[arg(long, default_value_t = 1, value_parser = parse_servers, conflicts_with = "engine")]
    servers: usize,
    /// Kind of Redis deployment to test [default: server, or quorum if --servers is 3 or 5]
    ///
    /// With Sentinel or Cluster, the test can also inject failovers (see --list), but few network
    /// faults between workers and servers. It only requires mutual exclusion across a failover if
    /// the new master has every write that the old one acknowledged.
    #[arg(long)]
    engine: Option<Engine>,
    /// Kinds of lock to test, separated by commas. The test's six keys are divided among them
    ///
    /// A quorum only supports "mutex" and "all" (multi-key locks).
    #[arg(long, value_enum, value_delimiter = ',', default_value = "mutex")]
    primitive: Vec<Primitive>,
    /// Random seed, which determines the order, timing, targets and durations of the faults
    #[arg(long, default_value_t = 7)]
    seed: u64,
    /// Faults to inject: names from --list ("freeze,cut"), or "none", "mix" or "unsafe"
    ///
    /// "mix" injects the safe faults, two at a time. A safe fault must never give a lock two
    /// holders.
    ///
    /// "unsafe" injects faults that make Redis lose locks, to confirm that the test notices when a
    /// lock has two holders. Run the fault "lag" separately, because it relies on fencing counters
    /// that the other unsafe faults erase.
    ///
    /// Neither "mix" nor "unsafe" includes "clock-rate" or "clock-step", which need Debian's
    /// faketime package.
    ///
    /// "slow-replies" is not part of "mix" either, because it shortens the workers'
    /// `command_timeout`. Any faults that are listed with it happen while replies are slow.
    #[arg(long, default_value = "none", value_name = "NAMES")]
    fault: String,
    #[command(flatten)]
    protection: Protection,
    /// Add enough waiters for shared locks that their heartbeats are sent in groups
    ///
    /// Three workers get 48 more tasks, which all request one shared lock at the same time.
    /// Semaphores have 32 permits instead of 4. The run fails unless groups are seen in Redis for
    /// each kind of shared lock in --primitive.
    #[arg(long)]
    crowd: bool,
    /// The workers' `handover_for`, in milliseconds
    ///
    /// A long window shows whether unused fencing tokens push later ones ahead of the clock.
    #[arg(long, default_value_t = plan::DEFAULT_HANDOVER_FOR, value_name = "MS",
          value_parser = clap::value_parser!(u64).range(..=1000))]
    handover_for: u64,
    /// Run half of the workers on another version of redlease, to test compatibility
    ///
    /// VERSION is a release such as 0.6.0, a Git commit, or the path of a torture executable.
    #[arg(long, value_name = "VERSION")]
    beside: Option<String>,
    /// List the faults that can be injected into the selected --engine
    #[arg(long)]
    list: bool,
    /// Add known bugs to redlease, one at a time, and fail unless this test catches each of them
    ///
    /// Each bug is a patch in tests/torture/mutations, which is applied to a copy of the workspace.
    /// If no NAME is given, all of the patches are tested.
    #[arg(long, num_args = 0.., value_name = "NAME")]
    mutations: Option<Vec<String>>,
    /// Check that every patch in tests/torture/mutations still applies and compiles
    #[arg(long)]
    check_mutations: bool,
    #[command(subcommand)]
    role: Option<Role>,
}

#[derive(Subcommand)]
enum Role {
    /// Test planned maintenance (restarts and manual failovers) while locks are in use
    ///
    /// The servers use only the settings that the guide recommends. Prints how each
    /// maintenance step affected the locks, and exits with an error if the effect was worse than
    /// that page says.
    Day(day::Arguments),
    /// Run a worker process, which competes for locks (internal)
    #[command(hide = true)]
    Worker(worker::Arguments),
    /// Run lock commands from stdin, to test two versions together (internal)
    #[command(hide = true)]
    Peer(peer::Arguments),
}

fn parse_servers(text: &str) -> Result<usize, String> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        "5" => Ok(5),
        _ => Err("the number of servers must be 1, 3 or 5".to_owned()),
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments = Arguments::parse();
    match arguments.role {
        Some(Role::Worker(arguments)) => return worker::run(arguments),
        Some(Role::Peer(arguments)) => return peer::run(&arguments),
        Some(Role::Day(arguments)) => return day::run(&arguments),
        None => {}
    }
    let (engine, servers) = match arguments.engine {
        None => (Engine::over(arguments.servers), arguments.servers),
        Some(Engine::Quorum) => (Engine::Quorum, 3),
        Some(engine) => (engine, 1),
    };
    if arguments.list {
        for fault in Fault::ALL.iter().filter(|fault| fault.suits(engine)) {
            let class = arguments.protection.class_of(*fault);
            println!("{:18} {} ({class})", fault.name(), fault.description());
        }
        return Ok(());
    }
    if arguments.check_mutations {
        return mutations::check();
    }
    if let Some(names) = arguments.mutations {
        return mutations::run(&names);
    }
    let plan = Plan {
        seconds: arguments.seconds,
        seed: arguments.seed,
        handover_for: arguments.handover_for,
        beside: arguments
            .beside
            .as_deref()
            .map(copy::program_of)
            .transpose()?,
        ..Plan::new(&arguments.fault, engine, servers)?
            .with(arguments.primitive)?
            .protected_by(arguments.protection)?
            .with_crowd(arguments.crowd)?
    };
    if plan.crowd {
        primitive::enlarge_semaphores();
    }
    // Starting a server blocks a thread.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(4)
        .enable_all()
        .build()?;
    let outcome = runtime.block_on(run::run(&plan))?;
    outcome.print(&plan);
    if outcome.problems(&plan).is_empty() {
        Ok(())
    } else {
        Err("the run failed; see the VIOLATION lines above".into())
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_clap_definitions_are_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn worker_arguments_round_trip_through_the_command_line() {
        let arguments = worker::Arguments {
            engine: Engine::Quorum,
            primitives: vec![Primitive::All, Primitive::Permits],
            protection: Protection {
                replicas: Some(2),
                restart_grace: true,
                resp2: true,
            },
            short_timeout: true,
            crowd: true,
            handover_for: 400,
            ports: vec![1, 2, 3],
            resource: "/a b/c".into(),
            lane: 4,
            life: 5,
            seed: 6,
        };
        let words = ["torture", "worker"].map(str::to_owned);
        let parsed =
            Arguments::try_parse_from(words.into_iter().chain(arguments.to_args())).unwrap();
        let Some(Role::Worker(parsed)) = parsed.role else {
            panic!("the arguments should parse as the `worker` subcommand");
        };
        assert_eq!(format!("{parsed:?}"), format!("{arguments:?}"));
    }
}
