//! `blocking::LockGuard`: a lock that is held.

use std::sync::Arc;
use std::time::Duration;

use redis::{FromRedisValue, Pipeline};
use tokio_util::sync::CancellationToken;

use crate::error::{Error, Lost, LostReason};
use crate::guard;

/// A lock that is held. Dropping it releases the lock; see [`LockGuard`](crate::LockGuard).
///
/// ```
/// let guard = redlease::blocking::Locker::in_memory().mutex("lock:nightly").lock()?;
/// println!("acquired, with fencing token {}", guard.fencing_token());
/// drop(guard); // or `guard.unlock()?`, an error if the lease was lost
/// # Ok::<(), redlease::Error>(())
/// ```
#[doc(alias = "lease")]
#[must_use = "dropping the guard releases the lock: bind it to `_guard`, not to `_`"]
#[clippy::has_significant_drop]
pub struct LockGuard(pub(super) guard::LockGuard);

impl LockGuard {
    /// Returns the key of the lock, with the prefix of the locker.
    ///
    /// ```
    /// let guard = redlease::blocking::Locker::in_memory().mutex("lock:nightly").lock()?;
    /// assert_eq!(guard.key(), "lock:nightly");
    /// # Ok::<(), redlease::Error>(())
    /// ```
    #[must_use]
    pub fn key(&self) -> &str {
        self.0.key()
    }

    /// Returns all keys of the lock, with the prefix of the locker, in the order of their names.
    ///
    /// ```
    /// let guard = redlease::blocking::Locker::in_memory().mutex("lock:nightly").lock()?;
    /// assert!(guard.keys().eq(["lock:nightly"]));
    /// # Ok::<(), redlease::Error>(())
    /// ```
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &str> {
        self.0.keys()
    }

    /// Returns the value that this acquisition has in Redis; see
    /// [`LockGuard::value`](crate::LockGuard::value).
    ///
    /// ```
    /// let guard = redlease::blocking::Locker::in_memory().mutex("lock:nightly").lock()?;
    /// println!("the value in Redis is {}", guard.value());
    /// # Ok::<(), redlease::Error>(())
    /// ```
    #[must_use]
    pub fn value(&self) -> &str {
        self.0.value()
    }

    /// Returns whether the lease is over, by the clock alone; see
    /// [`LockGuard::is_lost`](crate::LockGuard::is_lost).
    ///
    /// ```
    /// let guard = redlease::blocking::Locker::in_memory().mutex("lock:nightly").lock()?;
    /// assert!(!guard.is_lost());
    /// # Ok::<(), redlease::Error>(())
    /// ```
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.0.is_lost()
    }

    /// Returns an error if the lease is over.
    ///
    /// ```
    /// let guard = redlease::blocking::Locker::in_memory().mutex("lock:nightly").lock()?;
    /// guard.ensure_held()?; // before each step
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Lost`], with the reason.
    pub fn ensure_held(&self) -> Result<(), Lost> {
        self.0.ensure_held()
    }

    /// Returns a separate token that fires when the lease is lost; see
    /// [`LockGuard::lost`](crate::LockGuard::lost).
    ///
    /// ```
    /// let guard = redlease::blocking::Locker::in_memory().mutex("lock:nightly").lock()?;
    /// assert!(!guard.lost().is_cancelled());
    /// # Ok::<(), redlease::Error>(())
    /// ```
    #[must_use]
    pub fn lost(&self) -> CancellationToken {
        self.0.lost()
    }

    /// Returns a separate token that fires when the guard is lost, unlocked, dropped or given away: the
    /// one for threads that work under the lock. See [`LockGuard::ended`](crate::LockGuard::ended).
    ///
    /// ```
    /// let guard = redlease::blocking::Locker::in_memory().mutex("lock:nightly").lock()?;
    /// let ended = guard.ended();
    /// drop(guard);
    /// assert!(ended.is_cancelled());
    /// # Ok::<(), redlease::Error>(())
    /// ```
    #[must_use]
    pub fn ended(&self) -> CancellationToken {
        self.0.ended()
    }

    /// Returns why the lease was lost, or `None` while it is held.
    ///
    /// ```
    /// let guard = redlease::blocking::Locker::in_memory().mutex("lock:nightly").lock()?;
    /// assert_eq!(guard.lost_reason(), None);
    /// # Ok::<(), redlease::Error>(())
    /// ```
    #[must_use]
    pub fn lost_reason(&self) -> Option<LostReason> {
        self.0.lost_reason()
    }

    /// Returns how long the lease lasts from now if it is not renewed; zero if it is lost.
    ///
    /// ```
    /// let guard = redlease::blocking::Locker::in_memory().mutex("lock:nightly").lock()?;
    /// assert!(!guard.remaining().is_zero());
    /// # Ok::<(), redlease::Error>(())
    /// ```
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.0.remaining()
    }

    /// Returns the fencing token; see
    /// [`LockGuard::fencing_token`](crate::LockGuard::fencing_token).
    ///
    /// ```
    /// let guard = redlease::blocking::Locker::in_memory().mutex("lock:nightly").lock()?;
    /// assert!(guard.fencing_token() > 0);
    /// # Ok::<(), redlease::Error>(())
    /// ```
    #[must_use]
    pub fn fencing_token(&self) -> u64 {
        self.0.fencing_token()
    }

    /// Asks Redis now whether the lock is still ours, and extends the lease to its full TTL.
    ///
    /// ```
    /// let guard = redlease::blocking::Locker::in_memory().mutex("lock:nightly").lock()?;
    /// guard.renew()?; // a full TTL for the step that follows
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`LockGuard::renew`](crate::LockGuard::renew).
    pub fn renew(&self) -> Result<(), Error> {
        let lock = &self.0.lock;
        self.0.handle.block_on(Some(lock.name()), lock.renew())
    }

    /// Makes the lease last at least `time` from now, also beyond its TTL; see
    /// [`LockGuard::extend`](crate::LockGuard::extend).
    ///
    /// ```
    /// let guard = redlease::blocking::Locker::in_memory().mutex("lock:nightly").lock()?;
    /// guard.extend(std::time::Duration::from_secs(600))?; // the next step takes minutes
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`LockGuard::extend`](crate::LockGuard::extend).
    pub fn extend(&self, time: Duration) -> Result<(), Error> {
        let lock = &self.0.lock;
        self.0.handle.block_on(Some(lock.name()), lock.extend(time))
    }

    /// Turns a writer into a reader without letting another writer in; see
    /// [`LockGuard::downgrade`](crate::LockGuard::downgrade).
    ///
    /// ```
    /// let guard = redlease::blocking::Locker::in_memory().writer("lock:catalogue").lock()?;
    /// guard.downgrade()?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`LockGuard::downgrade`](crate::LockGuard::downgrade).
    pub fn downgrade(&self) -> Result<(), Error> {
        let lock = &self.0.lock;
        self.0.handle.block_on(Some(lock.name()), lock.downgrade())
    }

    /// Runs a pipeline in Redis if the lock is still ours there; otherwise nothing is written. See
    /// [`LockGuard::commit`](crate::LockGuard::commit).
    ///
    /// ```no_run
    /// let locker = redlease::blocking::Locker::connect("redis://127.0.0.1/")?;
    /// let guard = locker.mutex("lock:invoice:42").lock()?;
    /// let mut pipeline = redlease::redis::pipe();
    /// guard.commit::<()>(pipeline.set("{lock:invoice:42}:state", "settled").ignore())?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`LockGuard::commit`](crate::LockGuard::commit).
    pub fn commit<T: FromRedisValue>(&self, pipeline: &Pipeline) -> Result<T, Error> {
        let lock = &self.0.lock;
        let commit = lock.commit(pipeline);
        let replies = self.0.handle.block_on(Some(lock.name()), commit)?;
        guard::convert_replies(lock.name(), pipeline, replies)
    }

    /// Releases the lock, and returns an error if the lease was lost before.
    ///
    /// ```
    /// let guard = redlease::blocking::Locker::in_memory().mutex("lock:nightly").lock()?;
    /// guard.unlock()?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`LockGuard::unlock`](crate::LockGuard::unlock).
    pub fn unlock(self) -> Result<(), Error> {
        self.end_on_watchdog(async |guard| guard.unlock().await)
    }

    /// Releases the lock after `time`, without keeping the guard until then; see
    /// [`LockGuard::unlock_after`](crate::LockGuard::unlock_after).
    ///
    /// # Errors
    ///
    /// Same as [`LockGuard::unlock_after`](crate::LockGuard::unlock_after).
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::blocking::Locker::in_memory();
    /// let mail = locker.mutex("lock:mail:customer:7");
    /// if let Some(guard) = mail.try_lock()? {
    ///     guard.unlock_after(Duration::from_secs(60))?;
    /// }
    /// assert!(mail.try_lock()?.is_none());
    /// # Ok(()) }
    /// ```
    pub fn unlock_after(self, time: Duration) -> Result<(), Error> {
        self.end_on_watchdog(async move |guard| guard.unlock_after(time).await)
    }

    /// Ends the guard without releasing the lock, and returns a string with which another process can
    /// adopt it; see [`LockGuard::into_lease`](crate::LockGuard::into_lease).
    ///
    /// ```
    /// let locker = redlease::blocking::Locker::in_memory();
    /// let lease = locker.mutex("lock:invoice:42").lock()?.into_lease()?;
    /// assert!(locker.mutex("lock:invoice:42").try_lock()?.is_none()); // until it is adopted and released
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`LockGuard::into_lease`](crate::LockGuard::into_lease).
    pub fn into_lease(self) -> Result<String, Error> {
        self.end_on_watchdog(async |guard| guard.into_lease().await)
    }

    /// Runs `end`, an async method that consumes the guard, on the watchdog's thread, and blocks until it
    /// returns.
    pub(crate) fn end_on_watchdog<T, F, R>(self, end: F) -> Result<T, Error>
    where
        T: Send + 'static,
        F: FnOnce(crate::LockGuard) -> R,
        R: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let key = Arc::clone(self.0.lock.name());
        // Outlives the guard, so that the last handle is not dropped on the watchdog's thread.
        let handle = Arc::clone(&self.0.handle);
        handle.block_on(Some(&key), end(self.0))
    }
}
