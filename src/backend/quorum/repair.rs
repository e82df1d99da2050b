//! Restores a held lock's key on servers that are missing it.
//!
//! A repair runs on the watchdog's thread, and retries if the server fails. It never outlives a
//! release, because [`claim_state`](crate::backend::quorum::claim_state) tracks it in the same way
//! as an acquire.
//!
//! A repair is started even if we do not know whether a majority has the key, because the server
//! that is missing it may be needed for the next majority. This is safe because a repair only sets
//! a key that is free, and never extends the lease. The lease is only extended when a majority
//! renews it before its deadline.
//!
//! `force_release` leaves a marker on each server where it finds a holder, and that server then
//! refuses the holder's repairs. The next acquire overwrites the marker, so a holder that has seen
//! one marker stops repairing all servers. `tests/models/src/quorum_holding_model.rs` checks both
//! rules.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::backend::Claim;
use crate::backend::fan_out::FanOut;
use crate::backend::quorum::Quorum;
use crate::backend::quorum::claim_state::state_of;
use crate::backend::quorum::member::Restoration;
use crate::backend::quorum::server::QuorumServer;
use crate::backend::server_health::Access;
use crate::telemetry::events::event;
use crate::util::backoff::Backoff;

/// The delay between a grant and the first repair attempt, and before the first retry. The server
/// usually still has the key of a contender that lost the vote, which releases it within a few
/// milliseconds.
pub(super) const FIRST_REPAIR_DELAY: Duration = Duration::from_millis(5);
const MAX_REPAIR_DELAY: Duration = Duration::from_millis(250);
/// A repair gives up after this time, or after the TTL divided by [`REPAIR_TTL_DIVISOR`] if that is
/// shorter. The next renewal starts another repair.
const MAX_REPAIR_TIME: Duration = Duration::from_secs(2);
const REPAIR_TTL_DIVISOR: u32 = 3;

impl Quorum {
    /// Starts repairing a server that is missing the key.
    pub(super) fn repair(&self, member: usize, claim: &Arc<Claim>, timeout: Duration) {
        let server = &self.servers[member];
        spawn_repair(server, Arc::clone(claim), Duration::ZERO, timeout);
    }

    /// Repairs the servers in `to_repair`, and any server whose `late` reply satisfies
    /// `needs_repair`. Each repair starts after waiting for `delay`.
    pub(super) fn repair_all<T: Send + 'static>(
        &self,
        claim: &Arc<Claim>,
        to_repair: Vec<usize>,
        late: FanOut<T>,
        needs_repair: impl Fn(&T) -> bool + Send + 'static,
        delay: Duration,
        timeout: Duration,
    ) {
        for member in to_repair {
            spawn_repair(&self.servers[member], Arc::clone(claim), delay, timeout);
        }
        let claim = Arc::clone(claim);
        let missing_claims = move |reply| needs_repair(&reply).then(|| Arc::clone(&claim));
        self.repair_late(late, missing_claims, delay, timeout);
    }

    /// Waits for the `late` replies in the background. `missing_claims` maps a server's reply to
    /// the claims that it is missing, and each of those is repaired after waiting for `delay`.
    pub(super) fn repair_late<T: Send + 'static, Claims: IntoIterator<Item = Arc<Claim>>>(
        &self,
        mut late: FanOut<T>,
        missing_claims: impl Fn(T) -> Claims + Send + 'static,
        delay: Duration,
        timeout: Duration,
    ) {
        let servers = self.servers.clone();
        tokio::spawn(async move {
            while let Some((member, reply)) = late.next().await {
                for claim in missing_claims(reply) {
                    spawn_repair(&servers[member], claim, delay, timeout);
                }
            }
        });
    }
}

fn spawn_repair(server: &Arc<QuorumServer>, claim: Arc<Claim>, delay: Duration, timeout: Duration) {
    let server_to_repair = Arc::clone(server);
    server.spawn(async move {
        sleep(delay).await;
        restore_key(server_to_repair, claim, timeout).await;
    });
}

/// Sets the claim's key on a server as soon as no other claim has the key there.
async fn restore_key(server: Arc<QuorumServer>, claim: Arc<Claim>, timeout: Duration) {
    let state = state_of(&claim);
    let Some(fences) = state.fences() else { return };
    let give_up_at = Instant::now() + MAX_REPAIR_TIME.min(claim.ttl / REPAIR_TTL_DIVISOR);
    let mut backoff = Backoff::new(FIRST_REPAIR_DELAY, MAX_REPAIR_DELAY);
    while Instant::now() < give_up_at && !state.is_revoked() {
        let request = {
            let backend = Arc::clone(&server.backend);
            let claim = Arc::clone(&claim);
            async move { backend.restore(&claim, fences, timeout).await }
        };
        state.begin_repair(server.member);
        let reply = state.start_set_request(server.member, request).await;
        match reply.map(|reply| server.record(Access::Create, reply)) {
            Some(Ok(Restoration::Restored)) => {
                state.set_repaired(server.member);
                report_restored(claim, fences.first, server.backend.server());
                return;
            }
            Some(Ok(Restoration::Taken)) => state.on_refused_repair(server.member),
            Some(Ok(Restoration::Revoked)) => {
                state.on_refused_repair(server.member);
                state.set_revoked();
                return;
            }
            Some(Err(fault)) if !fault.permanent => {}
            // The server failed with a permanent error, or the claim has ended.
            Some(Err(_)) | None => return,
        }
        sleep(backoff.next()).await;
    }
}

fn report_restored(claim: Arc<Claim>, fence: u64, server: Arc<str>) {
    event!(
        debug,
        "quorum_key_repaired",
        lock = %claim.key.name(),
        owner = %claim.owner(),
        fence,
        %server,
        "restored a missing key on a quorum server"
    );
}
