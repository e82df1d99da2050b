//! `InMemory`, the store behind in-memory lockers, with fault injection for tests.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use crate::backend::memory::{Memory, SimulatedFault};
use crate::types::key::Key;
use crate::util::clock::Clock;

/// An in-memory stand-in for Redis, for testing code that uses locks.
///
/// Call [`locker`](Self::locker) to create lockers on the store. They exclude each other just like
/// separate processes that share a Redis server. The other methods simulate Redis and network
/// failures, which affect every locker on the store, except that
/// [`set_available_for`](Self::set_available_for) cuts off a single one. Cloning an `InMemory`
/// returns another handle to the same store.
///
/// Fencing tokens start at 1 in every new store, so a database that remembers tokens from an
/// earlier run rejects valid writes.
///
/// # Examples
///
/// ```
/// use redlease::{InMemory, LostReason};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
/// let store = InMemory::new();
/// let (here, there) = (store.locker(), store.locker());
///
/// let guard = here.mutex("lock:invoice:42").lock().await?;
/// assert!(there.mutex("lock:invoice:42").try_lock().await?.is_none());
///
/// assert!(store.remove("lock:invoice:42"));
/// guard.lost().cancelled().await;
/// assert_eq!(guard.lost_reason(), Some(LostReason::Removed));
/// # Ok(()) }
/// ```
///
/// See the [testing guide](crate::guide::testing) for more examples.
///
/// # Paused time
///
/// If you create a store while tokio's clock is paused, for example in a
/// `#[tokio::test(start_paused = true)]`, the store and all leases on it use that clock. Such a
/// store stops working when the runtime shuts down, so create a new one in each test. Calling the
/// [blocking API](crate::blocking) from the test's thread returns
/// [`Error::Invalid`](crate::Error::Invalid), and a wait in `spawn_blocking` can hang, so use a
/// plain thread.
///
/// Otherwise, the store uses the system clock, even if you pause tokio's clock later.
///
/// # Counting requests
///
/// Some methods make a given number of requests fail. A *request* is anything that would have been
/// sent to Redis:
///
/// * Acquiring a free mutex takes one request, and releasing it takes another.
/// * The watchdog sends one request per renewal, plus one to [ask for
///   notifications](crate::guide::failures#how-soon-a-loss-is-noticed) about a mutex.
/// * A waiter sends about one request per second.
/// * If a `tracing` subscriber is enabled at the DEBUG level, a call that waits for more than 50 ms
///   sends one extra request.
///
/// A failed request is handled like a real network failure. Acquiring a lock retries for up to
/// [`outage_limit`](crate::Lock::outage_limit), and the watchdog retries until the lease's
/// deadline.
#[derive(Clone, Debug)]
pub struct InMemory(pub(crate) Arc<Memory>);

impl InMemory {
    /// Creates an empty store.
    ///
    /// # Examples
    ///
    /// ```
    /// let locker = redlease::InMemory::new().locker();
    /// ```
    #[must_use]
    pub fn new() -> Self {
        Self(Arc::new(Memory::new(Clock::paused_or_system())))
    }

    /// Makes the next `count` requests fail as if the connection had been lost.
    ///
    /// Acquiring, renewing and releasing a lock still succeed, because failed requests are retried.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let store = redlease::InMemory::new();
    /// let locker = store.locker();
    /// store.fail_next(2);
    /// let _guard = locker.mutex("a").lock().await?; // succeeds on the third attempt
    /// # Ok(()) }
    /// ```
    pub fn fail_next(&self, count: usize) {
        self.0.add_faults(SimulatedFault::Fail, count);
    }

    /// Makes the next `count` requests hang until they time out.
    ///
    /// Requests time out after [`command_timeout`](crate::Builder::command_timeout). Renewals may
    /// time out sooner.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let store = redlease::InMemory::new();
    /// let builder = redlease::Locker::builder().command_timeout(Duration::from_millis(20));
    /// let locker = builder.in_memory_on(&store)?;
    /// store.hang_next(1);
    /// let _guard = locker.mutex("a").lock().await?; // succeeds after one timeout
    /// # Ok(()) }
    /// ```
    pub fn hang_next(&self, count: usize) {
        self.0.add_faults(SimulatedFault::Hang, count);
    }

    /// Simulates an outage, during which all requests fail. Pass `false` to start the outage and
    /// `true` to end it.
    ///
    /// During an outage, acquiring a lock fails with
    /// [`Error::Unavailable`](crate::Error::Unavailable) once
    /// [`outage_limit`](crate::Lock::outage_limit) has elapsed. If the outage lasts until a guard's
    /// deadline, the guard loses its lease with
    /// [`LostReason::Expired`](crate::LostReason::Expired).
    ///
    /// # Examples
    ///
    /// ```
    /// use redlease::Error;
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() {
    /// let store = redlease::InMemory::new();
    /// let lock = store.locker().mutex("a").outage_limit(Duration::from_millis(20));
    /// store.set_available(false);
    /// assert!(matches!(lock.lock().await, Err(Error::Unavailable { .. })));
    /// # }
    /// ```
    pub fn set_available(&self, is_available: bool) {
        self.0.set_outage(!is_available);
    }

    /// Removes a key, like the `DEL` command. Returns `true` if the lock was held.
    ///
    /// `key` must include the locker's prefix, as returned by [`Lock::key`](crate::Lock::key).
    ///
    /// The holder loses its lease with [`LostReason::Removed`](crate::LostReason::Removed). If
    /// another locker is waiting for the key, it acquires the lock immediately, and a mutex holder
    /// sees [`LostReason::Stolen`](crate::LostReason::Stolen) instead.
    ///
    /// The guard [finds out later](crate::guide::testing#lost-locks-and-outages), so wait for
    /// `guard.lost().cancelled()` before you check it.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let store = redlease::InMemory::new();
    /// let guard = store.locker().mutex("a").lock().await?;
    /// assert!(store.remove(guard.key()));
    /// guard.lost().cancelled().await;
    /// # Ok(()) }
    /// ```
    pub fn remove(&self, key: impl Into<String>) -> bool {
        self.0.remove(&Key::new("", key.into()))
    }

    /// Overwrites a key with a different value, like the `SET` command. Returns `true` if the lock
    /// was held.
    ///
    /// The holder loses its lease with [`LostReason::Stolen`](crate::LostReason::Stolen). Since no
    /// locker owns the new value, the lock stays taken until you [remove](Self::remove) the key.
    /// Until then, the key is treated as a mutex, so acquiring it as a shared lock fails with
    /// [`Error::Refused`](crate::Error::Refused).
    ///
    /// The guard [finds out later](crate::guide::testing#lost-locks-and-outages), so wait for
    /// `guard.lost().cancelled()` before you check it.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let store = redlease::InMemory::new();
    /// let guard = store.locker().mutex("a").lock().await?;
    /// assert!(store.steal("a"));
    /// guard.lost().cancelled().await;
    /// assert!(guard.is_lost());
    /// assert!(store.locker().mutex("a").try_lock().await?.is_none());
    /// # Ok(()) }
    /// ```
    pub fn steal(&self, key: impl Into<String>) -> bool {
        self.0.steal(&Key::new("", key.into()))
    }
}

impl Default for InMemory {
    fn default() -> Self {
        Self::new()
    }
}

// A panic cannot leave the store inconsistent, because no user code runs while it is locked.
impl UnwindSafe for InMemory {}
impl RefUnwindSafe for InMemory {}
