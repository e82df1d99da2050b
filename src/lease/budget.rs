//! How the calls on a guard or a term take part in tokio's cooperative scheduling.
//!
//! The first call that tells a task of a loss never yields, because `try_join!` would go on to poll
//! the task's other futures. Only a task that keeps calling after that needs to yield.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicU32, Ordering};

use crate::error::Error;
use crate::lease::Lease;
use crate::util::coop::budgeted_unless;

/// A hash of the ID of the task that was last told of the loss, or zero. Unlike the ID, it needs no
/// mutex, which a forked child could not lock (L5).
#[derive(Debug, Default)]
pub(super) struct LastTold(AtomicU32);

impl Lease {
    /// Runs `call` as [`budgeted_unless`] does, and exempts a loss that is news to the task.
    pub(crate) fn budgeted<T>(
        &self,
        call: impl Future<Output = Result<T, Error>>,
    ) -> impl Future<Output = Result<T, Error>> {
        budgeted_unless(call, |output| {
            matches!(output, Err(Error::Lost(_))) && self.tell_of_loss()
        })
    }

    /// Records that the current task is being told of the loss. Returns `false` if it was also the
    /// last task to be told.
    pub(crate) fn tell_of_loss(&self) -> bool {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(tokio::task::try_id());
        let task = (hash as u32).max(1);
        self.last_told.0.swap(task, Ordering::Relaxed) != task
    }
}
