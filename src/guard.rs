//! `LockGuard`: a lock that is held. The renewal, the release on drop and the loss are in `watchdog/`.

use std::fmt;
use std::mem;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use redis::aio::ConnectionLike;
use redis::{Cmd, FromRedisValue, Pipeline, RedisFuture, Value};
use tokio_util::sync::CancellationToken;

use crate::error::{Cause, Error, Lost, LostReason};
use crate::lease::Lease;
use crate::lease::text::LeaseText;
use crate::types::options::wait_of;
use crate::watchdog::{CoreHandle, GuardLifetime, Held};

/// A lock that is held. Dropping it releases the lock.
///
/// While the guard lives, a watchdog on a background thread renews its lease. If the lease is lost
/// all the same, the guard tells you the moment it is lost: [`is_lost`](Self::is_lost) by the clock
/// alone, [`lost`](Self::lost) through a token. Tasks that work under the lock need
/// [`ended`](Self::ended), which a release fires as well.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
/// # let locker = redlease::Locker::in_memory();
/// # async fn settle(token: u64) {}
/// let guard = locker.mutex("lock:invoice:42").lock().await?;
/// settle(guard.fencing_token()).await; // the lease is renewed meanwhile
/// guard.ensure_held()?; // an error if it was lost all the same
/// guard.unlock().await?; // an error, too, if the lease was lost
/// # Ok(()) }
/// ```
///
/// # Dropping
///
/// A drop leaves the release to the watchdog, and never panics. It works in a task, on a plain thread,
/// after the runtime has ended, and while unwinding. To wait for the release, and to learn whether the
/// lease was lost, call [`unlock`](Self::unlock).
///
/// A drop returns at once, unless the guard is the [last handle](crate::Locker#dropping) of its locker.
/// That drop blocks its thread until the release is confirmed, for at most
/// [`Builder::flush_timeout`](crate::Builder::flush_timeout).
///
/// A guard that is leaked with [`std::mem::forget`] is renewed for as long as the process lives.
///
/// While about 500 releases of dropped guards are queued, all new acquisitions of that locker wait. If the
/// caller's time limit ends first, the result is [`Error::Unavailable`]. So a slow link limits how many
/// guards a locker can drop: 100,000 a second with a round trip of 10 ms. [`unlock`](Self::unlock) does not
/// use this queue.
///
/// # How soon a loss is noticed
///
/// A lease that was not renewed is lost exactly at its deadline. If the key of a mutex is deleted or
/// overwritten, the holder is notified at once, but no sooner than 50 ms after acquiring. It learns of the loss
/// only at its next renewal, or from a [watch](crate::Watch) of the key on the same locker, if:
///
/// * the guard is a reader, a writer or holds permits;
/// * the server has no client tracking, as on several managed services;
/// * the key vanished through `SWAPDB`, which Redis does not report.
///
/// With [`auto_renew(false)`](crate::Lock::auto_renew), only the guard's own requests find such a loss.
///
/// # Limits
///
/// A lease does not stop anybody: a process that was paused after it called `is_lost` may continue when
/// somebody else has the lock. If that could do damage, check the
/// [`fencing_token`](Self::fencing_token) where the data is stored. For data in the same Redis,
/// [`commit`](Self::commit) does that in one step.
#[doc(alias = "lease")]
#[must_use = "dropping the guard releases the lock: bind it to `_guard`, not to `_`"]
#[clippy::has_significant_drop]
pub struct LockGuard {
    // Dropped before the lock. Empty until `ended` is called.
    end: OnceLock<FireEndOnDrop>,
    // The guard has no `Drop` of its own: that of `HeldLock` or `HeldKeys` in this field releases the
    // lock. Both are in `watchdog/release/on_drop.rs`.
    pub(crate) lock: Held,
    // Dropped after the lock, because it reports the release.
    _lifetime: GuardLifetime,
    // Dropped after the lock, so that the last handle waits for its release.
    pub(crate) handle: Arc<CoreHandle>,
}

/// Fires the tokens of [`LockGuard::ended`] when it is dropped.
struct FireEndOnDrop(Arc<Lease>);

impl Drop for FireEndOnDrop {
    fn drop(&mut self) {
        self.0.fire_end();
    }
}

impl LockGuard {
    pub(crate) fn new(lock: Held, handle: &Arc<CoreHandle>) -> Self {
        Self {
            end: OnceLock::new(),
            _lifetime: GuardLifetime::begin(&lock, &handle.clock),
            lock,
            handle: Arc::clone(handle),
        }
    }

    /// Returns the key of the lock, with the prefix of the locker. For a lock on [several
    /// keys](crate::Locker::all), this is the first.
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

    /// Returns all keys of the lock, with the prefix of the locker, in the order of their names.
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
        let leases = self.lock.leases().iter();
        leases.map(|held| &**held.claim.key.name())
    }

    /// Returns the value that this acquisition has in Redis: `<uuid>:<owner label>`, after
    /// `reader:`, `writer:` or `permit:` if the lock is not a mutex.
    ///
    /// [`Holder::value`](crate::Holder::value) is the same. A writer keeps its value when it is
    /// [downgraded](Self::downgrade). With several keys, each has a value of its own; this is the
    /// value of the first key.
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
        self.lock.value()
    }

    /// Returns whether the lease is over.
    ///
    /// Compares the clock with the lease's deadline, without I/O and without a lock: so it is `true` from
    /// the deadline on, whatever state Redis, the network or the runtime is in. If somebody deletes the key
    /// earlier, it is `true` as soon as Redis has reported that. Once `true`, it stays `true`.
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

    /// Returns an error if the lease is over: [`is_lost`](Self::is_lost) for the `?` operator.
    ///
    /// # Errors
    ///
    /// [`Lost`], with the reason. It converts into [`Error`].
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # async fn next_page() -> Option<u32> { None }
    /// let guard = redlease::Locker::in_memory().mutex("lock:export").lock().await?;
    /// while let Some(page) = next_page().await {
    ///     guard.ensure_held()?; // before each step
    ///     println!("page {page}");
    /// }
    /// # Ok(()) }
    /// ```
    pub fn ensure_held(&self) -> Result<(), Lost> {
        self.lock.lease().ensure_held()
    }

    /// Returns a token that fires when the lease is lost, and never because of a release.
    ///
    /// **Give [`ended`](Self::ended) to the tasks that you spawn**, not this token: after a release, a
    /// task that waits for `lost` would work on beside the next holder.
    ///
    /// It fires at the deadline even if every thread of the caller's runtime is blocked, and at
    /// once when Redis reports that the key is no longer ours. A task that waits for it is notified
    /// of the loss even if the guard is dropped as soon as it is lost.
    ///
    /// Each call returns a separate token: cancelling it affects neither the lock nor any other
    /// token. Clones of one token are the same token.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # let locker = redlease::Locker::in_memory();
    /// # async fn next_step() -> bool { false }
    /// let guard = locker.mutex("lock:invoice:42").lock().await?;
    /// let lost = guard.lost();
    /// loop {
    ///     tokio::select! {
    ///         () = lost.cancelled() => break, // stop: another process may have the lock
    ///         more = next_step() => if !more { break },
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn lost(&self) -> CancellationToken {
        self.lock.lease().token()
    }

    /// Returns a token that fires when the guard no longer protects anything: when the lease is lost, or
    /// the guard is unlocked, dropped or [given away](Self::into_lease).
    ///
    /// If the holder gives the lock up, or closes the locker, the token fires before anybody else can get
    /// the lock, in this process or another. After a loss, it fires with [`lost`](Self::lost). A
    /// [downgrade](Self::downgrade) does not fire it.
    ///
    /// The release does not wait for the tasks that have the token. If a task must have stopped before the
    /// next holder begins, cancel its token and await the task before you unlock. Each call returns a
    /// separate token: cancelling it affects neither the lock nor any other token.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # let locker = redlease::Locker::in_memory();
    /// # async fn report_progress() { std::future::pending().await }
    /// let guard = locker.mutex("lock:export").lock().await?;
    /// let ended = guard.ended();
    /// let task = tokio::spawn(async move {
    ///     tokio::select! {
    ///         biased; // the token first; `run_until_cancelled` would let the work take one more step
    ///         () = ended.cancelled() => {}
    ///         () = report_progress() => {}
    ///     }
    /// });
    /// guard.unlock().await?;
    /// task.await.expect("the task ends with the guard");
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn ended(&self) -> CancellationToken {
        let lease = self.lock.lease();
        self.end.get_or_init(|| FireEndOnDrop(Arc::clone(lease)));
        lease.end_token()
    }

    /// Fires the tokens of [`ended`](Self::ended). Call this before moving `lock` out of the guard.
    pub(crate) fn fire_end(&self) {
        if let Some(end) = self.end.get() {
            end.0.fire_end();
        }
    }

    /// Returns why the lease was lost, or `None` while it is held.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let lock = redlease::Locker::in_memory().mutex("lock:nightly");
    /// let guard = lock.lock().await?;
    /// lock.force_release().await?; // by an operator
    /// guard.lost().cancelled().await;
    /// assert_eq!(guard.lost_reason(), Some(redlease::LostReason::Removed));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn lost_reason(&self) -> Option<LostReason> {
        self.lock.lease().lost_reason()
    }

    /// Returns how long the lease lasts from now if it is not renewed; zero if it is lost.
    ///
    /// This is the time until the local deadline, which is earlier than the key's expiry in Redis
    /// by TTL/100 + 2 ms and the time that the request took.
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

    /// Returns the fencing token: for a mutex or a writer, a number that is larger for every later
    /// acquisition of the same key.
    ///
    /// Send it with each write, and have the store refuse any token smaller than the largest it has
    /// seen. It fits into an SQL `BIGINT`, and into a double without rounding. The
    /// order holds in real time: if this acquisition ended before another began, its token is
    /// smaller. It survives the loss of the server's data, up to the error of the clients' wall
    /// clocks.
    ///
    /// More than a million handovers a second within one process put the tokens ahead of the clock.
    ///
    /// A reader's token is no smaller than that of any writer before it, smaller than that of every
    /// writer after it, and may equal that of other readers. Permits are held by several at a time,
    /// so a store must not refuse the smaller of their tokens.
    ///
    /// If Redis comes back with an old counter, after a restart from a snapshot or a failover, readers
    /// raise the counter to the clock. Until the next writer, a reader can still get too small a token if:
    ///
    /// * it joins readers whose leases came back with the old data, after a failover, over RESP2, or
    ///   without permission for `INFO`;
    /// * a proxy keeps its connection open while the server restarts.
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

    /// Asks Redis now whether the lock is still ours, and extends the lease to its full TTL.
    ///
    /// The watchdog does this by itself every [`renew_every`](crate::Lock::renew_every); call it
    /// where certainty is worth a round trip, or with
    /// [`auto_renew(false)`](crate::Lock::auto_renew).
    ///
    /// # Cancel safety
    ///
    /// A cancelled call may or may not have extended the key; the guard assumes the shorter lease.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lease is over; [`Error::Unavailable`] or [`Error::Refused`] if Redis
    /// returned no usable reply, in which case the lease runs on until its deadline. `Unavailable` follows
    /// retries for [`outage_limit`](crate::Lock::outage_limit), or for half of [`remaining`](Self::remaining)
    /// if that is less.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with I/O and time enabled.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let guard = redlease::Locker::in_memory().mutex("lock:invoice:42").lock().await?;
    /// guard.renew().await?; // a full TTL for the step that follows
    /// # Ok(()) }
    /// ```
    pub async fn renew(&self) -> Result<(), Error> {
        self.lock.renew().await
    }

    /// Makes the lease last at least `time` from now, also beyond its TTL.
    ///
    /// Use it before one long step with [`auto_renew(false)`](crate::Lock::auto_renew), or before a step
    /// during which the process may be paused or Redis may be away. Otherwise the watchdog's renewals are
    /// enough. The price: if the process crashes, the lock stays taken until `time` is over.
    ///
    /// As with the TTL, the lease ends `time`/100 + 2 ms earlier in this process. It never gets shorter: a
    /// `time` within the TTL is the same as [`renew`](Self::renew), and later renewals keep the extension.
    /// [`max_hold`](crate::Lock::max_hold) still ends the lease, a release still frees the lock, and the
    /// next holder gets its own TTL.
    ///
    /// If one of [several keys](crate::Locker::all) is gone, the call returns [`Error::Lost`], but has extended
    /// the others. They stay taken until the guard is dropped, or `time` is over.
    ///
    /// # Cancel safety
    ///
    /// A call that is cancelled, or gets no usable reply, may or may not have extended the key. The guard
    /// assumes the shorter lease, and its next renewal asks for the extension again.
    ///
    /// # Errors
    ///
    /// As for [`renew`](Self::renew), and [`Error::Invalid`] if `time` is longer than the
    /// [`restart_grace`](crate::Builder::restart_grace) of the locker, or than 100 years.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with I/O and time enabled.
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

    /// Turns a writer into a reader without letting another writer in, and extends the lease to its
    /// full TTL.
    ///
    /// If the next waiters are readers, they get in at once. The fencing token and the
    /// [value](Self::value) do not change; [`Lock::holders`](crate::Lock::holders) reports a
    /// reader. There is no way back. Downgrading twice is harmless.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call may or may not have made the guard a reader, and can be repeated. In either
    /// case, the lease is no longer passed on to another writer of this process.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the guard was not acquired as a writer, [`Error::Lost`] if the lease
    /// is over; [`Error::Unavailable`] or [`Error::Refused`] if Redis returned no usable reply: it
    /// is then unknown whether the guard is a reader, and the call can be repeated. It retries as
    /// [`renew`](Self::renew) does.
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
    /// let guard = locker.writer("lock:catalogue").lock().await?;
    /// // … write …
    /// guard.downgrade().await?;
    /// assert!(locker.reader("lock:catalogue").try_lock().await?.is_some());
    /// # Ok(()) }
    /// ```
    pub async fn downgrade(&self) -> Result<(), Error> {
        self.lock.downgrade().await
    }

    /// Runs a future to completion, or drops it when the lease is lost.
    ///
    /// If the future completes at that same moment, its output is returned.
    ///
    /// # Cancel safety
    ///
    /// Dropping the call drops the future.
    ///
    /// # Errors
    ///
    /// [`Lost`] if the lease was lost first, or before the call.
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
        self.ensure_held()?;
        let lost = self.lock.lease().token();
        tokio::select! {
            biased;
            output = future => Ok(output),
            () = lost.cancelled() => {
                self.ensure_held()?;
                unreachable!("L4: the token fires on loss only")
            }
        }
    }

    /// Releases the lock, and returns an error if the lease was lost before.
    ///
    /// Use it at the end of work that must not have run twice. Dropping the guard releases the lock as
    /// well, but does not tell you of a loss.
    ///
    /// The call can miss a loss in two cases: when it retries the release, and when it hands the lock to a task
    /// of this process without asking Redis.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call leaves the release to the watchdog.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lease was lost before the release, even if nobody had noticed: another
    /// process may have had the lock meanwhile. If the guard knows of the loss already, the call
    /// returns at once.
    ///
    /// [`Error::Unavailable`] or [`Error::Refused`] if Redis returned no usable reply: it is unknown
    /// whether the key is free. The watchdog keeps retrying; at the latest, the TTL frees the
    /// key.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with I/O and time enabled.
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
    /// store.remove("lock:invoice:42"); // somebody deletes the key
    /// assert!(matches!(guard.unlock().await, Err(Error::Lost(_))));
    /// # Ok(()) }
    /// ```
    pub async fn unlock(self) -> Result<(), Error> {
        self.handle.check_process(Some(self.lock.name()))?;
        // The caller does not have to wait for the release of a lost lease: dropping the guard leaves
        // that to the watchdog.
        self.ensure_held()?;
        self.fire_end();
        self.lock.release().await
    }

    /// Ends the guard without releasing the lock, and returns a string with which another process can
    /// [adopt](crate::Locker::adopt) it.
    ///
    /// Use it for work that continues elsewhere: in a child process, or in a worker that takes the next
    /// step from a job queue. Nobody else gets the lock in between, and waiters keep their places.
    ///
    /// # Time limit
    ///
    /// The lock must be adopted within one [TTL](crate::Lock::ttl) of this call: the lease is extended
    /// one last time, and not renewed after that. If nobody has adopted it by then, the next waiter gets
    /// the lock. So choose a TTL longer than the string may take to arrive, or [`extend`](Self::extend) the
    /// lease first: an extension lasts until the lock is adopted.
    ///
    /// # The string
    ///
    /// It consists of ASCII letters, digits, `-`, `_`, `.` and `~`, so you can pass it in an environment
    /// variable, a URL, or a job's payload. It contains the key, the kind of lock, the TTL, and a value
    /// that is now in the key. Whoever has the string can take over the lock: protect it like a password
    /// for Redis. It can be used once.
    ///
    /// # What becomes of this guard
    ///
    /// It no longer affects the lock. Its [`ended`](Self::ended) tokens fire, its [`lost`](Self::lost)
    /// tokens never do, and its fencing token is smaller than that of the guard that adopts the lock.
    /// [`hold_at_least`](crate::Lock::hold_at_least) no longer applies, but the new guard can be released
    /// with [`unlock_after`](Self::unlock_after). [Closing](crate::Locker::close) this locker, or ending
    /// the process, does not release the lock.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call releases the lock in the background.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lease is over, [`Error::Unavailable`] if Redis did not respond for
    /// [`outage_limit`](crate::Lock::outage_limit) or until the lease was over, [`Error::Refused`] if it
    /// refuses permanently, [`Error::Invalid`] for a guard of [several keys](crate::Locker::all), or over
    /// a quorum, [`Error::Closed`] if the locker is closed while Redis does not respond. After an error, the
    /// lock is released in the background.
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
        let claim = self.lock.give_away().await?;
        let lease = LeaseText {
            key: claim.key.name().to_string(),
            value: claim.value.to_string(),
            kind: claim.kind,
            ttl: claim.ttl,
        };
        Ok(lease.to_string())
    }

    /// Releases the lock after `time`, without keeping the guard until then.
    ///
    /// The lease is no longer renewed, and the process may end in the meantime. Use this for a pause
    /// after the work: at most one mail a minute to a customer, whichever host sends it. The next
    /// waiter gets the lock when the time is over, or up to a second later if one before it has given
    /// up. [`force_release`](crate::Lock::force_release) frees it earlier.
    ///
    /// Any `time` works, even if it is shorter than the TTL. Zero is the same as
    /// [`unlock`](Self::unlock). If the lock has a [`hold_at_least`](crate::Lock::hold_at_least)
    /// that ends later, the lock stays taken until then. A renewal that was cancelled or not
    /// answered can reach Redis after this call and extend the lock. The locker then frees the lock when
    /// the time is over; if it was dropped before, the lock may stay taken for a TTL from that renewal,
    /// or to the end of an [extension](Self::extend).
    ///
    /// # Cancel safety
    ///
    /// A call that was polled and then cancelled leaves the rest to the watchdog. One that
    /// was never polled releases the lock at once.
    ///
    /// # Errors
    ///
    /// As for [`unlock`](Self::unlock). The lock is then free after the TTL or after `time`,
    /// whichever is longer, at the latest.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with I/O and time enabled.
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
    ///     guard.unlock_after(Duration::from_secs(60)).await?;
    /// }
    /// assert!(mail.try_lock().await?.is_none());
    /// # Ok(()) }
    /// ```
    pub async fn unlock_after(self, time: Duration) -> Result<(), Error> {
        self.set_min_hold(time);
        self.unlock().await
    }

    /// Makes the release leave the lock taken until `time` from now.
    pub(crate) fn set_min_hold(&self, time: Duration) {
        if !time.is_zero() {
            let deadline = self.handle.clock.now() + wait_of(time);
            for held in self.lock.leases() {
                held.claim.set_min_hold(deadline);
            }
        }
    }

    /// Runs a pipeline in Redis if the lock is still ours there; otherwise nothing is written.
    ///
    /// One script on the server checks the lock and runs the commands, so nothing can come in
    /// between. A holder that was paused past the end of its lease writes nothing, even if it has
    /// not noticed. This takes one round trip, or two if this process has not heard from the server
    /// for a second.
    ///
    /// The data must be on the server of the lock. With one server, and with Sentinel, it always
    /// is. In a cluster, each key needs the hash tag of the lock: `{lock:invoice:42}:state` for the lock
    /// `lock:invoice:42`, `{42}:state` for the lock `{42}:lock`. The prefix of the locker is part of the
    /// lock's key. A pipeline with other keys is refused. The same applies at a service with several shards
    /// behind one address, such as Redis Software, and behind a proxy that spreads keys over several servers,
    /// where the lock must also be on a single key, and the proxy must have hash tags turned on. If the prefix
    /// has a hash tag, redlease sees only one server behind such an address, and cannot check the keys.
    /// A quorum and an in-memory locker do not support this call.
    ///
    /// The result is the same as from `pipeline.query_async`, including `ignore()` and `ignore_errors()`. As
    /// with `atomic()`, which makes no difference here, **a command that fails does not undo or
    /// stop the others**. Some mistakes are found before the first command runs: unknown commands,
    /// a wrong number of arguments and, from Redis 7 on, missing permissions.
    ///
    /// # Compared with fencing tokens
    ///
    /// This is fencing by Redis itself: the write of a former holder is refused where the data is.
    /// For data in the Redis of the lock, it replaces the check of the [fencing
    /// token](Self::fencing_token); data elsewhere still needs that check. A failover can lose both
    /// the lock and the latest data; afterwards, the state of the new master counts.
    ///
    /// # Limits
    ///
    /// * The server does nothing else while the pipeline runs: keep it short.
    /// * The lock's key and its [companion keys](crate::guide::data) can only be read, by plain commands such
    ///   as `GET` and `PTTL`. A pipeline that does more with them is [`Error::Invalid`], if the user may run
    ///   `COMMAND GETKEYS`.
    /// * A command has at most 7,900 arguments, including its name.
    /// * An integer reply of 2^53 or more is not exact. It converts into a float; into an integer
    ///   it is an error.
    /// * Replies have the form of RESP2. That shows only in a `redis::Value`.
    /// * Commands that scripts may not run, such as `SUBSCRIBE`, fail. `BLPOP` and similar commands
    ///   do not block.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call may or may not have run the pipeline, or may still run it until the lock is
    /// free.
    ///
    /// # Errors
    ///
    /// * [`Error::Lost`]: the lock is no longer ours, and nothing was written. From then on the
    ///   guard is lost. If it was lost before, Redis is not asked.
    /// * [`Error::Unavailable`]: Redis did not reply within
    ///   [`Builder::command_timeout`](crate::Builder::command_timeout), or cannot write for now.
    ///   **It is unknown whether the pipeline was run**, and it may still run until the lock is
    ///   free. It is not sent again. If you want to repeat it, write it so that running it twice
    ///   does no harm (`SET`, not `INCR`). Replies of more than 32 MB (`client-output-buffer-limit
    ///   pubsub`) cause this error, too.
    /// * [`Error::Pipeline`]: it was run, but one of its commands failed, or the replies do not
    ///   convert into `T`. The [`source()`](std::error::Error::source) is the `redis::RedisError`.
    /// * [`Error::Invalid`]: it cannot be run here, and nothing was written.
    /// * [`Error::Refused`]: the user lacks a permission, and nothing was written.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with I/O and time enabled.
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

// A panic leaves the shared state consistent: see the same traits of `Locker`.
impl UnwindSafe for LockGuard {}
impl RefUnwindSafe for LockGuard {}

/// Converts the replies to a pipeline with `query_async`, because only redis-rs knows which ones are
/// ignored.
pub(crate) fn convert_replies<T: FromRedisValue>(
    key: &Arc<str>,
    pipeline: &Pipeline,
    replies: Vec<Value>,
) -> Result<T, Error> {
    let mut replies = Replies(replies);
    let result = pipeline.query_async(&mut replies).now_or_never();
    let result = result.unwrap_or_else(|| unreachable!("the replies are there"));
    result.map_err(|error| Error::Pipeline {
        key: Some(Arc::clone(key)),
        source: Cause::new(error),
    })
}

/// A connection whose replies have already arrived.
struct Replies(Vec<Value>);

impl ConnectionLike for Replies {
    fn req_packed_command<'a>(&'a mut self, _: &'a Cmd) -> RedisFuture<'a, Value> {
        unreachable!("a pipeline is sent as one")
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        pipeline: &'a Pipeline,
        _: usize,
        _: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        let mut replies = mem::take(&mut self.0);
        if pipeline.is_transaction() {
            // The reply to EXEC.
            replies = vec![Value::Array(replies)];
        }
        async { Ok(replies) }.boxed()
    }

    fn get_db(&self) -> i64 {
        0
    }
}
