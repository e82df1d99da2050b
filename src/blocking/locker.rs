//! `blocking::Locker`: connects, and makes locks.

use std::time::Duration;

use crate::blocking::LockGuard;
use crate::blocking::builder::Builder;
use crate::blocking::lock::Lock;
use crate::error::Error;
use crate::in_memory::InMemory;
use crate::locker;
use crate::types::holder::LockInfo;
use crate::types::options::wait_of;

/// Makes locks; see [`Locker`](crate::Locker).
///
/// ```no_run
/// let locker = redlease::blocking::Locker::connect("redis://127.0.0.1/")?;
/// let _guard = locker.mutex("lock:invoice:42").lock()?;
/// # Ok::<(), redlease::Error>(())
/// ```
#[derive(Clone)]
pub struct Locker(pub(super) locker::Locker);

impl Locker {
    /// Connects to the server or the deployment of a URL; see
    /// [`Locker::connect`](crate::Locker::connect).
    ///
    /// ```no_run
    /// let locker = redlease::blocking::Locker::connect("redis://billing:secret@redis.internal/")?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Locker::connect`](crate::Locker::connect).
    pub fn connect(url: impl AsRef<str>) -> Result<Self, Error> {
        Self::builder().connect(url)
    }

    /// Connects to a quorum of independent Redis servers; see
    /// [`Locker::quorum`](crate::Locker::quorum).
    ///
    /// ```no_run
    /// let servers = ["redis://redis-a/", "redis://redis-b/", "redis://redis-c/"];
    /// let locker = redlease::blocking::Locker::quorum(servers)?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Locker::quorum`](crate::Locker::quorum).
    #[doc(alias = "redlock")]
    pub fn quorum(urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, Error> {
        Self::builder().quorum(urls)
    }

    /// Connects to the master that Redis Sentinel names; see
    /// [`Locker::sentinel`](crate::Locker::sentinel).
    ///
    /// ```no_run
    /// let sentinels = ["redis://sentinel-a/", "redis://sentinel-b/", "redis://sentinel-c/"];
    /// let locker = redlease::blocking::Locker::sentinel(sentinels, "mymaster")?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Locker::sentinel`](crate::Locker::sentinel).
    pub fn sentinel(
        urls: impl IntoIterator<Item = impl AsRef<str>>,
        master: impl AsRef<str>,
    ) -> Result<Self, Error> {
        Self::builder().sentinel(urls, master)
    }

    /// Connects to a Redis Cluster; see [`Locker::cluster`](crate::Locker::cluster).
    ///
    /// ```no_run
    /// let locker = redlease::blocking::Locker::cluster(["redis://redis-a/", "redis://redis-b/"])?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Locker::cluster`](crate::Locker::cluster).
    pub fn cluster(urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, Error> {
        Self::builder().cluster(urls)
    }

    /// Makes a locker without Redis; see [`Locker::in_memory`](crate::Locker::in_memory).
    ///
    /// ```
    /// let locker = redlease::blocking::Locker::in_memory();
    /// ```
    ///
    /// # Panics
    ///
    /// If the watchdog's thread cannot be spawned.
    pub fn in_memory() -> Self {
        Self(locker::Locker::in_memory())
    }

    /// Returns a builder, to change what [`connect`](Self::connect) leaves at its default.
    ///
    /// ```
    /// let locker = redlease::blocking::Locker::builder().prefix("app:").in_memory()?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Returns a handle on the mutex of a key; see [`Locker::mutex`](crate::Locker::mutex).
    ///
    /// ```
    /// let _guard = redlease::blocking::Locker::in_memory().mutex("lock:invoice:42").lock()?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    pub fn mutex(&self, key: impl Into<String>) -> Lock {
        Lock(self.0.mutex(key))
    }

    /// Returns a handle on the read side of a read-write lock; see
    /// [`Locker::reader`](crate::Locker::reader).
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

    /// Returns a handle on the write side of a read-write lock; see
    /// [`Locker::writer`](crate::Locker::writer).
    ///
    /// ```
    /// let _guard = redlease::blocking::Locker::in_memory().writer("lock:catalogue").lock()?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    #[doc(alias = "rwlock")]
    pub fn writer(&self, key: impl Into<String>) -> Lock {
        Lock(self.0.writer(key))
    }

    /// Returns a handle on one permit of a semaphore; see
    /// [`Locker::permit`](crate::Locker::permit).
    ///
    /// ```
    /// let _guard = redlease::blocking::Locker::in_memory().permit("lock:mail-service", 2).lock()?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    #[doc(alias = "semaphore")]
    pub fn permit(&self, key: impl Into<String>, limit: u64) -> Lock {
        Lock(self.0.permit(key, limit))
    }

    /// Returns a handle on several permits of a semaphore; see
    /// [`Locker::permits`](crate::Locker::permits).
    ///
    /// ```
    /// let _guard = redlease::blocking::Locker::in_memory().permits("lock:reports", 6, 8).lock()?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    #[doc(alias = "semaphore")]
    pub fn permits(&self, key: impl Into<String>, count: u64, limit: u64) -> Lock {
        Lock(self.0.permits(key, count, limit))
    }

    /// Returns a handle on the mutexes of several keys, held together or not at all; see
    /// [`Locker::all`](crate::Locker::all).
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

    /// Takes over a lock with the string that [`into_lease`](LockGuard::into_lease) returned; see
    /// [`Locker::adopt`](crate::Locker::adopt).
    ///
    /// # Errors
    ///
    /// Same as [`Locker::adopt`](crate::Locker::adopt).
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
        let locker = self.0.clone();
        let lease = lease.as_ref().to_owned();
        let adopt = async move { locker.adopt(lease).await };
        self.0.handle.block_on(None, adopt).map(LockGuard)
    }

    /// Returns the locks that are held and whose names begin with `prefix`, sorted by name; see
    /// [`Locker::list`](crate::Locker::list).
    ///
    /// ```
    /// assert!(redlease::blocking::Locker::in_memory().list("lock:invoice:")?.is_empty());
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Locker::list`](crate::Locker::list).
    pub fn list(&self, prefix: &str) -> Result<Vec<LockInfo>, Error> {
        let (locker, prefix) = (self.0.clone(), prefix.to_owned());
        let list = async move { locker.list(&prefix).await };
        self.0.handle.block_on(None, list)
    }

    /// Fails all waiters, releases every guard, and waits for the releases, for at most `timeout`;
    /// see [`Locker::close`](crate::Locker::close).
    ///
    /// ```
    /// redlease::blocking::Locker::in_memory().close(std::time::Duration::from_secs(5))?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Locker::close`](crate::Locker::close).
    pub fn close(&self, timeout: Duration) -> Result<(), Error> {
        let handle = &self.0.handle;
        handle.check_may_block(None)?;
        handle.close();
        let released = handle.block_until_released(wait_of(timeout));
        released.map_err(|fault| fault.into_error(None))
    }

    /// Blocks until the locker is connected.
    fn connected(self) -> Result<Self, Error> {
        // Blocking calls run on the watchdog's thread, so only the watchdog's connection is opened.
        let connected = self.0.clone().connected();
        self.0.handle.block_on(None, connected).map(Self)
    }
}

impl Builder {
    /// Connects to the server or the deployment of a URL.
    ///
    /// ```no_run
    /// let locker = redlease::blocking::Locker::builder().connect("redis://127.0.0.1/")?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Builder::connect`](crate::Builder::connect).
    pub fn connect(self, url: impl AsRef<str>) -> Result<Locker, Error> {
        self.connect_lazily(url)?.connected()
    }

    /// Connects to the server of a `redis::Client`.
    ///
    /// ```no_run
    /// let client = redlease::redis::Client::open("redis://127.0.0.1/")?;
    /// let locker = redlease::blocking::Locker::builder().connect_client(client)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Builder::connect_client`](crate::Builder::connect_client).
    pub fn connect_client(self, client: redis::Client) -> Result<Locker, Error> {
        self.connect_client_lazily(client)?.connected()
    }

    /// Connects to a quorum of independent servers by their URLs.
    ///
    /// ```no_run
    /// let servers = ["redis://redis-a/", "redis://redis-b/", "redis://redis-c/"];
    /// let locker = redlease::blocking::Locker::builder().quorum(servers)?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Builder::quorum`](crate::Builder::quorum).
    pub fn quorum(self, urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Locker, Error> {
        self.quorum_lazily(urls)?.connected()
    }

    /// Connects to the master that Redis Sentinel names.
    ///
    /// ```no_run
    /// let sentinels = ["redis://sentinel-a/", "redis://sentinel-b/", "redis://sentinel-c/"];
    /// let locker = redlease::blocking::Locker::builder().sentinel(sentinels, "mymaster")?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Builder::sentinel`](crate::Builder::sentinel).
    pub fn sentinel(
        self,
        urls: impl IntoIterator<Item = impl AsRef<str>>,
        master: impl AsRef<str>,
    ) -> Result<Locker, Error> {
        self.sentinel_lazily(urls, master)?.connected()
    }

    /// Connects to a Redis Cluster by the URLs of some of its servers.
    ///
    /// ```no_run
    /// let locker = redlease::blocking::Locker::builder().cluster(["redis://redis-a/"])?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Builder::cluster`](crate::Builder::cluster).
    pub fn cluster(self, urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Locker, Error> {
        self.cluster_lazily(urls)?.connected()
    }

    /// Makes a locker for one Redis server that need not be running yet.
    ///
    /// ```
    /// let locker = redlease::blocking::Locker::builder().connect_lazily("redis://127.0.0.1/")?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Builder::connect_lazily`](crate::Builder::connect_lazily).
    pub fn connect_lazily(self, url: impl AsRef<str>) -> Result<Locker, Error> {
        self.0.connect_lazily(url).map(Locker)
    }

    /// Makes a locker for the server of a `redis::Client` that need not be running yet.
    ///
    /// ```
    /// let client = redlease::redis::Client::open("redis://127.0.0.1/")?;
    /// let locker = redlease::blocking::Locker::builder().connect_client_lazily(client)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Builder::connect_client_lazily`](crate::Builder::connect_client_lazily).
    pub fn connect_client_lazily(self, client: redis::Client) -> Result<Locker, Error> {
        self.0.connect_client_lazily(client).map(Locker)
    }

    /// Makes a locker for a quorum of independent servers that need not be running yet.
    ///
    /// ```
    /// let servers = ["redis://redis-a/", "redis://redis-b/", "redis://redis-c/"];
    /// let locker = redlease::blocking::Locker::builder().quorum_lazily(servers)?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Builder::quorum_lazily`](crate::Builder::quorum_lazily).
    pub fn quorum_lazily(
        self,
        urls: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<Locker, Error> {
        self.0.quorum_lazily(urls).map(Locker)
    }

    /// Makes a locker for the master that Redis Sentinel names, where neither need be running yet.
    ///
    /// ```
    /// let sentinels = ["redis://sentinel-a/", "redis://sentinel-b/", "redis://sentinel-c/"];
    /// let locker = redlease::blocking::Locker::builder().sentinel_lazily(sentinels, "mymaster")?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Builder::sentinel_lazily`](crate::Builder::sentinel_lazily).
    pub fn sentinel_lazily(
        self,
        urls: impl IntoIterator<Item = impl AsRef<str>>,
        master: impl AsRef<str>,
    ) -> Result<Locker, Error> {
        self.0.sentinel_lazily(urls, master).map(Locker)
    }

    /// Makes a locker for a Redis Cluster that need not be running yet.
    ///
    /// ```
    /// let locker = redlease::blocking::Locker::builder().cluster_lazily(["redis://redis-a/"])?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Builder::cluster_lazily`](crate::Builder::cluster_lazily).
    pub fn cluster_lazily(
        self,
        urls: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<Locker, Error> {
        self.0.cluster_lazily(urls).map(Locker)
    }

    /// Makes a locker without Redis.
    ///
    /// ```
    /// let locker = redlease::blocking::Locker::builder().in_memory()?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Builder::in_memory`](crate::Builder::in_memory).
    pub fn in_memory(self) -> Result<Locker, Error> {
        self.0.in_memory().map(Locker)
    }

    /// Makes a locker on a store in memory.
    ///
    /// ```
    /// let store = redlease::InMemory::new();
    /// let locker = redlease::blocking::Locker::builder().in_memory_on(&store)?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Builder::in_memory_on`](crate::Builder::in_memory_on).
    pub fn in_memory_on(self, store: &InMemory) -> Result<Locker, Error> {
        self.0.in_memory_on(store).map(Locker)
    }
}
