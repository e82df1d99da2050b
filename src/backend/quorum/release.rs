//! Frees a lock on all servers of a quorum, whether it was released, lost or force-released.

use std::sync::Arc;
use std::time::Duration;

use crate::backend::fan_out::FanOut;
use crate::backend::quorum::Quorum;
use crate::backend::quorum::claim_state::state_of;
use crate::backend::{Claim, Freed};
use crate::error::Fault;
use crate::types::key::Key;
use crate::types::kind::Kind;

impl Quorum {
    /// Releases the claim on all servers. Returns `Freed` if a majority had the key, and `NotOurs`
    /// if a majority did not or if the claim was never granted.
    pub(super) async fn release_one(
        &self,
        claim: &Arc<Claim>,
        timeout: Duration,
    ) -> Result<Freed, Fault> {
        let state = state_of(claim);
        state.begin_release();
        let was_granted = state.fences().is_some();
        let mut releasing = FanOut::new();
        for server in &self.servers {
            if state.may_have_key(server.member) {
                releasing.push(server.member, server.release(claim, timeout));
            }
        }
        let is_ours = |_, freed| was_granted && freed == Freed::Freed;
        let was_ours = self.majority_of(&mut releasing, is_ours).await;
        releasing.finish_in_background();
        if was_ours? {
            Ok(Freed::Freed)
        } else {
            Ok(Freed::NotOurs)
        }
    }

    /// Releases a lost claim in the background, because a minority of the servers may still have
    /// its key.
    pub(super) fn abandon(&self, claim: &Arc<Claim>, timeout: Duration) {
        let state = state_of(claim);
        if !state.end() {
            // The claim was released in the meantime, which is why the renewal did not find the
            // key.
            return;
        }
        for server in &self.servers {
            if state.may_have_key(server.member) {
                let release = server.release(claim, timeout);
                server.spawn(async move {
                    let _ = release.await;
                });
            }
        }
    }

    /// Takes the lock away from its holder on all servers. Returns whether a majority had a holder.
    pub(super) async fn force_release_mutex(
        &self,
        key: &Arc<Key>,
        timeout: Duration,
    ) -> Result<bool, Fault> {
        let requests = self.send_to_all(|server| {
            let key = Arc::clone(key);
            async move {
                server
                    .backend
                    .force_release(&key, Kind::Mutex, timeout)
                    .await
            }
        });
        self.await_majority(requests).await
    }

    /// Takes the lock away from a holder with this owner label on all servers. Returns whether a
    /// majority had such a holder.
    pub(super) async fn force_release_owner_of_mutex(
        &self,
        key: &Arc<Key>,
        owner: &str,
        timeout: Duration,
    ) -> Result<bool, Fault> {
        let requests = self.send_to_all(|server| {
            let (key, owner) = (Arc::clone(key), owner.to_owned());
            async move {
                let backend = &server.backend;
                backend
                    .force_release_owner(&key, Kind::Mutex, &owner, timeout)
                    .await
            }
        });
        self.await_majority(requests).await
    }

    async fn await_majority(
        &self,
        mut requests: FanOut<Result<bool, Fault>>,
    ) -> Result<bool, Fault> {
        let was_held = self
            .majority_of(&mut requests, |_, was_held| was_held)
            .await;
        requests.finish_in_background();
        was_held
    }
}
