//! Deprecated methods. They still work, but are hidden from the documentation.

use std::time::Duration;

use crate::blocking;
use crate::error::Error;
use crate::guard::LockGuard;
use crate::lock::Lock;
use crate::locker::Locker;

impl Locker {
    #[deprecated(note = "renamed to `mutex`")]
    #[doc(hidden)]
    pub fn lock(&self, key: impl Into<String>) -> Lock {
        self.mutex(key)
    }
}

impl Lock {
    #[deprecated(note = "renamed to `outage_limit`")]
    #[doc(hidden)]
    pub fn give_up_after(self, limit: Duration) -> Self {
        self.outage_limit(limit)
    }
}

impl blocking::Locker {
    #[deprecated(note = "renamed to `mutex`")]
    #[doc(hidden)]
    pub fn lock(&self, key: impl Into<String>) -> blocking::Lock {
        self.mutex(key)
    }
}

impl blocking::Lock {
    #[deprecated(note = "renamed to `outage_limit`")]
    #[doc(hidden)]
    pub fn give_up_after(self, limit: Duration) -> Self {
        self.outage_limit(limit)
    }

    #[deprecated(note = "use `run_checked`, which returns an error if the lease was lost")]
    #[doc(hidden)]
    pub fn run<T>(&self, routine: impl FnOnce(&blocking::LockGuard) -> T) -> Result<T, Error> {
        let (output, _unlocked) = self.run_and_unlock(routine)?;
        Ok(output)
    }
}

/// The result of the deprecated `release` and `release_after` methods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Released {
    /// The lease had already been lost when the release reached Redis.
    AlreadyLost,
    /// The lock was still held, and has been released.
    Freed,
}

impl LockGuard {
    #[deprecated(note = "use `unlock`, which returns an error if the lease was lost")]
    #[doc(hidden)]
    pub async fn release(self) -> Result<Released, Error> {
        self.release_with_hold_time(Duration::ZERO).await
    }

    #[deprecated(note = "use `unlock_after`, which returns an error if the lease was lost")]
    #[doc(hidden)]
    pub async fn release_after(self, time: Duration) -> Result<Released, Error> {
        self.release_with_hold_time(time).await
    }

    /// Releases the lock, leaving it taken for `time`. Unlike `unlock`, this waits for the release
    /// even if the lease is known to be lost.
    async fn release_with_hold_time(self, time: Duration) -> Result<Released, Error> {
        self.set_min_hold(time);
        self.handle.check_process(Some(self.lock.name()))?;
        self.fire_end();
        match self.lock.release().await {
            Ok(()) => Ok(Released::Freed),
            Err(Error::Lost(_)) => Ok(Released::AlreadyLost),
            Err(error) => Err(error),
        }
    }
}

impl blocking::LockGuard {
    #[deprecated(note = "use `unlock`, which returns an error if the lease was lost")]
    #[doc(hidden)]
    pub fn release(self) -> Result<Released, Error> {
        self.end_on_watchdog(async |guard| guard.release_with_hold_time(Duration::ZERO).await)
    }

    #[deprecated(note = "use `unlock_after`, which returns an error if the lease was lost")]
    #[doc(hidden)]
    pub fn release_after(self, time: Duration) -> Result<Released, Error> {
        self.end_on_watchdog(async move |guard| guard.release_with_hold_time(time).await)
    }
}
