//! `WaitGroup`: counts work in progress, so that threads and tasks can wait until none is left. The
//! `TaskTracker` of tokio-util has no blocking wait, which `Drop` needs, and takes a mutex in a fork.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use crate::util::fork::Process;

/// Counts the [`WaitGuard`]s that exist.
#[derive(Debug)]
pub(crate) struct WaitGroup {
    count: Mutex<usize>,
    none_left: Condvar,
    none_left_async: Notify,
    process: Process,
}

impl WaitGroup {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            count: Mutex::new(0),
            none_left: Condvar::new(),
            none_left_async: Notify::new(),
            process: Process::current(),
        })
    }

    /// Counts one piece of work, until the guard is dropped.
    pub(crate) fn enter(self: &Arc<Self>) -> WaitGuard {
        *self.count.lock() += 1;
        WaitGuard(Arc::clone(self))
    }

    /// Blocks until no work is left, for at most `timeout`. Returns whether none is left.
    pub(crate) fn wait(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let mut count = self.count.lock();
        while *count > 0 && !self.none_left.wait_until(&mut count, deadline).timed_out() {}
        *count == 0
    }

    /// Waits until no work is left.
    pub(crate) async fn wait_async(&self) {
        loop {
            let notified = self.none_left_async.notified();
            if *self.count.lock() == 0 {
                return;
            }
            notified.await;
        }
    }
}

/// One piece of work in a [`WaitGroup`].
#[derive(Debug)]
#[must_use]
pub(crate) struct WaitGuard(Arc<WaitGroup>);

impl Drop for WaitGuard {
    fn drop(&mut self) {
        let group = &self.0;
        // In a fork, the mutex may be locked for ever.
        if group.process.is_forked() {
            return;
        }
        let mut count = group.count.lock();
        *count -= 1;
        if *count == 0 {
            group.none_left.notify_all();
            // Without the lock, because a waker may drop the future that it wakes.
            drop(count);
            group.none_left_async.notify_waiters();
        }
    }
}
