//! `Lock`, a handle to a key together with the options used to acquire it.

pub(crate) mod campaign;
mod instrument;
#[cfg(feature = "metrics")]
mod wait_metrics;
pub(crate) mod watch;

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::pin;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use tokio::task::coop::consume_budget;
use tokio::time::Instant;

use crate::acquire::wait::Wait;
use crate::acquire::{acquire, acquire_all};
use crate::backend::Feature;
use crate::backend::MAX_LISTED_WAITERS;
use crate::engine::CoreHandle;
use crate::error::Error;
use crate::guard::LockGuard;
use crate::telemetry::events::event;
use crate::telemetry::throttle::Throttle;
use crate::types::holder::{Holder, Holders};
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::options::{CheckedOptions, Options, clamp_timeout, default_renew_every};
use crate::types::value::Owner;
use crate::util::abbreviate::Abbreviated;
use crate::util::fork::PerProcess;

pub(crate) use crate::lock::instrument::Acquisition;

/// The maximum number of lock names that we warn about for colliding with another lock's companion
/// keys.
const MAX_NAME_WARNINGS: usize = 10;

/// A handle to a distributed lock.
///
/// A `Lock` names one key, or [several](crate::Locker::all), and stores the options used to acquire
/// it. Creating one does not perform any I/O, and cloning it is cheap.
///
/// Unlike Redisson's locks, these locks are **not re-entrant**. A task that tries to acquire a lock
/// it already holds will [deadlock](crate::guide::primitives#deadlocks).
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
/// let locker = redlease::Locker::in_memory();
/// let lock = locker
///     .mutex("lock:invoice:42")
///     .ttl(Duration::from_secs(5))
///     .max_hold(Duration::from_secs(3600))
///     .outage_limit(Duration::from_secs(2));
/// match lock.try_lock().await? {
///     Some(guard) => println!("acquired, with fencing token {}", guard.fencing_token()),
///     None => println!("held by {:?}", lock.holder().await?),
/// }
/// # Ok(()) }
/// ```
///
/// # Options
///
/// Options are set with builder-style methods, and are validated when you acquire the lock. To
/// change the defaults for all locks of a locker, use the methods with the same names on
/// [`Builder`](crate::Builder).
///
/// | option | default | description |
/// |---|---|---|
/// | [`ttl`](Self::ttl) | 10 s | how long the lock stays taken after its holder crashes |
/// | [`renew_every`](Self::renew_every) | ttl/3 | how often the watchdog renews the lease |
/// | [`max_hold`](Self::max_hold) | none | the maximum time a guard can hold the lock |
/// | [`auto_renew`](Self::auto_renew) | `true` | whether the watchdog renews the lease |
/// | [`handover_for`](Self::handover_for) | 10 ms | how long a locker hands the lock between its own tasks before checking for other waiters |
/// | [`wait_limit`](Self::wait_limit) | none | how long `lock` and `run` wait for a lock that is taken |
/// | [`outage_limit`](Self::outage_limit) | 10 s | how long to keep retrying while Redis is unreachable |
/// | [`hold_at_least`](Self::hold_at_least) | none | the minimum time the lock stays taken, even if it is released earlier |
/// | [`owner`](Self::owner) | the locker's label | the label that identifies the holder to other processes |
///
/// # Waiting
///
/// Locks are fair: lockers take turns, and each serves its own tasks in FIFO order. There is no
/// single order across all tasks, and on a quorum, the order is best effort. Waiters are notified
/// when it is their turn rather than having to poll. The guide explains [how waiting
/// works](crate::guide::primitives#waiting), and [what each operation
/// costs](crate::guide::primitives#what-it-costs).
///
/// # Names in other libraries
///
/// The porting guide lists the [equivalents](crate::guide::porting#equivalents-in-other-libraries)
/// for rslock. These are the names elsewhere:
///
/// | redlease | async-redis-lock | redis-py | node-redlock 5 | Redisson | DistributedLock (.NET) |
/// |---|---|---|---|---|---|
/// | `locker.mutex(key)` | | `client.lock(key)` | | `getLock`, `getFairLock`, `getFencedLock` | `RedisDistributedLock` |
/// | `lock.lock()` | `acquire_with_options`, without a timeout | `acquire()` | `acquire` with `retryCount: -1` | `lock()` | `AcquireAsync()` |
/// | `lock.wait_limit(limit).lock()` | `acquire(key)`, which tries for 1 s | `with client.lock(key, blocking_timeout=…)` | `acquire`, which tries for about 2 s, or once with `retryCount: 0` | | `AcquireAsync(timeout)` |
/// | `lock.try_lock()` | | `acquire(blocking=False)` | | `tryLock()` | `TryAcquireAsync()` |
/// | `lock.try_lock_for(limit)` | | `acquire(blocking_timeout=…)` | | `tryLock(time, unit)` | `TryAcquireAsync(timeout)` |
/// | `lock.ttl(time).auto_renew(false)` | | `timeout=…` | `ttl` | `lock(time, unit)` | |
/// | `lock.wait_limit(limit).run(…)` | | | `using` | | |
/// | `guard.extend(time)`, which never shortens | | `extend(time, replace_ttl=True)` | `extend(time)` | | |
/// | `guard.renew()` | | `reacquire()` | | | |
/// | `guard.is_lost()`, `guard.lost()` | | `not owned()` | `signal.aborted` | | `HandleLostToken` |
/// | `guard.unlock()`, or a drop | `release()` | `release()` | `release()` | `unlock()` | `DisposeAsync()` |
/// | `lock.holder()` | | `locked()` | | `isLocked()` | |
/// | `locker.all(keys)` | | | `acquire([a, b], ttl)` | `getMultiLock` | |
/// | `locker.reader(key)`, `locker.writer(key)` | | | | `getReadWriteLock` | `RedisDistributedReaderWriterLock` |
/// | `locker.permit(key, limit)` | | | | `getSemaphore` | `RedisDistributedSemaphore` |
#[derive(Clone)]
#[must_use = "a lock does nothing until it is acquired"]
pub struct Lock {
    pub(crate) handle: Arc<CoreHandle>,
    /// The lock's key, or the first one if there are several.
    pub(crate) key: Arc<Key>,
    /// All keys, sorted by name, or `None` if there is exactly one.
    keys: Option<Arc<[Arc<Key>]>>,
    pub(crate) kind: Kind,
    options: Options,
    /// `None` means that the locker's label is used.
    owner: Option<Arc<Owner>>,
}

/// The public methods that acquire a lock. Each call gets a span named after its method.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Method {
    Lock,
    TryLock,
    TryLockFor,
    Run,
}

impl Lock {
    /// Acquires the lock, waiting until it is available.
    ///
    /// By default, this method waits indefinitely. Use [`wait_limit`](Self::wait_limit) to set a
    /// timeout.
    ///
    /// # Cancel safety
    ///
    /// Cancelling this call makes you lose your place in the queue, although this locker's next
    /// waiter can [inherit it](crate::guide::busy_locks). It [does not leave a key
    /// behind](crate::guide::promises#p10-no-leak).
    ///
    /// If you stop polling the future without dropping it, it delays other waiters by up to 3 s, or
    /// by one TTL if it had already been granted the lock. It rejoins the queue when it is polled
    /// again.
    ///
    /// # Errors
    ///
    /// * [`Error::Taken`] if the lock has a `wait_limit` and it has elapsed.
    /// * [`Error::Invalid`] if the key or one of the options is invalid.
    /// * [`Error::Unavailable`] if Redis did not respond within
    ///   [`outage_limit`](Self::outage_limit).
    /// * [`Error::Refused`] if Redis returned a permanent error, for example because the key is in
    ///   use as a different kind of lock.
    /// * [`Error::Closed`] if the locker has been closed.
    ///
    /// # Panics
    ///
    /// Panics if called outside of a tokio runtime, or if the runtime does not have I/O and time
    /// enabled.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::in_memory();
    /// let guard = locker.mutex("lock:nightly").lock().await?;
    /// // … take as long as you need, the lease is renewed in the background …
    /// drop(guard);
    /// # Ok(()) }
    /// ```
    pub async fn lock(&self) -> Result<LockGuard, Error> {
        let guard = self.acquire_in_span(Method::Lock, self.wait()).await?;
        guard.ok_or_else(|| self.taken())
    }

    /// Attempts to acquire the lock without waiting for it.
    ///
    /// Returns `None` if the lock is taken. For a shared lock, it also returns `None` if others are
    /// already waiting.
    ///
    /// **Make sure to check the result.** If the lock is taken,
    /// `let _guard = lock.try_lock().await?;` continues without it. Similarly,
    /// `if lock.try_lock().await?.is_some() { … }` drops the guard before the body runs. The
    /// compiler does not warn about either mistake. If you would rather get an error when the lock
    /// is taken, use [`wait_limit`](Self::wait_limit).
    ///
    /// `None` does not guarantee that another process is doing the work, or that it will finish.
    /// The holder may have crashed less than one TTL ago, it may be about to fail, or a waiter may
    /// give up. If the work must get done, wait for the lock and then check whether it has been
    /// done.
    ///
    /// While Redis is unreachable, this method retries for up to
    /// [`outage_limit`](Self::outage_limit). However, it does not contact Redis if it would have to
    /// wait behind a guard or another call of this locker or its clones. For permits, calls that are
    /// still in flight count against the limit. It then returns `None` immediately, or
    /// [`Error::Unavailable`] if that other call is retrying after a failed request. A guard that
    /// has just been dropped does not count as a holder, unless it was already lost.
    ///
    /// If you keep getting `None`, use [`holder`](Self::holder) to find out who has the lock.
    /// Another program may have set the key without a TTL.
    ///
    /// # Timing on a quorum
    ///
    /// Callers that ask for a free lock at the same time can split the vote of a
    /// [quorum](crate::Locker::quorum). Choosing the winner normally takes a few round trips, but
    /// can take seconds if a server or another caller has failed. It also gets slower as more hosts
    /// poll for the lock, so prefer [`lock`](Self::lock) with a [`wait_limit`](Self::wait_limit) to
    /// calling this method in a loop.
    ///
    /// # Errors
    ///
    /// This method has the same errors, panics and cancel safety as [`lock`](Self::lock), except
    /// that it never returns [`Error::Taken`].
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let lock = redlease::Locker::in_memory().mutex("lock:nightly");
    /// let _guard = lock.try_lock().await?.expect("the lock is free");
    /// assert!(lock.try_lock().await?.is_none());
    /// # Ok(()) }
    /// ```
    pub async fn try_lock(&self) -> Result<Option<LockGuard>, Error> {
        self.acquire_in_span(Method::TryLock, Wait::TryOnce).await
    }

    /// Attempts to acquire the lock, waiting for up to `limit`. Returns `None` if it is still taken
    /// after that.
    ///
    /// **Make sure to check the result.** If the lock stays taken,
    /// `let _guard = lock.try_lock_for(limit).await?;` continues without it, and the compiler does
    /// not warn you. To get an error instead, use `lock.wait_limit(limit).lock().await?`. See
    /// [`wait_limit`](Self::wait_limit).
    ///
    /// You can pass any duration, including [`Duration::MAX`] to wait forever.
    ///
    /// # Timing
    ///
    /// `limit` is not a hard deadline. When it elapses, this method makes one last attempt and
    /// waits up to 100 ms for the reply, or up to 500 ms if the server has high latency. It can
    /// take seconds longer if the process is paused, the request is [queued behind many
    /// others](crate::Builder::command_timeout), or the lock is [contended on a
    /// quorum](Self::try_lock).
    ///
    /// If you need a stricter limit, wrap the call in [`tokio::time::timeout`]. On a
    /// [busy lock](crate::guide::busy_locks), that can keep every call from being served.
    ///
    /// # Errors
    ///
    /// This method has the same errors, panics and cancel safety as [`try_lock`](Self::try_lock).
    /// If Redis does not respond within `limit`, it returns [`Error::Unavailable`] rather than
    /// `None`, unless [a guard or another attempt was in its
    /// way](crate::guide::promises#p13-trouble-is-not-loss). It also returns that error if `limit`
    /// elapses while the call is still [waiting for queued
    /// releases](crate::guide::busy_locks#backpressure).
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let lock = redlease::Locker::in_memory().mutex("lock:nightly");
    /// match lock.try_lock_for(std::time::Duration::from_millis(200)).await? {
    ///     Some(guard) => println!("acquired, with fencing token {}", guard.fencing_token()),
    ///     None => println!("still taken"),
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn try_lock_for(&self, limit: Duration) -> Result<Option<LockGuard>, Error> {
        let end = Instant::now() + clamp_timeout(limit);
        self.acquire_in_span(Method::TryLockFor, Wait::Until(end))
            .await
    }

    /// Acquires the lock, runs `routine` while holding it, and then releases it.
    ///
    /// If the lease is lost, `routine` is cancelled, as it is by [`LockGuard::run_until_lost`].
    /// Otherwise, this method waits for the release to complete. If the release fails, you still
    /// get the output of `routine`. The watchdog retries the release in the background, and logs
    /// `release_unconfirmed` if it gives up.
    ///
    /// # Cancel safety
    ///
    /// Cancelling this call drops the routine and releases the lock in the background.
    ///
    /// **Work that the routine has already started can continue after the release**, such as a
    /// database commit or a `spawn_blocking` closure. If the caller can be cancelled, as a web
    /// handler is when its client disconnects, call `run` inside `tokio::spawn`. See
    /// [Work that outlives its future](crate::guide::pitfalls#work-that-outlives-its-future).
    ///
    /// # Errors
    ///
    /// This method has the same errors and panics as [`lock`](Self::lock). It also returns
    /// [`Error::Lost`] if the lease was lost, even if that only comes to light after the routine
    /// has finished. The routine's output is dropped in that case. If you need it,
    /// use [`LockGuard::run_until_lost`] instead.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # async fn settle(token: u64) -> bool { token > 0 }
    /// let lock = redlease::Locker::in_memory().mutex("lock:invoice:42");
    /// let settled = lock.run(async |guard| settle(guard.fencing_token()).await).await?;
    /// assert!(settled);
    /// # Ok(()) }
    /// ```
    ///
    /// The routine must be an async closure (`async |guard| …`) or the name of an `async fn` that
    /// takes a `&LockGuard`. A regular closure that returns a future, such as `|guard| work(guard)`
    /// or `|guard| async move { … }`, does not compile. You will get several errors saying
    /// "implementation of `AsyncFnOnce` is not general enough".
    ///
    /// ```compile_fail
    /// # async fn work(guard: &redlease::LockGuard) {}
    /// # async fn example(lock: redlease::Lock) -> Result<(), redlease::Error> {
    /// lock.run(|guard| work(guard)).await?; // write `async |guard| work(guard).await`
    /// # Ok(()) }
    /// ```
    ///
    /// If the routine returns a `Result`, you need two `?` operators: the first for errors from the
    /// lock, and the second for errors from the routine. The lock is released either way.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn read_amount() -> std::io::Result<u64> { Ok(40) }
    /// # let lock = redlease::Locker::in_memory().mutex("lock:invoice:42");
    /// let total = lock
    ///     .run(async |_guard| -> std::io::Result<u64> {
    ///         let amount = read_amount().await?;
    ///         Ok(amount + 2)
    ///     })
    ///     .await??;
    /// assert_eq!(total, 42);
    /// # Ok(()) }
    /// ```
    pub async fn run<T>(&self, routine: impl AsyncFnOnce(&LockGuard) -> T) -> Result<T, Error> {
        let span = self.span(Method::Run);
        let run = pin!(async {
            let guard = self
                .acquire_and_record(&span, self.wait())
                .await?
                .ok_or_else(|| self.taken())?;
            // A routine can do some of its work before it returns the future.
            guard.ensure_held()?;
            let output = guard.run_until_lost(routine(&guard)).await?;
            match guard.unlock().await {
                Err(lost @ Error::Lost(_)) => Err(lost),
                // If the release failed, the watchdog retries it and logs a warning if it gives up.
                _ => Ok(output),
            }
        });
        span.run_in_scope(run).await
    }

    /// Returns the current holder of the lock, or `None` if it is free.
    ///
    /// This also works if the lock was acquired by a program that does not use redlease. If there
    /// are several holders, this method returns the first of [`Holders::holders`].
    ///
    /// On a quorum, it returns the holder that has a majority of the servers. If the answer depends
    /// on servers that are not responding, it fails with [`Error::Unavailable`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    ///
    /// # Errors
    ///
    /// This method has the same errors and panics as [`try_lock`](Self::try_lock), but it does not
    /// keep retrying for [`outage_limit`](Self::outage_limit).
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let lock = redlease::Locker::in_memory().mutex("lock:nightly");
    /// assert!(lock.holder().await?.is_none());
    /// # Ok(()) }
    /// ```
    pub async fn holder(&self) -> Result<Option<Holder>, Error> {
        Ok(self.holders().await?.holders.into_iter().next())
    }

    /// Returns all holders of the lock, along with what they hold and who is waiting.
    ///
    /// A mutex has at most one holder. On a quorum, the holder is determined in the same way as for
    /// [`holder`](Self::holder).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    ///
    /// # Errors
    ///
    /// This method has the same errors and panics as [`holder`](Self::holder).
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let three = redlease::Locker::in_memory().permits("lock:reports", 3, 8);
    /// let _guard = three.lock().await?;
    /// let holders = three.holders().await?;
    /// assert_eq!(holders.holders[0].holds, redlease::Holds::Permits(3));
    /// assert_eq!(holders.waiting, 0);
    /// # Ok(()) }
    /// ```
    pub async fn holders(&self) -> Result<Holders, Error> {
        self.query_holders().await
    }

    /// Forcibly releases the lock, no matter who holds it. Returns `true` if it had any holders.
    ///
    /// This method is intended for administrative tools.
    ///
    /// The holders lose their leases with [`LostReason::Removed`](crate::LostReason::Removed), or
    /// with `Stolen` if a waiter acquired the mutex. Guards from this locker report the loss by the
    /// time the call returns. Holders of a shared lock in other lockers only find out at their next
    /// renewal, and may keep working until then. Use the fencing token to distinguish their writes
    /// from the next holder's.
    ///
    /// An acquire that overlaps this call can return a guard whose key has just been deleted. On a
    /// quorum, so can one that follows it closely, because the call does not wait for the slowest
    /// servers. Until that guard [notices the
    /// loss](crate::guide::failures#how-soon-a-loss-is-noticed), there can be two holders.
    ///
    /// On a quorum, the holder can keep or restore its keys, so call [`holder`](Self::holder)
    /// afterwards to confirm that the lock was released.
    ///
    /// # Cancel safety
    ///
    /// If the call is cancelled, the lock may or may not have been released.
    ///
    /// # Errors
    ///
    /// This method has the same errors and panics as [`holder`](Self::holder), except that it
    /// removes the key regardless of its type.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let lock = redlease::Locker::in_memory().mutex("lock:nightly");
    /// let guard = lock.lock().await?;
    /// assert!(lock.force_release().await?);
    /// guard.lost().cancelled().await; // the holder is notified
    /// # Ok(()) }
    /// ```
    pub async fn force_release(&self) -> Result<bool, Error> {
        self.force_release_keys(None).await
    }

    /// Forcibly releases the lock, but only for holders with the given [owner
    /// label](Holder::owner). Returns `true` if there were any.
    ///
    /// This method is intended for administrative tools.
    ///
    /// For each key, the label is checked and the holder removed atomically, so you cannot
    /// accidentally release a lock that has just passed to a different owner. On a shared lock, all
    /// of this owner's shares are removed, and other owners keep theirs. Waiters keep their place
    /// in the queue, even if they have the same label. In all other respects, this method behaves
    /// like [`force_release`](Self::force_release).
    ///
    /// # Cancel safety
    ///
    /// If the call is cancelled, the lock may or may not have been released.
    ///
    /// # Errors
    ///
    /// This method has the same errors and panics as [`holder`](Self::holder), except that it does
    /// not distinguish between readers, writers and permits. It also returns [`Error::Invalid`] if
    /// `owner` is not a valid label.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let lock = redlease::Locker::builder().owner("web-1").in_memory()?.mutex("lock:nightly");
    /// let guard = lock.lock().await?;
    /// assert!(!lock.force_release_owner("web-2").await?);
    /// assert!(lock.force_release_owner("web-1").await?);
    /// assert!(guard.is_lost());
    /// # Ok(()) }
    /// ```
    pub async fn force_release_owner(&self, owner: &str) -> Result<bool, Error> {
        self.force_release_keys(Some(owner)).await
    }

    /// Returns the lock's key, including the locker's prefix. If the lock covers [several
    /// keys](crate::Locker::all), this returns the first one.
    #[must_use]
    pub fn key(&self) -> &str {
        self.key.name()
    }

    /// Returns an iterator over all of the lock's keys, sorted by name and including the locker's
    /// prefix.
    ///
    /// # Examples
    ///
    /// ```
    /// let lock = redlease::Locker::in_memory().all(["b", "a"]);
    /// assert!(lock.keys().eq(["a", "b"]));
    /// ```
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &str> {
        self.all_keys().iter().map(|key| &**key.name())
    }

    /// Sets the time to live (TTL) of the key in Redis. This determines how long the lock stays
    /// taken if its holder crashes.
    ///
    /// The TTL does not limit how long you can hold the lock, because the watchdog keeps renewing
    /// the lease. A shorter TTL frees the lock sooner after a crash, while a longer one lets the
    /// holder survive a longer Redis outage.
    ///
    /// The TTL is rounded down to whole milliseconds, and must be between 10 ms and 100 years. The
    /// default is 10 seconds.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # let locker = redlease::Locker::in_memory();
    /// let lock = locker.mutex("lock:invoice:42").ttl(Duration::from_secs(5));
    /// let guard = lock.lock().await?;
    /// assert!(guard.remaining() < Duration::from_secs(5)); // until the next renewal
    /// # Ok(()) }
    /// ```
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.options.ttl = ttl;
        self
    }

    /// Sets how often the watchdog renews the lease, measured from one request to the next.
    ///
    /// The interval must be at least 1 ms, and shorter than the local lease, which lasts for the
    /// TTL minus a safety margin ([promise P3](crate::guide::promises)). The default is a third of
    /// the TTL. A renewal that fails is retried until the lease's deadline, so a shorter interval
    /// lets the holder survive a longer outage.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # let locker = redlease::Locker::in_memory();
    /// // Survives an outage of nearly 25 s.
    /// let lock = locker
    ///     .mutex("lock:nightly")
    ///     .ttl(Duration::from_secs(30))
    ///     .renew_every(Duration::from_secs(5));
    /// let guard = lock.lock().await?;
    /// # drop(guard);
    /// # Ok(()) }
    /// ```
    pub fn renew_every(mut self, interval: Duration) -> Self {
        self.options.renew_every = Some(interval);
        self
    }

    /// Sets the maximum time that a guard can hold the lock. Use this to keep a job that hangs from
    /// holding the lock forever.
    ///
    /// When the limit is reached, the watchdog stops renewing the lease even if Redis is available,
    /// and the [`lost`](LockGuard::lost) token is cancelled with
    /// [`LostReason::MaxHold`](crate::LostReason::MaxHold). To give the holder time to stop, the
    /// key stays in Redis until its TTL expires or the guard is dropped.
    ///
    /// The limit applies to each guard separately. By default, there is no limit.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    /// use redlease::LostReason;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # let locker = redlease::Locker::in_memory();
    /// let lock = locker.mutex("lock:nightly").max_hold(Duration::from_millis(50));
    /// let guard = lock.lock().await?;
    /// guard.lost().cancelled().await; // the job hangs
    /// assert_eq!(guard.lost_reason(), Some(LostReason::MaxHold));
    /// # Ok(()) }
    /// ```
    pub fn max_hold(mut self, limit: Duration) -> Self {
        self.options.max_hold = Some(limit);
        self
    }

    /// Sets whether the watchdog automatically renews the lease.
    ///
    /// If this is `false`, the lease is lost when its TTL runs out, unless you call
    /// [`LockGuard::renew`](crate::LockGuard::renew) yourself. The default is `true`.
    ///
    /// If Redis fails just as a waiter gets the lock, the lease can start with 3 s or less instead
    /// of the full TTL. Check [`remaining`](crate::LockGuard::remaining) before a long step.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # let locker = redlease::Locker::in_memory();
    /// let lock = locker.mutex("lock:nightly").auto_renew(false);
    /// let guard = lock.lock().await?;
    /// // … a step that takes less than the TTL …
    /// guard.renew().await?;
    /// // … the next one …
    /// # Ok(()) }
    /// ```
    pub fn auto_renew(mut self, renew: bool) -> Self {
        self.options.auto_renew = renew;
        self
    }

    /// Sets how long this locker may hand the lock between its own tasks before checking whether
    /// another locker is waiting.
    ///
    /// At the end of this window, the lock goes to the next waiting locker. If there is none, a new
    /// window starts. The guide explains how to [choose a window for a busy
    /// lock](crate::guide::busy_locks). After 100 holders, the window pauses for one
    /// round trip to reserve more fencing tokens. On a quorum, it ends there.
    ///
    /// A lease is only handed to a task that uses the same TTL, `renew_every` and
    /// [`owner`](Self::owner). Each holder still gets its own fencing token, `lost` token and
    /// `max_hold` limit. A writer does not hand over past a reader that is waiting in the same locker.
    ///
    /// The default is 10 milliseconds. Setting this to zero disables handovers, as do
    /// [`auto_renew(false)`](Self::auto_renew) and [`hold_at_least`](Self::hold_at_least).
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # let locker = redlease::Locker::in_memory();
    /// // Fairer to other processes, at the cost of lower throughput.
    /// let lock = locker.mutex("lock:invoice:42").handover_for(Duration::ZERO);
    /// let guard = lock.lock().await?;
    /// # drop(guard);
    /// # Ok(()) }
    /// ```
    pub fn handover_for(mut self, window: Duration) -> Self {
        self.options.handover_for = window;
        self
    }

    /// Sets how long [`lock`](Self::lock) and [`run`](Self::run) wait for a lock that is taken
    /// before failing with [`Error::Taken`].
    ///
    /// The limit is measured from the start of each call, and has the same timing as
    /// [`try_lock_for`](Self::try_lock_for). If Redis does not respond within the limit, the call
    /// fails with [`Error::Unavailable`] rather than `Taken`.
    ///
    /// A limit of zero is the exception. It makes a single attempt, but unlike
    /// `try_lock_for(Duration::ZERO)`, it can wait up to [`outage_limit`](Self::outage_limit) for
    /// Redis to respond.
    ///
    /// The default is to wait forever, which is the same as passing [`Duration::MAX`]. This option
    /// has no effect on `try_lock`, `try_lock_for` or `campaign`.
    ///
    /// As with [`try_lock`](Self::try_lock), `Taken` does not guarantee that another process is
    /// doing the work.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    /// use redlease::Error;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # let locker = redlease::Locker::in_memory();
    /// # async fn sweep() { unreachable!("the lock is taken") }
    /// let _guard = locker.mutex("lock:sweep").wait_limit(Duration::from_secs(5)).lock().await?;
    ///
    /// // Skips the job if the lock is taken.
    /// match locker.mutex("lock:sweep").wait_limit(Duration::ZERO).run(async |_| sweep().await).await {
    ///     Err(Error::Taken { .. }) => println!("skipped"),
    ///     outcome => outcome?,
    /// }
    /// # Ok(()) }
    /// ```
    pub fn wait_limit(mut self, limit: Duration) -> Self {
        self.options.wait_limit = Some(limit);
        self
    }

    /// Sets how long to keep retrying while Redis is unreachable or not responding, before an
    /// attempt to acquire the lock fails with [`Error::Unavailable`](crate::Error::Unavailable).
    ///
    /// This also limits how long [`LockGuard::renew`](crate::LockGuard::renew), `extend` and
    /// `downgrade` retry.
    ///
    /// Each call has its own limit, which is measured from the first request that goes unanswered.
    /// It does not include time during which the future is not polled or the process is suspended.
    /// The default is 10 seconds.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    /// use redlease::{Error, InMemory};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let store = InMemory::new();
    /// store.set_available(false);
    /// let lock = store.locker().mutex("lock:invoice:42");
    /// let outcome = lock.outage_limit(Duration::from_millis(100)).lock().await;
    /// assert!(matches!(outcome, Err(Error::Unavailable { .. })));
    /// # Ok(()) }
    /// ```
    pub fn outage_limit(mut self, limit: Duration) -> Self {
        self.options.outage_limit = limit;
        self
    }

    /// Sets the minimum time that the lock stays taken, even if it is released earlier.
    ///
    /// This is useful for running a scheduled job only once across hosts whose clocks differ. Use a
    /// separate key for each run, and a host that starts late will find the lock still taken.
    ///
    /// The time is measured from when the lock is acquired, and may be longer than the TTL. It
    /// applies whether you unlock the guard, drop it or [`close`](crate::Locker::close) the locker.
    /// None of these wait for the time to elapse. The next waiter gets the lock once it has
    /// elapsed, and the lock is never [handed over](Self::handover_for) directly to another task.
    /// [`force_release`](Self::force_release) frees the lock early.
    ///
    /// The lock also stays taken if the job fails or is cancelled, for example in a shutdown, so no
    /// other host repeats the unfinished run.
    ///
    /// If the holder crashes or transfers the lock with
    /// [`into_lease`](crate::LockGuard::into_lease), this option has no effect and only the TTL
    /// applies. Nor does it have an effect if the key expires before the guard is dropped, for
    /// example after [`max_hold`](Self::max_hold). By default, there is no minimum.
    ///
    /// When used with [permits](crate::Locker::permit), this option acts as a rate limiter: at most
    /// `limit` permits can be acquired in any period of this length. It can take up to a second for
    /// the next waiter to get a permit that has become free.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # let locker = redlease::Locker::in_memory();
    /// let nightly = locker.mutex("lock:nightly:2026-03-01").hold_at_least(Duration::from_secs(60));
    /// if let Some(guard) = nightly.try_lock().await? {
    ///     // … the job takes a second …
    ///     if let Err(error) = guard.unlock().await {
    ///         eprintln!("the job is done, but unlocking failed: {error}");
    ///     }
    /// }
    /// // Another host, whose clock is behind, finds the lock taken.
    /// assert!(nightly.try_lock().await?.is_none());
    /// # Ok(()) }
    /// ```
    pub fn hold_at_least(mut self, time: Duration) -> Self {
        self.options.hold_at_least = Some(time);
        self
    }

    /// Sets the owner label for this lock, overriding [the locker's label](crate::Builder::owner).
    ///
    /// Other processes can read the label from [`Holder::owner`], so it is a good place for a
    /// leader's address or a job ID. It has no effect on who can acquire or release the lock. The
    /// label must be 1 to 256 bytes long and must not contain control characters.
    ///
    /// The label does not affect the order of waiters, but a lock is only [handed
    /// over](Self::handover_for) directly between tasks with the same label. An
    /// [adopted](crate::Locker::adopt) lease takes the label of the locker that adopts it.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # let locker = redlease::Locker::in_memory();
    /// let _guard = locker.mutex("lock:export").owner("job 7").lock().await?;
    /// let holder = locker.mutex("lock:export").holder().await?.expect("the lock is held");
    /// assert_eq!(holder.owner.as_deref(), Some("job 7"));
    /// # Ok(()) }
    /// ```
    pub fn owner(mut self, label: impl Into<String>) -> Self {
        let owner = Owner::new(label.into());
        let is_own_label = owner.label() != self.handle.settings.owner.label();
        self.owner = is_own_label.then(|| Arc::new(owner));
        self
    }

    pub(crate) fn new(handle: &Arc<CoreHandle>, key: String, kind: Kind) -> Self {
        Self {
            key: Arc::new(Key::new(&handle.settings.prefix, key)),
            keys: None,
            kind,
            handle: Arc::clone(handle),
            options: handle.settings.options,
            owner: None,
        }
    }

    /// Creates a lock that covers several mutexes. With only one key, this is a regular mutex.
    pub(crate) fn all(handle: &Arc<CoreHandle>, names: &mut dyn Iterator<Item = String>) -> Self {
        let prefix = &handle.settings.prefix;
        let mut keys: Vec<_> = names.map(|name| Arc::new(Key::new(prefix, name))).collect();
        // Every process only waits long for keys in this order, which prevents deadlocks.
        keys.sort_by(|one, other| one.name().cmp(other.name()));
        keys.dedup_by(|one, other| one.name() == other.name());
        let mut lock = Self::new(handle, String::new(), Kind::Mutex);
        if let Some(first) = keys.first() {
            lock.key = Arc::clone(first);
        }
        lock.keys = (keys.len() != 1).then(|| keys.into());
        lock
    }

    /// Returns how long a `lock` or `run` call that starts now should wait.
    pub(crate) fn wait(&self) -> Wait {
        match self.options.wait_limit {
            None => Wait::Unbounded,
            Some(Duration::ZERO) => Wait::TryOnceChecked,
            Some(limit) => Wait::Until(Instant::now() + clamp_timeout(limit)),
        }
    }

    /// Returns the error for a call whose [`wait`](Self::wait) has timed out.
    pub(crate) fn taken(&self) -> Error {
        Error::Taken {
            key: Some(Arc::clone(self.key.name())),
            limit: self.options.wait_limit.unwrap_or(Duration::MAX),
        }
    }

    /// Acquires the lock. Returns `None` if it was still taken when the wait ended.
    pub(crate) async fn acquire(&self, wait: Wait) -> Result<Option<LockGuard>, Error> {
        let mut options = self.checked_options()?;
        options.is_campaign = matches!(wait, Wait::Campaign);
        let held = match &self.keys {
            None => acquire(&self.handle, &self.key, &options, wait).await?,
            // Box this future so that it does not increase the size of the single-key case.
            Some(keys) => {
                acquire_all(&self.handle, keys, &options, wait)
                    .boxed()
                    .await?
            }
        };
        Ok(held.map(|held| LockGuard::new(held, &self.handle)))
    }

    /// Fetches the holders and waiters of every key from the backend.
    fn query_holders(&self) -> BoxFuture<'_, Result<Holders, Error>> {
        Box::pin(async move {
            consume_budget().await;
            self.checked_options()?;
            let timeout = self.handle.settings.command_timeout;
            let backend = &self.handle.backend;
            let keys = self.all_keys().iter();
            let requests =
                keys.map(|key| backend.holders(key, self.kind, MAX_LISTED_WAITERS, timeout));
            let mut all = Holders::default();
            for (key, reply) in self.all_keys().iter().zip(join_all(requests).await) {
                let of_key = reply.map_err(|fault| fault.into_error(Some(key.name())))?;
                all.append(of_key);
            }
            Ok(all)
        })
    }

    /// Forcibly releases every key, or those that `owner` holds. Returns `true` if any was held.
    fn force_release_keys<'a>(
        &'a self,
        owner: Option<&'a str>,
    ) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            consume_budget().await;
            self.checked_options()?;
            if let Some(owner) = owner {
                Owner::new(owner.to_owned()).check()?;
            }
            let keys = self.all_keys().iter();
            let requests = keys.map(|key| self.handle.force_release(key, self.kind, owner));
            let mut was_held = false;
            for (key, reply) in self.all_keys().iter().zip(join_all(requests).await) {
                was_held |= reply.map_err(|fault| fault.into_error(Some(key.name())))?;
            }
            Ok(was_held)
        })
    }

    /// Checks that the lock is usable, and returns its validated options.
    fn checked_options(&self) -> Result<CheckedOptions, Error> {
        self.check_keys()?;
        let mut options = self.options.check(Some(self.key.name()), self.kind)?;
        if let Some(owner) = &self.owner {
            owner.check_for(Some(self.key.name()))?;
            options.owner = Some(Arc::clone(owner));
        }
        if let Err(why) = self.handle.backend.supports(Feature::Kind(self.kind)) {
            return Err(Error::invalid(Some(self.key.name()), why));
        }
        self.handle.check_process(Some(self.key.name()))?;
        if self.handle.table.is_closed() {
            return Err(Error::closed(self.key.name()));
        }
        Ok(options)
    }

    /// Returns an error if blocking the current thread would stall a watchdog.
    pub(crate) fn check_may_block(&self) -> Result<(), Error> {
        self.handle.check_may_block(Some(self.key.name()))
    }

    fn check_keys(&self) -> Result<(), Error> {
        if self.all_keys().is_empty() {
            return Err(Error::invalid(None, "a lock needs at least one key"));
        }
        for key in self.all_keys() {
            key.check()?;
            if let Some(other) = key.colliding_lock() {
                warn_about_key_collision(key.name(), other);
            }
        }
        Ok(())
    }

    fn all_keys(&self) -> &[Arc<Key>] {
        match &self.keys {
            Some(keys) => keys,
            None => slice::from_ref(&self.key),
        }
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let options = &self.options;
        let mut lock = f.debug_struct("Lock");
        match &self.keys {
            Some(_) => lock.field("keys", &self.keys().collect::<Vec<_>>()),
            None => lock.field("key", &self.key()),
        };
        lock.field("ttl", &options.ttl);
        let interval = options
            .renew_every
            .unwrap_or(default_renew_every(options.ttl));
        if options.auto_renew {
            lock.field("renew_every", &interval);
        } else {
            lock.field("auto_renew", &options.auto_renew);
        }
        if let Some(limit) = options.max_hold {
            lock.field("max_hold", &limit);
        }
        if let Some(limit) = options.wait_limit {
            lock.field("wait_limit", &limit);
        }
        if let Some(time) = options.hold_at_least {
            lock.field("hold_at_least", &time);
        }
        if let Some(owner) = &self.owner {
            lock.field("owner", owner.label());
        }
        lock.field("handover_for", &options.handover_for)
            .field("outage_limit", &options.outage_limit)
            .field("kind", &self.kind)
            .finish()
    }
}

// A panic in user code cannot leave a lock inconsistent. See the same impls for `Locker`.
impl UnwindSafe for Lock {}
impl RefUnwindSafe for Lock {}

/// Warns that the lock `name` collides with a companion key of the lock `other`. Each name is only
/// reported once.
fn warn_about_key_collision(name: &Arc<str>, other: &str) {
    static WARNINGS: PerProcess<Throttle<Arc<str>>> =
        PerProcess::new(|| Throttle::once().with_max_subjects(MAX_NAME_WARNINGS));
    if !WARNINGS.get().allows(Arc::clone(name)) {
        return;
    }
    let lock = Arc::clone(name);
    let other = Abbreviated::name(other).to_string();
    event!(
        warn,
        "key_collision",
        %lock,
        other,
        "a lock's name collides with a companion key of another lock: rename one of them"
    );
}
