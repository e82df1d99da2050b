//! Waits for pending releases at the end of a program, so that a guard dropped just before the end
//! still releases its lock (P12).
//!
//! There are two such waits. The last handle of a locker waits when it is dropped. A handle in a
//! `static`, or in a thread that outlives `main`, is never dropped, so the process also waits when
//! it exits.
//!
//! Other threads keep running during the wait, and a program may be calling `process::exit`
//! precisely to stop them after losing a lock. The exit therefore only waits for releases that were
//! requested before it began, and both waits are shortened after an outage has cost a lease. See
//! `outage_losses.rs`.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use once_cell::race::OnceBox;
use parking_lot::Mutex;

use crate::backend::Claim;
use crate::error::LostReason;
use crate::lease::Lease;
use crate::telemetry::events::emit;
use crate::util::fork::Process;
use crate::util::panic::catch_panic;
use crate::util::wait_group::WaitGroup;
use crate::watchdog::LockerCore;

/// How often the exit checks all lockers for finished releases and lost leases.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long a `tracing` subscriber is given to log the warning that a wait timed out.
const MAX_WARNING_TIME: Duration = Duration::from_millis(100);
const MAX_WARNING_TIME_AFTER_LOSS: Duration = Duration::from_millis(25);

static IS_EXITING: AtomicBool = AtomicBool::new(false);

/// Returns `true` if the process has started to exit. A lock that is acquired after that stays
/// taken until its TTL expires.
pub(crate) fn is_exiting() -> bool {
    IS_EXITING.load(Ordering::Relaxed)
}

/// A handle to a locker. Dropping the last handle waits up to `flush_timeout` for pending releases,
/// then stops the watchdog. The watchdog does not hold a handle, so its own work cannot keep it
/// alive.
#[derive(Debug)]
pub(crate) struct CoreHandle(pub(crate) Arc<LockerCore>);

impl Deref for CoreHandle {
    type Target = Arc<LockerCore>;

    fn deref(&self) -> &Arc<LockerCore> {
        &self.0
    }
}

impl CoreHandle {
    /// Makes the process wait for this locker's releases when `main` returns or `exit` is called.
    pub(crate) fn flush_on_exit(&self) {
        static HAS_HOOK: AtomicBool = AtomicBool::new(false);
        if !HAS_HOOK.swap(true, Ordering::Relaxed) {
            // If the hook cannot be registered, the locks are freed when their TTL expires.
            _ = shutdown_hooks::add_shutdown_hook(on_exit);
        }
        let mut lockers = Lockers::of_this_process().lock();
        lockers.insert(self.address(), Arc::clone(&self.0));
    }

    fn address(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }
}

impl Drop for CoreHandle {
    fn drop(&mut self) {
        if self.is_forked() {
            return;
        }
        self.take_over_unfinished();
        if self.wait_after_loss().is_some() {
            flush(slice::from_ref(self));
        } else if self.may_wait() && !self.releases.wait(self.settings.flush_timeout) {
            warn_about_unreleased_keys(vec![Flush::of(self)], MAX_WARNING_TIME);
        }
        Lockers::of_this_process().lock().remove(&self.address());
        self.stop.notify_one();
    }
}

/// The `atexit` handler. The watchdog threads keep running while it waits.
extern "C" fn on_exit() {
    // A panic would abort the process, and change its exit status.
    catch_panic(|| {
        IS_EXITING.store(true, Ordering::Relaxed);
        let lockers = Vec::from_iter(Lockers::of_this_process().lock().values().cloned());
        lockers.iter().for_each(LockerCore::take_over_unfinished);
        flush(&lockers);
    });
}

/// Waits for the releases that are currently awaited. All lockers are waited for concurrently, each
/// for up to its `flush_timeout`.
fn flush(lockers: &[Arc<LockerCore>]) {
    let began = Instant::now();
    let waiting = lockers.iter().filter(|core| core.may_wait());
    let mut flushes: Vec<_> = waiting.map(Flush::of).collect();
    let mut end_after_loss = None;
    loop {
        // Check this on every iteration, because a lease can expire during the wait. A later loss
        // never extends the wait.
        let now = Instant::now();
        let waits = lockers.iter().filter_map(|core| core.wait_after_loss());
        end_after_loss = waits.map(|wait| now + wait).chain(end_after_loss).min();
        flushes.iter_mut().for_each(Flush::remove_finished);
        if end_after_loss.is_some_and(|end| end <= now)
            || flushes.iter().all(|flush| flush.is_done(began))
        {
            break;
        }
        thread::sleep(POLL_INTERVAL);
    }
    let warning_time = end_after_loss.map_or(MAX_WARNING_TIME, |_| MAX_WARNING_TIME_AFTER_LOSS);
    warn_about_unreleased_keys(flushes, warning_time);
}

/// Warns about held locks whose releases have not received a reply. Waits up to `timeout` for the
/// subscriber.
fn warn_about_unreleased_keys(flushes: Vec<Flush>, timeout: Duration) {
    let warnings = WaitGroup::new();
    for Flush { core, mut claims } in flushes {
        claims.retain(|claim| core.exit_wait.contains(claim));
        claims.retain(|claim| claim.was_held() && !claim.cleanup.lock().has_reply());
        if claims.is_empty() {
            continue;
        }
        let warning = warnings.enter();
        // Log from another thread, because at exit this thread has already destroyed the
        // thread-locals that a subscriber needs.
        Arc::clone(&core).spawn(async move {
            let fault = core.unconfirmed_fault();
            for claim in &claims {
                core.report_unconfirmed(claim, &fault);
            }
            // Events are emitted in order, so this runs after the warnings.
            emit(move || drop(warning));
        });
    }
    warnings.wait(timeout);
}

/// The wait for the releases of one locker.
struct Flush {
    core: Arc<LockerCore>,
    /// The releases that were requested before the wait began. Some may have finished since.
    claims: Vec<Arc<Claim>>,
}

impl Flush {
    fn of(core: &Arc<LockerCore>) -> Self {
        Self {
            core: Arc::clone(core),
            claims: core.exit_wait.claims(),
        }
    }

    /// Removes finished releases, stopping at the first one that is still pending. Checking all of
    /// them every time would compete with the watchdog for the CPU and the mutex that it needs to
    /// send them.
    fn remove_finished(&mut self) {
        let has_ended = |claim: &mut Arc<Claim>| !self.core.exit_wait.contains(claim);
        while self.claims.pop_if(has_ended).is_some() {}
    }

    fn is_done(&self, began: Instant) -> bool {
        self.claims.is_empty() || began.elapsed() >= self.core.settings.flush_timeout
    }
}

impl LockerCore {
    /// Records a loss if the lease expired because the store did not reply.
    pub(in crate::watchdog) fn record_loss(&self, lease: &Lease, claim: &Claim) {
        if lease.lost_reason() == Some(LostReason::Expired) && lease.last_renewal_failed() {
            let margin = claim.margin_after(lease.deadline());
            self.outage_losses.lock().record(self.clock.now(), margin);
        }
    }

    /// Returns how much longer a wait may last, if an outage has recently cost this locker a lease.
    fn wait_after_loss(&self) -> Option<Duration> {
        self.outage_losses.lock().max_wait(self.clock.now())
    }

    fn may_wait(&self) -> bool {
        !self.settings.flush_timeout.is_zero() && self.check_may_block(None).is_ok()
    }
}

/// The lockers of one process, keyed by address. A locker stays here until its last handle has
/// finished waiting, because the process may exit while another thread is in that wait.
struct Lockers {
    process: Process,
    by_address: Mutex<BTreeMap<usize, Arc<LockerCore>>>,
    /// A forked child gets its own list, because the parent's mutex may stay locked forever.
    forked_child: OnceBox<Self>,
}

impl Lockers {
    fn of_this_process() -> &'static Mutex<BTreeMap<usize, Arc<LockerCore>>> {
        // Unlike a `OnceLock`, this never blocks on a thread that doesn't exist in a forked child.
        static OF_FIRST_PROCESS: OnceBox<Lockers> = OnceBox::new();
        let mut lockers = OF_FIRST_PROCESS.get_or_init(Self::new);
        while lockers.process.is_forked() {
            lockers = lockers.forked_child.get_or_init(Self::new);
        }
        &lockers.by_address
    }

    fn new() -> Box<Self> {
        Box::new(Self {
            process: Process::current(),
            by_address: Mutex::default(),
            forked_child: OnceBox::new(),
        })
    }
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use fork::{Fork, fork, waitpid_nohang};
    use rustix::process::{Pid, Signal, kill_process};

    use super::*;

    /// The child does not create a locker, because other tests may hold locks that are needed to
    /// spawn a thread.
    #[test]
    fn a_forked_child_does_not_lock_its_parents_locker_list() {
        let locked = Lockers::of_this_process().lock();
        let Fork::Parent(child) = fork().unwrap() else {
            let inherited = Lockers::of_this_process().lock().len();
            std::process::exit(inherited as i32);
        };
        drop(locked);
        let deadline = Instant::now() + Duration::from_secs(30);
        let status = loop {
            let status = waitpid_nohang(child).unwrap();
            if status.is_some() {
                break status;
            }
            if Instant::now() > deadline {
                kill_process(Pid::from_raw(child).unwrap(), Signal::KILL).unwrap();
                panic!("the forked child should exit instead of hanging");
            }
            thread::sleep(POLL_INTERVAL);
        };
        assert_eq!(status, Some(0));
    }
}
