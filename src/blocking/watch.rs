//! `blocking::Watch`: follows who holds a lock.

use std::time::Duration;

use crate::blocking::lock::Lock;
use crate::blocking::wait::{wait, wait_for};
use crate::error::Error;
use crate::lock::watch;
use crate::types::holder::Holders;

/// Follows who holds a lock; see [`Watch`](crate::Watch) for its delay and cost.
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
    /// Returns a [`Watch`], which follows who holds the lock. Does no I/O.
    pub fn watch(&self) -> Watch {
        Watch(self.0.watch())
    }
}

impl Watch {
    /// Returns the holders of the lock: at once in the first call, and in each later one when they are
    /// others than in the last. See [`Watch::changed`](crate::Watch::changed).
    ///
    /// # Errors
    ///
    /// Same as [`Watch::changed`](crate::Watch::changed).
    pub fn changed(&mut self) -> Result<Holders, Error> {
        self.0.lock.check_may_block()?;
        wait(self.0.changed())
    }

    /// Like [`changed`](Self::changed), but returns `None` if there is nothing to return within `limit`.
    ///
    /// # Errors
    ///
    /// Same as [`changed`](Self::changed).
    pub fn changed_within(&mut self, limit: Duration) -> Result<Option<Holders>, Error> {
        self.0.lock.check_may_block()?;
        wait_for(limit, self.0.changed()).transpose()
    }
}
