//! `FailedReleases`: the releases of held locks that were given up, for `close` to repeat and report.
//!
//! In an outage, a release is repeated until the TTL has freed its key. So only a release that Redis
//! refuses is given up while the key may still exist.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::Claim;
use crate::error::Fault;

/// The releases that were given up, by the values of their claims.
#[derive(Default)]
pub(super) struct FailedReleases(Mutex<HashMap<Arc<str>, FailedRelease>>);

struct FailedRelease {
    claim: Arc<Claim>,
    /// When the TTL frees the key at the latest.
    expires: Instant,
    fault: Fault,
}

impl FailedReleases {
    /// Records a release that is given up. `began` is the time of its first attempt.
    pub(super) fn insert(&self, claim: &Arc<Claim>, began: Instant, fault: &Fault) {
        let mut failed = self.0.lock();
        // Only before the map grows, so that many refusals do not take quadratic time.
        if failed.len() == failed.capacity() {
            failed.retain(|_, release| release.may_have_key());
        }
        // A release that `close` has repeated keeps its first entry.
        let entry = failed.entry(Arc::clone(&claim.value));
        entry.or_insert_with(|| FailedRelease {
            claim: Arc::clone(claim),
            expires: began + claim.longest_ttl(),
            fault: fault.clone(),
        });
    }

    /// The claims whose keys may still exist.
    pub(super) fn claims(&self) -> Vec<Arc<Claim>> {
        let failed = self.0.lock();
        let left = failed.values().filter(|release| release.may_have_key());
        left.map(|release| Arc::clone(&release.claim)).collect()
    }

    /// Fails with the fault of a release whose key may still exist.
    pub(super) fn ensure_no_key_is_left(&self) -> Result<(), Fault> {
        let failed = self.0.lock();
        match failed.values().find(|release| release.may_have_key()) {
            Some(release) => Err(release.fault.clone()),
            None => Ok(()),
        }
    }
}

impl FailedRelease {
    fn may_have_key(&self) -> bool {
        !self.claim.is_release_confirmed() && Instant::now() < self.expires
    }
}
