//! `blocking::Locker`, which connects to Redis and creates locks.

use std::time::Duration;

use crate::blocking::LockGuard;
use crate::blocking::builder::Builder;
use crate::blocking::lock::Lock;
use crate::error::Error;
use crate::in_memory::InMemory;
use crate::locker;
use crate::types::holder::LockInfo;
use crate::types::options::clamp_timeout;

/// A client for distributed locks with a blocking API.
///
/// This is the blocking version of [`Locker`](crate::Locker), which has the full documentation.
///
/// ```no_run
/// let locker = redlease::blocking::Locker::connect("redis://127.0.0.1/")?;
/// let _guard = locker.mutex("lock:invoice:42").lock()?;
/// # Ok::<(), redlease::Error>(())
/// ```
#[derive(Clone)]
pub struct Locker(pub(super) locker::Locker);

impl Locker {
    /// Connects to the Redis server or deployment at `url`.
    ///
    /// See [`Locker::connect`](crate::Locker::connect) for details.
    ///
    /// ```no_run
    /// let locker = redlease::blocking::Locker::connect("redis://billing:secret@redis.internal/")?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Locker::connect`](crate::Locker::connect).
    pub fn connect(url: impl AsRef<str>) -> Result<Self, Error> {
        Self::builder().connect(url)
    }

    /// Connects to a quorum of independent Redis servers (Redlock).
    ///
    /// See [`Locker::quorum`](crate::Locker::quorum) for details.
    ///
    /// ```no_run
    /// let servers = ["redis://redis-a/", "redis://redis-b/", "redis://redis-c/"];
    /// let locker = redlease::blocking::Locker::quorum(servers)?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Locker::quorum`](crate::Locker::quorum).
    #[doc(alias = "redlock")]
    pub fn quorum(urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, Error> {
        Self::builder().quorum(urls)
    }

    /// Connects to a master managed by Redis Sentinel.
    ///
    /// See [`Locker::sentinel`](crate::Locker::sentinel) for details.
    ///
    /// ```no_run
    /// let sentinels = ["redis://sentinel-a/", "redis://sentinel-b/", "redis://sentinel-c/"];
    /// let locker = redlease::blocking::Locker::sentinel(sentinels, "mymaster")?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Locker::sentinel`](crate::Locker::sentinel).
    pub fn sentinel(
        urls: impl IntoIterator<Item = impl AsRef<str>>,
        master: impl AsRef<str>,
    ) -> Result<Self, Error> {
        Self::builder().sentinel(urls, master)
    }

    /// Connects to a Redis Cluster.
    ///
    /// See [`Locker::cluster`](crate::Locker::cluster) for details.
    ///
    /// ```no_run
    /// let locker = redlease::blocking::Locker::cluster(["redis://redis-a/", "redis://redis-b/"])?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Locker::cluster`](crate::Locker::cluster).
    pub fn cluster(urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, Error> {
        Self::builder().cluster(urls)
    }

    /// Creates a locker that keeps its locks in memory instead of in Redis.
    ///
    /// See [`Locker::in_memory`](crate::Locker::in_memory) for details.
    ///
    /// ```
    /// let locker = redlease::blocking::Locker::in_memory();
    /// ```
    ///
    /// # Panics
    ///
    /// Panics if the watchdog thread cannot be spawned.
    pub fn in_memory() -> Self {
        Self(locker::Locker::in_memory())
    }

    /// Returns a [`Builder`] for creating a locker with custom settings.
    ///
    /// ```
    /// let locker = redlease::blocking::Locker::builder().prefix("app:").in_memory()?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Returns a handle to the mutex stored at `key`.
    ///
    /// See [`Locker::mutex`](crate::Locker::mutex) for details.
    ///
    /// ```
    /// let _guard = redlease::blocking::Locker::in_memory().mutex("lock:invoice:42").lock()?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    pub fn mutex(&self, key: impl Into<String>) -> Lock {
        Lock(self.0.mutex(key))
    }

    /// Returns a handle to the read side of the read-write lock stored at `key`.
    ///
    /// See [`Locker::reader`](crate::Locker::reader) for details.
    ///
    /// ```
    /// let reader = redlease::blocking::Locker::in_memory().reader("lock:catalogue");
    /// let _guards = (reader.lock()?, reader.lock()?);
    /// # Ok::<(), redlease::Error>(())
    /// ```
    #[doc(alias = "rwlock")]
    pub fn reader(&self, key: impl Into<String>) -> Lock {
        Lock(self.0.reader(key))
    }

    /// Returns a handle to the write side of the read-write lock stored at `key`.
    ///
    /// See [`Locker::writer`](crate::Locker::writer) for details.
    ///
    /// ```
    /// let _guard = redlease::blocking::Locker::in_memory().writer("lock:catalogue").lock()?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    #[doc(alias = "rwlock")]
    pub fn writer(&self, key: impl Into<String>) -> Lock {
        Lock(self.0.writer(key))
    }

    /// Returns a handle to one permit of the semaphore stored at `key`.
    ///
    /// See [`Locker::permit`](crate::Locker::permit) for details.
    ///
    /// ```
    /// let _guard = redlease::blocking::Locker::in_memory().permit("lock:mail-service", 2).lock()?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    #[doc(alias = "semaphore")]
    pub fn permit(&self, key: impl Into<String>, limit: u64) -> Lock {
        Lock(self.0.permit(key, limit))
    }

    /// Returns a handle to `count` permits of the semaphore stored at `key`.
    ///
    /// See [`Locker::permits`](crate::Locker::permits) for details.
    ///
    /// ```
    /// let _guard = redlease::blocking::Locker::in_memory().permits("lock:reports", 6, 8).lock()?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    #[doc(alias = "semaphore")]
    pub fn permits(&self, key: impl Into<String>, count: u64, limit: u64) -> Lock {
        Lock(self.0.permits(key, count, limit))
    }

    /// Returns a handle that locks the mutexes of several keys, either all together or not at all.
    ///
    /// See [`Locker::all`](crate::Locker::all) for details.
    ///
    /// ```
    /// let locker = redlease::blocking::Locker::in_memory();
    /// let _guard = locker.all(["lock:account:7", "lock:account:3"]).lock()?;
    /// assert!(locker.mutex("lock:account:7").try_lock()?.is_none());
    /// # Ok::<(), redlease::Error>(())
    /// ```
    pub fn all(&self, keys: impl IntoIterator<Item = impl Into<String>>) -> Lock {
        Lock(self.0.all(keys))
    }

    /// Takes over a lock using the string returned by [`into_lease`](LockGuard::into_lease).
    ///
    /// See [`Locker::adopt`](crate::Locker::adopt) for details.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Locker::adopt`](crate::Locker::adopt).
    ///
    /// # Examples
    ///
    /// ```
    /// # fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::blocking::Locker::in_memory();
    /// let lease = locker.mutex("lock:invoice:42").lock()?.into_lease()?;
    /// // … in another process:
    /// let guard = locker.adopt(&lease)?;
    /// assert_eq!(guard.key(), "lock:invoice:42");
    /// # Ok(()) }
    /// ```
    pub fn adopt(&self, lease: impl AsRef<str>) -> Result<LockGuard, Error> {
        self.adopt_text(lease.as_ref().to_owned())
    }

    fn adopt_text(&self, lease: String) -> Result<LockGuard, Error> {
        let locker = self.0.clone();
        let adopt = async move { locker.adopt(lease).await };
        self.0.handle.block_on(None, adopt).map(LockGuard)
    }

    /// Lists the currently held locks whose names start with `prefix`, sorted by name.
    ///
    /// See [`Locker::list`](crate::Locker::list) for details.
    ///
    /// ```
    /// assert!(redlease::blocking::Locker::in_memory().list("lock:invoice:")?.is_empty());
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Locker::list`](crate::Locker::list).
    pub fn list(&self, prefix: &str) -> Result<Vec<LockInfo>, Error> {
        let (locker, prefix) = (self.0.clone(), prefix.to_owned());
        let list = async move { locker.list(&prefix).await };
        self.0.handle.block_on(None, list)
    }

    /// Closes the locker, releases all of its locks, and waits up to `timeout` for the releases to
    /// complete.
    ///
    /// All waiting calls fail. See [`Locker::close`](crate::Locker::close) for details.
    ///
    /// ```
    /// redlease::blocking::Locker::in_memory().close(std::time::Duration::from_secs(5))?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Locker::close`](crate::Locker::close).
    pub fn close(&self, timeout: Duration) -> Result<(), Error> {
        let handle = &self.0.handle;
        handle.check_may_block(None)?;
        handle.close();
        let released = handle.block_until_released(clamp_timeout(timeout));
        released.map_err(|fault| fault.into_error(None))
    }

    /// Blocks until the locker is connected.
    fn connected(self) -> Result<Self, Error> {
        // Blocking calls run on the watchdog thread, so its connection is the only one we need.
        let connected = self.0.clone().connected();
        self.0.handle.block_on(None, connected).map(Self)
    }
}

impl Builder {
    /// Connects to the Redis server or deployment at `url`.
    ///
    /// ```no_run
    /// let locker = redlease::blocking::Locker::builder().connect("redis://127.0.0.1/")?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Builder::connect`](crate::Builder::connect).
    pub fn connect(self, url: impl AsRef<str>) -> Result<Locker, Error> {
        self.connect_lazily(url)?.connected()
    }

    /// Connects using an existing `redis::Client`.
    ///
    /// ```no_run
    /// let client = redlease::redis::Client::open("redis://127.0.0.1/")?;
    /// let locker = redlease::blocking::Locker::builder().connect_client(client)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Builder::connect_client`](crate::Builder::connect_client).
    pub fn connect_client(self, client: redis::Client) -> Result<Locker, Error> {
        self.connect_client_lazily(client)?.connected()
    }

    /// Connects to a quorum of independent Redis servers (Redlock).
    ///
    /// ```no_run
    /// let servers = ["redis://redis-a/", "redis://redis-b/", "redis://redis-c/"];
    /// let locker = redlease::blocking::Locker::builder().quorum(servers)?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Builder::quorum`](crate::Builder::quorum).
    pub fn quorum(self, urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Locker, Error> {
        self.quorum_lazily(urls)?.connected()
    }

    /// Connects to a master managed by Redis Sentinel.
    ///
    /// ```no_run
    /// let sentinels = ["redis://sentinel-a/", "redis://sentinel-b/", "redis://sentinel-c/"];
    /// let locker = redlease::blocking::Locker::builder().sentinel(sentinels, "mymaster")?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Builder::sentinel`](crate::Builder::sentinel).
    pub fn sentinel(
        self,
        urls: impl IntoIterator<Item = impl AsRef<str>>,
        master: impl AsRef<str>,
    ) -> Result<Locker, Error> {
        self.sentinel_lazily(urls, master)?.connected()
    }

    /// Connects to a Redis Cluster, given the URLs of one or more of its servers.
    ///
    /// ```no_run
    /// let locker = redlease::blocking::Locker::builder().cluster(["redis://redis-a/"])?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Builder::cluster`](crate::Builder::cluster).
    pub fn cluster(self, urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Locker, Error> {
        self.cluster_lazily(urls)?.connected()
    }

    /// Creates a locker for `url` without connecting to it.
    ///
    /// ```
    /// let locker = redlease::blocking::Locker::builder().connect_lazily("redis://127.0.0.1/")?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Builder::connect_lazily`](crate::Builder::connect_lazily).
    pub fn connect_lazily(self, url: impl AsRef<str>) -> Result<Locker, Error> {
        self.0.connect_lazily(url).map(Locker)
    }

    /// Creates a locker from a `redis::Client` without connecting to the server.
    ///
    /// ```
    /// let client = redlease::redis::Client::open("redis://127.0.0.1/")?;
    /// let locker = redlease::blocking::Locker::builder().connect_client_lazily(client)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as
    /// [`Builder::connect_client_lazily`](crate::Builder::connect_client_lazily).
    pub fn connect_client_lazily(self, client: redis::Client) -> Result<Locker, Error> {
        self.0.connect_client_lazily(client).map(Locker)
    }

    /// Creates a locker for a quorum of servers without connecting to them.
    ///
    /// ```
    /// let servers = ["redis://redis-a/", "redis://redis-b/", "redis://redis-c/"];
    /// let locker = redlease::blocking::Locker::builder().quorum_lazily(servers)?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Builder::quorum_lazily`](crate::Builder::quorum_lazily).
    pub fn quorum_lazily(
        self,
        urls: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<Locker, Error> {
        self.0.quorum_lazily(urls).map(Locker)
    }

    /// Creates a locker for a master managed by Redis Sentinel without connecting to it.
    ///
    /// ```
    /// let sentinels = ["redis://sentinel-a/", "redis://sentinel-b/", "redis://sentinel-c/"];
    /// let locker = redlease::blocking::Locker::builder().sentinel_lazily(sentinels, "mymaster")?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Builder::sentinel_lazily`](crate::Builder::sentinel_lazily).
    pub fn sentinel_lazily(
        self,
        urls: impl IntoIterator<Item = impl AsRef<str>>,
        master: impl AsRef<str>,
    ) -> Result<Locker, Error> {
        self.0.sentinel_lazily(urls, master).map(Locker)
    }

    /// Creates a locker for a Redis Cluster without connecting to it.
    ///
    /// ```
    /// let locker = redlease::blocking::Locker::builder().cluster_lazily(["redis://redis-a/"])?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Builder::cluster_lazily`](crate::Builder::cluster_lazily).
    pub fn cluster_lazily(
        self,
        urls: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<Locker, Error> {
        self.0.cluster_lazily(urls).map(Locker)
    }

    /// Creates a locker that uses its own in-memory store instead of Redis.
    ///
    /// ```
    /// let locker = redlease::blocking::Locker::builder().in_memory()?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Builder::in_memory`](crate::Builder::in_memory).
    pub fn in_memory(self) -> Result<Locker, Error> {
        self.0.in_memory().map(Locker)
    }

    /// Creates a locker that uses the given in-memory store.
    ///
    /// ```
    /// let store = redlease::InMemory::new();
    /// let locker = redlease::blocking::Locker::builder().in_memory_on(&store)?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Builder::in_memory_on`](crate::Builder::in_memory_on).
    pub fn in_memory_on(self, store: &InMemory) -> Result<Locker, Error> {
        self.0.in_memory_on(store).map(Locker)
    }
}
