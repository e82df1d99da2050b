//! The adapter for redlease's async API.
//!
//! It uses the defaults throughout: fencing, a 10 ms handover window within the process, and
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
