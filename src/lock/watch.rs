//! `Watch`: follows who holds a lock. The requests are sent by `watchdog/watch.rs`.

use std::fmt;
use std::mem;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Duration;

use futures_util::future::select_all;

use crate::error::Error;
use crate::lock::Lock;
use crate::table::{Reading, Subscription};
use crate::types::holder::Holders;

/// Follows who holds a lock, whichever program acquired it. Made by [`Lock::watch`].
///
/// A watch tells followers where their leader is. It excludes nobody: the holders may be others by the
/// time that you act on them.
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
///                 Some(leader) => println!("{:?} leads", leader.owner),
///                 None => println!("nobody leads"),
///             },
///             Err(Error::Unavailable { .. } | Error::Refused { .. }) => println!("it is unknown who leads"),
///             Err(error) => return Err(error),
///         }
///     }
/// }
/// ```
///
/// # Delay and cost
///
/// Where Redis sends pushes, it reports each change of a mutex, and the watch knows of it two round trips
/// later. The watch also asks when a lease is due to end, after a reconnect or a failover, and every 3 s in
/// case the link has gone silent. Such a link is replaced after two requests without a reply: see
/// [`command_timeout`](crate::Builder::command_timeout).
///
/// Without pushes (RESP2, some proxies, no permission for `CLIENT TRACKING`), and for readers, writers and
/// permits, the watch asks every 300 ms, and once a second when nothing has changed for a minute. If it does not
/// find a guard of its own locker among the holders, that guard is checked at once, and so learns of its loss
/// before its next renewal.
///
/// All watches of a key that come from one [`Locker`](crate::Locker) share these requests, and ask at most
/// 100 times a second. Only a change takes a second request, which reads the waiters. The requests begin
/// with the first call of [`changed`](Self::changed), and end when the last watch is dropped. The locker's
/// background thread sends them, so a watch works with any runtime, and outlives the one on which it was
/// made. Like a [`Lock`], it keeps that thread alive.
///
/// Thousands of watches on one locker do not delay its renewals, but notice changes later: their requests
/// are [paced](crate::Campaign#limits) together with those of campaigns.
///
/// Redis remembers a watched mutex until its key changes. So if the lock is free when the last watch is
/// dropped, one script sets the key and deletes it again, which only keyspace notifications show. If the
/// locker ends first, the entry stays, within the server's `tracking-table-max-keys`.
#[must_use = "a watch does nothing until `changed` is called"]
pub struct Watch {
    pub(crate) lock: Lock,
    /// One for each key of the lock; empty before the first call of `changed`.
    subscriptions: Vec<Subscription>,
    /// What `changed` has returned last.
    last: Option<Result<Holders, Error>>,
}

impl Lock {
    /// Returns a [`Watch`], which follows who holds the lock. Does no I/O.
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
    /// Returns the holders of the lock. The first call asks Redis for the present ones, and each later
    /// call waits until they have changed.
    ///
    /// Changes are not queued: a caller that is slow gets the latest holders, and a holder that comes and
    /// goes quickly may not be seen. A [downgrade](crate::LockGuard::downgrade) is a change. A renewal is
    /// none, nor is a change among the waiters, nor a [handover](Lock::handover_for) inside a process,
    /// which keeps the value and the owner. TTLs and waiters are read together with a change, and are
    /// not kept up to date in between: for those, call [`Lock::holders`]. Of a longer queue in Redis,
    /// only the first 100 waiters are named.
    ///
    /// The keys of a lock on [several](crate::Locker::all) are followed one by one, so for a moment only
    /// some of them may have a holder.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call loses no change: the next call returns it.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if requests have failed for [`outage_limit`](Lock::outage_limit), and
    /// [`Error::Refused`] as soon as Redis refuses them. Each is returned once, and the watch goes on: the
    /// next call returns the holders when they are known again, even if they are the same as before.
    ///
    /// [`Error::Invalid`] for an invalid option or key, or in a fork, and [`Error::Closed`] if the locker is
    /// closed. These are final: each further call returns them at once.
    pub async fn changed(&mut self) -> Result<Holders, Error> {
        let outage_limit = self.lock.checked_options()?.outage_limit;
        self.subscribe();
        loop {
            let now = self.current(outage_limit);
            // `current` consumes the wake-up by `close`, so a check before it could miss the close.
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

    /// Subscribes to each key, on the first call.
    fn subscribe(&mut self) {
        if self.subscriptions.is_empty() {
            let lock = &self.lock;
            let keys = lock.all_keys().iter();
            self.subscriptions = keys.map(|key| lock.handle.watch(key, lock.kind)).collect();
        }
    }

    /// What is known of all keys now. `None` while there is neither a reply nor an error for one of them.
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

    /// Whether an outcome differs from the one that was returned last.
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
        // Dropping a receiver takes a lock, which another thread may have held at the fork.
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

// A panic in the user's code leaves a watch consistent: see the same impls for `Locker`.
impl UnwindSafe for Watch {}
impl RefUnwindSafe for Watch {}
