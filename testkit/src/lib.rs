//! What the tests, the examples, the torture run and the benchmarks share: redis-servers of their
//! own, single, with replicas, with sentinels or as a cluster; a proxy with the faults of a link; and
//! a network that can be partitioned.
//!
//! What waits long is async, so that the test's own tasks go on; all else blocks for a moment.

#![allow(
    clippy::exhaustive_enums,
    reason = "nobody outside this workspace uses it"
)]
#![allow(
    clippy::missing_panics_doc,
    reason = "a panic is how a test says what went wrong"
)]

mod capabilities;
mod cluster;
mod commit;
mod haproxy;
mod kvrocks;
mod launch;
mod network;
mod process;
mod proxy;
mod replicated;
mod replication;
mod sentinels;
mod server;
mod servers;
mod slots;
mod tls;
mod twemproxy;
mod wait;

pub use capabilities::{report_retry, report_skip};
pub use cluster::{Cluster, ClusterOptions, Move};
pub use commit::{export_commit, run};
pub use haproxy::HaProxy;
pub use launch::Launch;
pub use network::Network;
pub use process::{freeze, thaw};
pub use proxy::{Messages, Mode, Proxy, RequestFilter, ShardingProxy, runtime};
pub use replicated::Replicated;
pub use replication::Switch;
pub use sentinels::{MASTER, SentinelOptions, Sentinels};
pub use server::Server;
pub use servers::Servers;
pub use slots::{key_in, slot_of};
pub use tls::{Identity, Tls};
pub use twemproxy::Twemproxy;
pub use wait::{DEADLINE, eventually, eventually_blocking, unique_key};
