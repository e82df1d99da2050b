//! Tracks the locks whose keys may still exist even though the watchdog is not releasing them.
//! `close` and the last handle look them up here.
//!
//! During an outage, a release is retried until its key has expired. The only releases that are
//! abandoned while the key may still exist are those that Redis refuses.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::Claim;
use crate::error::Fault;

/// The unfinished claims, keyed by value. To avoid deadlocks, always lock a claim's plan before
/// this mutex.
#[derive(Default)]
pub(in crate::engine) struct UnfinishedReleases(Mutex<HashMap<Arc<str>, Unfinished>>);

#[derive(Clone)]
struct Unfinished {
    claim: Arc<Claim>,
    failure: Option<Failure>,
}

/// Why a release was abandoned.
#[derive(Clone)]
struct Failure {
    fault: Fault,
    /// The latest time at which the key can expire.
    expires: Instant,
}

impl UnfinishedReleases {
    pub(super) fn insert(&self, claim: &Arc<Claim>) {
        let mut by_value = self.0.lock();
        // Only prune when the map is about to grow, so that many refusals don't take quadratic
        // time.
        if by_value.len() == by_value.capacity() {
            by_value.retain(|_, release| release.may_have_key());
        }
        let release = Unfinished {
            claim: Arc::clone(claim),
            failure: None,
        };
        by_value.insert(Arc::clone(&claim.value), release);
    }

    pub(super) fn remove(&self, claim: &Claim) {
        self.0.lock().remove(&claim.value);
    }

    /// Records why a release was abandoned, if its claim is tracked here. `began` is the time of
    /// the first attempt. If `close` repeats the release, the first failure is kept.
    pub(super) fn set_failure(&self, claim: &Claim, began: Instant, fault: &Fault) {
        if let Some(release) = self.0.lock().get_mut(&claim.value) {
            release.failure.get_or_insert_with(|| Failure {
                fault: fault.clone(),
                expires: claim.expiry_after(began),
            });
        }
    }

    /// The claims whose keys may still exist.
    pub(in crate::engine) fn claims(&self) -> impl Iterator<Item = Arc<Claim>> + use<> {
        self.unexpired().into_iter().map(|release| release.claim)
    }

    /// If a release was abandoned and its key may still exist, fails with that release's fault.
    pub(in crate::engine) fn ensure_no_abandoned_keys(&self) -> Result<(), Fault> {
        for Unfinished { claim, failure } in self.unexpired() {
            if let Some(failure) = failure
                && claim.cleanup.lock().is_given_up()
            {
                return Err(failure.fault);
            }
        }
        Ok(())
    }

    fn unexpired(&self) -> Vec<Unfinished> {
        let by_value = self.0.lock();
        let left = by_value.values().filter(|release| release.may_have_key());
        left.cloned().collect()
    }
}

impl Unfinished {
    fn may_have_key(&self) -> bool {
        let failure = self.failure.as_ref();
        failure.is_none_or(|failure| Instant::now() < failure.expires)
    }
}
