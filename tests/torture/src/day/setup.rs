//! The setups under "What to set" on each deployment's page of the guide. A test checks that they
//! match.

use std::time::Duration;

use clap::ValueEnum;
use redlease::{Builder, Locker};

/// The default TTL, which the setups are designed for.
pub const TTL: Duration = Duration::from_secs(10);
/// The `restart_grace` that the guide recommends, which also covers the default lease of `with_lock`.
pub const RESTART_GRACE: Duration = Duration::from_secs(15);

const COMMON_SETTING: &str = "maxmemory-policy noeviction";
const AOF_SETTINGS: [&str; 2] = ["appendonly yes", "appendfsync always"];
const NO_DELAY: &str = "repl-diskless-sync-delay 0";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Setup {
    /// One server with AOF persistence
    Persistent,
    /// One server without persistence
    Volatile,
    /// A master, two replicas and three sentinels
    Sentinel,
    /// Like sentinel, but clients use one address that routes new connections to the master
    OneAddress,
    /// A Redis Cluster of three masters with two replicas each
    Cluster,
    /// Three independent servers without persistence. A lock needs a majority of them
    Quorum,
}

impl Setup {
    /// Returns the name that the report uses.
    pub fn name(self) -> &'static str {
        match self {
            Self::Persistent => "one server with its data",
            Self::Volatile => "one server without persistence",
            Self::Sentinel => "Sentinel",
            Self::OneAddress => "replicas behind one address",
            Self::Cluster => "Cluster",
            Self::Quorum => "a quorum",
        }
    }

    /// Returns the contents of each server's configuration file.
    pub fn configuration(self) -> String {
        format!("{COMMON_SETTING}\n{}\n", self.server_settings().join("\n"))
    }

    pub fn sentinel_settings(self) -> &'static [&'static str] {
        match self {
            Self::Sentinel | Self::OneAddress => {
                &["down-after-milliseconds 2000", "parallel-syncs 100"]
            }
            _ => &[],
        }
    }

    pub fn has_commits(self) -> bool {
        self != Self::Quorum
    }

    pub fn builder(self) -> Builder {
        match self {
            Self::Persistent => Locker::builder(),
            Self::Volatile | Self::Quorum => Locker::builder().restart_grace(RESTART_GRACE),
            Self::Sentinel | Self::OneAddress | Self::Cluster => {
                Locker::builder().wait_for_replicas(1)
            }
        }
    }

    fn server_settings(self) -> Vec<&'static str> {
        let cluster = [
            "cluster-node-timeout 2000",
            "cluster-require-full-coverage no",
        ];
        match self {
            Self::Persistent => AOF_SETTINGS.to_vec(),
            Self::Volatile | Self::Quorum => vec!["save \"\""],
            Self::Sentinel | Self::OneAddress => [&AOF_SETTINGS[..], &[NO_DELAY]].concat(),
            Self::Cluster => [&cluster[..], &AOF_SETTINGS, &[NO_DELAY]].concat(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the section "What to set" of the setup's page.
    fn section(setup: Setup) -> &'static str {
        let page = match setup {
            Setup::Persistent | Setup::Volatile => include_str!("../../../../docs/one_server.md"),
            Setup::Sentinel => include_str!("../../../../docs/sentinel.md"),
            Setup::OneAddress => include_str!("../../../../docs/one_address.md"),
            Setup::Cluster => include_str!("../../../../docs/cluster.md"),
            Setup::Quorum => include_str!("../../../../docs/quorum.md"),
        };
        let (_, rest) = page.split_once("\n## What to set\n").unwrap();
        rest.split("\n## ").next().unwrap()
    }

    /// Returns a block of settings in that section, and the text that introduces it.
    fn block(setup: Setup, position: usize) -> (&'static str, &'static str) {
        let parts: Vec<_> = section(setup).split("```").collect();
        let settings = parts[2 * position + 1].strip_prefix("text\n").unwrap();
        (parts[2 * position], settings)
    }

    #[test]
    fn setups_match_the_guide() {
        let common = include_str!("../../../../docs/production.md");
        assert!(common.contains(&format!("for the default TTL of {} s", TTL.as_secs())));
        for &setup in Setup::value_variants() {
            let (text, settings) = block(setup, usize::from(setup == Setup::Volatile));
            // Redis 6 does not start with this setting, so the setups leave it out.
            let settings = settings.replace("shutdown-timeout 2\n", "");
            assert_eq!(settings, setup.configuration(), "{setup:?}");

            let text = text.replace('\n', " ");
            let builder = if text.contains("wait_for_replicas=1` to the URL") {
                Locker::builder().wait_for_replicas(1)
            } else if text.contains("`restart_grace` to your [longest lease]") {
                assert!(text.contains(&format!(" {} s", RESTART_GRACE.as_secs())));
                Locker::builder().restart_grace(RESTART_GRACE)
            } else {
                Locker::builder()
            };
            let expected = format!("{:?}", setup.builder());
            assert_eq!(format!("{builder:?}"), expected, "{setup:?}");
        }

        let (_, sentinels) = block(Setup::Sentinel, 1);
        let after_monitor = sentinels.lines().skip(1);
        let documented: Vec<_> = after_monitor
            .map(|line| line.replace("sentinel ", "").replace("mymaster ", ""))
            .collect();
        assert_eq!(documented, Setup::Sentinel.sentinel_settings());
    }
}
