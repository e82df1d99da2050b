//! `CoreHandle`: the handle that lockers, locks and guards have on their `LockerCore`.
//!
//! The last handle waits for pending releases (P12). A handle in a `static`, or in a thread that outlives
//! `main`, is never dropped, so the exit of the process waits for them as well.

use std::ops::Deref;
use std::sync::{Arc, Once, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use crate::util::panic::catch_panic;
use crate::watchdog::LockerCore;

/// In a fork, [`HANDLES`] may be locked for ever.
const MAX_LOCK_WAIT: Duration = Duration::from_millis(100);

/// The lockers of this process, and some that were dropped.
static HANDLES: Mutex<Vec<Weak<CoreHandle>>> = Mutex::new(Vec::new());

/// A handle on a locker. Dropping the last handle waits up to `flush_timeout` for pending releases, then
/// stops the watchdog. The watchdog itself has no handle, so its own work does not keep it alive.
#[derive(Debug)]
pub(crate) struct CoreHandle(pub(crate) Arc<LockerCore>);

impl Deref for CoreHandle {
    type Target = Arc<LockerCore>;

    fn deref(&self) -> &Arc<LockerCore> {
        &self.0
    }
}

impl CoreHandle {
    /// Makes the process [flush](Self::flush) this locker when `main` returns or `exit` is called.
    pub(crate) fn flush_on_exit(self: &Arc<Self>) {
        static HOOK: Once = Once::new();
        // If there is no room for the hook, the TTL frees the locks.
        HOOK.call_once(|| _ = shutdown_hooks::add_shutdown_hook(flush_all));
        let mut handles = HANDLES.lock();
        // Only before the list grows, so that many lockers do not take quadratic time.
        if handles.len() == handles.capacity() {
            handles.retain(|handle| handle.strong_count() > 0);
        }
        handles.push(Arc::downgrade(self));
    }

    /// Blocks until no release is pending, for `flush_timeout` at most.
    fn flush(&self) {
        if self.is_forked() {
            return;
        }
        self.take_over_unfinished();
        if self.check_may_block(None).is_ok() {
            self.releases.wait(self.settings.flush_timeout);
        }
    }
}

impl Drop for CoreHandle {
    fn drop(&mut self) {
        if !self.is_forked() {
            self.flush();
            self.stop.notify_one();
        }
    }
}

/// Runs as a handler of `atexit`, while the threads of the watchdogs go on.
extern "C" fn flush_all() {
    // A panic would abort the process, and change its exit status.
    catch_panic(|| {
        let handles = HANDLES.try_lock_for(MAX_LOCK_WAIT).map(|all| all.clone());
        for handle in handles.iter().flatten().filter_map(Weak::upgrade) {
            handle.flush();
        }
    });
}
