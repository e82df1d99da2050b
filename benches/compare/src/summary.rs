//! The page of the guide: the few figures that a user cares about.

use std::fmt::Write;

use anyhow::{Context, Result};

use crate::contender::Contender;
use crate::figure::{Spread, text};
use crate::scenario::Scenario::{
    self, Blocking, BlockingLink, Cluster, FourProcesses, Quorum, QuorumContended, Replica, Scoped,
    ScopedLink, Uncontended,
};
use crate::scenario::{CYCLES_PER_SECOND, SERVER_MICROS};
use crate::table::{Row, Setting};

/// A row of the page: what it is called there, and its scenario and label in the full table. Each shows
/// the cycles in a second.
type Line = (&'static str, Scenario, &'static str);

const OVER_A_LINK: [Line; 9] = [
    ("a new name each time, 1 task", ScopedLink, "new names × 1"),
    ("16 tasks", ScopedLink, "new names × 16"),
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
];

const ON_LOOPBACK: [Line; 12] = [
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
    (
        "`wait_for_replicas(1)`, 1 task",
        Replica,
        "1 task, `wait_for_replicas(1)`",
    ),
    ("Cluster, 16 tasks", Cluster, "16 tasks"),
    ("quorum of 3, 1 task", Quorum, "of 3, 1 task"),
    (
        "quorum of 5, one key, wanted by 10 processes",
        QuorumContended,
        "10 processes",
    ),
];

pub fn page(setting: &Setting, rows: &[Row]) -> Result<String> {
    Ok(format!(
        "# Benchmarks\n\n\
         Cycles of acquiring and releasing per second, with no work in between.\n\n\
         ## Over a link\n\n\
         Scoped guards, with a round trip of {} ms, as within a data centre.\n\n{}\n\
         ## On loopback\n\n\
         Here the processor is the limit. The first six rows are scoped guards, and the others await \
         their release.\n\n{}\n\
         ## What the figures mean\n\n\
         {NOTES}\n{}\n\n\
         {}; {}. The contenders take turns within each round. The range is that of the rounds, and \
         \"even\" means that neither was faster in all of them. All figures and the method are \
         in `benches/compare/README.md` of the repository. To take them again:\n\n\
         ```sh\n{}\n```\n",
        text(setting.round_trip_millis),
        table(&OVER_A_LINK, rows)?,
        table(&ON_LOOPBACK, rows)?,
        cost_of_fencing(rows).context("no figures of the server's time")?,
        setting.versions,
        setting.run,
        setting.command,
    ))
}

const NOTES: &str = "\
- Each acquisition of redlease takes a fencing token, respects the queue of waiters and is watched for \
its loss. rslock and bare redis-rs (`SET NX`, and a script to release) do none of that, and wait for no replica.\n\
- redlease and async-redis-lock release a dropped guard in the background, so the caller waits for one \
round trip. rslock and bare redis-rs wait for two.\n\
- Where the tasks of one process want the same key, they hand the lock over without asking Redis.\n\
- In a quorum, redlease serves waiters in turn. rslock lets whoever has just released take the lock \
again, which is faster and lets the others wait for long.";

fn cost_of_fencing(rows: &[Row]) -> Option<String> {
    let wanted = (Uncontended, "256 tasks", SERVER_MICROS);
    let mut rows = rows.iter();
    let row = rows.find(|row| (row.scenario, &*row.label, row.figure) == wanted)?;
    Some(format!(
        "- A fencing token costs Redis two more commands, and a second key that expires. With 256 tasks, a \
         cycle takes Redis {} µs, and {} µs with bare redis-rs.",
        text(row.median(Contender::Redlease)?),
        text(row.median(Contender::Floor)?),
    ))
}

fn table(lines: &[Line], rows: &[Row]) -> Result<String> {
    let mut table =
        "| load | redlease | compared with | ratio (range) | redlease is | async-redis-lock |\n\
                     |---|---:|---|---|---|---:|\n"
            .to_owned();
    for &(name, scenario, label) in lines {
        let cells = rows
            .iter()
            .filter(|row| row.scenario == scenario && row.label == label)
            .find(|row| row.figure == CYCLES_PER_SECOND)
            .and_then(cells)
            .with_context(|| format!("no figures for the row '{name}'"))?;
        writeln!(table, "| {name} | {cells} |")?;
    }
    Ok(table)
}

fn cells(row: &Row) -> Option<String> {
    let (other, ratio) = row.ratio?;
    Some(format!(
        "{} | {}: {} | {} × ({} … {}) | {} | {}",
        text(row.median(Contender::Redlease)?),
        other.name(),
        text(row.median(other)?),
        text(ratio.median),
        text(ratio.least),
        text(ratio.most),
        standing(ratio),
        row.median(Contender::AsyncRedisLock)
            .map(text)
            .unwrap_or_default(),
    ))
}

fn standing(ratio: Spread) -> &'static str {
    if ratio.least > 1.0 {
        "ahead"
    } else if ratio.most < 1.0 {
        "behind"
    } else {
        "even"
    }
}
