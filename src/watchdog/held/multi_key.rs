//! `HeldKeys`: the locks of several keys that one guard holds together, and their release.

use std::mem;
use std::sync::Arc;

use crate::backend::Claim;
use crate::error::{Error, LostReason};
use crate::table::{Group, HeldLease};
use crate::types::options::CheckedOptions;
use crate::watchdog::LockerCore;
use crate::watchdog::held::single_key::HeldLock;
use crate::watchdog::release::Release;

/// The locks of one acquisition. Dropping this releases them in the background. They are never
/// handed to another waiter of this process.
#[derive(Debug)]
pub(crate) struct HeldKeys {
    pub(super) core: Arc<LockerCore>,
    group: Arc<Group>,
    /// The lease on each key, in the order of their names. When all keys are acquired, they share one.
    pub(crate) leases: Vec<HeldLease>,
    /// Whether all keys are acquired.
    is_joined: bool,
}

impl Drop for HeldKeys {
    fn drop(&mut self) {
        if !self.leases.is_empty() && !self.core.is_forked() {
            // `close` does not find leases that were removed, and has to wait until their releases
            // are queued.
            let _call = self.core.calls.enter();
            self.begin_release().continue_in_background();
        }
    }
}

impl HeldKeys {
    pub(crate) fn new(core: &Arc<LockerCore>, group: &Arc<Group>) -> Self {
        Self {
            core: Arc::clone(core),
            group: Arc::clone(group),
            leases: Vec::new(),
            is_joined: false,
        }
    }

    pub(crate) fn push(&mut self, lock: HeldLock) {
        let held = lock.into_held();
        self.core.table.enter_group(&self.group, &held);
        self.leases.push(held);
    }

    pub(crate) fn claims(&self) -> Vec<Arc<Claim>> {
        let claims = self.leases.iter().map(|held| Arc::clone(&held.claim));
        claims.collect()
    }

    /// Replaces the leases by a common one, when all keys are acquired. If one of the keys is no
    /// longer held, releases all and returns `None`.
    pub(crate) fn join(mut self, fence: u64, options: &CheckedOptions) -> Option<Self> {
        let table = &self.core.table;
        self.is_joined = table.join(&self.group, &mut self.leases, fence, options);
        self.is_joined.then_some(self)
    }

    /// Renews the lease on each key now. The future does not borrow, so that it can run on the
    /// watchdog's thread.
    pub(crate) fn renew(&self) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let core = Arc::clone(&self.core);
        let leases = self.leases.clone();
        async move { core.renew_now(&leases).await }
    }

    /// Releases all keys and waits for the replies. [`Error::Lost`] if one was no longer ours.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the release continues in the background.
    pub(crate) async fn release(self) -> Result<(), Error> {
        // Dropped after the keys, whose release continues in the background if this is cancelled.
        let _call = self.core.calls.enter();
        let mut keys = self;
        let lease = Arc::clone(&keys.leases[0].lease);
        keys.begin_release().wait(&lease).await
    }

    /// Removes the leases from the lock table, and returns the release of their claims. The claims of
    /// a lost lease are released as well, because some of the keys may still be ours.
    fn begin_release(&mut self) -> Release {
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
                _ => release.add(&held.claim, removed),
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
