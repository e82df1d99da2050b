//! The setups from `docs/production.md`. A test checks that they match the table there.

use std::time::Duration;

use clap::ValueEnum;
use redlease::{Builder, Locker};

/// The default TTL, which the setups are designed for.
pub const TTL: Duration = Duration::from_secs(10);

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
    /// Returns the name used in the first column of the guide's table.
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
            Self::Volatile | Self::Quorum => Locker::builder().restart_grace(TTL),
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

    const GUIDE: &str = include_str!("../../../../docs/production.md");

    /// Returns the cells of each row in the guide's table of setups.
    fn rows() -> Vec<Vec<&'static str>> {
        let lines = GUIDE.lines();
        let table = lines.skip_while(|line| !line.starts_with("| deployment | servers |"));
        let rows = table.skip(2).take_while(|line| line.starts_with('|'));
        let cells = |row: &'static str| row.split('|').skip(1).map(str::trim).collect();
        rows.map(cells).collect()
    }

    fn code_in(cell: &str) -> Vec<&str> {
        cell.split('`').skip(1).step_by(2).collect()
    }

    #[test]
    fn setups_match_the_table_in_the_guide() {
        assert!(GUIDE.contains(&format!("Set `{COMMON_SETTING}` in all of them")));
        assert!(GUIDE.contains(&format!("for the default TTL of {} s", TTL.as_secs())));
        let (rows, setups) = (rows(), Setup::value_variants());
        assert_eq!(rows.len(), setups.len());
        for (row, setup) in rows.iter().zip(setups) {
            assert_eq!(row[0], setup.name());
            let settings = [setup.sentinel_settings(), &setup.server_settings()].concat();
            let mut documented = code_in(row[1]);
            if row[1].starts_with("the same as for Sentinel") {
                let sentinel = rows.iter().find(|row| row[0] == Setup::Sentinel.name());
                documented.extend(code_in(sentinel.unwrap()[1]));
            }
            assert_eq!(documented, settings, "{setup:?}");
            let builder = match code_in(row[2])[..] {
                [] => Locker::builder(),
                [".restart_grace(ttl)"] => Locker::builder().restart_grace(TTL),
                [".wait_for_replicas(1)"] => Locker::builder().wait_for_replicas(1),
                ref other => panic!("the guide has unknown options for {setup:?}: {other:?}"),
            };
            assert_eq!(format!("{builder:?}"), format!("{:?}", setup.builder()));
        }
    }
}
