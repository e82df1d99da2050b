//! Defines `PatientClaim`, which tells a store for how long a patient renewal is wanted.
//! `watchdog/patient.rs` describes these renewals and their invariants.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::backend::Claim;
use crate::util::clock::Moment;

/// A claim that is being renewed patiently.
#[derive(Clone)]
pub(crate) struct PatientClaim {
    pub(crate) claim: Arc<Claim>,
    /// When the ordinary request that timed out was sent.
    pub(crate) unanswered_since: Moment,
    /// Cancelled when this renewal is over, when another one succeeds, or when the claim leaves the
    /// lock table.
    pub(crate) ended: CancellationToken,
    /// Returns whether the lease is still held. The token is not enough, because after a pause a
    /// request can resume before the watchdog has noticed that the lease has expired.
    pub(crate) is_held: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl PatientClaim {
    /// Returns whether the renewal may be sent, and whether its reply counts (M2, M3).
    pub(crate) fn is_wanted(&self) -> bool {
        !self.ended.is_cancelled() && (self.is_held)()
    }

    /// Waits until the renewal has ended for each of the claims that share a request (M4).
    pub(super) async fn all_ended(claims: &[Self]) {
        for claim in claims {
            claim.ended.cancelled().await;
        }
    }
}
