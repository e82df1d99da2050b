//! `blocking::Watch`, which tracks who holds a lock.

use std::time::Duration;

use crate::blocking::lock::Lock;
use crate::blocking::wait::{wait, wait_for};
use crate::error::Error;
use crate::lock::watch;
use crate::types::holder::Holders;

/// Watches a lock for changes to its holders.
///
/// This is the blocking version of [`Watch`](crate::Watch), which documents the latency and cost.
///
/// ```
/// # use std::time::Duration;
/// let lock = redlease::blocking::Locker::in_memory().mutex("lock:leader");
/// let mut watch = lock.watch();
/// assert!(watch.changed()?.holders.is_empty());
/// assert!(watch.changed_within(Duration::from_millis(10))?.is_none());
///
/// let _guard = lock.lock()?;
/// assert_eq!(watch.changed()?.holders.len(), 1);
/// # Ok::<(), redlease::Error>(())
/// ```
#[must_use = "a watch does nothing until `changed` is called"]
pub struct Watch(pub(super) watch::Watch);

impl Lock {
    /// Returns a [`Watch`] that tracks who holds this lock.
    ///
    /// This method does not contact Redis.
    pub fn watch(&self) -> Watch {
        Watch(self.0.watch())
    }
}

impl Watch {
    /// Blocks until the holders of the lock change, and returns the new holders.
    ///
    /// The first call returns the current holders immediately. Each later call waits until the
    /// holders differ from those it last returned. See [`Watch::changed`](crate::Watch::changed)
    /// for details.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Watch::changed`](crate::Watch::changed).
    pub fn changed(&mut self) -> Result<Holders, Error> {
        self.0.lock.check_may_block()?;
        wait(self.0.changed())
    }

    /// Like [`changed`](Self::changed), but returns `None` if no result is available within
    /// `limit`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`changed`](Self::changed).
    pub fn changed_within(&mut self, limit: Duration) -> Result<Option<Holders>, Error> {
        self.0.lock.check_may_block()?;
        wait_for(limit, self.0.changed()).transpose()
    }
}
