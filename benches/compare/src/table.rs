//! Formats the figures as a Markdown table.

use std::fmt::Write;

use crate::contender::Contender;
use crate::figure::{Spread, text};
use crate::measure::Samples;
use crate::peers;
use crate::scenario::{Against, Entry, Figure, Scenario};

/// A description of the conditions under which the figures were measured.
pub struct Setting {
    /// The contenders that have a column.
    pub contenders: &'static [Contender],
    /// The round-trip time of a `PING` over the short link.
    pub round_trip_millis: f64,
    /// The same for each of the two links in the loads with a replica across a link.
    pub replica_round_trip_millis: f64,
    pub versions: String,
    pub run: String,
    /// The command that repeats the measurements.
    pub command: String,
}

/// One figure, for all contenders.
pub struct Row {
    pub scenario: Scenario,
    pub label: String,
    pub figure: &'static str,
    /// Each contender's median across all rounds.
    pub medians: Vec<(Contender, f64)>,
    /// redlease's median divided by another contender's, with the range of the per-round ratios.
    pub ratio: Option<(Contender, Spread)>,
}

impl Row {
    pub fn new(scenario: Scenario, entry: &Entry, figure: &Figure, samples: &Samples) -> Self {
        let rounds = |contender| {
            let samples = samples.get(&contender)?;
            Some(samples.iter().map(figure.of).collect::<Vec<_>>())
        };
        let medians: Vec<_> = samples
            .keys()
            .filter_map(|&contender| Some((contender, Spread::of(rounds(contender)?).median)))
            .collect();
        let ratio = figure.against.and_then(|against| {
            let other = choose(against, &medians)?;
            let (ours, theirs) = (rounds(Contender::Redlease)?, rounds(other)?);
            let ratios = ours.iter().zip(&theirs).map(|(a, b)| a / b).collect();
            let median = Spread::of(ours).median / Spread::of(theirs).median;
            Some((
                other,
                Spread {
                    median,
                    ..Spread::of(ratios)
                },
            ))
        });
        Self {
            scenario,
            label: entry.label.clone(),
            figure: figure.name,
            medians,
            ratio,
        }
    }

    pub fn median(&self, contender: Contender) -> Option<f64> {
        let found = self.medians.iter().find(|(name, _)| *name == contender);
        found.map(|&(_, median)| median)
    }

    /// Formats the row as a line of the table.
    pub fn line(&self, setting: &Setting) -> String {
        let mut line = format!(
            "| {}: {} | {} |",
            self.scenario.title(),
            self.label,
            self.figure
        );
        for &contender in setting.contenders {
            let median = self.median(contender).map(text).unwrap_or_default();
            let _ = write!(line, " {median} |");
        }
        let ratio = self.ratio.map(|(other, ratio)| {
            let (median, min, max) = (text(ratio.median), text(ratio.min), text(ratio.max));
            format!("**{median}** × {} ({min} … {max})", other.name())
        });
        let _ = write!(line, " {} |", ratio.unwrap_or_default());
        line
    }
}

/// Returns the contender to compare with, given each contender's median.
fn choose(against: Against, medians: &[(Contender, f64)]) -> Option<Contender> {
    let peers = medians
        .iter()
        .filter(|(contender, median)| contender.is_peer() && median.is_finite());
    let best = match against {
        Against::Fixed(contender) => return Some(contender),
        Against::HighestPeer => peers.max_by(|a, b| a.1.total_cmp(&b.1)),
        Against::LowestPeer => peers.min_by(|a, b| a.1.total_cmp(&b.1)),
    };
    best.map(|&(contender, _)| contender)
}

/// Returns the table's header.
pub fn head(setting: &Setting) -> String {
    let mut names = String::new();
    for contender in setting.contenders {
        let _ = write!(names, " {} |", contender.name());
    }
    format!(
        "| load | figure |{names} redlease ÷ other |\n|---|---|{}---|",
        "---:|".repeat(setting.contenders.len())
    )
}

/// Returns the page with the full results, which is this program's README.
pub fn page(setting: &Setting, rows: &[Row]) -> String {
    let lines: Vec<String> = rows.iter().map(|row| row.line(setting)).collect();
    format!(
        "# Benchmarks\n\n\
         {}; {}.\n\n\
         {}\n{}\n\n\
         {}\n\n\
         Written by `{}`, with the summary in `docs/benchmarks.md`.\n",
        setting.versions,
        setting.run,
        head(setting),
        lines.join("\n"),
        notes(setting),
        setting.command,
    )
}

fn notes(setting: &Setting) -> String {
    format!(
        "Method:\n\n\
         - A cycle acquires a lock and waits for its release, using a handle that is created once. The \
         libraries take turns in short time slices on the same servers, in new processes each time. Each \
         figure is the median of all rounds; the slowest loads only run three rounds. The ratio compares \
         the medians, and is followed by the lowest and highest ratio in any round. For rates, hand-offs, \
         waits and fairness, it compares redlease with the best of the other libraries in that row.\n\
         - In the loads with dropped guards, a cycle creates a handle, acquires the lock and drops the \
         guard. rslock still waits for its release, because dropping its guard does not release the lock. \
         So does blocking redis-rs, which uses one connection per thread.\n\
         - **bare redis-rs** is the baseline. It sends `SET NX PX` and a compare-and-delete script over one \
         multiplexed connection, without waiting, renewal or fencing. In the load with held locks, it \
         sends one compare-and-`PEXPIRE` script per lock, in pipelines of 100.\n\
         - **redlease** uses its defaults, so every lock gets a fencing token and is renewed. \
         **redlease, no wait** sets `wait_for_replicas(0)`.\n\
         - **rslock** uses its defaults, with `acquire` and `release().await`. Its waiters retry after a \
         random delay of up to 200 ms. **rslock, {} ms** uses a shorter delay, which gives the fastest \
         handovers. rslock has no fencing, and only renews a lock inside `using`.\n\
         - **async-redis-lock** waits indefinitely, retrying every {} ms, and renews three times per TTL. \
         It supports neither fencing nor a quorum.\n\
         - **distkit** uses `lock`, retrying every {} ms instead of the default 50 ms, and renews three times \
         per TTL. `lock` waits for a tick of tokio's timer before its first request, which limits a task to \
         about 1,000 cycles per second. Its `try_lock` does not have that delay. It supports neither fencing \
         nor a quorum.\n\
         - **redissun** uses its plain `Lock`, with the default pool of {} connections, and renews three times \
         per TTL. Its waiters are notified through pub/sub. Its `FencedLock` and `FairLock` are not measured. \
         With a replica, each acquire and release blocks a connection until the replica confirms it, so \
         **redissun, pool of {}** has more connections.\n\
         - Only redlease and redissun wait for a replica, which is checked by counting `WAIT` on the master. \
         redissun does not wait with a plain URL, so it gets the same address from a sentinel.\n\
         - The TTL is 10 s, unless the table says otherwise.\n\
         - The servers run without persistence, unless the load mentions `appendfsync always`. The \
         append-only file is then in the temporary directory, so set `TMPDIR` if that is not on a disk.\n\
         - Requests are counted with `INFO commandstats` and summed over all servers. They include \
         scripts, connection and channel commands, and `SET` or `DEL` if the client sends it directly, but not \
         the commands that scripts run. Server and client times are the user and system CPU time of those \
         processes.\n\
         - A wait lasts from the call until it returns the guard. A hand-off lasts from the end of one \
         critical section to the start of the next. Jain's index measures fairness across all tasks, where \
         1 is perfectly fair.\n\
         - A frozen server has been stopped with a signal, and its connections are still open.\n\
         - Servers are reached over loopback, unless the load mentions a link. A link is a proxy on the same \
         machine that delays traffic in both directions. A `PING` over it takes {} ms, or 20 ms where the \
         table says so. With a replica across a link, the guards are dropped, and a round trip takes {} ms \
         both from the client to the master and from there to the replica.",
        peers::RSLOCK_EAGER_RETRY.as_millis(),
        peers::ASYNC_REDIS_LOCK_RETRY.as_millis(),
        peers::DISTKIT_RETRY.as_millis(),
        peers::REDISSUN_DEFAULT_POOL,
        peers::REDISSUN_LARGE_POOL,
        text(setting.round_trip_millis),
        text(setting.replica_round_trip_millis),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use Contender::{
        AsyncRedisLock, Distkit, Floor, Redlease, RedleaseNoWait, Rslock, RslockEager,
    };

    #[test]
    fn the_best_peer_is_another_lock_library_that_has_a_figure() {
        let medians = [
            (Floor, 9.0),
            (Redlease, 1.0),
            (RedleaseNoWait, 8.0),
            (Rslock, 3.0),
            (RslockEager, f64::NAN),
            (AsyncRedisLock, 2.0),
            (Distkit, 4.0),
        ];
        assert_eq!(choose(Against::HighestPeer, &medians), Some(Distkit));
        assert_eq!(choose(Against::LowestPeer, &medians), Some(AsyncRedisLock));
        assert_eq!(choose(Against::HighestPeer, &medians[..3]), None);
    }
}
