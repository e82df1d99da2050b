//! `WaitGroup`, which lets threads and tasks wait for outstanding work to finish.
//!
//! We cannot use tokio-util's `TaskTracker`, because `Drop` needs a blocking wait and because
//! `TaskTracker` would lock a mutex in a forked child.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use crate::util::fork::Process;

/// Counts the live [`WaitGuard`]s.
#[derive(Debug)]
pub(crate) struct WaitGroup {
    count: AtomicUsize,
    /// A waiting thread holds this from when it reads the count until it goes to sleep, which
    /// prevents lost wake-ups.
    condvar_lock: Mutex<()>,
    none_left: Condvar,
    none_left_async: Notify,
    process: Process,
}

impl WaitGroup {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            count: AtomicUsize::new(0),
            condvar_lock: Mutex::new(()),
            none_left: Condvar::new(),
            none_left_async: Notify::new(),
            process: Process::current(),
        })
    }

    /// Registers a unit of work, which is finished when the returned guard is dropped.
    pub(crate) fn enter(self: &Arc<Self>) -> WaitGuard {
        self.count.fetch_add(1, Ordering::SeqCst);
        WaitGuard(Arc::clone(self))
    }

    /// Blocks until all work has finished or `timeout` elapses. Returns `true` if all work has
    /// finished.
    pub(crate) fn wait(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let mut guard = self.condvar_lock.lock();
        while !self.is_empty() && !self.none_left.wait_until(&mut guard, deadline).timed_out() {}
        self.is_empty()
    }

    /// Waits until all work has finished.
    pub(crate) async fn wait_async(&self) {
        loop {
            let notified = self.none_left_async.notified();
            if self.is_empty() {
                return;
            }
            notified.await;
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.count.load(Ordering::SeqCst)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// A unit of outstanding work in a [`WaitGroup`].
#[derive(Debug)]
#[must_use]
pub(crate) struct WaitGuard(Arc<WaitGroup>);

impl Drop for WaitGuard {
    fn drop(&mut self) {
        let group = &self.0;
        // In a forked child, the mutex may be locked forever.
        if group.process.is_forked() {
            return;
        }
        if group.count.fetch_sub(1, Ordering::SeqCst) == 1 {
            drop(group.condvar_lock.lock());
            group.none_left.notify_all();
            group.none_left_async.notify_waiters();
        }
    }
}
