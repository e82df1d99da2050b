//! Generates the guide's benchmark page, which shows the few figures that matter to users, and the
//! README's table.

use std::fmt::Write;

use anyhow::{Context, Result};

use crate::contender::Contender;
use crate::figure::text;
use crate::scenario::Scenario::{
    self, Blocking, BlockingLink, Cluster, FourProcesses, HandOff, PersistentLink, Quorum,
    QuorumContended, ReplicaLink, Requests, Scoped, ScopedLink, Uncontended, UncontendedLink,
};
use crate::scenario::{
    CYCLES_PER_SECOND, HAND_OFF_MILLIS, JAINS_INDEX, REPLICATED, REQUESTS_PER_ACQUISITION,
    SERVER_MICROS, WAITING,
};
use crate::table::{Row, Setting};

/// A row on the page: its name there, and its scenario and label in the full table.
type Line = (&'static str, Scenario, &'static str);

const WITH_A_REPLICA: [Line; 4] = [
    ("1 task", ReplicaLink, "1 task"),
    ("4 tasks", ReplicaLink, "4 tasks"),
    ("16 tasks", ReplicaLink, "16 tasks"),
    ("256 tasks", ReplicaLink, "256 tasks"),
];

const OVER_A_LINK: [Line; 12] = [
    ("a new name each time, 1 task", ScopedLink, "new names × 1"),
    ("16 tasks", ScopedLink, "new names × 16"),
    (
        "16 tasks, with `appendfsync always`",
        PersistentLink,
        "new names × 16",
    ),
    ("256 tasks", ScopedLink, "new names × 256"),
    ("the same name again, 1 task", ScopedLink, "own name × 1"),
    ("16 tasks", ScopedLink, "own name × 16"),
    ("256 tasks", ScopedLink, "own name × 256"),
    (
        "blocking, a new name, 1 thread",
        BlockingLink,
        "new names × 1",
    ),
    ("16 threads", BlockingLink, "new names × 16"),
    (
        "blocking, the same name, 1 thread",
        BlockingLink,
        "own name × 1",
    ),
    ("`unlock().await`, 1 task", UncontendedLink, "1 task"),
    ("16 tasks", UncontendedLink, "16 tasks"),
];

const ON_LOOPBACK: [Line; 11] = [
    ("a new name each time, 1 task", Scoped, "new names × 1"),
    ("16 tasks", Scoped, "new names × 16"),
    ("256 tasks", Scoped, "new names × 256"),
    ("the same name again, 1 task", Scoped, "own name × 1"),
    ("16 tasks", Scoped, "own name × 16"),
    ("blocking, a new name, 1 thread", Blocking, "new names × 1"),
    ("`unlock().await`, 1 task", Uncontended, "1 task"),
    (
        "one key, wanted by 4 processes of 4 tasks",
        FourProcesses,
        "4 processes × 4",
    ),
    ("Cluster, 16 tasks", Cluster, "16 tasks"),
    ("quorum of 3, 1 task", Quorum, "of 3, 1 task"),
    (
        "quorum of 5, one key, wanted by 10 processes",
        QuorumContended,
        "10 processes",
    ),
];

/// These rows each show their own figure. All the others show cycles per second.
const UNDER_CONTENTION: [(Line, &str); 4] = [
    (
        (
            "4 processes of 4 tasks: handover time, ms",
            HandOff,
            "4 processes × 4",
        ),
        HAND_OFF_MILLIS,
    ),
    (
        (
            "4 processes of 4 tasks: fairness",
            HandOff,
            "4 processes × 4",
        ),
        JAINS_INDEX,
    ),
    (
        ("24 processes: fairness", Requests, "24 processes"),
        JAINS_INDEX,
    ),
    (
        (
            "24 processes: requests per acquisition",
            Requests,
            "24 processes",
        ),
        REQUESTS_PER_ACQUISITION,
    ),
];

pub fn page(setting: &Setting, rows: &[Row]) -> Result<String> {
    Ok(format!(
        "# Benchmarks\n\n\
         The first three tables show how many times per second a lock can be acquired and released, with no \
         work in between. The servers have no replica and no persistence, unless stated otherwise.\n\n\
         ## With a replica\n\n\
         A round trip takes {} ms to the master, and as long from there to the replica. Each task locks a new \
         name and drops the guard. redlease and redissun wait for the replica, and redissun is also shown \
         with more than its default 4 connections. rslock does not wait, and \"no wait\" is \
         `wait_for_replicas(0)`.\n\n{}\n\
         ## Over a link\n\n\
         This table and the next compare redlease with the fastest other crate, or with bare redis-rs for the \
         blocking API and Cluster. The ratio is redlease's rate divided by the other's.\n\n\
         The round trip takes {} ms, which is typical within a data centre. The last two rows wait for \
         each release. The others just drop the guard.\n\n{}\n\
         ## On loopback\n\n\
         On loopback, the CPU is the bottleneck. The first six rows drop the guard, and the others wait \
         for each release.\n\n{}\n\
         ## Under contention\n\n\
         {CONTENTION}\n\n{}\n\
         ## What the figures mean\n\n\
         {NOTES}\n{}\n\n\
         ## Method\n\n\
         Measured on {}; {}.\n\n\
         The libraries take turns within each round. The range shows the lowest and highest ratio in any \
         round. \
         `benches/compare/README.md` in the repository has the full results and describes the method. To \
         repeat the measurements, run:\n\n\
         ```sh\n{}\n```\n\n\
         ## Build cost\n\n\
         {BUILD_COST}\n",
        text(setting.replica_round_trip_millis),
        wide_table(
            &REPLICATED,
            &WITH_A_REPLICA.map(|line| (line, CYCLES_PER_SECOND)),
            rows
        )?,
        text(setting.round_trip_millis),
        table(&OVER_A_LINK, rows)?,
        table(&ON_LOOPBACK, rows)?,
        wide_table(&WAITING, &UNDER_CONTENTION, rows)?,
        cost_of_fencing(rows).context("no figures of the server's time")?,
        setting.versions,
        setting.run,
        setting.command,
    ))
}

/// Returns the README's table, which shows the best of the other libraries in each row. The rows with
/// a replica come first, because most production servers have one.
pub fn readme_table(setting: &Setting, rows: &[Row]) -> Result<String> {
    let round_trip = text(setting.round_trip_millis);
    let over_a_link = |tasks| format!("{tasks}, no replica, {round_trip} ms round trip");
    let contended = "4 processes that want one lock";
    let rate = "locks per second";
    let lines = [
        (
            &*over_a_link("1 task"),
            rate,
            (ScopedLink, "new names × 1", CYCLES_PER_SECOND),
        ),
        (
            &*over_a_link("256 tasks"),
            rate,
            (ScopedLink, "new names × 256", CYCLES_PER_SECOND),
        ),
        (
            "16 tasks, no replica, on loopback",
            rate,
            (Scoped, "new names × 16", CYCLES_PER_SECOND),
        ),
        (
            contended,
            "ms between holders, lower is better",
            (HandOff, "4 processes × 4", HAND_OFF_MILLIS),
        ),
        (
            contended,
            "fairness, 1 is perfect",
            (HandOff, "4 processes × 4", JAINS_INDEX),
        ),
    ];
    let mut table =
        "| load | measure | redlease | best other crate |\n|---|---|---:|---|\n".to_owned();
    let per_hop = format!(" ({} ms per hop)", text(setting.replica_round_trip_millis));
    for (label, note) in [("1 task", &*per_hop), ("16 tasks", ""), ("256 tasks", "")] {
        let name = format!("{label}, waiting for a replica{note}");
        let cells = find(rows, (ReplicaLink, label, CYCLES_PER_SECOND))
            .and_then(readme_cells_with_a_replica)
            .with_context(|| format!("no figures for the row '{name}'"))?;
        writeln!(table, "| {name} | {rate} | {cells} |")?;
    }
    for (name, measure, wanted) in lines {
        let cells = find(rows, wanted)
            .and_then(readme_cells)
            .with_context(|| format!("no figures for the row '{name}'"))?;
        writeln!(table, "| {name} | {measure} | {cells} |")?;
    }
    Ok(table)
}

/// Spells out a contender's setting, because the README does not explain the short names.
fn readme_name(contender: Contender) -> &'static str {
    match contender {
        Contender::RslockEager => "rslock, retrying every 10 ms",
        Contender::RedissunLargePool => "redissun, 64 connections",
        other => other.name(),
    }
}

const CONTENTION: &str = "\
Several processes want the same key over loopback, and each holder keeps it for 5 ms. In the first two rows, \
a task then rests for 10 ms. The handover time is the mean gap between one holder and the next. Fairness is \
Jain's index of how often each task got the lock, where 1 means equally often. redissun's plain `Lock` \
is notified, and the other libraries poll. rslock is shown with its default retry delay, and with a shorter one. \
async-redis-lock and distkit retry every 10 ms.";

const NOTES: &str = "\
- Every time redlease acquires a lock, it issues a fencing token, respects the queue of waiters, and starts \
monitoring the lease. rslock and bare redis-rs (`SET NX`, plus a script to release) do none of this, and \
the other crates only start renewing the lease.\n\
- All crates except rslock release a dropped guard in the background, so the caller only waits \
for one round trip. With rslock, bare redis-rs or `unlock().await`, the caller waits for two.\n\
- distkit's `lock` waits for a timer tick of about 1 ms before its first request, so it only keeps up when \
there are many tasks. Its `try_lock` does not have that delay, and is not measured.\n\
- When several tasks in one process want the same key, redlease hands the lock from one to the next without \
contacting Redis.\n\
- On a quorum, waiting processes take turns with redlease. rslock lets the process that has just released a lock \
acquire it again, which is faster, but can starve the others.";

const BUILD_COST: &str = "\
redlease's backends are compiled once, with the library, and not each time you rebuild your own crate. In a \
release build with Rust 1.100, the README's async program generates about 22,000 lines of LLVM IR, and the \
blocking one 1,700. The library has 1.5 million, so the first release build takes a few minutes of CPU time. \
`benches/build_cost/count.sh` in the repository prints these counts. The compiler needs about 1 GB of \
memory, and the README's program takes 7 MB when stripped, compared with 1.4 MB for bare redis-rs.";

fn cost_of_fencing(rows: &[Row]) -> Option<String> {
    let row = find(rows, (Uncontended, "256 tasks", SERVER_MICROS))?;
    Some(format!(
        "- A fencing token costs Redis two extra commands and a second key, which expires. With 256 tasks, \
         Redis spends {} µs on each cycle, compared with {} µs for bare redis-rs.",
        text(row.median(Contender::Redlease)?),
        text(row.median(Contender::Floor)?),
    ))
}

fn table(lines: &[Line], rows: &[Row]) -> Result<String> {
    let mut table =
        "| load | redlease | compared with | ratio (range) |\n|---|---:|---|---|\n".to_owned();
    for &(name, scenario, label) in lines {
        let cells = find(rows, (scenario, label, CYCLES_PER_SECOND))
            .and_then(cells)
            .with_context(|| format!("no figures for the row '{name}'"))?;
        writeln!(table, "| {name} | {cells} |")?;
    }
    Ok(table)
}

/// Returns a table with a column for each contender. Each line comes with the figure to show.
fn wide_table(columns: &[Contender], lines: &[(Line, &str)], rows: &[Row]) -> Result<String> {
    let names: Vec<_> = columns.iter().map(|column| column.name()).collect();
    let names = names.join(" | ");
    let mut table = format!(
        "| load | {names} |\n|---|{}\n",
        "---:|".repeat(columns.len())
    );
    for &((name, scenario, label), figure) in lines {
        let row = find(rows, (scenario, label, figure));
        let cells = columns.iter().map(|&column| row?.median(column).map(text));
        let cells = cells
            .collect::<Option<Vec<_>>>()
            .with_context(|| format!("no figures for the row '{name}'"))?;
        writeln!(table, "| {name} | {} |", cells.join(" | "))?;
    }
    Ok(table)
}

/// Returns the row with this scenario, label and figure.
fn find<'a>(rows: &'a [Row], wanted: (Scenario, &str, &str)) -> Option<&'a Row> {
    rows.iter()
        .find(|row| (row.scenario, &*row.label, row.figure) == wanted)
}

fn cells(row: &Row) -> Option<String> {
    let (other, ratio) = row.ratio?;
    let ours = row.median(Contender::Redlease)?;
    Some(format!(
        "{} | {}: {} | {}× ({}–{})",
        text(ours),
        other.name(),
        text(row.median(other)?),
        text(ratio.median),
        text(ratio.min),
        text(ratio.max),
    ))
}

fn readme_cells(row: &Row) -> Option<String> {
    let (best, _) = row.ratio?;
    let (ours, theirs) = (row.median(Contender::Redlease)?, row.median(best)?);
    Some(format!(
        "{} | {} ({})",
        text(ours),
        text(theirs),
        readme_name(best)
    ))
}

/// Compares with the faster setting of redissun, which is the only other crate that waits.
fn readme_cells_with_a_replica(row: &Row) -> Option<String> {
    let (best, theirs) = [Contender::Redissun, Contender::RedissunLargePool]
        .into_iter()
        .filter_map(|peer| Some((peer, row.median(peer)?)))
        .max_by(|a, b| a.1.total_cmp(&b.1))?;
    Some(format!(
        "{} | {} ({}); {} without waiting (rslock)",
        text(row.median(Contender::Redlease)?),
        text(theirs),
        readme_name(best),
        text(row.median(Contender::Rslock)?),
    ))
}
