//! The lock on a single key. The `Drop` impl is in `release/on_drop.rs`.

use std::sync::Arc;

use crate::backend::Claim;
use crate::engine::LockerCore;
use crate::error::Error;
use crate::lease::Lease;
use crate::table::LeaseRef;

/// A held lock. When dropped, it is handed over to a local waiter or released in the background.
#[derive(Debug)]
pub(crate) struct SingleKeyLock {
    pub(in crate::engine) core: Arc<LockerCore>,
    pub(in crate::engine) held: LeaseRef,
    /// Whether responsibility for the claim has moved elsewhere, in which case dropping this does
    /// nothing.
    pub(in crate::engine) has_ended: bool,
}

impl SingleKeyLock {
    pub(crate) fn new(core: &Arc<LockerCore>, held: LeaseRef) -> Self {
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

    /// Returns the lease. The caller becomes responsible for releasing it.
    pub(super) fn into_held(mut self) -> LeaseRef {
        self.has_ended = true;
        self.held.clone()
    }

    /// Renews the lease now. The future does not borrow `self`, so it can run on the watchdog's
    /// thread.
    pub(in crate::engine) fn renew(
        &self,
    ) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let core = Arc::clone(&self.core);
        let held = self.held.clone();
        async move { core.renew_now(&[held]).await }
    }

    /// Downgrades a writer to a reader. The future does not borrow `self`, so it can run on the
    /// watchdog's thread.
    pub(super) fn downgrade(&self) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let core = Arc::clone(&self.core);
        let held = self.held.clone();
        async move { core.downgrade(&held).await }
    }
}
