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

use parking_lot::Mutex;

use crate::backend::Claim;
use crate::engine::LockerCore;
use crate::error::LostReason;
use crate::lease::Lease;
use crate::telemetry::events::emit;
use crate::util::fork::PerProcess;
use crate::util::panic::catch_panic;
use crate::util::wait_group::WaitGroup;

/// How often the exit checks all lockers for finished releases and lost leases.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long a `tracing` subscriber is given to log the warning that a wait timed out.
const MAX_WARNING_TIME: Duration = Duration::from_millis(100);
const MAX_WARNING_TIME_AFTER_LOSS: Duration = Duration::from_millis(25);

static IS_EXITING: AtomicBool = AtomicBool::new(false);

/// The lockers of this process, keyed by address. A locker stays here until its last handle has
/// finished waiting, because the process may exit while another thread is in that wait.
static LOCKERS: PerProcess<Mutex<BTreeMap<usize, Arc<LockerCore>>>> =
    PerProcess::new(Mutex::default);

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
        let mut lockers = LOCKERS.get().lock();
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
        LOCKERS.get().lock().remove(&self.address());
        self.stop.notify_one();
    }
}

/// The `atexit` handler. The watchdog threads keep running while it waits.
extern "C" fn on_exit() {
    // A panic would abort the process, and change its exit status.
    catch_panic(|| {
        IS_EXITING.store(true, Ordering::Relaxed);
        let lockers = Vec::from_iter(LOCKERS.get().lock().values().cloned());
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
        claims.retain(|claim| claim.is_unreleased());
        if claims.is_empty() {
            continue;
        }
        let warning = warnings.enter();
        // Log from another thread, because at exit this thread has already destroyed the
        // thread-locals that a subscriber needs.
        Arc::clone(&core).spawn_boxed(async move {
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
    pub(in crate::engine) fn record_loss(&self, lease: &Lease, claim: &Claim) {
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
