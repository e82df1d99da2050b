//! The end of a handover window. For `handover_for`, a lock goes from one task of this process to the next
//! without a request (`table/release.rs`). Then Redis is asked whether another process waits.

use crate::backend::{Fences, KeepReply};
use crate::table::{ReleaseStep, RemovedLease, Requester};
use crate::watchdog::HeldLock;
use crate::watchdog::release::Release;

impl HeldLock {
    /// Has the watchdog ask, because a drop does not wait.
    pub(super) fn spawn_keep_or_pass_on(&self, fences: u64) {
        let mut lock = Self::new(&self.core, self.held.clone());
        let core = &self.core;
        let pending = (core.releases.enter(), core.awaited.add(self.claim()));
        core.spawn(async move {
            lock.keep_or_pass_on(fences).await.queue_for_watchdog();
            drop(pending);
        });
    }

    /// Asks Redis to pass the lock on if another process waits. If none does, the next waiter of this
    /// process gets the lock, with `fences` new fencing tokens. Returns what is left to do.
    pub(super) async fn keep_or_pass_on(&mut self, fences: u64) -> Release {
        let (core, table) = (&self.core, &self.core.table);
        let timeout = core.settings.command_timeout;
        let sent = core.clock.now();
        let request = core
            .backend
            .keep(self.claim(), Fences::floor(fences), timeout);
        let step = match request.await {
            Ok(KeepReply::Ours { fences, deadline }) => table.kept(&self.held, fences, deadline),
            Ok(KeepReply::PassedOn) => {
                core.after_release(self.claim(), Requester::Holder, sent);
                let removed = table.remove_lease(&self.held);
                let mut release = self.begin_release(ReleaseStep::Release(removed));
                release.set_passed_on();
                return release;
            }
            Ok(KeepReply::NotOurs) => {
                core.after_release(self.claim(), Requester::Holder, sent);
                ReleaseStep::Nothing(table.remove_lease(&self.held))
            }
            // Without a reply, the lock may have been passed on. The release finds that out.
            Err(_) => ReleaseStep::Release(table.remove_lease(&self.held)),
        };
        self.begin_release(release_if_closed_meanwhile(step))
    }
}

/// A lease without a holder was removed by `close` during the request to keep the lock. `close`
/// releases the claim, too, so a release that finds no key is no loss.
fn release_if_closed_meanwhile(step: ReleaseStep) -> ReleaseStep {
    match step {
        ReleaseStep::Nothing(removed) | ReleaseStep::Release(removed)
            if removed.holder.is_none() =>
        {
            ReleaseStep::Release(RemovedLease {
                was_keep_requested: true,
                ..removed
            })
        }
        step => step,
    }
}
