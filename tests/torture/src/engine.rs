//! The kinds of Redis deployment that a run can use.

use clap::ValueEnum;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Engine {
    /// A single Redis server.
    Server,
    /// Three independent Redis servers. A lock needs a majority of them.
    Quorum,
    /// A master with replicas, monitored by Redis Sentinel.
    Sentinel,
    /// A Redis Cluster.
    Cluster,
}

impl Engine {
    /// Returns the engine for the given number of independent servers.
    pub fn over(servers: usize) -> Self {
        if servers == 1 {
            Self::Server
        } else {
            Self::Quorum
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Quorum => "quorum",
            Self::Sentinel => "sentinel",
            Self::Cluster => "cluster",
        }
    }

    /// Returns `true` if the servers elect their own masters.
    pub fn is_deployment(self) -> bool {
        matches!(self, Self::Sentinel | Self::Cluster)
    }
}
