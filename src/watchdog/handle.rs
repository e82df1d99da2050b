//! `CoreHandle`: the handle that lockers, locks and guards have on their `LockerCore`.
//!
//! The last handle waits for pending releases (P12). A handle in a `static`, or in a thread that outlives
//! `main`, is never dropped, so the exit of the process waits for them as well.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::{Arc, Once};
use std::time::Duration;

use parking_lot::Mutex;

use crate::util::panic::catch_panic;
use crate::watchdog::LockerCore;

/// In a fork, [`TO_FLUSH`] may be locked for ever.
const MAX_LOCK_WAIT: Duration = Duration::from_millis(100);

/// The lockers of this process, by their addresses. Each stays until its last handle has waited, because the
/// process may exit while another thread does that.
static TO_FLUSH: Mutex<BTreeMap<usize, Arc<LockerCore>>> = Mutex::new(BTreeMap::new());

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
    /// Makes the process wait for pending releases when `main` returns or `exit` is called.
    pub(crate) fn flush_on_exit(&self) {
        static HOOK: Once = Once::new();
        // If there is no room for the hook, the TTL frees the locks.
        HOOK.call_once(|| _ = shutdown_hooks::add_shutdown_hook(flush_all));
        TO_FLUSH.lock().insert(self.address(), Arc::clone(&self.0));
    }

    fn address(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }
}

impl Drop for CoreHandle {
    fn drop(&mut self) {
        if !self.is_forked() {
            flush(self);
            TO_FLUSH.lock().remove(&self.address());
            self.stop.notify_one();
        }
    }
}

/// Runs as a handler of `atexit`, while the threads of the watchdogs go on.
extern "C" fn flush_all() {
    // A panic would abort the process, and change its exit status.
    catch_panic(|| {
        let all = TO_FLUSH.try_lock_for(MAX_LOCK_WAIT).map(|all| all.clone());
        let all = all.iter().flat_map(BTreeMap::values);
        all.filter(|core| !core.is_forked()).for_each(flush);
    });
}

/// Blocks until no release is pending, for `flush_timeout` at most.
fn flush(core: &Arc<LockerCore>) {
    core.take_over_unfinished();
    if core.check_may_block(None).is_ok() {
        core.releases.wait(core.settings.flush_timeout);
    }
}
