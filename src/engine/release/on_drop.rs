//! Releases a lock when its guard is dropped, by handing the lock to a local waiter or queueing the
//! release for the watchdog. Neither waits for Redis. If the guard is the locker's last handle,
//! dropping that handle then waits for the release (P12, `exit.rs`).

use std::mem;
use std::sync::Arc;

use crate::engine::release::Release;
use crate::engine::{LockerCore, MultiKeyLock, SingleKeyLock};
use crate::error::LostReason;
use crate::table::{LeaseRef, ReleaseStep};

impl Drop for SingleKeyLock {
    fn drop(&mut self) {
        if self.has_ended || self.core.is_forked() {
            return;
        }
        // `close` cannot see the lease once it is removed, so make it wait until the release is
        // queued.
        let _call = self.core.calls.enter();
        match self.core.table.release(&self.held) {
            ReleaseStep::HandedOver => {}
            ReleaseStep::KeepOrPassOn(request) => self.spawn_keep_or_pass_on(request),
            step => self.begin_release(step).queue_for_watchdog(),
        }
    }
}

impl SingleKeyLock {
    /// Marks this lock as ended, and returns the work that remains after the lock table's `step`.
    pub(in crate::engine) fn begin_release(&mut self, step: ReleaseStep) -> Release {
        self.has_ended = true;
        let mut release = Release::new(&self.core);
        if let ReleaseStep::Release(removed) | ReleaseStep::EndTurn(removed) = &step
            && removed.is_lost
        {
            release.report_loss_at_end(&self.held);
        }
        match step {
            ReleaseStep::HandedOver => {}
            ReleaseStep::Release(removed) => release.add(&self.held, removed),
            ReleaseStep::EndTurn(removed) => release.add_lost(self.claim(), removed),
            ReleaseStep::KeepOrPassOn(_) => unreachable!("a handover window has just begun"),
        }
        release
    }
}

impl Release {
    /// Puts the remaining claims into the release queue, which `sender.rs` drains.
    pub(super) fn queue_for_watchdog(mut self) {
        if !self.core.is_forked() {
            self.queue_pending();
        }
    }

    pub(super) fn queue_pending(&mut self) {
        for release in &self.pending {
            if let Some(holder) = &release.holder {
                // The next acquire of the key either sends this release itself or waits for it
                // (`pipelined.rs`).
                self.core.table.set_dropped(holder, &release.claim);
            }
        }
        self.core.enqueue(self.pending.drain(..));
    }
}

// Guards of several keys are released in the same way, but are never handed over.
impl Drop for MultiKeyLock {
    fn drop(&mut self) {
        if !self.leases.is_empty() && !self.core.is_forked() {
            // `close` cannot see the leases once they are removed, so make it wait until their
            // releases are queued.
            let _call = self.core.calls.enter();
            self.begin_release().queue_for_watchdog();
        }
    }
}

impl MultiKeyLock {
    /// Removes the leases from the lock table, and returns the release of their claims. The claims
    /// of a lost lease are released as well, because some of the keys may still be ours.
    pub(super) fn begin_release(&mut self) -> Release {
        let leases = mem::take(&mut self.leases);
        let common = if self.is_joined { leases.first() } else { None };
        let lost_reason = common.and_then(|held| held.lease.finish_loss());
        let mut release = Release::new(&self.core);
        let mut is_lost = false;
        for held in &leases {
            let removed = self.core.table.remove_lease(held);
            is_lost |= removed.is_lost;
            match lost_reason {
                Some(LostReason::Closed) => release.add_lost(&held.claim, removed),
                _ => release.add(held, removed),
            }
        }
        if let Some(held) = common
            && is_lost
            && self.group.mark_loss_reported()
        {
            release.report_loss_at_end(held);
        }
        release
    }
}

impl LockerCore {
    /// Releases a lease that never got a guard, without waiting for Redis.
    pub(crate) fn release_in_background(self: &Arc<Self>, held: &LeaseRef) {
        drop(SingleKeyLock::new(self, held.clone()));
    }
}
