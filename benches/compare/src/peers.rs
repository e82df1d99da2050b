//! Adapters for the other libraries. They follow each library's documentation, with the best
//! settings that we found for this load.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use async_redis_lock::{Locker, Options};
use distkit::DistkitRedisKey;
use distkit::lock::{LockGuardState, LockOptions, Mutex, MutexGuard};
use redis::IntoConnectionInfo;
use redis::aio::ConnectionManager;
use rslock::{LockGuard, LockManager};
use testkit::MASTER;

use crate::contender::{Client, Lock, Renewing, Store, TTL};

/// rslock, with one `LockManager` per process. It uses `acquire`, which waits indefinitely, and
/// `release().await`. rslock only renews locks inside `using`.
///
/// Waiters retry after a random time of up to the `set_retry` delay, which defaults to 200 ms. A
/// long delay leaves the holder undisturbed, which gives the highest throughput for an empty
/// critical section. A short delay gives faster handovers and is fairer. Neither is best in every
/// case, so both are measured.
#[derive(Clone)]
pub struct Rslock(LockManager);

/// rslock with the retry delay that gave the fastest hand-off, out of 200, 100, 50, 20, 10 and
/// 5 ms.
#[derive(Clone)]
pub struct RslockEager(LockManager);

pub const RSLOCK_EAGER_RETRY: Duration = Duration::from_millis(10);

/// rslock's default retry count, which `set_retry` requires along with the delay.
const RSLOCK_TRIES: u32 = 3;

pub struct RslockLock {
    manager: LockManager,
    key: String,
    ttl: Duration,
}

impl Client for Rslock {
    type Lock = RslockLock;

    async fn connect(store: &Store) -> Result<Self> {
        Ok(Self(LockManager::new(store.urls.clone())))
    }

    fn lock(&self, key: &str, ttl: Duration) -> RslockLock {
        RslockLock::new(&self.0, key, ttl)
    }
}

impl Client for RslockEager {
    type Lock = RslockLock;

    async fn connect(store: &Store) -> Result<Self> {
        let mut manager = LockManager::new(store.urls.clone());
        manager.set_retry(RSLOCK_TRIES, RSLOCK_EAGER_RETRY);
        Ok(Self(manager))
    }

    fn lock(&self, key: &str, ttl: Duration) -> RslockLock {
        RslockLock::new(&self.0, key, ttl)
    }
}

impl RslockLock {
    fn new(manager: &LockManager, key: &str, ttl: Duration) -> Self {
        Self {
            manager: manager.clone(),
            key: key.to_owned(),
            ttl,
        }
    }
}

impl Lock for RslockLock {
    type Guard = LockGuard;

    async fn acquire(&mut self) -> Result<LockGuard> {
        Ok(self.manager.acquire(self.key.as_str(), self.ttl).await?)
    }

    async fn release(&mut self, guard: LockGuard) -> Result<()> {
        guard.release().await;
        Ok(())
    }
}

/// async-redis-lock, with one `Locker` per process, no timeout, renewal every third of the TTL, and
/// `release().await`.
///
/// Waiters retry at a fixed interval. The default of 100 ms starves most of them under this load.
/// With 10 ms, hand-offs were ten times faster and throughput was no lower.
#[derive(Clone)]
pub struct AsyncRedisLock(Locker);

pub const ASYNC_REDIS_LOCK_RETRY: Duration = Duration::from_millis(10);

pub struct AsyncRedisLockLock {
    locker: Locker,
    key: String,
    options: Options,
}

impl Client for AsyncRedisLock {
    type Lock = AsyncRedisLockLock;

    async fn connect(store: &Store) -> Result<Self> {
        let [url] = &store.urls[..] else {
            bail!("async-redis-lock has one server");
        };
        Ok(Self(Locker::from_redis_url(url).await?))
    }

    fn lock(&self, key: &str, ttl: Duration) -> AsyncRedisLockLock {
        AsyncRedisLockLock {
            locker: self.0.clone(),
            key: key.to_owned(),
            options: Options::new()
                .ttl(ttl)
                .extend(ttl / 3)
                .timeout(None)
                .retry(ASYNC_REDIS_LOCK_RETRY),
        }
    }
}

impl Lock for AsyncRedisLockLock {
    type Guard = async_redis_lock::Lock;

    async fn acquire(&mut self) -> Result<Self::Guard> {
        let lock = self.locker.acquire_with_options(&self.options, &self.key);
        Ok(lock.await?)
    }

    async fn release(&mut self, guard: Self::Guard) -> Result<()> {
        Ok(guard.release().await?)
    }

    async fn end_scope(&mut self, _guard: Self::Guard) -> Result<()> {
        Ok(())
    }
}

impl Renewing for AsyncRedisLock {
    fn is_lost(guard: &async_redis_lock::Lock) -> bool {
        guard.is_lost()
    }
}

/// distkit, with one `ConnectionManager` per process. It uses `lock`, which waits indefinitely, and
/// `release().await`. It always renews every third of the TTL.
///
/// Waiters retry at a fixed interval, which defaults to 50 ms. It gets the same shorter interval as
/// async-redis-lock, for faster hand-offs.
#[derive(Clone)]
pub struct Distkit(ConnectionManager);

pub const DISTKIT_RETRY: Duration = ASYNC_REDIS_LOCK_RETRY;

impl Client for Distkit {
    type Lock = Arc<Mutex>;

    async fn connect(store: &Store) -> Result<Self> {
        let [url] = &store.urls[..] else {
            bail!("distkit has one server");
        };
        let client = redis::Client::open(url.as_str())?;
        Ok(Self(client.get_connection_manager().await?))
    }

    fn lock(&self, key: &str, ttl: Duration) -> Arc<Mutex> {
        // distkit does not allow colons in a key.
        let key = DistkitRedisKey::new_or_panic(key.replace(':', "/"));
        let options = LockOptions::builder(key, self.0.clone());
        Mutex::new(options.ttl(ttl).retry_interval(DISTKIT_RETRY).build())
    }
}

impl Lock for Arc<Mutex> {
    type Guard = MutexGuard;

    async fn acquire(&mut self) -> Result<MutexGuard> {
        Ok(self.lock().await?)
    }

    async fn release(&mut self, guard: MutexGuard) -> Result<()> {
        guard.release().await?;
        Ok(())
    }

    async fn end_scope(&mut self, _guard: MutexGuard) -> Result<()> {
        Ok(())
    }
}

impl Renewing for Distkit {
    fn is_lost(guard: &MutexGuard) -> bool {
        guard.get_state() == LockGuardState::Lost
    }
}

/// redissun, with one `Client` per process and `POOL` connections. It uses the plain `Lock`, which
/// has no fencing token, and `unlock().await`. Waiters are notified through pub/sub.
///
/// With a replica, each acquire and release blocks its connection with a `WAIT`. The size of the
/// pool then limits the throughput, so a large pool is measured as well as the default.
#[derive(Clone)]
pub struct Redissun<const POOL: usize>(redissun::Client);

pub const REDISSUN_DEFAULT_POOL: usize = 4;
pub const REDISSUN_LARGE_POOL: usize = 64;

impl<const POOL: usize> Client for Redissun<POOL> {
    type Lock = redissun::Lock;

    async fn connect(store: &Store) -> Result<Self> {
        let builder = redissun::Client::builder().url(redissun_url(store)?);
        Ok(Self(builder.pool_size(POOL).lock_lease(TTL).build().await?))
    }

    /// Uses the client's TTL, because redissun does not renew a lock that has its own.
    fn lock(&self, key: &str, _ttl: Duration) -> redissun::Lock {
        self.0.lock(key)
    }
}

impl Lock for redissun::Lock {
    type Guard = redissun::LockGuard;

    async fn acquire(&mut self) -> Result<Self::Guard> {
        Ok(self.lock().await?)
    }

    async fn release(&mut self, guard: Self::Guard) -> Result<()> {
        Ok(guard.unlock().await?)
    }

    async fn end_scope(&mut self, _guard: Self::Guard) -> Result<()> {
        Ok(())
    }
}

fn redissun_url(store: &Store) -> Result<String> {
    // With a plain URL, redissun does not wait for replicas.
    if let Some(port) = store.sentinel_port {
        return Ok(format!(
            "redis-sentinel://127.0.0.1:{port}?sentinelServiceName={MASTER}"
        ));
    }
    Ok(match &store.urls[..] {
        [seed, ..] if store.is_cluster => {
            let seed = seed.as_str().into_connection_info()?;
            format!("redis-cluster://{}", seed.addr())
        }
        [url] => url.clone(),
        _ => bail!("redissun has one server, or a cluster"),
    })
}
