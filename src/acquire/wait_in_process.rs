//! Waits behind other tasks in this process that are using the same key.

use std::future::poll_fn;
use std::pin::pin;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::acquire::wait::Wait;
use crate::acquire::with_polls_recorded;
use crate::backend::LeaseRequest;
use crate::backend::timeout::pause_aware_timeout;
use crate::engine::{LockerCore, OwnedLock, report_handed_over};
use crate::error::{Error, Fault};
use crate::table::{Arrival, Entry, GrantedClaim, LeaseRef, LocalUser, NextStep};
use crate::telemetry::metrics::measurement::HandoverPath;
use crate::types::key::Key;
use crate::types::options::CheckedOptions;

/// A task in this process that wants a key, from its arrival until it holds the lock. If it is
/// dropped before then, its turn (or the lease that was being handed to it) goes to the next waiter
/// (K3).
pub(super) struct LocalWaiter<'a> {
    pub(super) core: &'a Arc<LockerCore>,
    pub(super) waiter: Arc<LocalUser>,
    pub(super) has_lock: bool,
}

impl<'a> LocalWaiter<'a> {
    /// Takes ownership of a waiter that has just entered the table.
    pub(super) fn new(core: &'a Arc<LockerCore>, waiter: Arc<LocalUser>) -> Self {
        Self {
            core,
            waiter,
            has_lock: false,
        }
    }

    /// Waits until the table calls this waiter, that is, tells it what to do next. Returns `None`
    /// if it must enter the table again.
    ///
    /// # Cancel safety
    ///
    /// If the waiter has been called but is dropped before this method returns, the next waiter is
    /// called instead.
    async fn called(&self) -> Option<NextStep> {
        poll_fn(|context| self.waiter.poll_called(context)).await
    }

    /// Turns a grant from the store into a held lock.
    pub(super) fn hold(&mut self, granted: GrantedClaim) -> OwnedLock {
        let held = self.core.table.grant(&self.waiter, granted);
        self.take(held)
    }

    /// Takes a lease that was granted by the store or handed over by a holder in this process.
    fn take(&mut self, held: LeaseRef) -> OwnedLock {
        self.has_lock = true;
        OwnedLock::new(self.core, held)
    }
}

impl Drop for LocalWaiter<'_> {
    fn drop(&mut self) {
        if !self.has_lock
            && !self.core.is_forked()
            && let Some(held) = self.core.table.leave(&self.waiter)
        {
            self.core.release_in_background(&held);
        }
    }
}

/// The result of waiting within this process.
pub(super) enum TurnOutcome<'a> {
    /// It is this task's turn to ask the store, which is not known to have replied since the given
    /// time.
    Contend(LocalWaiter<'a>, Instant),
    /// The previous holder handed its lease to this task.
    Hold(OwnedLock),
    /// Other tasks in this process had the turn for the whole wait.
    Taken,
}

/// Waits until it is the caller's turn in this process, or until it is handed a lease.
///
/// Even a caller that does not want to wait, or whose wait has expired, waits for a pending release
/// from this process, for as long as it would wait for a request. The guard being released may have
/// been its own.
///
/// `silent_since` is set if the caller has already been waiting for a reply from the store.
pub(super) async fn wait_for_turn<'a>(
    core: &'a Arc<LockerCore>,
    key: &Arc<Key>,
    options: &CheckedOptions,
    wait: Wait,
    mut silent_since: Option<Instant>,
) -> Result<TurnOutcome<'a>, Error> {
    let mut entry = match wait {
        Wait::TryOnce | Wait::TryOnceChecked => Entry::Try,
        Wait::Until(_) | Wait::Unbounded | Wait::Campaign => Entry::Wait,
    };
    // Only wait for releases that started before the caller arrived.
    let subscribe = || core.table.subscribe_to_permit_releases(key);
    let earlier_releases = options.kind.is_permits().then(subscribe).flatten();
    let (local, since) = loop {
        let mut local = match core.table.enter(key, options, entry) {
            Arrival::Turn(waiter) => {
                let since = silent_since.unwrap_or(waiter.arrived);
                break (LocalWaiter::new(core, waiter), since);
            }
            // The store is not replying, so we cannot tell whether the lock is held (P13).
            Arrival::Taken(Some(fault)) => return Err(fault.into_error(Some(key.name()))),
            Arrival::Taken(None) => {
                if matches!(wait, Wait::TryOnceChecked | Wait::Until(_))
                    && core.table.is_unanswered(key)
                {
                    ensure_store_replies(core, key, options, wait).await?;
                }
                return Ok(TurnOutcome::Taken);
            }
            Arrival::Behind(waiter) => LocalWaiter::new(core, waiter),
            Arrival::Closed => return Err(Error::closed(key.name())),
        };
        // From now on, the tasks ahead of us are responsible for detecting an outage (K5).
        silent_since = None;
        let called = match (entry, wait.end()) {
            (Entry::Wait, None) => Some(local.called().await),
            (Entry::Wait, Some(end)) => timeout_at(end, local.called()).await.ok(),
            _ => {
                let deadline = Instant::now() + request_timeout(core, options, wait);
                pause_aware_timeout(deadline, local.called()).await
            }
        };
        let Some(called) = called else {
            if entry == Entry::Wait {
                // The caller's time limit has expired, so make one final attempt.
                entry = Entry::Try;
                continue;
            }
            let what = "timed out waiting for this process to finish releasing the lock";
            let fault = Fault::no_reply(&core.backend.server(), what);
            return Err(fault.into_error(Some(key.name())));
        };
        let Some(next_step) = called else {
            // Either the next waiter was called instead or the locker was closed. Enter the table
            // again to find out which.
            continue;
        };
        match next_step {
            NextStep::GiveUp(fault) => return Err(fault.into_error(Some(key.name()))),
            NextStep::Contend { silent_since } => {
                break (local, silent_since.unwrap_or_else(Instant::now));
            }
            NextStep::Hold(held) => {
                let has_stalled = core.table.has_stalled(&held);
                let lock = local.take(held);
                // If the lease ended or nearly ran out before this future was polled, release it and
                // start waiting again. That fails if the locker was closed.
                if !has_stalled && !lock.lease().is_lost() {
                    report_handed_over(&lock, HandoverPath::Process);
                    return Ok(TurnOutcome::Hold(lock));
                }
            }
        }
    };
    // Do this after getting the turn, so that the caller keeps its place in the local queue.
    if let Some(released) = earlier_releases {
        // Boxed to keep the future small, since most acquires never wait here.
        Box::pin(wait_for_dropped_permits(&local, released, wait)).await?;
    }
    Ok(TurnOutcome::Contend(local, since))
}

/// Waits until the permits that were dropped before the caller arrived have been released, so that
/// its request does not overtake those releases. A timeout is not an error, because the caller's
/// connection may still work even if the watchdog's is stuck.
async fn wait_for_dropped_permits(
    local: &LocalWaiter<'_>,
    released: oneshot::Receiver<()>,
    wait: Wait,
) -> Result<(), Error> {
    // Leave half of the caller's time for its own request.
    let deadline = Instant::now() + request_timeout(local.core, &local.waiter.options, wait) / 2;
    let released = pin!(async {
        pause_aware_timeout(deadline, released).await;
        Ok(())
    });
    with_polls_recorded(slice::from_ref(&local.waiter), released).await
}

/// Sends a check to the store, and fails if there is no reply. While the other tasks in this
/// process are not getting replies, we cannot tell whether the lock is taken (P13).
async fn ensure_store_replies(
    core: &LockerCore,
    key: &Arc<Key>,
    options: &CheckedOptions,
    wait: Wait,
) -> Result<(), Error> {
    let claim = core.new_claim(key, options, None);
    let timeout = request_timeout(core, options, wait);
    let check = core
        .backend
        .renew_or_check(slice::from_ref(&claim), LeaseRequest::Check, timeout)
        .only()
        .await;
    if core.table.is_closed() {
        return Err(Error::closed(key.name()));
    }
    check
        .map(drop)
        .map_err(|fault| fault.into_error(Some(key.name())))
}

/// Returns the timeout for one of the caller's requests. This is also how long the caller waits for
/// another request from this process to finish.
pub(super) fn request_timeout(core: &LockerCore, options: &CheckedOptions, wait: Wait) -> Duration {
    let budget = wait.retry_budget(options.outage_limit, Instant::now());
    budget.request_timeout(core.settings.command_timeout + core.backend.max_failover_delay())
}
