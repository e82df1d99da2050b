//! The adapters for redlease's async API.
//!
//! They use the defaults throughout: fencing, a 10 ms handover window within the process, and
//! renewal every third of the TTL.

use std::time::Duration;

use anyhow::Result;
use redlease::{LockGuard, Locker};

use crate::contender::{Client, Lock, Renewing, Store};

impl Client for Locker {
    type Lock = redlease::Lock;

    async fn connect(store: &Store) -> Result<Self> {
        let builder = if store.ignores_replicas {
            Self::builder().wait_for_replicas(0)
        } else {
            Self::builder()
        };
        Ok(match &store.urls[..] {
            urls if store.is_cluster => builder.cluster(urls).await?,
            [url] => builder.connect(url).await?,
            urls => builder.quorum(urls).await?,
        })
    }

    fn lock(&self, key: &str, ttl: Duration) -> Self::Lock {
        Self::mutex(self, key).ttl(ttl)
    }
}

impl Lock for redlease::Lock {
    type Guard = LockGuard;

    async fn acquire(&mut self) -> Result<LockGuard> {
        Ok(self.lock().await?)
    }

    async fn release(&mut self, guard: LockGuard) -> Result<()> {
        guard.unlock().await?;
        Ok(())
    }

    async fn end_scope(&mut self, _guard: LockGuard) -> Result<()> {
        Ok(())
    }
}

impl Renewing for Locker {
    fn is_lost(guard: &LockGuard) -> bool {
        guard.is_lost()
    }
}

/// A locker whose locks write one key with `commit` each time they are acquired.
#[derive(Clone)]
pub struct Committing(Locker);

pub struct CommittingLock {
    lock: redlease::Lock,
    write: redis::Pipeline,
}

impl Client for Committing {
    type Lock = CommittingLock;

    async fn connect(store: &Store) -> Result<Self> {
        Ok(Self(<Locker as Client>::connect(store).await?))
    }

    fn lock(&self, key: &str, ttl: Duration) -> CommittingLock {
        let mut write = redis::pipe();
        write.set(format!("{{{key}}}:state"), "done").ignore();
        CommittingLock {
            lock: self.0.mutex(key).ttl(ttl),
            write,
        }
    }
}

impl Lock for CommittingLock {
    type Guard = LockGuard;

    async fn acquire(&mut self) -> Result<LockGuard> {
        let guard = self.lock.acquire().await?;
        guard.commit::<()>(&self.write).await?;
        Ok(guard)
    }

    async fn release(&mut self, guard: LockGuard) -> Result<()> {
        self.lock.release(guard).await
    }

    async fn end_scope(&mut self, guard: LockGuard) -> Result<()> {
        self.lock.end_scope(guard).await
    }
}
