//! `InMemory`: the store behind in-memory lockers, with faults for tests.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use crate::backend::memory::{Memory, SimulatedFault};
use crate::types::key::Key;
use crate::util::clock::Clock;

/// An in-memory store, to test code that uses locks.
///
/// [`locker`](Self::locker) makes lockers on it, which exclude each other like two processes on one
/// Redis. The other methods simulate faults of Redis and the network, which affect all lockers of
/// the store. A clone is another handle on the same store.
///
/// A *request* is anything that would be sent to Redis. Acquiring a free mutex is one, and releasing it
/// is another; the watchdog sends one for each renewal, and one for a mutex that is held for more than
/// 50 ms; a waiter sends about one per second. With a `tracing` subscriber at level DEBUG, a call that
/// waits for more than 50 ms sends one more. A request that fails is treated like one that failed on
/// the network: an acquire retries for [`outage_limit`](crate::Lock::outage_limit), the watchdog until
/// the deadline of the lease.
///
/// [`guide::testing`](crate::guide::testing) has examples.
///
/// # Paused time
///
/// A store that is created while the clock of the tokio runtime is paused, as in a
/// `#[tokio::test(start_paused = true)]`, follows that clock, and so do the leases of its lockers.
/// It stops working when the runtime ends, so create one in each test. On the test's thread, calls of the
/// [blocking API](crate::blocking) return [`Error::Invalid`](crate::Error::Invalid).
///
/// Any other store follows the system's clock, even if the runtime's is paused later.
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
#[derive(Clone, Debug)]
pub struct InMemory(pub(crate) Arc<Memory>);

impl InMemory {
    /// Makes an empty store.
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

    /// Makes the next `count` requests fail, as if their connection broke.
    ///
    /// Acquiring, renewing and releasing still succeed, by retrying.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let store = redlease::InMemory::new();
    /// let locker = store.locker();
    /// store.fail_next(2);
    /// let _guard = locker.mutex("a").lock().await?; // at the third attempt
    /// # Ok(()) }
    /// ```
    pub fn fail_next(&self, count: usize) {
        self.0.add_faults(SimulatedFault::Fail, count);
    }

    /// Leaves the next `count` requests without a reply until they time out, after the
    /// [`command_timeout`](crate::Builder::command_timeout), or earlier for a renewal.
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
    /// let _guard = locker.mutex("a").lock().await?; // after the timeout
    /// # Ok(()) }
    /// ```
    pub fn hang_next(&self, count: usize) {
        self.0.add_faults(SimulatedFault::Hang, count);
    }

    /// Starts an outage with `false`, and ends it with `true`. All requests fail during an outage.
    ///
    /// Acquiring returns [`Error::Unavailable`](crate::Error::Unavailable) after
    /// [`outage_limit`](crate::Lock::outage_limit). A guard that is held is lost at its deadline,
    /// with [`LostReason::Expired`](crate::LostReason::Expired), unless the outage ends before.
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

    /// Removes a key, as `DEL` does, and returns whether it was held.
    ///
    /// A holder loses its lease with [`LostReason::Removed`](crate::LostReason::Removed). If
    /// another locker waits for the key, it is granted the lock at once, and the holder of a mutex
    /// is lost with [`LostReason::Stolen`](crate::LostReason::Stolen) instead. The key is the one
    /// that [`Lock::key`](crate::Lock::key) returns, with the prefix.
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

    /// Overwrites a key with another value, as `SET` does, and returns whether it was held.
    ///
    /// A holder loses its lease with [`LostReason::Stolen`](crate::LostReason::Stolen). The lock
    /// stays taken until the key is [removed](Self::remove), because no locker renews or releases
    /// it. The key then counts as a mutex, so acquiring a shared lock returns
    /// [`Error::Refused`](crate::Error::Refused).
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let store = redlease::InMemory::new();
    /// store.steal("a");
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

// The store is consistent after a panic: no code of the user runs while it is locked.
impl UnwindSafe for InMemory {}
impl RefUnwindSafe for InMemory {}
