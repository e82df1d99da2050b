//! Waits behind other users of the same key in this process.

use std::future::poll_fn;
use std::pin::pin;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::acquire::wait::Wait;
use crate::acquire::with_polls_recorded;
use crate::backend::timeout::timeout_past_pauses;
use crate::error::{Error, Fault};
use crate::table::{Arrival, Entry, GrantedClaim, HeldLease, LocalUser, NextStep};
use crate::telemetry::metrics::fact::Through;
use crate::types::key::Key;
use crate::types::options::CheckedOptions;
use crate::watchdog::{HeldLock, LockerCore, report_handed_over};

/// A user of a key in this process, from its arrival until it holds the lock. If it is dropped
/// earlier, its turn, or a lease that it was called to hold, goes to the next waiter (K3).
pub(super) struct LocalWaiter<'a> {
    pub(super) core: &'a Arc<LockerCore>,
    pub(super) waiter: Arc<LocalUser>,
    pub(super) has_lock: bool,
}

impl<'a> LocalWaiter<'a> {
    /// Takes charge of a waiter that has just entered the table.
    pub(super) fn new(core: &'a Arc<LockerCore>, waiter: Arc<LocalUser>) -> Self {
        Self {
            core,
            waiter,
            has_lock: false,
        }
    }

    /// Waits until the waiter is called; `None` if it has to enter the table again.
    ///
    /// # Cancel safety
    ///
    /// If the waiter was called, and is dropped before this returns, the call goes to the next
    /// waiter.
    async fn called(&self) -> Option<NextStep> {
        poll_fn(|context| self.waiter.poll_called(context)).await
    }

    /// Holds the lock that the store has granted.
    pub(super) fn hold(&mut self, granted: GrantedClaim) -> HeldLock {
        let held = self.core.table.grant(&self.waiter, granted);
        self.take(held)
    }

    /// Takes a lease that the store granted, or that a previous holder of this process handed over.
    fn take(&mut self, held: HeldLease) -> HeldLock {
        self.has_lock = true;
        HeldLock::new(self.core, held)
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

/// How the wait in this process ended.
pub(super) enum TurnOutcome<'a> {
    /// The user contends. As far as is known, the store has not replied since this instant.
    Contend(LocalWaiter<'a>, Instant),
    /// The user holds the lease that the previous holder released.
    Hold(HeldLock),
    /// Others of this process kept their turn for the whole wait.
    Taken,
}

/// Waits until a user has its turn in this process, or is handed a lease.
///
/// A caller that does not want to wait, or not any longer, still waits for a release of this process
/// that is under way, as it would for a request: the guard that is being released may have been its
/// own.
///
/// `silent_since`: the caller has already waited for the store since then, without a reply.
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
    // Releases that begin after the caller's arrival do not delay it.
    let follow = || core.table.follow_dropped_permits(key);
    let earlier_releases = options.kind.is_of_permits().then(follow).flatten();
    let (local, since) = loop {
        let mut local = match core.table.enter(key, options, entry) {
            Arrival::Turn(waiter) => {
                let since = silent_since.unwrap_or(waiter.arrived);
                break (LocalWaiter::new(core, waiter), since);
            }
            // While the store does not reply, it is unknown whether the lock is held (P13).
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
        // From here on, the users ahead find out whether the store replies (K5).
        silent_since = None;
        let called = match (entry, wait.end()) {
            (Entry::Wait, None) => Some(local.called().await),
            (Entry::Wait, Some(end)) => timeout_at(end, local.called()).await.ok(),
            _ => {
                let deadline = Instant::now() + request_timeout(core, options, wait);
                timeout_past_pauses(deadline, local.called()).await
            }
        };
        let Some(called) = called else {
            if entry == Entry::Wait {
                // The caller's limit is over: one last attempt follows.
                entry = Entry::Try;
                continue;
            }
            let what = "an earlier release by this process was not answered in time";
            let fault = Fault::no_reply(&core.backend.server(), what);
            return Err(fault.into_error(Some(key.name())));
        };
        let Some(next_step) = called else {
            // The call went to the next waiter, or the locker was closed. Entering again shows which.
            continue;
        };
        match next_step {
            NextStep::GiveUp(fault) => return Err(fault.into_error(Some(key.name()))),
            NextStep::Contend { silent_since } => {
                break (local, silent_since.unwrap_or_else(Instant::now));
            }
            NextStep::Hold(held) => {
                let lock = local.take(held);
                // A lease that ended before this call was polled is released, and the wait begins
                // again, which fails if the locker was closed.
                if !lock.lease().is_lost() {
                    report_handed_over(&lock, Through::Process);
                    return Ok(TurnOutcome::Hold(lock));
                }
            }
        }
    };
    // After the turn, so that the caller keeps its place in the local queue.
    if let Some(released) = earlier_releases {
        // Boxed, because most acquisitions do not wait here.
        Box::pin(wait_for_dropped_permits(&local, released, wait)).await?;
    }
    Ok(TurnOutcome::Contend(local, since))
}

/// Waits for the releases of permits that were dropped before the caller arrived, so that its request does not
/// overtake them. A timeout is not an error: if the watchdog's connection is stuck, the caller's may still work.
async fn wait_for_dropped_permits(
    local: &LocalWaiter<'_>,
    released: oneshot::Receiver<()>,
    wait: Wait,
) -> Result<(), Error> {
    let deadline = Instant::now() + request_timeout(local.core, &local.waiter.options, wait);
    let released = pin!(async {
        timeout_past_pauses(deadline, released).await;
        Ok(())
    });
    with_polls_recorded(slice::from_ref(&local.waiter), released).await
}

/// Fails unless the store replies to a check. While it does not reply to the other users of this
/// process, it is unknown whether the lock is taken (P13).
async fn ensure_store_replies(
    core: &LockerCore,
    key: &Arc<Key>,
    options: &CheckedOptions,
    wait: Wait,
) -> Result<(), Error> {
    let claim = core.fresh_claim(key, options);
    let timeout = request_timeout(core, options, wait);
    let check = core
        .backend
        .check(slice::from_ref(&claim), timeout)
        .only()
        .await;
    if core.table.is_closed() {
        return Err(Error::closed(key.name()));
    }
    check
        .map(drop)
        .map_err(|fault| fault.into_error(Some(key.name())))
}

/// Returns how long a request of a caller may take, and so how long to wait for another one of this
/// process.
pub(super) fn request_timeout(core: &LockerCore, options: &CheckedOptions, wait: Wait) -> Duration {
    let budget = wait.retry_budget(options.outage_limit, Instant::now());
    budget.bound(core.settings.command_timeout + core.backend.held_back_for())
}
