//! A server's command counts and CPU time.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use testkit::Server;

pub struct Counts {
    /// How often each command was called, including calls from scripts.
    calls: BTreeMap<String, u64>,
    /// The process's user and system CPU time.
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

    /// Returns how often a command was called since an earlier count.
    pub fn calls_since(&self, earlier: &Self, command: &str) -> u64 {
        let calls = |counts: &Self| counts.calls.get(command).copied().unwrap_or_default();
        calls(self) - calls(earlier)
    }

    /// Returns the number of requests since an earlier count.
    ///
    /// A request is a command that a client sends. `INFO commandstats` also counts the commands
    /// that scripts call, so they are distinguished by name. Scripts, connection commands and
    /// channel commands are requests. Whether `SET` counts depends on the client.
    pub fn requests_since(&self, earlier: &Self, has_request_per_set: bool) -> u64 {
        let request = |name: &str| {
            let parent = name.split('|').next().unwrap_or(name);
            matches!(
                parent,
                "evalsha" | "eval" | "script" | "client" | "hello" | "subscribe" | "ping" | "wait"
            ) || (name == "set" && has_request_per_set)
        };
        let requests = self.calls.keys().filter(|name| request(name));
        requests.map(|name| self.calls_since(earlier, name)).sum()
    }
}

fn not_understood(what: &str) -> String {
    format!("INFO is not understood: {what}")
}
