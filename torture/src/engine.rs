//! The kinds of Redis deployment that a run can use.

use clap::ValueEnum;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Engine {
    /// One server.
    Server,
    /// A majority of servers that do not know each other.
    Quorum,
    /// A master with replicas, watched by sentinels.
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
