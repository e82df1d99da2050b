//! `Lock`: a handle on a key, with the options for acquiring it.

pub(crate) mod campaign;
mod instrument;
pub(crate) mod watch;

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::pin;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use crate::acquire::wait::Wait;
use crate::acquire::{acquire, acquire_all};
use crate::backend::Feature;
use crate::backend::MAX_NAMED_WAITERS;
use crate::error::{Error, Fault};
use crate::guard::LockGuard;
use crate::telemetry::events::{emit, event};
use crate::telemetry::throttle::Throttle;
use crate::types::holder::{Holder, Holders};
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::options::{CheckedOptions, Options, wait_of};
use crate::types::value::Owner;
use crate::watchdog::{CoreHandle, Held};

pub(crate) use crate::lock::instrument::Acquisition;

/// The most names to warn about for clashing with another lock's companion keys.
const MAX_NAME_WARNINGS: usize = 10;

/// A handle on the lock of one key, or of [several](crate::Locker::all). Making one does no I/O;
/// clones are cheap.
///
/// Locks are **not re-entrant**, unlike Redisson's: a task that acquires a key that it already holds [waits for
/// itself](crate::guide::primitives#deadlocks).
///
/// # Options
///
/// Each option is a method that takes and returns the handle. The values are checked when the lock
/// is acquired. [`Builder`](crate::Builder) has methods of the same names, which set the defaults
/// of a locker.
///
/// | option | default | meaning |
/// |---|---|---|
/// | [`ttl`](Self::ttl) | 10 s | how long the key outlives a holder that crashed |
/// | [`renew_every`](Self::renew_every) | ttl/3 | how often the watchdog renews the lease |
/// | [`max_hold`](Self::max_hold) | none | the longest time that a guard can be held |
/// | [`auto_renew`](Self::auto_renew) | `true` | whether the watchdog renews the lease at all |
/// | [`handover_for`](Self::handover_for) | 10 ms | how long a process passes the lock on to its own waiters before it asks Redis who else waits |
/// | [`wait_limit`](Self::wait_limit) | none | how long `lock` and `run` wait while others hold the lock |
/// | [`outage_limit`](Self::outage_limit) | 10 s | how long an unreachable Redis is retried |
/// | [`hold_at_least`](Self::hold_at_least) | none | how long the lock stays taken, even if it is released earlier |
/// | [`owner`](Self::owner) | that of the locker | the label by which others see who holds the lock |
///
/// # Waiting
///
/// First come, first served, without polling. In a process, the waiters for a mutex or a writer
/// form a queue, and a released lease passes to the next without a round trip (see
/// [`handover_for`](Self::handover_for)). Between processes there is a queue in Redis. A release
/// grants the lock directly to the next live waiter there, or to several that can hold it together. A
/// waiter that cannot have the lock yet holds up those behind it. Programs that do not use the queue
/// can take a mutex whenever it is free.
///
/// A waiter counts as alive for up to 3 s after its last heartbeat. Behind several dead waiters, the next one can
/// wait until 4 s after the last of them died.
///
/// Waiters poll in two cases, each of which causes a warning. Without RESP3, or without permission to publish
/// and subscribe, they ask about every 50 ms. Without client tracking, the first waiter checks every 200 ms
/// whether another library has freed the key. When the queue has not moved for a minute, both ask only once a
/// second (more often with a TTL below 3 s), and can be that late for the next release.
///
/// An acquire of a mutex or a writer that follows the drop of its last guard sends that release itself, right
/// before its own request. So it takes one round trip, as with a new name, and waiters of other processes still
/// come first. If the watchdog was faster, or the reply takes longer than 20 ms, Redis gets the release twice.
/// The acquire waits for the release instead with [`handover_for(ZERO)`](Self::handover_for), in a quorum, and
/// while 512 acquires of the locker are in flight, which saves memory.
///
/// Each way to acquire, `try_lock` included, first waits while the locker has [too many releases
/// queued](LockGuard#dropping). [The guide](crate::guide::primitives#waiting) has more about waiting.
///
/// # Names in other libraries
///
/// For rslock and a hand-written `SET NX`, see [Porting](crate::guide::porting).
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
#[derive(Clone)]
#[must_use = "a lock does nothing until it is acquired"]
pub struct Lock {
    pub(crate) handle: Arc<CoreHandle>,
    /// The only key, or the first of several.
    pub(crate) key: Arc<Key>,
    /// All keys, in the order of their names; `None` if there is exactly one.
    keys: Option<Arc<[Arc<Key>]>>,
    pub(crate) kind: Kind,
    options: Options,
    /// `None` if the label is that of the locker.
    owner: Option<Arc<Owner>>,
}

/// The public methods that acquire a lock. The span of a call has the name of its method.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Method {
    Lock,
    TryLock,
    TryLockFor,
    Run,
}

impl Lock {
    /// Acquires the lock. Waits for as long as others hold it, or until the
    /// [`wait_limit`](Self::wait_limit) is over.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call loses its place in the queue, and leaves no key behind: a request that was
    /// already sent is undone in the background.
    ///
    /// A call that is neither polled nor dropped delays other waiters for a limited time: for one TTL
    /// if Redis had granted it the lock, otherwise for 1.5 s at most (for a reader or permits, 3 s).
    /// Then the next waiter continues, and the call queues again when it is polled.
    ///
    /// # Errors
    ///
    /// [`Error::Taken`] if the lock has a `wait_limit` and that is over,
    /// [`Error::Invalid`] for an invalid option or key,
    /// [`Error::Unavailable`] if Redis did not respond for [`outage_limit`](Self::outage_limit),
    /// [`Error::Refused`] if it refuses permanently, for instance because the key is another kind
    /// of lock, [`Error::Closed`] if the locker is closed.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with I/O and time enabled.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::in_memory();
    /// let guard = locker.mutex("lock:nightly").lock().await?;
    /// // … as long as it takes; the lease is renewed meanwhile …
    /// drop(guard);
    /// # Ok(()) }
    /// ```
    pub async fn lock(&self) -> Result<LockGuard, Error> {
        let guard = self.acquire_in_span(Method::Lock, self.wait()).await?;
        guard.ok_or_else(|| self.taken())
    }

    /// Tries once to acquire the lock; returns `None` if it is held, or if others wait for a shared
    /// one.
    ///
    /// **Check the result**: `let _guard = lock.try_lock().await?;` goes on without the lock if it is taken,
    /// and the compiler does not warn. Nor does it about `if lock.try_lock().await?.is_some() { … }`, which drops
    /// the guard before the body. [`wait_limit`](Self::wait_limit) makes a taken lock an error.
    ///
    /// `None` does not mean that somebody is doing the work, or will finish it. The holder may have crashed
    /// less than a TTL ago, or may fail a moment later, and a waiter may give up. If the work must be done,
    /// wait for the lock, and then check whether it is done.
    ///
    /// For a mutex and a writer, returns `None` without I/O if this process holds the lock or is asking for it,
    /// even while Redis is down. Otherwise the call retries an outage for
    /// [`outage_limit`](Self::outage_limit). A guard that this process has just dropped does not count as a
    /// holder: its release goes first.
    ///
    /// If it always returns `None`, ask [`holder`](Self::holder) who has the lock: another program may have
    /// set the key without a TTL.
    ///
    /// # Errors
    ///
    /// Errors, panics and cancel safety are those of [`lock`](Self::lock), except for [`Error::Taken`].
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

    /// Acquires the lock if it becomes free within `limit`; returns `None` otherwise.
    ///
    /// **Check the result**: `let _guard = lock.try_lock_for(limit).await?;` goes on without the lock if it
    /// stays taken, and the compiler does not warn. `lock.wait_limit(limit).lock().await?` fails instead: see
    /// [`wait_limit`](Self::wait_limit).
    ///
    /// Tries one last time when `limit` is over, and waits up to 100 ms for the reply, or up to 500 ms
    /// if the server is far away. The call returns later still if this process was paused meanwhile, or
    /// if the request is behind many others: see [`command_timeout`](crate::Builder::command_timeout).
    ///
    /// Any limit works: [`Duration::MAX`] waits forever. A connection that is still being opened when the
    /// wait ends is there for the next call.
    ///
    /// # Errors
    ///
    /// Errors, panics and cancel safety are those of [`try_lock`](Self::try_lock). If Redis does not
    /// respond within `limit`, that is [`Error::Unavailable`], never `None`. So is a limit that ends while
    /// the call still [waits for queued releases](Self#waiting).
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
        let end = Instant::now() + wait_of(limit);
        self.acquire_in_span(Method::TryLockFor, Wait::Until(end))
            .await
    }

    /// Acquires the lock, runs `routine` until it ends or the lease is lost, and releases the lock.
    ///
    /// The release is awaited, except after a loss. If Redis does not answer it, that is reported in
    /// `tracing`, and the result of `routine` is returned all the same.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call drops the routine, and releases the lock in the background.
    ///
    /// # Errors
    ///
    /// Errors and panics are those of [`lock`](Self::lock), and [`Error::Lost`] if the lease was
    /// lost before the routine ended, even if only the release finds that.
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
    /// The routine is an async closure, `async |guard| …`, or the name of an `async fn` that takes a
    /// `&LockGuard`. With a plain closure that returns a future, such as `|guard| work(guard)` or
    /// `|guard| async move { … }`, the compiler says several times: "implementation of `AsyncFnOnce` is not
    /// general enough".
    ///
    /// ```compile_fail
    /// # async fn work(guard: &redlease::LockGuard) {}
    /// # async fn example(lock: redlease::Lock) -> Result<(), redlease::Error> {
    /// lock.run(|guard| work(guard)).await?; // write `async |guard| work(guard).await`
    /// # Ok(()) }
    /// ```
    ///
    /// A routine that can fail returns a `Result` of its own, so the call needs two `?`: the first for the
    /// lock, the second for the routine. The lock is released in either case.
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
            let output = guard.run_until_lost(routine(&guard)).await?;
            match guard.unlock().await {
                Err(lost @ Error::Lost(_)) => Err(lost),
                // The watchdog repeats a release that failed, and warns if it gives up.
                _ => Ok(output),
            }
        });
        span.within(run).await
    }

    /// Returns who holds the lock, whichever program acquired it; `None` if it is free.
    ///
    /// Of several holders, returns the one whose lease ends first. Over a quorum, returns the one
    /// that has a majority of the servers, or [`Error::Unavailable`] if that depends on servers
    /// that do not respond.
    ///
    /// # Cancel safety
    ///
    /// Cancelling the call has no effect.
    ///
    /// # Errors
    ///
    /// Errors and panics are those of [`try_lock`](Self::try_lock), but the request is not retried for
    /// [`outage_limit`](Self::outage_limit).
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

    /// Returns all holders of the lock, what each of them holds, and who waits. A mutex
    /// has at most one holder. Over a quorum, the same applies as to [`holder`](Self::holder).
    ///
    /// # Cancel safety
    ///
    /// Cancelling the call has no effect.
    ///
    /// # Errors
    ///
    /// Errors and panics are those of [`holder`](Self::holder).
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
        self.checked_options()?;
        self.query_holders().await
    }

    /// Takes the lock from all its holders, and returns whether there were any. For operators.
    ///
    /// The holders' guards are lost with [`LostReason::Removed`](crate::LostReason::Removed), or with
    /// `Stolen` if a waiter got the mutex. The guards of this locker are lost when the call returns. Other
    /// lockers notice the loss of a shared lock only at their next renewal. Until then such a holder may go
    /// on working; the fencing token tells its writes from the next holder's.
    ///
    /// Over a quorum, check with [`holder`](Self::holder) that the call has worked. The holder can restore its
    /// key if another process tries for the lock before the call has reached all servers. If the call reaches
    /// only a minority, the holder keeps the lock, but stops repairing missing copies of its key.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call may or may not have taken the lock.
    ///
    /// # Errors
    ///
    /// Errors and panics are those of [`holder`](Self::holder), except that a key of any type is
    /// removed.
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
        self.checked_options()?;
        self.force_release_keys().await
    }

    /// Takes the lock from the holders with this [owner label](Holder::owner) only, and returns whether
    /// there were any. For operators.
    ///
    /// Comparing the label and removing the holder are one step for each key, so a lock that has gone to
    /// another owner meanwhile stays held. All shares of the owner are removed, and those of others stay.
    /// Waiters keep their places, even those with this label. Otherwise this is like
    /// [`force_release`](Self::force_release).
    ///
    /// # Cancel safety
    ///
    /// A cancelled call may or may not have taken the lock.
    ///
    /// # Errors
    ///
    /// Errors and panics are those of [`holder`](Self::holder), except that readers, writers and permits
    /// are not told apart. [`Error::Invalid`] if no owner can have this label.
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
        self.checked_options()?;
        Owner::new(owner.to_owned()).check()?;
        let keys = self.all_keys().iter();
        let requests = keys.map(|key| self.handle.force_release_owner(key, self.kind, owner));
        self.was_any_held(join_all(requests).await)
    }

    /// Returns the key, with the prefix of the locker. For a lock on [several
    /// keys](crate::Locker::all), this is the first.
    #[must_use]
    pub fn key(&self) -> &str {
        self.key.name()
    }

    /// Returns all keys, with the prefix of the locker, in the order of their names.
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

    /// Sets the time to live of the key in Redis: how long the lock stays taken after its holder
    /// crashed.
    ///
    /// A guard can be held for much longer, because the watchdog renews the lease. A short TTL
    /// frees a crashed holder's lock sooner, a long one survives a longer outage of Redis. In whole
    /// milliseconds, from 10 ms to 100 years. Defaults to 10 seconds.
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

    /// Sets how often the watchdog renews the lease, counted from request to request.
    ///
    /// At least 1 ms, and less than the lease lasts in this process (the TTL less TTL/100 + 2 ms).
    /// Defaults to a third of the TTL, so that two renewals can fail before the lease is in danger.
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

    /// Sets how long a guard can be held, even while Redis is available: a limit for jobs that
    /// hang.
    ///
    /// When it is reached, the lost token fires with
    /// [`LostReason::MaxHold`](crate::LostReason::MaxHold) and renewal stops; the key stays until
    /// its TTL or the guard's drop, so that the holder has time to stop. Applies to each guard
    /// separately. Unlimited by default.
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

    /// Sets whether the watchdog renews the lease.
    ///
    /// Without it the guard is lost at the end of its TTL, unless the holder calls
    /// [`LockGuard::renew`](crate::LockGuard::renew). Defaults to `true`.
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

    /// Sets how long this process passes the lock on among its own waiters before it asks Redis
    /// whether another process waits.
    ///
    /// If none does, the process keeps the lock for another such period; otherwise the lock goes to
    /// that process. A lease is passed on only to a waiter with the same TTL, `renew_every` and
    /// [`owner`](Self::owner); each holder has its own lost token, `max_hold` and fencing token. Zero
    /// switches this off; so does [`auto_renew(false)`](Self::auto_renew). Defaults to 10
    /// milliseconds. Over a quorum, a period ends after a hundred holders at the latest, and the
    /// lock is then released.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # let locker = redlease::Locker::in_memory();
    /// // Fairer to other processes, at fewer acquisitions per second.
    /// let lock = locker.mutex("lock:invoice:42").handover_for(Duration::ZERO);
    /// let guard = lock.lock().await?;
    /// # drop(guard);
    /// # Ok(()) }
    /// ```
    pub fn handover_for(mut self, window: Duration) -> Self {
        self.options.handover_for = window;
        self
    }

    /// Sets how long [`lock`](Self::lock) and [`run`](Self::run) wait while others hold the lock, before
    /// they fail with [`Error::Taken`].
    ///
    /// The limit counts from each call, and ends as that of [`try_lock_for`](Self::try_lock_for) does: if
    /// Redis does not respond within it, the error is [`Error::Unavailable`], never `Taken`. Zero means one
    /// try, which waits for Redis for up to [`outage_limit`](Self::outage_limit). [`Duration::MAX`] waits
    /// forever, which is the default. `try_lock`, `try_lock_for` and `campaign` ignore this option.
    ///
    /// `Taken` does not mean that somebody is doing the work: see [`try_lock`](Self::try_lock).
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

    /// Sets how long an acquire retries while Redis is unreachable or does not respond, before it
    /// fails with [`Error::Unavailable`](crate::Error::Unavailable). It also limits the retries of
    /// [`LockGuard::renew`](crate::LockGuard::renew), `extend` and `downgrade`.
    ///
    /// Counts from the first request without a reply. Time in which the call does not run, because it
    /// is not polled or its process is stopped, does not count. Each of several waiters in a process
    /// fails when its own limit is reached. Defaults to 10 seconds.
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

    /// Sets the shortest time that the lock stays taken: if it is released earlier, the key stays
    /// until then.
    ///
    /// With this, and a key for each run, a scheduled job runs once on several hosts whose clocks differ:
    /// a late host finds the lock taken.
    /// The time starts with the acquisition, and may be longer than the TTL. It applies whether
    /// the guard ends by a release, a drop or [`close`](crate::Locker::close); a release then succeeds at
    /// once. The next waiter gets the lock when the time is over; it is not handed over within the process.
    /// [`force_release`](Self::force_release) frees it earlier. If the holder crashes, or hands the lock
    /// over with [`into_lease`](crate::LockGuard::into_lease), only the TTL counts. None by default.
    ///
    /// With [permits](crate::Locker::permit), this limits a rate: at most `limit` permits are acquired in any
    /// such period. The next waiter can get a permit up to a second after it has become free.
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
    ///     guard.unlock().await?;
    /// }
    /// // Another host, whose clock is behind, finds the lock taken.
    /// assert!(nightly.try_lock().await?.is_none());
    /// # Ok(()) }
    /// ```
    pub fn hold_at_least(mut self, time: Duration) -> Self {
        self.options.hold_at_least = Some(time);
        self
    }

    /// Sets the owner label of this lock's holders, in place of [the locker's](crate::Builder::owner): a
    /// leader's address, or the id of a job.
    ///
    /// 1 to 256 bytes without control characters. Others read it in [`Holder::owner`]; it has no effect on
    /// who may hold or release the lock. Waiters of one process keep their order whatever their labels, but
    /// the lock goes through Redis when the label changes: see [`handover_for`](Self::handover_for). A lease
    /// that is [adopted](crate::Locker::adopt) gets the label of the adopting locker.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # let locker = redlease::Locker::in_memory();
    /// let _guard = locker.mutex("lock:export").owner("job 7").lock().await?;
    /// let holder = locker.mutex("lock:export").holder().await?.expect("it is held");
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

    /// Makes a handle on the mutexes of several keys. With a single key, that is a plain mutex.
    pub(crate) fn all(handle: &Arc<CoreHandle>, names: impl Iterator<Item = String>) -> Self {
        let prefix = &handle.settings.prefix;
        let mut keys: Vec<_> = names.map(|name| Arc::new(Key::new(prefix, name))).collect();
        // All processes use this order, so that no two locks wait for each other.
        keys.sort_by(|one, other| one.name().cmp(other.name()));
        keys.dedup_by(|one, other| one.name() == other.name());
        let mut lock = Self::new(handle, String::new(), Kind::Mutex);
        if let Some(first) = keys.first() {
            lock.key = Arc::clone(first);
        }
        lock.keys = (keys.len() != 1).then(|| keys.into());
        lock
    }

    /// Returns how long a call of `lock` or `run` that begins now waits.
    pub(crate) fn wait(&self) -> Wait {
        match self.options.wait_limit {
            None => Wait::Unbounded,
            Some(Duration::ZERO) => Wait::TryOnceChecked,
            Some(limit) => Wait::Until(Instant::now() + wait_of(limit)),
        }
    }

    /// Returns the error of a call whose [`wait`](Self::wait) is over.
    pub(crate) fn taken(&self) -> Error {
        Error::Taken {
            key: Some(Arc::clone(self.key.name())),
            limit: self.options.wait_limit.unwrap_or(Duration::MAX),
        }
    }

    /// Acquires the lock; `None` if others held it for the whole wait.
    pub(crate) async fn acquire(&self, wait: Wait) -> Result<Option<LockGuard>, Error> {
        let options = self.checked_options()?;
        let held = match &self.keys {
            None => {
                let held = acquire(&self.handle, &self.key, &options, wait).await?;
                held.map(Held::One)
            }
            Some(keys) => {
                // Boxed, so that it does not enlarge the future of a single key.
                let held = Box::pin(acquire_all(&self.handle, keys, &options, wait)).await?;
                held.map(|held| Held::Several(Box::new(held)))
            }
        };
        Ok(held.map(|held| LockGuard::new(held, &self.handle)))
    }

    /// Asks the store for the holders of all keys, and for their waiters.
    async fn query_holders(&self) -> Result<Holders, Error> {
        let timeout = self.handle.settings.command_timeout;
        let backend = &self.handle.backend;
        let keys = self.all_keys().iter();
        let requests = keys.map(|key| backend.holders(key, self.kind, MAX_NAMED_WAITERS, timeout));
        let mut all = Holders::default();
        for (key, reply) in self.all_keys().iter().zip(join_all(requests).await) {
            let of_key = reply.map_err(|fault| fault.into_error(Some(key.name())))?;
            all.append(of_key);
        }
        Ok(all)
    }

    /// Takes all keys from their holders; returns whether any key had a holder.
    async fn force_release_keys(&self) -> Result<bool, Error> {
        let keys = self.all_keys().iter();
        let requests = keys.map(|key| self.handle.force_release(key, self.kind));
        self.was_any_held(join_all(requests).await)
    }

    /// Combines the replies to a forced release, one for each key.
    fn was_any_held(&self, replies: Vec<Result<bool, Fault>>) -> Result<bool, Error> {
        let mut was_held = false;
        for (key, reply) in self.all_keys().iter().zip(replies) {
            was_held |= reply.map_err(|fault| fault.into_error(Some(key.name())))?;
        }
        Ok(was_held)
    }

    /// Checks that the lock can be used, and returns its options.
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

    /// Refuses a blocking call where the watchdog could not end it.
    pub(crate) fn check_may_block(&self) -> Result<(), Error> {
        self.handle.check_may_block(Some(self.key.name()))
    }

    fn check_keys(&self) -> Result<(), Error> {
        if self.all_keys().is_empty() {
            return Err(Error::invalid(None, "a lock needs at least one key"));
        }
        for key in self.all_keys() {
            key.check()?;
            if let Some(other) = key.other_lock() {
                warn_of_name_clash(key.name(), other);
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

/// Returns the guard of a call that waited without a limit.
pub(crate) fn acquired<G>(outcome: Result<Option<G>, Error>) -> Result<G, Error> {
    Ok(outcome?.expect("an unbounded wait does not end"))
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
        let interval = options.renew_every.unwrap_or(options.ttl / 3);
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

// A panic in the user's code leaves a lock consistent: see the same impls for `Locker`.
impl UnwindSafe for Lock {}
impl RefUnwindSafe for Lock {}

/// Warns that the lock `name` is named like a companion key of the lock `other`, once for each name.
fn warn_of_name_clash(name: &Arc<str>, other: &str) {
    static WARNINGS: Throttle<Arc<str>> = Throttle::once().for_at_most(MAX_NAME_WARNINGS);
    if !WARNINGS.allows(Arc::clone(name)) {
        return;
    }
    let lock = Arc::clone(name);
    let other = other.to_owned();
    emit(move || {
        event!(
            warn,
            "key_collision",
            %lock,
            other,
            "a lock has the name of a key that another lock needs for itself: rename one of them"
        );
    });
}
