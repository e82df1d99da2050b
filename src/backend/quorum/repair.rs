//! Gives the key of a held lock to servers that lack it.
//!
//! [`claim_state`](crate::backend::quorum::claim_state) treats a repair like an acquire, so no repair
//! outlives a release. A repair runs on the watchdog's thread, and retries a server that fails.
//!
//! A repair also begins when it is unknown whether a majority has the key, because the server that lacks
//! the key may be needed for the next majority. This is safe: a repair only takes a free key, and extends
//! no lease. A lease is only extended by a majority that renews it before its deadline.
//!
//! `force_release` leaves a mark at each server where it finds a holder, and the server refuses that
//! holder's repairs. The next acquire overwrites the mark, so a holder that has seen one mark repairs no
//! server any more. `models/src/quorum_holding_model.rs` checks both rules.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::backend::Claim;
use crate::backend::fan_out::FanOut;
use crate::backend::quorum::Quorum;
use crate::backend::quorum::claim_state::state_of;
use crate::backend::quorum::member::Restoration;
use crate::backend::quorum::server::QuorumServer;
use crate::telemetry::events::{emit_debug, event};
use crate::util::backoff::Backoff;

/// The pause before the first retry, and between a grant and the first attempt. Usually a contender
/// without a majority still has its key at the server, and releases it within a few milliseconds.
pub(super) const FIRST_REPAIR_PAUSE: Duration = Duration::from_millis(5);
const MAX_REPAIR_PAUSE: Duration = Duration::from_millis(250);
/// A repair gives up after this time, or after the TTL divided by [`REPAIR_TTL_DIVISOR`] if that is
/// shorter. The next renewal starts another repair.
const MAX_REPAIR_TIME: Duration = Duration::from_secs(2);
const REPAIR_TTL_DIVISOR: u32 = 3;

impl Quorum {
    /// Begins to repair a server that lacks the key.
    pub(super) fn repair(&self, member: usize, claim: &Arc<Claim>, timeout: Duration) {
        let server = &self.servers[member];
        spawn_repair(server, Arc::clone(claim), Duration::ZERO, timeout);
    }

    /// Repairs the servers in `without_key`. Also repairs each server whose `late` reply satisfies
    /// `is_without_key`. Each repair begins after a `pause`.
    pub(super) fn repair_all<T: Send + 'static>(
        &self,
        claim: &Arc<Claim>,
        without_key: Vec<usize>,
        late: FanOut<T>,
        is_without_key: impl Fn(&T) -> bool + Send + 'static,
        pause: Duration,
        timeout: Duration,
    ) {
        for member in without_key {
            spawn_repair(&self.servers[member], Arc::clone(claim), pause, timeout);
        }
        let claim = Arc::clone(claim);
        let missing_claims = move |reply| is_without_key(&reply).then(|| Arc::clone(&claim));
        self.repair_late(late, missing_claims, pause, timeout);
    }

    /// Waits for the `late` replies in the background. `missing_claims` returns the claims that a server
    /// lacks according to its reply, and the server is repaired for each of them after a `pause`.
    pub(super) fn repair_late<T: Send + 'static, Claims: IntoIterator<Item = Arc<Claim>>>(
        &self,
        mut late: FanOut<T>,
        missing_claims: impl Fn(T) -> Claims + Send + 'static,
        pause: Duration,
        timeout: Duration,
    ) {
        let servers = self.servers.clone();
        tokio::spawn(async move {
            while let Some((member, reply)) = late.next().await {
                for claim in missing_claims(reply) {
                    spawn_repair(&servers[member], claim, pause, timeout);
                }
            }
        });
    }
}

fn spawn_repair(server: &Arc<QuorumServer>, claim: Arc<Claim>, pause: Duration, timeout: Duration) {
    let server_to_repair = Arc::clone(server);
    server.spawn(async move {
        sleep(pause).await;
        restore_key(server_to_repair, claim, timeout).await;
    });
}

/// Sets the claim's key at a server, as soon as no other claim has the key there.
async fn restore_key(server: Arc<QuorumServer>, claim: Arc<Claim>, timeout: Duration) {
    let state = state_of(&claim);
    let Some(fences) = state.fences() else { return };
    let give_up_at = Instant::now() + MAX_REPAIR_TIME.min(claim.ttl / REPAIR_TTL_DIVISOR);
    let mut backoff = Backoff::new(FIRST_REPAIR_PAUSE, MAX_REPAIR_PAUSE);
    while Instant::now() < give_up_at && !state.is_revoked() {
        let request = {
            let backend = Arc::clone(&server.backend);
            let claim = Arc::clone(&claim);
            async move { backend.restore(&claim, fences, timeout).await }
        };
        match state.create(server.member, request).await {
            Some(Ok(Restoration::Restored)) => {
                state.set_repaired(server.member);
                report_restored(claim, fences.first, server.backend.server());
                return;
            }
            Some(Ok(Restoration::Taken)) => state.remove_possible_grant(server.member),
            Some(Ok(Restoration::Revoked)) => {
                state.remove_possible_grant(server.member);
                state.set_revoked();
                return;
            }
            Some(Err(fault)) if !fault.permanent => {}
            // The server refuses permanently, or the claim has ended.
            Some(Err(_)) | None => return,
        }
        sleep(backoff.next()).await;
    }
}

fn report_restored(claim: Arc<Claim>, fence: u64, server: Arc<str>) {
    emit_debug(move || {
        event!(
            debug,
            "quorum_key_repaired",
            lock = %claim.key.name(),
            owner = %claim.owner(),
            fence,
            %server,
            "a server of the quorum lacked the key and got it"
        );
    });
}
