//! Handles the end of a handover window. For the duration of `handover_for`, a lock passes between
//! tasks in this process without any request (`table/release.rs`). After that, Redis is asked
//! whether another process is waiting. The same request reserves more fencing tokens if they run out
//! before then.

use crate::backend::{Fences, KeepReply};
use crate::engine::OwnedLock;
use crate::engine::release::Release;
use crate::table::{KeepRequest, ReleaseStep, RemovedLease, Requester};

impl OwnedLock {
    /// Sends the request from the watchdog, because `drop` cannot wait for the reply.
    pub(super) fn spawn_keep_or_pass_on(&self, request: KeepRequest) {
        let mut lock = Self::new(&self.core, self.first().clone());
        let core = &self.core;
        let pending = (core.releases.enter(), core.exit_wait.add(self.claim()));
        core.spawn(async move {
            lock.keep_or_pass_on(request).await.queue_for_watchdog();
            drop(pending);
        });
    }

    /// Sends the request, and hands the lock to the next local waiter unless Redis has passed it
    /// on. Returns the remaining work.
    pub(super) async fn keep_or_pass_on(&mut self, request: KeepRequest) -> Release {
        let (core, table) = (&self.core, &self.core.table);
        let timeout = core.settings.command_timeout;
        let sent = core.clock.now();
        // Redis then normally grants exactly these tokens, even if its counter is ahead of our clock,
        // so they can be given back without a reply.
        let fences = Fences::floor(request.fences).after(self.lease().fence());
        let reply = core
            .backend
            .keep(self.claim(), fences, request.if_waiters, timeout);
        let step = match reply.await {
            Ok(KeepReply::Ours { fences, deadline }) => table.kept(self.first(), fences, deadline),
            Ok(KeepReply::PassedOn) => {
                core.after_release(self.claim(), Requester::Holder, sent);
                let removed = table.remove_lease(self.first());
                let mut release = self.begin_release(ReleaseStep::Release(removed));
                release.set_passed_on();
                return release;
            }
            Ok(KeepReply::NotOurs) => {
                core.after_release(self.claim(), Requester::Holder, sent);
                ReleaseStep::EndTurn(table.remove_lease(self.first()))
            }
            // With no reply, the lock may or may not have been passed on. The release will find
            // out.
            Err(_) => ReleaseStep::Release(table.remove_lease(self.first())),
        };
        self.begin_release(release_if_closed_concurrently(step))
    }
}

/// Handles a lease that `close` removed while the request to keep the lock was in flight, which
/// shows up as a missing holder. `close` also releases the claim, so it is not a loss if our
/// release finds no key.
fn release_if_closed_concurrently(step: ReleaseStep) -> ReleaseStep {
    match step {
        ReleaseStep::EndTurn(removed) | ReleaseStep::Release(removed)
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
