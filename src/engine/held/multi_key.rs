//! The locks on several keys that one guard holds together. The `Drop` impl is in
//! `release/on_drop.rs`.

use std::sync::Arc;

use crate::backend::Claim;
use crate::engine::LockerCore;
use crate::engine::held::single_key::SingleKeyLock;
use crate::error::Error;
use crate::table::{Group, LeaseRef};
use crate::types::options::CheckedOptions;

/// The locks of a multi-key acquisition. Dropping this releases them in the background. They are
/// never handed over to a local waiter.
#[derive(Debug)]
pub(crate) struct MultiKeyLock {
    pub(in crate::engine) core: Arc<LockerCore>,
    pub(in crate::engine) group: Arc<Group>,
    /// The lease on each key, sorted by key name. Once all keys are acquired, they share one lease.
    pub(crate) leases: Vec<LeaseRef>,
    /// Whether all keys are acquired.
    pub(in crate::engine) is_joined: bool,
}

impl MultiKeyLock {
    pub(crate) fn new(core: &Arc<LockerCore>, group: &Arc<Group>) -> Self {
        Self {
            core: Arc::clone(core),
            group: Arc::clone(group),
            leases: Vec::new(),
            is_joined: false,
        }
    }

    pub(crate) fn push(&mut self, lock: SingleKeyLock) {
        let held = lock.into_held();
        self.core.table.enter_group(&self.group, &held);
        self.leases.push(held);
    }

    pub(crate) fn claims(&self) -> Vec<Arc<Claim>> {
        let claims = self.leases.iter().map(|held| Arc::clone(&held.claim));
        claims.collect()
    }

    /// Replaces the individual leases with a common one, once all keys have been acquired. If any
    /// key is no longer held, releases all of them and returns `None`.
    pub(crate) fn join(mut self, fence: u64, options: &CheckedOptions) -> Option<Self> {
        let table = &self.core.table;
        self.is_joined = table.join(&self.group, &mut self.leases, fence, options);
        self.is_joined.then_some(self)
    }

    /// Renews the lease on each key now. The future does not borrow `self`, so it can run on the
    /// watchdog's thread.
    pub(crate) fn renew(&self) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let core = Arc::clone(&self.core);
        let leases = self.leases.clone();
        async move { core.renew_now(&leases).await }
    }
}
