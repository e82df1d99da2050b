//! Implements `unlock`, where the holder sends the release on its own task and waits for the reply.
//!
//! The exception is a release that has to store a minimum hold. The watchdog sends that one, because
//! the hold would be lost if the holder's runtime were blocked until the key expires.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::backend::Claim;
use crate::backend::retry::RetryBudget;
use crate::engine::OwnedLock;
use crate::engine::release::Release;
use crate::engine::release::late_unlocks::Unlock;
use crate::error::Error;
use crate::lease::Lease;
use crate::table::{ReleaseStep, Requester};
use crate::util::precompiled::Precompiled;

impl OwnedLock {
    /// Releases the keys and waits for the replies. Fails with [`Error::Lost`] if any of them was no
    /// longer ours.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the release continues in the background.
    #[inline(never)]
    pub(crate) fn release(self) -> impl Future<Output = Result<(), Error>> + Send {
        Precompiled::new(async move {
            // This is dropped after the lock and its release, which are queued if this call is
            // cancelled.
            let _call = self.core.calls.enter();
            let mut lock = self;
            let lease = Arc::clone(lock.lease());
            if let Some(group) = lock.group.take() {
                let unlock = Unlock::begin(&lock.core, &lock.leases);
                return lock.begin_group_release(&group).wait(&lease, unlock).await;
            }
            let step = lock.core.table.release(lock.first());
            if let ReleaseStep::HandedOver = step {
                lock.leases.clear();
                return Ok(());
            }
            let unlock = Unlock::begin(&lock.core, &lock.leases);
            let release = match step {
                // Boxed to keep the future small, because most releases do not need this.
                ReleaseStep::KeepOrPassOn(request) => Box::pin(lock.keep_or_pass_on(request)).await,
                step => lock.begin_release(step),
            };
            release.wait(&lease, unlock).await
        })
    }
}

impl Release {
    /// Sends the release, retrying for as long as a holder should wait. Fails with [`Error::Lost`]
    /// if any key was no longer ours when `unlock` began.
    async fn wait(self, lease: &Arc<Lease>, unlock: Option<Unlock>) -> Result<(), Error> {
        let outlasts_key = |claim: &Arc<Claim>| claim.min_hold_left(lease.deadline()).is_some();
        if self.claims().any(outlasts_key) {
            let reply = self.complete_on_watchdog(Arc::clone(lease));
            return reply
                .await
                .unwrap_or_else(|_| Err(Error::closed(lease.key().name())));
        }
        self.complete(lease, unlock).await
    }

    fn complete_on_watchdog(mut self, lease: Arc<Lease>) -> oneshot::Receiver<Result<(), Error>> {
        self.requester = Requester::Watchdog;
        let core = Arc::clone(&self.core);
        // If the call is cancelled, the last handle and the exit must still wait for the release (P12).
        let exit_waits = Vec::from_iter(self.claims().map(|claim| core.exit_wait.add(claim)));
        let pending = (core.releases.enter(), exit_waits);
        let (sender, receiver) = oneshot::channel();
        Arc::clone(&core).spawn_boxed(async move {
            // Many concurrent calls must not delay the watchdog's renewals (D4).
            let in_flight = &core.release_queue.in_flight;
            let permit = in_flight.wait_for_capacity(1).await;
            let outcome = in_flight
                .hold_while_responsive(permit, self.complete(&lease, None))
                .await;
            if outcome.is_ok() {
                in_flight.record_reply();
            }
            drop(pending);
            let _ = sender.send(outcome);
        });
        receiver
    }

    async fn complete(mut self, lease: &Lease, unlock: Option<Unlock>) -> Result<(), Error> {
        if let Err(fault) = self.send(|| ()).await {
            let ttl = self.pending[0].claim.ttl;
            let retry = RetryBudget::for_caller(ttl.min(self.core.settings.command_timeout));
            let retries =
                retry.retry_request(fault, &mut self, |release| Box::pin(release.send(|| ())));
            // Box the rare paths, so that they don't increase the size of every `unlock` future.
            if let Err(fault) = Box::pin(retries).await {
                return Err(fault.into_error(Some(self.pending[0].claim.key.name())));
            }
        }
        if self.is_unverified && lease.was_lost() {
            lease.ensure_held()?;
        }
        let Some((claim, attempt)) = self.not_ours.take() else {
            return Ok(());
        };
        if unlock.is_some_and(|unlock| unlock.was_ours()) {
            return Ok(());
        }
        let core = Arc::clone(&self.core);
        drop(self);
        Box::pin(core.check_loss(lease, &claim, attempt)).await
    }
}
