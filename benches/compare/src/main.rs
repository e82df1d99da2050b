//! Compares redlease with other lock libraries and with the minimum cost of a lock on Redis. The
//! program starts its own redis-servers on free loopback ports.

#![allow(unreachable_pub, reason = "the modules of a program")]

mod blocking;
mod builds;
mod contender;
mod counts;
mod deployment;
mod figure;
mod floor;
mod hold;
mod link;
mod load;
mod measure;
mod neighbour;
mod ours;
mod peers;
mod polling;
mod scenario;
mod scoped;
mod semaphore;
mod summary;
mod table;
mod with_lock;
mod worker;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::{Parser, Subcommand, ValueEnum};

use contender::Contender;
use link::Link;
use scenario::{ONE_WAY_NEARBY, ONE_WAY_REPLICA, Scale, Scenario};
use table::{Row, Setting};
use testkit::Launch;

/// Compares redlease with bare redis-rs, rslock, async-redis-lock, distkit and redissun, all in one
/// run: the contenders take turns in short slices, and figures are compared within a round.
///
/// Starts its own redis-servers on free loopback ports. Wants a release build and an idle machine.
#[derive(Parser)]
#[command(name = "compare", args_conflicts_with_subcommands = true)]
struct Arguments {
    /// What to measure. The default is everything, except that the scenarios marked "redlease only"
    /// are only included with `--beside`
    scenarios: Vec<Scenario>,

    /// A smoke run of a few seconds, whose figures say nothing
    #[arg(long)]
    quick: bool,

    /// How many rounds; what takes long and varies little has three at most
    #[arg(long, default_value_t = 7)]
    rounds: usize,

    /// The length of a slice in milliseconds; some scenarios take a multiple
    #[arg(long, default_value_t = 1000)]
    slice: u64,

    /// Threads of each process' runtime; with 1, it is a current-thread runtime
    #[arg(long, default_value_t = threads())]
    threads: usize,

    /// Compares with another build of redlease instead of other libraries: a release such as
    /// 0.6.0, a commit, or a build of this program
    #[arg(long, value_name = "BUILD", conflicts_with = "write")]
    beside: Option<String>,

    /// Writes the table and the page of the guide into the checkout in this folder, and prints
    /// the table for the README
    #[arg(long, value_name = "FOLDER", conflicts_with = "scenarios")]
    write: Option<PathBuf>,

    #[command(subcommand)]
    role: Option<Role>,
}

#[derive(Subcommand)]
enum Role {
    /// A process of a load; this program starts it
    #[command(hide = true)]
    Worker,
}

/// The settings for a smoke run: a single round with short slices.
const QUICK: (usize, Duration) = (1, Duration::from_millis(50));

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    if let Some(Role::Worker) = arguments.role {
        return worker::main();
    }
    let (rounds, slice) = match arguments.quick {
        true => QUICK,
        false => (
            arguments.rounds.max(1),
            Duration::from_millis(arguments.slice),
        ),
    };
    let scale = Scale {
        slice,
        rounds,
        threads: arguments.threads,
        quick: arguments.quick,
    };
    let mut scenarios = arguments.scenarios;
    if scenarios.is_empty() {
        scenarios.extend(Scenario::value_variants());
        if arguments.beside.is_none() {
            scenarios.retain(|scenario| !Scenario::REDLEASE_ONLY.contains(scenario));
        }
    }
    let mut companions = Vec::new();
    if scenarios.contains(&Scenario::WithLock) {
        builds::here(with_lock::PACKAGE)?;
        companions.push(with_lock::PACKAGE);
    }
    let other_build = match &arguments.beside {
        Some(build) => Some(builds::other(build, &companions)?),
        None => None,
    };
    let contenders = match other_build {
        Some(_) => &Contender::BUILDS[..],
        None => &Contender::ALL,
    };
    let setting = setting(scale, contenders)?;
    let head = table::head(&setting);
    println!("{}; {}", setting.versions, setting.run);
    let round_trip = figure::text(setting.replica_round_trip_millis);
    println!("With a replica across a link, each round trip takes {round_trip} ms.\n\n{head}");
    let start = Instant::now();
    let mut rows = Vec::new();
    for scenario in scenarios {
        for mut entry in scenario.entries(scale) {
            if let Some(program) = &other_build {
                entry = entry.compared_with_build(program);
            }
            let samples = measure::run(&entry.case)
                .with_context(|| format!("{}: {}", scenario.title(), entry.label))?;
            for figure in &entry.figures {
                let row = Row::new(scenario, &entry, figure, &samples);
                println!("{}", row.line(&setting));
                rows.push(row);
            }
        }
    }
    println!("\n{:.0} s", start.elapsed().as_secs_f64());
    match &arguments.write {
        Some(folder) => write(folder, &setting, &rows),
        None => Ok(()),
    }
}

fn write(checkout: &Path, setting: &Setting, rows: &[Row]) -> Result<()> {
    let files = [
        ("benches/compare/README.md", table::page(setting, rows)),
        ("docs/benchmarks.md", summary::page(setting, rows)?),
    ];
    for (name, text) in files {
        let file = checkout.join(name);
        std::fs::create_dir_all(file.parent().context("a file has a folder")?)?;
        std::fs::write(&file, text)?;
        println!("wrote {}", file.display());
    }
    let table = summary::readme_table(setting, rows)?;
    println!("\nCopy this table to \"Performance\" in README.md:\n\n{table}");
    Ok(())
}

fn setting(scale: Scale, contenders: &'static [Contender]) -> Result<Setting> {
    let rounds = match scale.rounds {
        1 => "1 round".to_owned(),
        rounds => format!("medians of {rounds} rounds"),
    };
    let runtime = match scale.threads {
        1 => "current-thread runtimes".to_owned(),
        threads => format!("runtimes of {threads} threads"),
    };
    let mut run = format!(
        "{rounds}, slices of {} ms, {runtime}",
        scale.slice.as_millis()
    );
    if scale.quick {
        run.push_str("; a smoke run: the figures say nothing");
    }
    if cfg!(debug_assertions) {
        run.push_str("; a debug build: the figures say nothing");
    }
    let server = Launch::default().start()?;
    let round_trip = |delay| Link::in_front_of(server.port, delay)?.round_trip_millis();
    Ok(Setting {
        contenders,
        round_trip_millis: round_trip(ONE_WAY_NEARBY)?,
        replica_round_trip_millis: round_trip(ONE_WAY_REPLICA)?,
        versions: format!(
            "{}, {}; redlease {}, rslock {}, async-redis-lock {}, distkit {}, redissun {}",
            processor(),
            server.version()?,
            version("redlease")?,
            version("rslock")?,
            version("async-redis-lock")?,
            version("distkit")?,
            version("redissun")?,
        ),
        run,
        command: format!(
            "cargo run --release -p compare -- --rounds {} --slice {} --write .",
            scale.rounds,
            scale.slice.as_millis()
        ),
    })
}

/// Describes the number of cores, and the CPU model if the system reports it.
fn processor() -> String {
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find(|line| line.starts_with("model name"));
    match model.and_then(|line| line.split_once(": ")) {
        Some((_, model)) => format!("{} cores ({model})", threads()),
        None => format!("{} cores", threads()),
    }
}

/// Returns the version of a package that this program was built with.
fn version(package: &str) -> Result<&'static str> {
    let lock = include_str!("../../../Cargo.lock");
    let name = format!("name = \"{package}\"\nversion = \"");
    let found = lock
        .split_once(&name)
        .and_then(|(_, rest)| rest.split_once('"'));
    Ok(found
        .with_context(|| format!("{package} is not in Cargo.lock"))?
        .0)
}

fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}
