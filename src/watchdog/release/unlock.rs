//! Implements `unlock`, where the holder sends the release on its own task and waits for the reply.

use std::slice;
use std::sync::Arc;

use crate::backend::retry::RetryBudget;
use crate::error::Error;
use crate::lease::Lease;
use crate::table::ReleaseStep;
use crate::watchdog::release::Release;
use crate::watchdog::release::late_unlocks::Unlock;
use crate::watchdog::{MultiKeyLock, SingleKeyLock};

impl SingleKeyLock {
    /// Releases the lock and waits for the reply. Fails with [`Error::Lost`] if the lock was no
    /// longer ours.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the release continues in the background.
    pub(crate) async fn release(self) -> Result<(), Error> {
        // This is dropped after the lock and its release, which are queued if this call is
        // cancelled.
        let _call = self.core.calls.enter();
        let mut lock = self;
        let step = lock.core.table.release(&lock.held);
        if let ReleaseStep::HandedOver = step {
            lock.has_ended = true;
            return Ok(());
        }
        let unlock = Unlock::begin(&lock.core, slice::from_ref(&lock.held));
        let release = match step {
            // Boxed to keep the future small, because most releases do not need this.
            ReleaseStep::KeepOrPassOn(request) => Box::pin(lock.keep_or_pass_on(request)).await,
            step => lock.begin_release(step),
        };
        release.wait(lock.lease(), unlock).await
    }
}

impl MultiKeyLock {
    /// Releases all keys and waits for the replies. Fails with [`Error::Lost`] if any of them was
    /// no longer ours.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the release continues in the background.
    pub(crate) async fn release(self) -> Result<(), Error> {
        // This is dropped after the keys, whose release continues in the background if this call is
        // cancelled.
        let _call = self.core.calls.enter();
        let mut keys = self;
        let lease = Arc::clone(&keys.leases[0].lease);
        let unlock = Unlock::begin(&keys.core, &keys.leases);
        keys.begin_release().wait(&lease, unlock).await
    }
}

impl Release {
    /// Sends the release, retrying for as long as a holder should wait. Fails with [`Error::Lost`]
    /// if any key was no longer ours when `unlock` began.
    async fn wait(mut self, lease: &Lease, unlock: Option<Unlock>) -> Result<(), Error> {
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
