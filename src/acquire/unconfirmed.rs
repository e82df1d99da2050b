//! Releases a grant that too few replicas have confirmed (P14).
//!
//! Every retry extends the key, so a contender whose grant is never confirmed would block other
//! clients for as long as it keeps trying, without ever holding the lock. It is allowed to do so
//! for one waiter TTL, which is as long as a dead waiter can block them (G4), so that a brief
//! replication problem does not cost it its turn. After that it releases the key, and does not ask
//! for the lock again until the replicas are confirming writes.

use std::time::Duration;

use tokio::time::Instant;

use crate::acquire::Contender;
use crate::error::Fault;

impl Contender<'_> {
    /// Releases the key if too few replicas confirmed the request and this has gone on for too
    /// long.
    pub(super) fn release_if_unconfirmed(&mut self, fault: &Fault) {
        if !fault.is_unconfirmed() {
            return;
        }
        if self.unconfirmed_since.is_none() {
            self.unconfirmed_since = Some(Instant::now());
            self.may_have_key = true;
        }
        if self.may_have_key && self.is_unconfirmed_for_long() {
            self.discard_grant();
        }
    }

    /// Returns whether the key was released and must not be requested again until the replicas
    /// confirm.
    pub(super) fn must_wait_for_replicas(&self) -> bool {
        !self.may_have_key && self.is_unconfirmed_for_long()
    }

    /// Fails if the replicas are still not confirming. Once this succeeds, the next request may
    /// acquire the key.
    pub(super) async fn wait_for_replicas(&mut self, timeout: Duration) -> Result<(), Fault> {
        let backend = &self.core.backend;
        self.send(|| backend.wait_for_replicas(&self.claim, timeout))
            .await?;
        self.may_have_key = true;
        Ok(())
    }

    fn is_unconfirmed_for_long(&self) -> bool {
        self.unconfirmed_since
            .is_some_and(|since| since.elapsed() >= self.claim.waiter_ttl())
    }
}
