//! `HeldLock`: the lock of one key, and how it is released or handed over when its holder is done.

use std::sync::Arc;

use crate::backend::{Claim, Fences, KeepReply};
use crate::error::Error;
use crate::lease::Lease;
use crate::table::{HeldLease, ReleaseStep, RemovedLease, Requester};
use crate::watchdog::LockerCore;
use crate::watchdog::release::Release;

/// A held lock. Dropping it hands it over within the process, or releases it in the background.
#[derive(Debug)]
pub(crate) struct HeldLock {
    pub(super) core: Arc<LockerCore>,
    pub(in crate::watchdog) held: HeldLease,
    /// Somebody else is responsible for the claim now, so dropping this does nothing.
    has_ended: bool,
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        if self.has_ended || self.core.is_forked() {
            return;
        }
        // `close` does not find a lease that was removed, and has to wait until its release is queued.
        let _call = self.core.calls.enter();
        match self.core.table.release(&self.held) {
            ReleaseStep::HandedOver => {}
            ReleaseStep::KeepOrPassOn { fences } => self.spawn_keep_or_pass_on(fences),
            step => self.begin_release(step).continue_in_background(),
        }
    }
}

impl LockerCore {
    /// Releases a lease that no guard has taken, without waiting for Redis.
    pub(crate) fn release_in_background(self: &Arc<Self>, held: &HeldLease) {
        drop(HeldLock::new(self, held.clone()));
    }
}

impl HeldLock {
    pub(crate) fn new(core: &Arc<LockerCore>, held: HeldLease) -> Self {
        Self {
            core: Arc::clone(core),
            held,
            has_ended: false,
        }
    }

    pub(crate) fn lease(&self) -> &Arc<Lease> {
        &self.held.lease
    }

    pub(crate) fn claim(&self) -> &Arc<Claim> {
        &self.held.claim
    }

    /// Returns the lease, which the caller then has to release.
    pub(super) fn into_held(mut self) -> HeldLease {
        self.has_ended = true;
        self.held.clone()
    }

    /// Renews the lease now. The future does not borrow, so that it can run on the watchdog's thread.
    pub(in crate::watchdog) fn renew(
        &self,
    ) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let core = Arc::clone(&self.core);
        let held = self.held.clone();
        async move { core.renew_now(&[held]).await }
    }

    /// Makes a writer a reader. The future does not borrow, so that it can run on the watchdog's thread.
    pub(super) fn downgrade(&self) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let core = Arc::clone(&self.core);
        let held = self.held.clone();
        async move { core.downgrade(&held).await }
    }

    /// Releases the lock and waits for the reply. [`Error::Lost`] if it was no longer ours.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the release continues in the background.
    pub(crate) async fn release(self) -> Result<(), Error> {
        // Dropped after the lock and its release, which are queued if this is cancelled.
        let _call = self.core.calls.enter();
        let mut lock = self;
        let release = match lock.core.table.release(&lock.held) {
            ReleaseStep::HandedOver => {
                lock.has_ended = true;
                return Ok(());
            }
            // Boxed to keep the future small, because most releases do not need this.
            ReleaseStep::KeepOrPassOn { fences } => Box::pin(lock.keep_or_pass_on(fences)).await,
            step => lock.begin_release(step),
        };
        release.wait(lock.lease()).await
    }

    /// Ends this lock, and returns what is left to do after the step that the lock table has taken.
    pub(super) fn begin_release(&mut self, step: ReleaseStep) -> Release {
        self.has_ended = true;
        let mut release = Release::new(&self.core);
        if let ReleaseStep::Release(removed) | ReleaseStep::Nothing(removed) = &step
            && removed.is_lost
        {
            release.report_loss_at_end(&self.held);
        }
        match step {
            ReleaseStep::HandedOver => {}
            ReleaseStep::Release(removed) => release.add(self.claim(), removed),
            ReleaseStep::Nothing(removed) => release.add_lost(self.claim(), removed),
            ReleaseStep::KeepOrPassOn { .. } => unreachable!("a handover window has just begun"),
        }
        release
    }
}

// The end of a handover window.
impl HeldLock {
    fn spawn_keep_or_pass_on(&self, fences: u64) {
        let mut lock = Self::new(&self.core, self.held.clone());
        let core = &self.core;
        let pending = (core.releases.enter(), core.awaited.add(self.claim()));
        core.spawn(async move {
            lock.keep_or_pass_on(fences).await.continue_in_background();
            drop(pending);
        });
    }

    /// Asks Redis to pass the lock on if another process waits. If none does, the next waiter of this
    /// process gets the lock, with `fences` new fencing tokens. Returns what is left to do.
    async fn keep_or_pass_on(&mut self, fences: u64) -> Release {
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
