//! Fixtures shared by the tests, the examples, the torture test and the benchmarks: dedicated Redis
//! servers (standalone, with replicas, with sentinels or as a cluster), a proxy that injects
//! network faults, and a network that can be partitioned.
//!
//! Functions that wait for a long time are async, so that the test's own tasks keep running. All
//! others block briefly.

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
mod descriptors;
mod haproxy;
mod kvrocks;
mod launch;
mod network;
mod panics;
mod preload;
mod process;
mod programs;
mod proxy;
mod release;
mod replicated;
mod replication;
mod sentinels;
mod server;
mod servers;
mod slots;
mod tls;
mod twemproxy;
mod url;
mod wait;

pub use capabilities::{report_retry, report_skip};
pub use cluster::{Cluster, ClusterOptions, Move};
pub use commit::{export_commit, revision_of, run};
pub use haproxy::HaProxy;
pub use launch::Launch;
pub use network::Network;
pub use panics::panic_on_purpose;
pub use preload::{SLOW_LOCALHOST, shared_library};
pub use process::{freeze, thaw};
pub use programs::{cli_program, server_program};
pub use proxy::{Messages, Mode, Proxy, RequestFilter, ShardingProxy, runtime};
pub use release::{until_all_released, until_released, until_released_blocking};
pub use replicated::Replicated;
pub use replication::Switch;
pub use sentinels::{MASTER, SentinelOptions, Sentinels};
pub use server::Server;
pub use servers::Servers;
pub use slots::{key_in, slot_of};
pub use tls::{Identity, Tls};
pub use twemproxy::Twemproxy;
pub use url::{NO_GRACE, bare};
pub use wait::{DEADLINE, eventually, eventually_blocking, rounds, unique_key};
