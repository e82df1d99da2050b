//! Defines `PatientClaim`, which tells a store for how long a patient renewal is wanted.
//! `engine/watchdog/patient.rs` describes these renewals and their invariants.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::backend::Claim;
use crate::util::clock::Moment;

/// A claim that is being renewed patiently.
#[derive(Clone)]
pub(crate) struct PatientClaim {
    pub(crate) claim: Arc<Claim>,
    /// When the ordinary request that failed was sent.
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;
    use crate::types::key::Key;
    use crate::types::kind::Kind;

    #[test]
    fn a_shared_request_lasts_until_its_last_claim_has_ended() {
        let key = Arc::new(Key::new("", "k".to_owned()));
        let claim = Arc::new(Claim::new(
            key,
            "v".into(),
            Kind::Mutex,
            Duration::from_secs(1),
        ));
        for order in [[0, 1], [1, 0]] {
            let claims = order.map(|_| PatientClaim {
                claim: Arc::clone(&claim),
                unanswered_since: Moment::default(),
                ended: CancellationToken::new(),
                is_held: Arc::new(|| true),
            });
            for index in order {
                assert!(PatientClaim::all_ended(&claims).now_or_never().is_none());
                claims[index].ended.cancel();
            }
            assert!(PatientClaim::all_ended(&claims).now_or_never().is_some());
        }
    }
}
