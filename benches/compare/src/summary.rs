//! The page of the guide: the few figures that a user cares about.

use std::fmt::Write;

use anyhow::{Context, Result};

use crate::contender::Contender;
use crate::figure::{Spread, text};
use crate::scenario::{CYCLES_PER_SECOND, Scenario};
use crate::table::{Row, Setting};

/// The rows of the page: what a row is called there, and its scenario and label in the full table.
/// Each shows the cycles in a second.
const ROWS: [(&str, Scenario, &str); 12] = [
    (
        "scoped guard, a new name each time, 1 task",
        Scenario::Scoped,
        "new names × 1",
    ),
    ("the same, 256 tasks", Scenario::Scoped, "new names × 256"),
    (
        "scoped guard, the same name again at once, 1 task",
        Scenario::Scoped,
        "own name × 1",
    ),
    ("`unlock().await`, 1 task", Scenario::Uncontended, "1 task"),
    (
        "one key, wanted by 4 processes of 4 tasks",
        Scenario::FourProcesses,
        "4 processes × 4",
    ),
    (
        "a server with a replica, 1 task",
        Scenario::Replica,
        "1 task, `wait_for_replicas(0)`",
    ),
    (
        "the same, with `wait_for_replicas(1)`",
        Scenario::Replica,
        "1 task, `wait_for_replicas(1)`",
    ),
    (
        "a server with a replica, 64 tasks",
        Scenario::Replica,
        "64 tasks, `wait_for_replicas(0)`",
    ),
    (
        "the same, with `wait_for_replicas(1)`",
        Scenario::Replica,
        "64 tasks, `wait_for_replicas(1)`",
    ),
    ("Cluster, 16 tasks", Scenario::Cluster, "16 tasks"),
    ("quorum of 3, 1 task", Scenario::Quorum, "of 3, 1 task"),
    (
        "quorum of 5, one key, wanted by 10 processes",
        Scenario::QuorumContended,
        "10 processes",
    ),
];

pub fn page(setting: &Setting, rows: &[Row]) -> Result<String> {
    let mut lines = String::new();
    for (name, scenario, label) in ROWS {
        let cells = rows
            .iter()
            .filter(|row| row.scenario == scenario && row.label == label)
            .find(|row| row.figure == CYCLES_PER_SECOND)
            .and_then(cells)
            .with_context(|| format!("no figures for the row '{name}'"))?;
        writeln!(lines, "| {name} | {cells} |")?;
    }
    Ok(format!(
        "# Benchmarks\n\n\
         Cycles of acquiring and releasing per second, with no work in between.\n\n\
         | load | redlease | compared with | ratio (range) | redlease is |\n\
         |---|---:|---|---|---|\n\
         {lines}\n\
         {NOTES}\n\n\
         {}; {}. The contenders take turns within each round. The ratio is the median of the \
         rounds, and \"even\" means that neither was faster in all of them. All figures, a chart and \
         the method are in `benches/compare/README.md` of the repository. To take them again:\n\n\
         ```sh\n{}\n```\n",
        setting.versions, setting.run, setting.command,
    ))
}

const NOTES: &str = "\
- Each acquisition of redlease takes a fencing token, respects the queue of waiters and is watched for \
its loss. rslock and bare redis-rs (`SET NX`, and a script to release) do none of that, and wait for no replica.\n\
- A dropped guard is released in the background. Locking the same name again at once waits for that \
release, so a tight loop is faster with `unlock().await`.\n\
- Where the tasks of one process want the same key, they hand the lock over without asking Redis.\n\
- In a quorum, redlease serves waiters in turn. rslock lets whoever has just released take the lock \
again, which is faster and lets the others wait for long.\n\
- Over a real network, the round trip counts for more than these differences.";

fn cells(row: &Row) -> Option<String> {
    let (other, ratio) = row.ratio?;
    Some(format!(
        "{} | {}: {} | {} × ({} … {}) | {}",
        text(row.median(Contender::Redlease)?),
        other.name(),
        text(row.median(other)?),
        text(ratio.median),
        text(ratio.least),
        text(ratio.most),
        standing(ratio),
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
