//! `Watch`, which tracks the holders of a lock. Its requests are sent by `engine/watchdog/watch.rs`.

use std::fmt;
use std::mem;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Duration;

use futures_util::future::select_all;
use tokio::task::coop::consume_budget;

use crate::error::Error;
use crate::lock::Lock;
use crate::table::{Reading, Subscription};
use crate::types::holder::Holders;

/// Watches a lock for changes to its holders.
///
/// This type is created by [`Lock::watch`]. A typical use is to let followers discover the current
/// leader. It also works for locks acquired by programs that do not use redlease.
///
/// A watch does not provide mutual exclusion. The lock may have changed hands by the time you act
/// on the result.
///
/// # Examples
///
/// ```
/// use redlease::{Error, Lock};
///
/// async fn follow(leadership: Lock) -> Result<(), Error> {
///     let mut watch = leadership.watch();
///     loop {
///         match watch.changed().await {
///             Ok(now) => match now.holders.first() {
///                 Some(leader) => println!("the leader is {:?}", leader.owner),
///                 None => println!("there is no leader"),
///             },
///             Err(Error::Unavailable { .. } | Error::Refused { .. }) => println!("leader unknown"),
///             Err(error) => return Err(error),
///         }
///     }
/// }
/// # // The loop survives an outage that outlasts the `outage_limit`.
/// # #[tokio::main(flavor = "current_thread", start_paused = true)] async fn main() {
/// # let store = redlease::InMemory::new();
/// # let follower = tokio::spawn(follow(store.locker().mutex("lock:leader")));
/// # for is_available in [true, false, true] {
/// #     store.set_available(is_available);
/// #     tokio::time::sleep(std::time::Duration::from_secs(60)).await;
/// # }
/// # assert!(!follower.is_finished());
/// # }
/// ```
///
/// # Delay and cost
///
/// A watch of a mutex is normally notified of each change. A watch of a shared lock polls. The guide
/// has the [delays and the number of requests](crate::guide::primitives#watches).
///
/// Requests start with the first call to [`changed`](Self::changed) and stop when the last watch of
/// the key is dropped. They are sent from the locker's background thread, so a watch can be used
/// from any runtime and can outlive the runtime that created it. Like a [`Lock`], a watch keeps
/// that thread alive.
#[must_use = "a watch does nothing until `changed` is called"]
pub struct Watch {
    pub(crate) lock: Lock,
    /// One subscription per key. Empty until the first call to `changed`.
    subscriptions: Vec<Subscription>,
    /// The last value returned by `changed`.
    last: Option<Result<Holders, Error>>,
}

impl Lock {
    /// Creates a [`Watch`] that tracks the holders of this lock. This does not perform any I/O.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let lock = redlease::Locker::in_memory().mutex("lock:leader");
    /// let mut watch = lock.watch();
    /// assert!(watch.changed().await?.holders.is_empty());
    ///
    /// let guard = lock.lock().await?;
    /// assert_eq!(watch.changed().await?.holders[0].value, guard.value().as_bytes());
    /// # Ok(()) }
    /// ```
    pub fn watch(&self) -> Watch {
        Watch {
            lock: self.clone(),
            subscriptions: Vec::new(),
            last: None,
        }
    }
}

impl Watch {
    /// Waits for the holders of the lock to change, and returns the new holders.
    ///
    /// The first call does not wait for a change. It asks Redis for the current holders.
    ///
    /// Changes are not buffered. If you call this method infrequently, you only get the latest
    /// state, and you may miss a holder that released the lock quickly.
    ///
    /// A [downgrade](crate::LockGuard::downgrade) counts as a change. Renewals and changes to the
    /// waiters do not. Neither does a [handover](Lock::handover_for) within a locker, because the
    /// value and the owner stay the same.
    ///
    /// The TTLs and waiters in the result are a snapshot from when the change was seen. Call
    /// [`Lock::holders`] if you need current values. Only the first 100 waiters in the Redis queue
    /// are listed.
    ///
    /// If the lock covers [several keys](crate::Locker::all), each key is watched separately, so
    /// you may briefly see holders for only some of them.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. If the call is cancelled, the next call returns any change that
    /// it would have returned.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Unavailable`] once requests have been failing for
    /// [`outage_limit`](Lock::outage_limit), and [`Error::Refused`] as soon as Redis returns a
    /// permanent error. Each of these is returned once, and the watch keeps running. The next call
    /// returns the holders as soon as they are known again, even if they have not changed.
    ///
    /// Returns [`Error::Invalid`] if the key or an option is invalid or the process has forked, and
    /// [`Error::Closed`] if the locker has been closed. These errors are permanent, and every later
    /// call returns them immediately.
    pub async fn changed(&mut self) -> Result<Holders, Error> {
        consume_budget().await;
        let outage_limit = self.lock.checked_options()?.outage_limit;
        self.subscribe();
        loop {
            let now = self.current(outage_limit);
            // Check this after calling `current`, which consumes the wake-up from `close`. Checking
            // before could miss the close.
            if self.lock.handle.table.is_closed() {
                break;
            }
            if let Some(now) = now.filter(|now| self.differs_from_last(now)) {
                self.last = Some(now.clone());
                return now;
            }
            let subscriptions = self.subscriptions.iter_mut();
            let changes = subscriptions.map(|subscription| Box::pin(subscription.changed()));
            if select_all(changes).await.0.is_err() {
                break;
            }
        }
        Err(Error::closed(self.lock.key.name()))
    }

    /// Subscribes to every key, unless that has already been done.
    fn subscribe(&mut self) {
        if self.subscriptions.is_empty() {
            let lock = &self.lock;
            let keys = lock.all_keys().iter();
            self.subscriptions = keys.map(|key| lock.handle.watch(key, lock.kind)).collect();
        }
    }

    /// Returns the latest state of all keys, or `None` if we are still waiting for a reply or an
    /// error for one of them.
    fn current(&mut self, outage_limit: Duration) -> Option<Result<Holders, Error>> {
        let mut all = Holders::default();
        let mut is_complete = true;
        let mut error = None;
        for (key, subscription) in self.lock.all_keys().iter().zip(&mut self.subscriptions) {
            match subscription.latest() {
                Some(Reading::Holders(of_key)) => all.append(of_key),
                Some(Reading::Failed { fault, failing_for })
                    if fault.permanent || failing_for >= outage_limit =>
                {
                    error.get_or_insert_with(|| fault.into_error(Some(key.name())));
                }
                Some(Reading::Failed { .. }) | None => is_complete = false,
            }
        }
        match error {
            Some(error) => Some(Err(error)),
            None => is_complete.then_some(Ok(all)),
        }
    }

    /// Returns `true` if `now` differs from the last value returned by `changed`.
    fn differs_from_last(&self, now: &Result<Holders, Error>) -> bool {
        match (&self.last, now) {
            (Some(Ok(last)), Ok(now)) => !last.has_same_holders(now),
            (Some(Err(last)), Err(now)) => mem::discriminant(last) != mem::discriminant(now),
            _ => true,
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        // Dropping a receiver locks a mutex, which could deadlock if another thread held it when
        // the process forked.
        if self.lock.handle.is_forked() {
            mem::forget(mem::take(&mut self.subscriptions));
        }
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut watch = f.debug_struct("Watch");
        watch.field("lock", &self.lock).finish_non_exhaustive()
    }
}

// A panic in user code cannot leave a watch inconsistent. See the same impls for `Locker`.
impl UnwindSafe for Watch {}
impl RefUnwindSafe for Watch {}
