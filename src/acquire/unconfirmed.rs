//! Releases a grant that too few replicas confirm (P14).
//!
//! Each repeated request extends the key. So a contender that lacks replicas would keep the lock from others
//! for as long as it tries, without ever holding it. It may do so for a waiter TTL, as a dead waiter does
//! (G4), so that a short shortfall does not cost it its turn. Then it releases the key, and asks for the
//! lock again only when the replicas confirm.

use std::time::Duration;

use tokio::time::Instant;

use crate::acquire::Contender;
use crate::error::Fault;

impl Contender<'_> {
    /// Releases the key if the fault is a lack of replicas, and that has lasted too long.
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

    /// Whether the key was released, and no request may take it before the replicas confirm.
    pub(super) fn must_wait_for_replicas(&self) -> bool {
        !self.may_have_key && self.is_unconfirmed_for_long()
    }

    /// Fails while the replicas do not confirm. After a success, the next request may take the key.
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
