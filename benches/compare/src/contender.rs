//! The libraries being compared, and the interface that a load needs from each.

use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// How long a key outlives a crashed holder, unless a scenario overrides it.
pub const TTL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
pub enum Contender {
    /// Bare redis-rs: the least that a lock on Redis costs.
    Floor,
    Redlease,
    /// redlease with `wait_for_replicas(0)`.
    RedleaseNoWait,
    /// Another build of redlease, in its place when this one is asked to stand beside it.
    OtherBuild,
    Rslock,
    /// rslock whose waiters try again sooner than by default.
    RslockEager,
    AsyncRedisLock,
    Distkit,
    Redissun,
    /// redissun with more connections than by default.
    RedissunLargePool,
}

impl Contender {
    /// The contenders in a normal run.
    pub const ALL: [Self; 9] = [
        Self::Floor,
        Self::Redlease,
        Self::RedleaseNoWait,
        Self::Rslock,
        Self::RslockEager,
        Self::AsyncRedisLock,
        Self::Distkit,
        Self::Redissun,
        Self::RedissunLargePool,
    ];

    /// The contenders when comparing with another build.
    pub const BUILDS: [Self; 3] = [Self::Floor, Self::Redlease, Self::OtherBuild];

    pub fn name(self) -> &'static str {
        match self {
            Self::Floor => "bare redis-rs",
            Self::Redlease => "redlease",
            Self::RedleaseNoWait => "redlease, no wait",
            Self::OtherBuild => "the other build",
            Self::Rslock => "rslock",
            Self::RslockEager => "rslock, 10 ms",
            Self::AsyncRedisLock => "async-redis-lock",
            Self::Distkit => "distkit",
            Self::Redissun => "redissun",
            Self::RedissunLargePool => "redissun, pool of 64",
        }
    }

    /// Returns `true` if it is another lock library.
    pub fn is_peer(self) -> bool {
        !Self::BUILDS.contains(&self) && self != Self::RedleaseNoWait
    }

    /// Returns `true` if each `SET` that the server counts stands for one request.
    ///
    /// Most of these send `SET` directly. redissun's release script calls it to store a marker,
    /// which the client then removes with a `DEL` request. Counting `DEL` instead would include the
    /// calls from scripts.
    pub fn has_request_per_set(self) -> bool {
        matches!(
            self,
            Self::Floor
                | Self::Rslock
                | Self::RslockEager
                | Self::Distkit
                | Self::Redissun
                | Self::RedissunLargePool
        )
    }
}

/// The servers that store the locks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Store {
    /// The URL of a single server, or the URLs of a quorum or cluster.
    pub urls: Vec<String>,
    pub is_cluster: bool,
    /// The loopback port of a sentinel that reports the single server's address.
    pub sentinel_port: Option<u16>,
    /// Whether redlease's default of waiting for a replica is turned off.
    pub ignores_replicas: bool,
}

/// A connected lock library. Clones share the connection.
pub trait Client: Clone + Send + Sync + Sized + 'static {
    type Lock: Lock;

    fn connect(store: &Store) -> impl Future<Output = Result<Self>> + Send;

    /// Creates a handle for one key, which a task can reuse for many cycles.
    fn lock(&self, key: &str, ttl: Duration) -> Self::Lock;
}

pub trait Lock: Send + 'static {
    type Guard: Send + 'static;

    /// Waits for the lock, with no timeout.
    fn acquire(&mut self) -> impl Future<Output = Result<Self::Guard>> + Send;

    /// Releases the lock and waits for the reply.
    fn release(&mut self, guard: Self::Guard) -> impl Future<Output = Result<()>> + Send;

    /// Disposes of a guard as a program would at the end of a scope: by dropping it, if that
    /// releases the lock.
    fn end_scope(&mut self, guard: Self::Guard) -> impl Future<Output = Result<()>> + Send {
        self.release(guard)
    }
}

/// A library that renews a lease while its guard is held.
pub trait Renewing: Client {
    fn is_lost(guard: &<Self::Lock as Lock>::Guard) -> bool;
}
