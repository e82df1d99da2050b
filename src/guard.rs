//! `LockGuard`, the handle to a held lock. Renewal, release on drop and loss detection are
//! implemented in `engine/`.

use std::fmt;
use std::mem;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use redis::aio::ConnectionLike;
use redis::{Cmd, FromRedisValue, Pipeline, RedisFuture, Value};
use tokio_util::sync::CancellationToken;

use crate::engine::{CoreHandle, GuardLifetime, OwnedLock};
use crate::error::{Cause, Error, Lost, LostReason};
use crate::lease::Lease;
use crate::lease::text::LeaseText;
use crate::types::options::clamp_timeout;

/// An RAII guard for a held lock. The lock is released when the guard is dropped.
///
/// For as long as the guard exists, a watchdog on a background thread renews its lease. The lease
/// can still be lost, for example if Redis is unreachable for too long. To stop your work when that
/// happens, pass it to [`run_until_lost`](Self::run_until_lost), or check
/// [`is_lost`](Self::is_lost) before each step. To tell other tasks and libraries, give them the
/// cancellation token from [`lost`](Self::lost) or [`ended`](Self::ended).
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
/// # let locker = redlease::Locker::in_memory();
/// # async fn settle(token: u64) {}
/// let guard = locker.mutex("lock:invoice:42").lock().await?;
/// // The lease is renewed in the background. If it is lost, this stops the job and fails.
/// guard.run_until_lost(settle(guard.fencing_token())).await?;
/// if let Err(error) = guard.unlock().await {
///     eprintln!("the invoice is settled, but unlocking failed: {error}");
/// }
/// # Ok(()) }
/// ```
///
/// # Dropping
///
/// Dropping a guard asks the watchdog to release the lock, and never panics. You can drop a guard
/// in a task, on a regular thread, after the runtime has shut down, or while unwinding from a
/// panic. If you want to wait for the release and find out whether the lease was lost, call
/// [`unlock`](Self::unlock) instead.
///
/// Dropping does not block, unless the guard is the [last handle](crate::Locker#dropping) to its
/// locker. In that case, it blocks the current thread until Redis confirms the release, for at most
/// [`Builder::flush_timeout`](crate::Builder::flush_timeout).
///
/// If you leak a guard with [`std::mem::forget`], its lease is renewed until the process exits.
///
/// If you drop guards faster than Redis can release them, new calls to acquire a lock
/// [have to wait](crate::guide::busy_locks#backpressure).
///
/// # Limits
///
/// A lease cannot stop a running process. If yours is paused right after `is_lost` returns `false`,
/// it may resume after another process has acquired the lock. If that could cause damage, have your
/// database check the [`fencing_token`](Self::fencing_token). For data in the same Redis as the
/// lock, [`commit`](Self::commit) performs the check and the write atomically.
///
/// If the key is deleted or overwritten, the guard [may not find out
/// immediately](crate::guide::failures#how-soon-a-loss-is-noticed).
#[doc(alias = "lease")]
#[must_use = "dropping the guard releases the lock: bind it to `_guard`, not to `_`"]
pub struct LockGuard {
    // Must be dropped before `lock`. Initialized by the first call to `ended`.
    end: OnceLock<FireEndOnDrop>,
    // `LockGuard` does not implement `Drop` itself. The lock is released by the `Drop` impl of this
    // field; see `engine/release/on_drop.rs`.
    pub(crate) lock: OwnedLock,
    // Must be dropped after `lock`, because it reports the release.
    _lifetime: GuardLifetime,
    // Must be dropped after `lock`, so that if this is the last handle, it waits for the release.
    pub(crate) handle: Arc<CoreHandle>,
}

/// Cancels the tokens returned by [`LockGuard::ended`] when dropped.
struct FireEndOnDrop(Arc<Lease>);

impl Drop for FireEndOnDrop {
    fn drop(&mut self) {
        self.0.fire_end();
    }
}

impl LockGuard {
    pub(crate) fn new(lock: OwnedLock, handle: &Arc<CoreHandle>) -> Self {
        Self {
            end: OnceLock::new(),
            _lifetime: GuardLifetime::begin(&lock, &handle.clock),
            lock,
            handle: Arc::clone(handle),
        }
    }

    /// Returns the lock's key, including the locker's prefix. If the lock covers [several
    /// keys](crate::Locker::all), this returns the first one.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::builder().prefix("app:").in_memory()?;
    /// let guard = locker.mutex("invoice:42").lock().await?;
    /// assert_eq!(guard.key(), "app:invoice:42");
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn key(&self) -> &str {
        self.lock.name()
    }

    /// Returns an iterator over all of the lock's keys, sorted by name and including the locker's
    /// prefix.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let guard = redlease::Locker::in_memory().all(["b", "a"]).lock().await?;
    /// assert!(guard.keys().eq(["a", "b"]));
    /// # Ok(()) }
    /// ```
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &str> {
        let leases = self.lock.leases.iter();
        leases.map(|held| &**held.claim.key.name())
    }

    /// Returns the value that identifies this holder in Redis.
    ///
    /// For a mutex, the value has the form `<uuid>:<owner label>`. Other kinds of lock prefix it
    /// with `reader:`, `writer:` or `permit:`. This is the same value that other processes see in
    /// [`Holder::value`](crate::Holder::value).
    ///
    /// A writer keeps its value when it is [downgraded](Self::downgrade). If the lock covers
    /// several keys, each key has its own value, and this method returns the value of the first
    /// key.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::builder().owner("billing").in_memory()?;
    /// let guard = locker.mutex("lock:invoice:42").lock().await?;
    /// assert!(guard.value().ends_with(":billing"));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn value(&self) -> &str {
        &self.lock.claim().value
    }

    /// Returns `true` if the lease has been lost.
    ///
    /// This method is cheap: it compares the current time with the lease's deadline, without doing
    /// any I/O or taking a lock. It returns `true` as soon as the deadline passes, regardless of
    /// the state of Redis, the network or the runtime. Once it has returned `true`, it always will.
    ///
    /// If the key is deleted or overwritten before the deadline, this method returns `true` as soon
    /// as the guard learns about it from Redis. **That [can take a
    /// while](crate::guide::failures#how-soon-a-loss-is-noticed), especially right after the lock
    /// is acquired**, so it can return `false` even though the key is gone. To check with Redis
    /// directly, call [`renew`](Self::renew).
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::in_memory();
    /// let guard = locker.mutex("lock:invoice:42").lock().await?;
    /// assert!(!guard.is_lost());
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.lock.lease().is_lost()
    }

    /// Returns an error if the lease has been lost.
    ///
    /// This performs the same check as [`is_lost`](Self::is_lost), but can be used with the `?`
    /// operator.
    ///
    /// # Errors
    ///
    /// Returns [`Lost`], which says why the lease was lost. `Lost` converts into [`Error`]. To use
    /// `?` in a function that returns your own error type, implement `From<Lost>` for that type.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # async fn next_page() -> Option<u32> { None }
    /// let guard = redlease::Locker::in_memory().mutex("lock:export").lock().await?;
    /// while let Some(page) = next_page().await {
    ///     guard.ensure_held()?; // check before each step
    ///     println!("page {page}");
    /// }
    /// # Ok(()) }
    /// ```
    pub fn ensure_held(&self) -> Result<(), Lost> {
        self.lock.lease().ensure_held()
    }

    /// Returns a token that is cancelled when the lease is lost. Releasing the lock does not cancel
    /// it.
    ///
    /// Use the token to tell other tasks and libraries about a loss. If they should also stop when
    /// you release the lock, give them [`ended`](Self::ended) instead.
    ///
    /// **Do not rely on a token to stop work that needs the lock.** After a pause, or on a busy
    /// machine, it can be cancelled just after your task has resumed, so even a biased `select!`
    /// can let the task take another step. Use [`run_until_lost`](Self::run_until_lost),
    /// [`Lock::run`](crate::Lock::run) or [`Term::run_until_ended`](crate::Term::run_until_ended),
    /// which check the lease itself, or call [`is_lost`](Self::is_lost) before each step.
    ///
    /// The token is cancelled at the lease's deadline, even if every thread of your runtime is
    /// blocked. It is also cancelled [as soon as Redis
    /// reports](crate::guide::failures#how-soon-a-loss-is-noticed) that the key was deleted or
    /// overwritten. Tasks that are waiting on the token are notified even if the guard is dropped
    /// right after the loss. [A logger that
    /// blocks](crate::guide::host_programs#loggers-that-block-or-panic) can delay the token.
    ///
    /// Each call returns an independent token, so cancelling it yourself has no effect on the lock
    /// or on tokens from other calls. As usual, clones of a token share its state.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # let locker = redlease::Locker::in_memory();
    /// # async fn settle() {}
    /// # async fn prefetch() {}
    /// let guard = locker.mutex("lock:invoice:42").lock().await?;
    /// // This task does not need the lock, but is pointless without it.
    /// tokio::spawn(guard.lost().run_until_cancelled_owned(prefetch()));
    /// guard.run_until_lost(settle()).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn lost(&self) -> CancellationToken {
        self.lock.lease().token()
    }

    /// Returns a token that is cancelled when this guard stops protecting your work. That happens
    /// when the lease is lost, or when the guard is unlocked, dropped or passed to
    /// [`into_lease`](Self::into_lease).
    ///
    /// If you release the lock or close the locker, the token is cancelled before any other task or
    /// process can acquire the lock. If the lease is lost, it is cancelled together with
    /// [`lost`](Self::lost), and can be just as late. [Downgrading](Self::downgrade) does not
    /// cancel it.
    ///
    /// Releasing the lock does not wait for your tasks to react to the token. If a task must have
    /// stopped before the next holder starts, cancel its token and await the task before you
    /// unlock. Each call returns an independent token, so cancelling it yourself has no effect on
    /// the lock or on tokens from other calls.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # let locker = redlease::Locker::in_memory();
    /// # async fn export() {}
    /// # async fn show_spinner(stop: redlease::CancellationToken) { stop.cancelled().await }
    /// let guard = locker.mutex("lock:export").lock().await?;
    /// let spinner = tokio::spawn(show_spinner(guard.ended()));
    /// guard.run_until_lost(export()).await?;
    /// drop(guard);
    /// spinner.await.expect("the spinner stops when the guard ends");
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn ended(&self) -> CancellationToken {
        let lease = self.lock.lease();
        self.end.get_or_init(|| FireEndOnDrop(Arc::clone(lease)));
        lease.end_token()
    }

    /// Cancels the tokens returned by [`ended`](Self::ended). Call this before moving `lock` out of
    /// the guard.
    pub(crate) fn fire_end(&self) {
        if let Some(end) = self.end.get() {
            end.0.fire_end();
        }
    }

    /// Returns the reason the lease was lost, or `None` if it is still held.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let lock = redlease::Locker::in_memory().mutex("lock:nightly");
    /// let guard = lock.lock().await?;
    /// lock.force_release().await?; // for example, from an admin tool
    /// guard.lost().cancelled().await;
    /// assert_eq!(guard.lost_reason(), Some(redlease::LostReason::Removed));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn lost_reason(&self) -> Option<LostReason> {
        self.lock.lease().lost_reason()
    }

    /// Returns how much time is left on the lease if it is not renewed, or zero if it has been
    /// lost.
    ///
    /// This is the time until the local deadline, which is earlier than the key's expiry in Redis by
    /// a safety margin ([promise P3](crate::guide::promises)).
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # use std::time::Duration;
    /// let lock = redlease::Locker::in_memory().mutex("lock:nightly").ttl(Duration::from_secs(30));
    /// assert!(lock.lock().await?.remaining() < Duration::from_secs(30));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.lock.lease().remaining()
    }

    /// Returns the fencing token. For a mutex or a writer, this is a number that increases every
    /// time the lock is acquired.
    ///
    /// Send the token with every write, and have your database reject any token that is smaller
    /// than the largest one it has seen. The token fits in an SQL `BIGINT`, so converting it to the
    /// `i64` that SQL drivers expect never fails. A double can also represent it exactly.
    ///
    /// Tokens follow real-time order: if one acquisition completes before another starts, the first
    /// has the smaller token. If Redis loses its data or the counter expires, this [depends on the
    /// clocks](crate::guide::promises#p8-fencing).
    ///
    /// The exception is a loss that has not been noticed yet, for example after `force_release`.
    /// The lease can then still be [handed over](crate::Lock::handover_for) to another task, with a
    /// smaller token than the new holder's. A database that has seen the larger token rejects it.
    ///
    /// # Shared locks
    ///
    /// A reader's token is at least as large as that of every earlier writer, and smaller than that
    /// of every later writer. Different readers may get the same token. Semaphore permits have
    /// several holders at the same time, so your database must not reject one holder because
    /// another has a larger token.
    ///
    /// Redis can come back with a stale fencing counter after a failover or a restart from a
    /// snapshot. Readers correct this by advancing the counter to the current time. However, until
    /// the next writer acquires the lock, a reader can still get a token that is too small in two
    /// cases:
    ///
    /// * It joins readers whose leases were restored along with the stale data. This can happen
    ///   after a failover, or if the locker cannot read the server's `INFO`.
    /// * A proxy keeps the reader's connection open while the server restarts.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let lock = redlease::Locker::in_memory().mutex("lock:invoice:42");
    /// let first = lock.lock().await?.fencing_token();
    /// assert!(lock.lock().await?.fencing_token() > first);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn fencing_token(&self) -> u64 {
        self.lock.lease().fence()
    }

    /// Checks with Redis that the lock is still held, and resets the lease to its full TTL.
    ///
    /// You do not normally need to call this, because the watchdog renews the lease automatically
    /// at the interval set by [`renew_every`](crate::Lock::renew_every). It is useful when being
    /// certain is worth a round trip, or when you have set
    /// [`auto_renew(false)`](crate::Lock::auto_renew).
    ///
    /// The lease is never renewed beyond [`max_hold`](crate::Lock::max_hold), so with that option
    /// you can get less than a full TTL. [`remaining`](Self::remaining) tells you how much.
    ///
    /// A failover [can undo a renewal](crate::guide::promises#p3-conservative-deadline) after this
    /// method has returned.
    ///
    /// # Cancel safety
    ///
    /// If the call is cancelled, the key may or may not have been extended. To be safe, the guard
    /// assumes that it was not.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Lost`] if the lease has been lost.
    ///
    /// Returns [`Error::Unavailable`] or [`Error::Refused`] if Redis did not send a usable reply.
    /// In that case, the lease remains valid until its current deadline. Before returning
    /// `Unavailable`, this method retries for [`outage_limit`](crate::Lock::outage_limit) or half
    /// of the [`remaining`](Self::remaining) time, whichever is shorter.
    ///
    /// Neither limit shortens the first attempt, which waits for up to
    /// [`command_timeout`](crate::Builder::command_timeout). If the lease has less time left than
    /// that and Redis stalls, the call returns `Lost` at the lease's deadline.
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
    /// let guard = redlease::Locker::in_memory().mutex("lock:invoice:42").lock().await?;
    /// guard.renew().await?; // the next step starts with a full TTL
    /// # Ok(()) }
    /// ```
    pub async fn renew(&self) -> Result<(), Error> {
        self.lock.renew().await
    }

    /// Extends the lease so that it lasts for at least `time` from now, even if that is longer than
    /// the TTL.
    ///
    /// The watchdog's renewals are usually enough. This method is useful before a long step when
    /// you have set [`auto_renew(false)`](crate::Lock::auto_renew), or before a step during which
    /// the process might be paused or Redis might be unreachable. The downside is that if the
    /// process crashes, the lock stays taken until `time` has elapsed.
    ///
    /// As with the TTL, the local deadline is earlier by a [safety margin](Self::remaining). This
    /// method never shortens a lease. Passing a `time` that is no longer than the TTL is equivalent
    /// to calling [`renew`](Self::renew), and later renewals preserve the extension.
    /// Releasing the lock still frees it, and the next holder uses its own TTL.
    ///
    /// This method returns `Ok` even if [`max_hold`](crate::Lock::max_hold) ends the lease sooner,
    /// so check [`remaining`](Self::remaining) before a step that needs the time.
    ///
    /// A failover [can undo an extension](crate::guide::promises#p3-conservative-deadline) after
    /// this method has returned.
    ///
    /// If the lock covers [several keys](crate::Locker::all) and one of them is gone, this method
    /// returns [`Error::Lost`] but still extends the other keys. They stay taken until the guard is
    /// dropped or `time` has elapsed.
    ///
    /// # Cancel safety
    ///
    /// If the call is cancelled or does not get a usable reply, the key may or may not have been
    /// extended. The guard assumes that it was not, and requests the extension again with its next
    /// renewal.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`renew`](Self::renew). It also returns [`Error::Invalid`] if
    /// `time` is longer than the locker's [`restart_grace`](crate::Builder::restart_grace) or
    /// longer than 100 years.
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
    /// # use std::time::Duration;
    /// let lock = redlease::Locker::in_memory().mutex("lock:export").auto_renew(false);
    /// let guard = lock.lock().await?;
    /// guard.extend(Duration::from_secs(600)).await?; // the upload takes minutes
    /// assert!(guard.remaining() > Duration::from_secs(500));
    /// # Ok(()) }
    /// ```
    pub async fn extend(&self, time: Duration) -> Result<(), Error> {
        self.lock.extend(time).await
    }

    /// Atomically downgrades a write lock to a read lock, and resets the lease to its full TTL.
    ///
    /// No other writer can acquire the lock in between. Any readers at the front of the queue
    /// acquire it immediately. The guard keeps its fencing token and its [value](Self::value), but
    /// [`Lock::holders`](crate::Lock::holders) now reports it as a reader. You cannot upgrade it to
    /// a writer again. Downgrading more than once is harmless. As with [`renew`](Self::renew),
    /// [`max_hold`](crate::Lock::max_hold) still limits the lease.
    ///
    /// # Cancel safety
    ///
    /// If the call is cancelled, the guard may or may not have been downgraded, and it is safe to
    /// call this method again.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] if the guard was not acquired as a writer, and [`Error::Lost`] if
    /// the lease has been lost.
    ///
    /// Returns [`Error::Unavailable`] or [`Error::Refused`] if Redis did not send a usable reply.
    /// In that case, the guard may or may not have been downgraded, and you can try again. This
    /// method retries in the same way as [`renew`](Self::renew).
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
    /// let guard = locker.writer("lock:catalogue").lock().await?;
    /// // … write …
    /// guard.downgrade().await?;
    /// assert!(locker.reader("lock:catalogue").try_lock().await?.is_some());
    /// # Ok(()) }
    /// ```
    pub async fn downgrade(&self) -> Result<(), Error> {
        self.lock.downgrade().await
    }

    /// Runs a future until it completes or the lease is lost, whichever happens first.
    ///
    /// The lease is checked before every poll, in the same way as by [`is_lost`](Self::is_lost).
    /// Once it is lost, the future is dropped without being polled again, even if the process has
    /// just resumed from a pause.
    ///
    /// A poll that has already begun is not interrupted, so your data still needs
    /// [fencing](crate::guide::fencing). An `.await` on something that is ready does not end a poll.
    /// In a loop that may never have to wait, call [`ensure_held`](Self::ensure_held) before each
    /// step.
    ///
    /// # Cancel safety
    ///
    /// Cancelling this call drops `future`, but does not stop
    /// [work that outlives it](crate::guide::pitfalls#work-that-outlives-its-future).
    ///
    /// # Errors
    ///
    /// Returns [`Lost`] if the future was dropped because the lease had been lost. A request that it
    /// was waiting for may still have taken effect. The guard's tokens are cancelled before the
    /// future is dropped.
    ///
    /// If the future completes in the poll during which the lease is lost, you still get its output,
    /// because that may be the only record of work that must not be repeated. `Ok` therefore does
    /// not mean that the lock is still held. Call `ensure_held` before the next step that needs it.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # let locker = redlease::Locker::in_memory();
    /// # async fn settle() -> u32 { 42 }
    /// let guard = locker.mutex("lock:invoice:42").lock().await?;
    /// let settled = guard.run_until_lost(settle()).await?;
    /// assert_eq!(settled, 42);
    /// # Ok(()) }
    /// ```
    pub async fn run_until_lost<F: Future>(&self, future: F) -> Result<F::Output, Lost> {
        let lease = self.lock.lease();
        if let Some(output) = lease.run_job(pin!(future), lease.token()).await {
            return Ok(output);
        }
        self.ensure_held()?;
        unreachable!("the token is only cancelled when the lease is lost")
    }

    /// Releases the lock, returning an error if the lease had already been lost.
    ///
    /// Dropping the guard also releases the lock, but cannot tell you about a loss. Use this method
    /// when you need to know whether another process could have done the same work concurrently.
    ///
    /// **An error does not undo your work, so do not return it to a caller that retries.**
    /// [`Error::Unavailable`] is no reason to repeat the work, and after [`Error::Lost`], it may
    /// already be committed.
    ///
    /// The release needs your runtime. If that may be blocked for long, drop the guard instead, so that
    /// the watchdog releases the lock. A [minimum hold](crate::Lock::hold_at_least) applies either way.
    ///
    /// A loss can go undetected in two cases: when the release has to be retried, and when the lock
    /// is [handed over](crate::Lock::handover_for) to another task without contacting Redis.
    ///
    /// # Cancel safety
    ///
    /// If the call is cancelled, the watchdog releases the lock in the background.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Lost`] if the lease was lost before the release, even if the guard had not
    /// noticed yet. This means that another process may have held the lock in the meantime. If the
    /// guard already knows about the loss, this method returns immediately.
    ///
    /// Returns [`Error::Unavailable`] or [`Error::Refused`] if Redis did not send a usable reply.
    /// In that case, the lock may or may not have been released, and the watchdog keeps retrying in
    /// the background. At worst, the key expires after its TTL, or at the end of a longer
    /// [extension](Self::extend) or [`hold_at_least`](crate::Lock::hold_at_least) period.
    ///
    /// # Panics
    ///
    /// Panics if called outside of a tokio runtime, or if the runtime does not have I/O and time
    /// enabled.
    ///
    /// # Examples
    ///
    /// ```
    /// use redlease::{Error, InMemory};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Error> {
    /// let store = InMemory::new();
    /// let lock = store.locker().mutex("lock:invoice:42");
    /// lock.lock().await?.unlock().await?;
    ///
    /// let guard = lock.lock().await?;
    /// store.remove("lock:invoice:42"); // simulate another client deleting the key
    /// assert!(matches!(guard.unlock().await, Err(Error::Lost(_))));
    /// # Ok(()) }
    /// ```
    pub async fn unlock(self) -> Result<(), Error> {
        self.handle.check_process(Some(self.lock.name()))?;
        // If the lease is already lost, there is no point in making the caller wait for the
        // release. Returning early drops the guard, which leaves the release to the watchdog.
        self.ensure_held()?;
        self.fire_end();
        self.lock.release().await
    }

    /// Consumes the guard without releasing the lock, and returns a string that another process can
    /// use to [adopt](crate::Locker::adopt) it.
    ///
    /// This is useful when the work continues somewhere else, such as in a child process or in a
    /// worker that picks up the next step from a job queue. The lock stays taken during the
    /// transfer, and waiters keep their place in the queue.
    ///
    /// # Time limit
    ///
    /// This method renews the lease one last time, so the lock must be adopted within one
    /// [TTL](crate::Lock::ttl) of the call. Otherwise, the lease expires and the next waiter gets
    /// the lock. Choose a TTL that is longer than it could take to deliver the string, or call
    /// [`extend`](Self::extend) first. An extension stays in effect until the lock is adopted.
    ///
    /// # The lease string
    ///
    /// The string only contains ASCII letters, digits, `-`, `_`, `.` and `~`, so you can pass it in
    /// an environment variable, a URL or a job payload. It encodes the key, the kind of lock, the
    /// TTL and the value now stored in the key. It can only be used once.
    ///
    /// Anyone who has the string can take over the lock, so protect it as you would a Redis
    /// password.
    ///
    /// # Effect on this guard
    ///
    /// This guard no longer has any effect on the lock. Its [`ended`](Self::ended) tokens are
    /// cancelled, but its [`lost`](Self::lost) tokens never are. The guard that adopts the lock
    /// gets a larger fencing token.
    ///
    /// [`hold_at_least`](crate::Lock::hold_at_least) no longer applies, although you can get a
    /// similar effect by calling [`unlock_after`](Self::unlock_after) on the new guard. Neither
    /// [closing](crate::Locker::close) this locker nor exiting the process releases the lock.
    ///
    /// # Cancel safety
    ///
    /// If the call is cancelled, the lock is released in the background.
    ///
    /// # Errors
    ///
    /// If this method fails, the lock is released in the background. It returns:
    ///
    /// * [`Error::Lost`] if the lease has been lost.
    /// * [`Error::Unavailable`] if Redis did not respond within
    ///   [`outage_limit`](crate::Lock::outage_limit), or before the lease expired.
    /// * [`Error::Refused`] if Redis rejected the request with a permanent error.
    /// * [`Error::Invalid`] if the lock covers [several keys](crate::Locker::all) or is held on a
    ///   quorum.
    /// * [`Error::Closed`] if the locker was closed while Redis was not responding.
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
    /// let guard = locker.mutex("lock:invoice:42").lock().await?;
    /// let token = guard.fencing_token();
    /// let lease = guard.into_lease().await?;
    /// assert!(locker.mutex("lock:invoice:42").try_lock().await?.is_none());
    ///
    /// // … in another process:
    /// let guard = locker.adopt(&lease).await?;
    /// assert!(guard.fencing_token() > token);
    /// # Ok(()) }
    /// ```
    pub async fn into_lease(self) -> Result<String, Error> {
        self.fire_end();
        let claim = self.lock.transfer().await?;
        let lease = LeaseText {
            key: claim.key.name().to_string(),
            value: claim.value.to_string(),
            kind: claim.kind,
            ttl: claim.ttl,
        };
        Ok(lease.to_string())
    }

    /// Consumes the guard, but leaves the lock taken until `time` has elapsed.
    ///
    /// This is useful for enforcing a cooldown after some work, such as sending a customer at most
    /// one email per minute across all of your hosts. The lease is no longer renewed, and the
    /// process does not have to keep running.
    ///
    /// The next waiter gets the lock once `time` has elapsed, or up to a second later.
    /// [`force_release`](crate::Lock::force_release) frees the lock early.
    ///
    /// `time` can be any duration, including one that is shorter than the TTL. Passing zero is
    /// equivalent to calling [`unlock`](Self::unlock). If the lock's
    /// [`hold_at_least`](crate::Lock::hold_at_least) period ends later, the lock stays taken until
    /// then.
    ///
    /// If you drop the locker before `time` has elapsed, a delayed renewal can keep the lock taken
    /// for another TTL, or until the end of an [extension](Self::extend).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped after it has been polled, the watchdog completes the operation in
    /// the background. If it is dropped without ever being polled, the lock is released
    /// immediately.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`unlock`](Self::unlock). After an error, the cooldown may not
    /// apply. The lock then stays taken for at most the TTL or `time`, whichever is longer, unless
    /// an [extension](Self::extend) or `hold_at_least` ends later.
    ///
    /// # Panics
    ///
    /// Panics if called outside of a tokio runtime, or if the runtime does not have I/O and time
    /// enabled.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::in_memory();
    /// let mail = locker.mutex("lock:mail:customer:7");
    /// if let Some(guard) = mail.try_lock().await? {
    ///     // … send it …
    ///     if let Err(error) = guard.unlock_after(Duration::from_secs(60)).await {
    ///         eprintln!("the mail was sent, but the cooldown may not apply: {error}");
    ///     }
    /// }
    /// assert!(mail.try_lock().await?.is_none());
    /// # Ok(()) }
    /// ```
    pub async fn unlock_after(self, time: Duration) -> Result<(), Error> {
        if !time.is_zero() {
            let deadline = self.handle.clock.now() + clamp_timeout(time);
            for held in &self.lock.leases {
                held.claim.set_min_hold(deadline);
            }
        }
        self.unlock().await
    }

    /// Runs a Redis pipeline, but only if this guard still holds the lock.
    ///
    /// A single Lua script checks the lock and runs the commands, so the two steps are atomic. If
    /// your process was paused until after its lease expired, nothing is written, even if the guard
    /// has not noticed the loss yet. This takes one round trip, or up to three on a new or idle
    /// connection.
    ///
    /// The return value is the same as for `pipeline.query_async`, and `ignore()` and
    /// `ignore_errors()` work as usual. Calling `atomic()` makes no difference. As in a Redis
    /// transaction, **a failing command does not roll back or stop the other commands**. A check
    /// before they run catches most unknown commands, wrong numbers of arguments and, on Redis 7 and
    /// later, missing permissions. It misses a command that has no arguments at all, such as `DEL`
    /// with an empty list of keys.
    ///
    /// # Where the data must be stored
    ///
    /// The pipeline always runs on the lock's server and database, so the data has to [stay with
    /// the lock](crate::guide::maintenance#what-depends-on-a-locks-server-and-name). Quorum and
    /// in-memory lockers do not support this method.
    ///
    /// On Redis Cluster, every key in the pipeline must use the lock's hash tag, or the pipeline is
    /// rejected. For example, use `{lock:invoice:42}:state` with the lock `lock:invoice:42`, and
    /// `{42}:state` with the lock `{42}:lock`. Remember that the locker's prefix is part of the
    /// lock's key.
    ///
    /// The same rule applies to services that put several shards behind one address, such as Redis
    /// Software, and to proxies that shard keys across several servers. Behind such a proxy, the
    /// lock must also have only one key, and the proxy must have hash tags enabled. If the locker's
    /// prefix contains a hash tag, redlease only sees one server behind the address, so it cannot
    /// check the keys for you.
    ///
    /// # Comparison with fencing tokens
    ///
    /// With this method, Redis does the fencing for you by rejecting writes from a stale holder.
    /// You do not need to check the [fencing token](Self::fencing_token) for data in the same Redis
    /// as the lock, but you still do for data stored anywhere else. A failover can lose both the
    /// lock and the most recent writes. After a failover, the check uses whatever state the new
    /// master has.
    ///
    /// # Limits
    ///
    /// * The server is blocked while the pipeline runs, so keep it short.
    /// * The pipeline may only read the lock's key and its [companion keys](crate::guide::data),
    ///   using simple commands such as `GET` and `PTTL`. Any other use of these keys fails with
    ///   [`Error::Invalid`], provided that the Redis user is allowed to run `COMMAND GETKEYS`.
    /// * A command can have at most 7,900 arguments, including its name.
    /// * Integer replies of 2^53 or more lose precision. You can convert them to a float, but
    ///   converting them to an integer fails.
    /// * Replies use the RESP2 format. You will only notice this if you ask for a `redis::Value`.
    /// * A pipeline with `EVAL`, `FCALL` or one of their variants is refused with
    ///   [`Error::Invalid`]. Other commands that are not allowed in scripts, such as `SUBSCRIBE`,
    ///   fail on their own.
    /// * Blocking commands fail or return immediately, depending on the server. Use `LPOP` instead
    ///   of `BLPOP`, and `XREAD` without `BLOCK`.
    ///
    /// # Cancel safety
    ///
    /// If the call is cancelled, the pipeline may or may not have run. It may also still run for
    /// about one `command_timeout`, but [never after](crate::guide::promises#p17-no-late-commit) a
    /// later commit of this guard.
    ///
    /// # Errors
    ///
    /// * [`Error::Lost`] if this guard no longer holds the lock. Nothing was written, and the guard
    ///   now reports the lease as lost. If the guard already knew about the loss, Redis is not
    ///   contacted.
    /// * [`Error::Unavailable`] if Redis did not reply within
    ///   [`Builder::command_timeout`](crate::Builder::command_timeout), or is temporarily unable to
    ///   accept writes. **The pipeline may or may not have run**, but it will not run later. To
    ///   retry it, first check whether it ran, or make it idempotent (for example, use `SET` rather
    ///   than `INCR`). You also get this error if the replies exceed 32 MB (the
    ///   `client-output-buffer-limit pubsub` setting). While the master's replicas are missing, the
    ///   error can take 5 seconds longer.
    /// * [`Error::Pipeline`] if the pipeline ran, but one of its commands failed or the replies
    ///   could not be converted to `T`. The error's [`source()`](std::error::Error::source) is the
    ///   `redis::RedisError`.
    /// * [`Error::Invalid`] if the pipeline cannot be run with this lock. Nothing was written.
    /// * [`Error::Refused`] if the Redis user is missing a permission. Nothing was written.
    ///
    /// # Panics
    ///
    /// Panics if called outside of a tokio runtime, or if the runtime does not have I/O and time
    /// enabled.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use redlease::redis;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::connect("redis://127.0.0.1/").await?;
    /// let guard = locker.mutex("lock:invoice:42").lock().await?;
    /// let (settled,): (u64,) = guard
    ///     .commit(
    ///         redis::pipe()
    ///             .set("{lock:invoice:42}:state", "settled")
    ///             .ignore()
    ///             .incr("{lock:invoice:42}:times-settled", 1),
    ///     )
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub async fn commit<T: FromRedisValue>(&self, pipeline: &Pipeline) -> Result<T, Error> {
        let replies = self.lock.commit(pipeline).await?;
        convert_replies(self.lock.name(), pipeline, replies)
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut guard = f.debug_struct("LockGuard");
        match self.keys().len() {
            1 => guard.field("key", &self.key()),
            _ => guard.field("keys", &self.keys().collect::<Vec<_>>()),
        };
        guard
            .field("fencing_token", &self.fencing_token())
            .field("remaining", &self.remaining())
            .field("lost", &self.lost_reason())
            .finish_non_exhaustive()
    }
}

// A panic cannot leave the shared state inconsistent. See the same impls for `Locker`.
impl UnwindSafe for LockGuard {}
impl RefUnwindSafe for LockGuard {}

/// Converts a pipeline's replies to `T`. This goes through `query_async` because only redis-rs
/// knows which replies the pipeline ignores.
pub(crate) fn convert_replies<T: FromRedisValue>(
    key: &Arc<str>,
    pipeline: &Pipeline,
    replies: Vec<Value>,
) -> Result<T, Error> {
    let mut replies = Replies(replies);
    let result = pipeline.query_async(&mut replies).now_or_never();
    let result = result.unwrap_or_else(|| {
        unreachable!("the future is ready, because it only reads stored replies")
    });
    result.map_err(|error| Error::Pipeline {
        key: Some(Arc::clone(key)),
        source: Cause::new(error),
    })
}

/// A fake connection that returns replies we have already received.
struct Replies(Vec<Value>);

impl ConnectionLike for Replies {
    fn req_packed_command<'a>(&'a mut self, _: &'a Cmd) -> RedisFuture<'a, Value> {
        unreachable!("a pipeline does not send its commands individually")
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        pipeline: &'a Pipeline,
        _: usize,
        _: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        let mut replies = mem::take(&mut self.0);
        if pipeline.is_transaction() {
            // In a transaction, redis-rs expects the replies to be nested in the reply to `EXEC`.
            replies = vec![Value::Array(replies)];
        }
        async { Ok(replies) }.boxed()
    }

    fn get_db(&self) -> i64 {
        0
    }
}
