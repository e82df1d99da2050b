//! `blocking::Lock`: a key with its options, and the calls that acquire the lock.

use std::time::Duration;

use tokio::time::Instant;

use crate::acquire::wait::Wait;
use crate::blocking::guard::LockGuard;
use crate::error::Error;
use crate::lock::{self, Acquisition, Method};
use crate::telemetry::events::Span;
use crate::types::holder::{Holder, Holders};
use crate::types::options::wait_of;

/// A handle on the lock of one key; see [`Lock`](crate::Lock) for the options and their defaults.
///
/// ```
/// # use std::time::Duration;
/// let locker = redlease::blocking::Locker::in_memory();
/// let lock = locker.mutex("lock:nightly").ttl(Duration::from_secs(5)).auto_renew(false);
/// # Ok::<(), redlease::Error>(())
/// ```
#[derive(Clone)]
#[must_use = "a lock does nothing until it is acquired"]
pub struct Lock(pub(super) lock::Lock);

impl Lock {
    /// Acquires the lock, and waits for as long as others hold it, or until the
    /// [`wait_limit`](Self::wait_limit) is over.
    ///
    /// ```
    /// let _guard = redlease::blocking::Locker::in_memory().mutex("lock:nightly").lock()?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Lock::lock`](crate::Lock::lock).
    pub fn lock(&self) -> Result<LockGuard, Error> {
        let guard = self.acquire_in_span(Method::Lock, self.0.wait())?;
        guard.ok_or_else(|| self.0.taken())
    }

    /// Tries once to acquire the lock; returns `None` if it is held, or if others wait for a shared
    /// one. **Check the result**: see [`Lock::try_lock`](crate::Lock::try_lock).
    ///
    /// ```
    /// let lock = redlease::blocking::Locker::in_memory().mutex("lock:nightly");
    /// let _guard = lock.try_lock()?.expect("the lock is free");
    /// assert!(lock.try_lock()?.is_none());
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Lock::try_lock`](crate::Lock::try_lock).
    pub fn try_lock(&self) -> Result<Option<LockGuard>, Error> {
        self.acquire_in_span(Method::TryLock, Wait::TryOnce)
    }

    /// Acquires the lock if it becomes free within `limit`; returns `None` otherwise. **Check the
    /// result**, or use [`wait_limit`](Self::wait_limit), which makes a taken lock an error.
    ///
    /// ```
    /// let lock = redlease::blocking::Locker::in_memory().mutex("lock:nightly");
    /// assert!(lock.try_lock_for(std::time::Duration::from_millis(200))?.is_some());
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Lock::try_lock_for`](crate::Lock::try_lock_for).
    pub fn try_lock_for(&self, limit: Duration) -> Result<Option<LockGuard>, Error> {
        let end = Instant::now() + wait_of(limit);
        self.acquire_in_span(Method::TryLockFor, Wait::Until(end))
    }

    /// Acquires the lock, runs `routine`, and releases the lock; see [`Lock::run`](crate::Lock::run).
    ///
    /// The routine is not interrupted if the lease is lost: let it check [`LockGuard::is_lost`]
    /// where that matters. If Redis does not answer the release, that is reported in `tracing`, and
    /// the result of the routine is returned all the same.
    ///
    /// # Errors
    ///
    /// Same as [`lock`](Self::lock), and [`Error::Lost`] if the lease was lost before the routine
    /// ended, even if only the release finds that. The result of the routine is then dropped.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::blocking::Locker::in_memory();
    /// let token = locker.mutex("lock:nightly").run_checked(|guard| guard.fencing_token())?;
    /// assert!(token > 0);
    /// # Ok(()) }
    /// ```
    pub fn run_checked<T>(&self, routine: impl FnOnce(&LockGuard) -> T) -> Result<T, Error> {
        let (checked, unlocked) = self.run_and_unlock(|guard| {
            let output = routine(guard);
            // The release cannot report a loss if the watchdog, which sends it, has ended.
            guard.ensure_held().map(|()| output)
        })?;
        let output = checked?;
        match unlocked {
            Err(lost @ Error::Lost(_)) => Err(lost),
            // The watchdog repeats a release that failed, and warns if it gives up.
            _ => Ok(output),
        }
    }

    /// Returns who holds the lock; `None` if it is free. See [`Lock::holder`](crate::Lock::holder).
    ///
    /// ```
    /// assert!(redlease::blocking::Locker::in_memory().mutex("lock:nightly").holder()?.is_none());
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Lock::holder`](crate::Lock::holder).
    pub fn holder(&self) -> Result<Option<Holder>, Error> {
        self.block_on(async |lock| lock.holder().await)
    }

    /// Returns all holders of the lock, what each of them holds, and who waits; see
    /// [`Lock::holders`](crate::Lock::holders).
    ///
    /// ```
    /// assert_eq!(redlease::blocking::Locker::in_memory().mutex("lock:nightly").holders()?.waiting, 0);
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Lock::holders`](crate::Lock::holders).
    pub fn holders(&self) -> Result<Holders, Error> {
        self.block_on(async |lock| lock.holders().await)
    }

    /// Takes the lock from all its holders, and returns whether there were any. For operators.
    ///
    /// ```
    /// let lock = redlease::blocking::Locker::in_memory().mutex("lock:nightly");
    /// assert!(!lock.force_release()?); // it was free
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Lock::force_release`](crate::Lock::force_release).
    pub fn force_release(&self) -> Result<bool, Error> {
        self.block_on(async |lock| lock.force_release().await)
    }

    /// Takes the lock from the holders with this owner label only, and returns whether there were any; see
    /// [`Lock::force_release_owner`](crate::Lock::force_release_owner).
    ///
    /// ```
    /// let lock = redlease::blocking::Locker::in_memory().mutex("lock:nightly");
    /// assert!(!lock.force_release_owner("web-1")?); // it was free
    /// # Ok::<(), redlease::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Lock::force_release_owner`](crate::Lock::force_release_owner).
    pub fn force_release_owner(&self, owner: &str) -> Result<bool, Error> {
        let owner = owner.to_owned();
        self.block_on(async move |lock| lock.force_release_owner(&owner).await)
    }

    /// Returns the key, with the prefix of the locker.
    #[must_use]
    pub fn key(&self) -> &str {
        self.0.key()
    }

    /// Returns all keys, with the prefix of the locker, in the order of their names.
    ///
    /// ```
    /// let lock = redlease::blocking::Locker::in_memory().all(["b", "a"]);
    /// assert!(lock.keys().eq(["a", "b"]));
    /// ```
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &str> {
        self.0.keys()
    }

    /// Sets the time to live of the key in Redis; see [`Lock::ttl`](crate::Lock::ttl).
    pub fn ttl(self, ttl: Duration) -> Self {
        Self(self.0.ttl(ttl))
    }

    /// Sets how often the watchdog renews; see [`Lock::renew_every`](crate::Lock::renew_every).
    pub fn renew_every(self, interval: Duration) -> Self {
        Self(self.0.renew_every(interval))
    }

    /// Sets how long a guard can be held; see [`Lock::max_hold`](crate::Lock::max_hold).
    pub fn max_hold(self, limit: Duration) -> Self {
        Self(self.0.max_hold(limit))
    }

    /// Sets whether the watchdog renews; see [`Lock::auto_renew`](crate::Lock::auto_renew).
    pub fn auto_renew(self, renew: bool) -> Self {
        Self(self.0.auto_renew(renew))
    }

    /// Sets how long a process passes the lock on among its own waiters; see
    /// [`Lock::handover_for`](crate::Lock::handover_for).
    pub fn handover_for(self, window: Duration) -> Self {
        Self(self.0.handover_for(window))
    }

    /// Sets how long [`lock`](Self::lock) and [`run_checked`](Self::run_checked) wait before they fail
    /// with [`Error::Taken`]; see [`Lock::wait_limit`](crate::Lock::wait_limit).
    pub fn wait_limit(self, limit: Duration) -> Self {
        Self(self.0.wait_limit(limit))
    }

    /// Sets how long an unreachable Redis is retried; see
    /// [`Lock::outage_limit`](crate::Lock::outage_limit).
    pub fn outage_limit(self, limit: Duration) -> Self {
        Self(self.0.outage_limit(limit))
    }

    /// Sets how long the lock stays taken at least; see
    /// [`Lock::hold_at_least`](crate::Lock::hold_at_least).
    pub fn hold_at_least(self, time: Duration) -> Self {
        Self(self.0.hold_at_least(time))
    }

    /// Sets the owner label of this lock's holders; see [`Lock::owner`](crate::Lock::owner).
    pub fn owner(self, label: impl Into<String>) -> Self {
        Self(self.0.owner(label))
    }

    /// Acquires the lock, in a span with the name of the method. The span is entered on the caller's
    /// thread, not on the watchdog's.
    fn acquire_in_span(&self, method: Method, wait: Wait) -> Result<Option<LockGuard>, Error> {
        let span = self.0.span(method);
        span.around(|| self.acquire_and_record(&span, wait))
    }

    /// Acquires the lock, and records the outcome in metrics and in `span`, which the caller has entered.
    fn acquire_and_record(&self, span: &Span, wait: Wait) -> Result<Option<LockGuard>, Error> {
        let acquisition = Acquisition::begin(self.0.kind);
        let outcome = if span.is_open() {
            self.block_on(async move |lock| lock.acquire_reporting_wait(wait).await)
        } else {
            self.block_on(async move |lock| lock.acquire(wait).await)
        };
        acquisition.end(&self.0, span, &outcome);
        Ok(outcome?.map(LockGuard))
    }

    /// Runs a call of the async API on the watchdog's thread, and blocks until it returns.
    fn block_on<T, F, R>(&self, call: F) -> Result<T, Error>
    where
        T: Send + 'static,
        F: FnOnce(lock::Lock) -> R,
        R: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let key = Some(self.0.key.name());
        self.0.handle.block_on(key, call(self.0.clone()))
    }

    /// Runs `routine` under the lock. Returns its result, and the result of the release.
    pub(crate) fn run_and_unlock<T>(
        &self,
        routine: impl FnOnce(&LockGuard) -> T,
    ) -> Result<(T, Result<(), Error>), Error> {
        let span = self.0.span(Method::Run);
        span.around(|| {
            let guard = self.acquire_and_record(&span, self.0.wait())?;
            let guard = guard.ok_or_else(|| self.0.taken())?;
            let output = routine(&guard);
            Ok((output, guard.unlock()))
        })
    }
}
