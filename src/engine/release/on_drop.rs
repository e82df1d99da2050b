//! Releases a lock when its guard is dropped, by handing the lock to a local waiter or queueing the
//! release for the watchdog. Neither waits for Redis. If the guard is the locker's last handle,
//! dropping that handle then waits for the release (P12, `exit.rs`).

use std::mem;
use std::sync::Arc;

use crate::engine::release::Release;
use crate::engine::{LockerCore, OwnedLock};
use crate::error::LostReason;
use crate::table::{Group, LeaseRef, ReleaseStep};

impl Drop for OwnedLock {
    fn drop(&mut self) {
        if self.leases.is_empty() || self.core.is_forked() {
            return;
        }
        // `close` cannot see a lease once it is removed, so make it wait until the release is
        // queued.
        let _call = self.core.calls.enter();
        if let Some(group) = self.group.take() {
            return self.begin_group_release(&group).queue_for_watchdog();
        }
        match self.core.table.release(self.first()) {
            ReleaseStep::HandedOver => {}
            ReleaseStep::KeepOrPassOn(request) => self.spawn_keep_or_pass_on(request),
            step => self.begin_release(step).queue_for_watchdog(),
        }
    }
}

impl OwnedLock {
    /// Takes the lease out of the lock on a single key, and returns the work that remains after the
    /// lock table's `step`.
    pub(in crate::engine) fn begin_release(&mut self, step: ReleaseStep) -> Release {
        let held = self.leases.remove(0);
        let mut release = Release::new(&self.core);
        if let ReleaseStep::Release(removed) | ReleaseStep::EndTurn(removed) = &step
            && removed.is_lost
        {
            release.report_loss_at_end(&held);
        }
        match step {
            ReleaseStep::HandedOver => {}
            ReleaseStep::Release(removed) => release.add(&held, removed),
            ReleaseStep::EndTurn(removed) => release.add_lost(&held.claim, removed),
            ReleaseStep::KeepOrPassOn(_) => unreachable!("a handover window has just begun"),
        }
        release
    }

    /// Takes the leases of a group out of this lock and the lock table, and returns the release of
    /// their claims. The claims of a lost lease are released as well, because some of the keys may
    /// still be ours.
    pub(super) fn begin_group_release(&mut self, group: &Group) -> Release {
        let leases = mem::take(&mut self.leases);
        let common = if group.is_joined() {
            leases.first()
        } else {
            None
        };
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
            && group.mark_loss_reported()
        {
            release.report_loss_at_end(held);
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

impl LockerCore {
    /// Releases a lease that never got a guard, without waiting for Redis.
    pub(crate) fn release_in_background(self: &Arc<Self>, held: &LeaseRef) {
        drop(OwnedLock::new(self, held.clone()));
    }
}
