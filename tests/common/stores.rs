//! Starts each kind of store, for the conformance cases and other tests that run on all of them.

use std::any::Any;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use certificates::Authority;
use parking_lot::Mutex;
use redlease::{Builder, Error, InMemory, Lock, LockGuard, Locker, blocking};
use testkit::{
    Cluster, ClusterOptions, DEADLINE, MASTER, NO_GRACE, SentinelOptions, Sentinels, Server,
    Servers, unique_key,
};
#[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
use testkit::{Launch, Tls};

/// Two independent lockers that share a store.
pub struct Backend {
    pub one: Locker,
    pub other: Locker,
    /// The kind of lock under test.
    pub primitive: Primitive,
    /// On a quorum, calls return as soon as a majority has replied, so the other servers may lag
    /// behind.
    pub is_quorum: bool,
    /// Keeps the servers running until the case ends.
    _servers: Box<dyn Any + Send + Sync>,
}

/// A kind of exclusive lock.
#[derive(Clone, Copy)]
pub enum Primitive {
    Mutex,
    Writer,
    /// A semaphore's only permit.
    Permit,
    /// A multi-key lock on the given key and one other.
    All,
}

impl Backend {
    /// Returns the lock under test for `key` on `locker`.
    pub fn lock(&self, locker: &Locker, key: &str) -> Lock {
        match self.primitive {
            Primitive::Mutex => locker.mutex(key),
            Primitive::Writer => locker.writer(key),
            Primitive::Permit => locker.permit(key, 1),
            Primitive::All => locker.all([format!("{key}:other"), key.to_owned()]),
        }
    }

    /// The same handle in the blocking API, for use in [`without_async`](Self::without_async).
    pub fn blocking_lock(&self, locker: &Locker, key: &str) -> blocking::Lock {
        self.lock(locker, key).into()
    }

    /// Acquires a lock whose release has returned. Makes a single attempt, except on a quorum,
    /// where a server may still have the key.
    pub async fn try_after_release(&self, lock: &Lock) -> Option<LockGuard> {
        if self.is_quorum {
            lock.try_lock_for(DEADLINE).await.unwrap()
        } else {
            lock.try_lock().await.unwrap()
        }
    }

    /// Returns a TTL that is short enough to wait for, but leaves time for several requests. This
    /// is a second, unless the machine is busy.
    pub async fn short_ttl(&self) -> Duration {
        let lock = self.lock(&self.one, &unique_key());
        let began = Instant::now();
        lock.lock().await.unwrap().unlock().await.unwrap();
        Duration::from_secs((10 * began.elapsed()).as_secs().clamp(1, 5))
    }

    /// Runs a case for the blocking API on a thread without a runtime.
    pub async fn without_async(self, case: impl FnOnce(&Self) + Send + 'static) {
        let thread = std::thread::spawn(move || case(&self));
        let joined = tokio::task::spawn_blocking(|| thread.join()).await;
        if let Err(panic) = joined.expect("joining the thread should not panic") {
            std::panic::resume_unwind(panic);
        }
    }

    async fn of(
        servers: impl Any + Send + Sync,
        locker: impl AsyncFn() -> Result<Locker, Error>,
    ) -> Option<Self> {
        Some(Self {
            one: locker().await.expect("connecting should succeed"),
            other: locker().await.expect("connecting should succeed"),
            primitive: Primitive::Mutex,
            is_quorum: false,
            _servers: Box::new(servers),
        })
    }
}

/// Servers that are slow to start. Concurrent cases share them, and the last one to finish shuts
/// them down.
struct Shared<T>(Mutex<Weak<T>>);

impl<T> Shared<T> {
    const fn new() -> Self {
        Self(Mutex::new(Weak::new()))
    }

    fn get(&self, start: impl FnOnce() -> Option<T>) -> Option<Arc<T>> {
        let mut running = self.0.lock();
        if let Some(running) = running.upgrade() {
            return Some(running);
        }
        let started = Arc::new(start()?);
        *running = Arc::downgrade(&started);
        Some(started)
    }
}

static CLUSTER: Shared<Cluster> = Shared::new();
static SENTINELS: Shared<Sentinels> = Shared::new();

pub async fn tcp() -> Option<Backend> {
    let server = Server::start();
    let url = server.url();
    Backend::of(server, async || builder().connect(&url).await).await
}

pub async fn tcp_resp2() -> Option<Backend> {
    let server = Server::start();
    let url = format!("{}?protocol=resp2", testkit::bare(server.url()));
    Backend::of(server, async || builder().connect(&url).await).await
}

pub async fn unix_socket() -> Option<Backend> {
    let server = Server::start();
    let url = format!("unix://{}{NO_GRACE}", server.socket().display());
    Backend::of(server, async || builder().connect(&url).await).await
}

/// Reports a skip and returns `None` if the server was built without TLS.
#[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
pub async fn tls() -> Option<Backend> {
    let authority = Authority::new();
    let server = Server::with_tls(Tls::new(&authority, authority.server()))?;
    let (url, root) = (server.tls_url(), authority.root());
    let locker = async || trusting(&root).connect(&url).await;
    Backend::of((server, authority), locker).await
}

pub async fn quorum() -> Option<Backend> {
    let servers = Servers::start(3);
    let url = format!("redis+quorum://{}{NO_GRACE}", hosts(&servers.urls()));
    let backend = Backend::of(servers, async || builder().connect(&url).await).await?;
    Some(Backend {
        is_quorum: true,
        ..backend
    })
}

pub async fn cluster() -> Option<Backend> {
    let cluster = CLUSTER.get(|| Some(Cluster::with(&without_node_failures())))?;
    let urls = cluster.urls();
    Backend::of(cluster, async || builder().cluster(&urls).await).await
}

pub async fn cluster_resp2() -> Option<Backend> {
    let cluster = CLUSTER.get(|| Some(Cluster::with(&without_node_failures())))?;
    let url = format!("redis+cluster://{}?protocol=resp2", hosts(&cluster.urls()));
    Backend::of(cluster, async || builder().connect(&url).await).await
}

#[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
pub async fn cluster_tls() -> Option<Backend> {
    static WITH_TLS: Shared<(Cluster, Authority)> = Shared::new();
    let servers = WITH_TLS.get(|| {
        let authority = Authority::new();
        let launch = Launch::with_tls(Tls::new(&authority, authority.server()))?;
        let cluster = Cluster::with(&ClusterOptions {
            launch,
            ..without_node_failures()
        });
        Some((cluster, authority))
    })?;
    let (cluster, authority) = &*servers;
    let urls: Vec<_> = cluster.nodes.iter().map(Server::tls_url).collect();
    let url = format!("rediss+cluster://{}{NO_GRACE}", hosts(&urls));
    let root = authority.root();
    let locker = async || trusting(&root).connect(&url).await;
    Backend::of(Arc::clone(&servers), locker).await
}

pub async fn sentinel() -> Option<Backend> {
    let set = SENTINELS.get(|| Some(Sentinels::with(&without_failovers())))?;
    let urls = set.urls();
    let locker = async || builder().sentinel(&urls, MASTER).await;
    Backend::of(set, locker).await
}

pub async fn sentinel_resp2() -> Option<Backend> {
    let set = SENTINELS.get(|| Some(Sentinels::with(&without_failovers())))?;
    let urls = set.urls();
    let master = format!("redis://{MASTER}?protocol=resp2");
    let locker = async || builder().sentinel(&urls, &master).await;
    Backend::of(set, locker).await
}

#[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
pub async fn sentinel_tls() -> Option<Backend> {
    static WITH_TLS: Shared<(Sentinels, Authority)> = Shared::new();
    let servers = WITH_TLS.get(|| {
        let authority = Authority::new();
        let launch = Launch::with_tls(Tls::new(&authority, authority.server()))?;
        let set = Sentinels::with(&SentinelOptions {
            launch,
            ..without_failovers()
        });
        Some((set, authority))
    })?;
    let (set, authority) = &*servers;
    let urls: Vec<_> = set.sentinels.iter().map(Server::tls_url).collect();
    let url = format!("rediss+sentinel://{}/{MASTER}{NO_GRACE}", hosts(&urls));
    let root = authority.root();
    let locker = async || trusting(&root).connect(&url).await;
    Backend::of(Arc::clone(&servers), locker).await
}

pub async fn memory() -> Option<Backend> {
    let store = InMemory::new();
    Backend::of((), async || Ok(store.locker())).await
}

/// Returns the hosts and ports of `urls`, formatted as in a deployment URL.
pub fn hosts(urls: &[String]) -> String {
    let hosts = urls.iter().filter_map(|url| url.split('/').nth(2));
    hosts.collect::<Vec<_>>().join(",")
}

/// Uses a long timeout, because a healthy server on a busy machine can miss the default.
fn builder() -> Builder {
    Locker::builder().command_timeout(DEADLINE)
}

#[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
fn trusting(root: &str) -> Builder {
    builder().root_certificates(root)
}

/// Options for a cluster in which no case takes a node down.
pub fn without_node_failures() -> ClusterOptions {
    ClusterOptions {
        node_timeout: DEADLINE,
        ..ClusterOptions::three_masters()
    }
}

/// Options for sentinels that do not mark a master as down just because the machine is busy.
pub fn without_failovers() -> SentinelOptions {
    SentinelOptions {
        down_after: DEADLINE,
        ..SentinelOptions::default()
    }
}
