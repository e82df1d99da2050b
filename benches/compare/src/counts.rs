//! What a server counts, and what it costs.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use testkit::Server;

pub struct Counts {
    /// How often each command was called, scripts' own calls included.
    calls: BTreeMap<String, u64>,
    /// CPU time of the process, user and system.
    cpu: Duration,
}

impl Counts {
    pub fn of(server: &Server) -> Result<Self> {
        let stats: String = server.query(&["INFO", "commandstats"])?;
        let mut calls = BTreeMap::new();
        for line in stats.lines() {
            let Some((name, rest)) = line
                .strip_prefix("cmdstat_")
                .and_then(|line| line.split_once(":calls="))
            else {
                continue;
            };
            let count = rest.split(',').next().unwrap_or(rest);
            let count = count.parse().with_context(|| not_understood(line))?;
            calls.insert(name.to_owned(), count);
        }
        let used: String = server.query(&["INFO", "cpu"])?;
        let mut cpu = Duration::ZERO;
        for name in ["used_cpu_user:", "used_cpu_sys:"] {
            let mut lines = used.lines();
            let seconds = lines.find_map(|line| line.strip_prefix(name));
            let seconds = seconds.with_context(|| not_understood(name))?.parse();
            cpu += Duration::from_secs_f64(seconds.with_context(|| not_understood(name))?);
        }
        Ok(Self { calls, cpu })
    }

    pub fn cpu_since(&self, earlier: &Self) -> Duration {
        self.cpu.saturating_sub(earlier.cpu)
    }

    /// Requests since an earlier count.
    ///
    /// A request is what a client sends. `INFO commandstats` counts what a script calls as well,
    /// so these are told apart by name: scripts, connection and channel commands are requests,
    /// and `SET` is one if this client sends it (`sends_set`; its scripts call none).
    pub fn requests_since(&self, earlier: &Self, sends_set: bool) -> u64 {
        let request = |name: &str| {
            let parent = name.split('|').next().unwrap_or(name);
            matches!(
                parent,
                "evalsha" | "eval" | "script" | "client" | "hello" | "subscribe" | "ping" | "wait"
            ) || (name == "set" && sends_set)
        };
        let requests = self.calls.iter().filter(|(name, _)| request(name));
        requests
            .map(|(name, calls)| calls - earlier.calls.get(name).copied().unwrap_or_default())
            .sum()
    }
}

fn not_understood(what: &str) -> String {
    format!("INFO is not understood: {what}")
}
