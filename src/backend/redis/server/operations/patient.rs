//! Sends patient renewals (`engine/watchdog/patient.rs`), and stops waiting for replies that are
//! no longer of use.

use std::io;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::backend::grouping::GroupReply;
use crate::backend::redis::connection::Connection;
use crate::backend::redis::server::Server;
use crate::backend::{LeaseRequest, LeaseStatus, PatientClaim};
use crate::error::Fault;

impl Server {
    pub(crate) async fn renew_one_patiently(
        &self,
        patient: &PatientClaim,
        timeout: Duration,
    ) -> Result<LeaseStatus, Fault> {
        let group = slice::from_ref(patient);
        let renewal = self.renew_one(&patient.claim, LeaseRequest::Renew, Some(group), timeout);
        self.while_useful(group, timeout, renewal).await
    }

    /// Renews claims that can share a request.
    pub(crate) async fn renew_group_patiently(
        &self,
        group: &[PatientClaim],
        timeout: Duration,
    ) -> GroupReply<LeaseStatus> {
        let claims: Vec<_> = group.iter().map(|one| Arc::clone(&one.claim)).collect();
        let renewal = self.renew_or_check_group(&claims, LeaseRequest::Renew, Some(group), timeout);
        self.while_useful(group, timeout, renewal).await
    }

    /// Runs a renewal until its master is replaced (M3), no claim needs it (M4), or it times out.
    async fn while_useful<T>(
        &self,
        group: &[PatientClaim],
        timeout: Duration,
        renewal: impl Future<Output = Result<T, Fault>>,
    ) -> Result<T, Fault> {
        let deadline = Instant::now() + timeout;
        let renewal = async {
            let reply = renewal.await?;
            // A replica may have been promoted before the renewal ran, and the link may be too slow
            // to repeat it there. The failover may also be aborted, so keep the reply until we know.
            self.router.wait_for_failover(deadline).await?;
            Ok(reply)
        };
        let why = tokio::select! {
            biased;
            () = self.router.master_replaced(group[0].claim.key.name()) => {
                "the server is no longer the master"
            }
            () = PatientClaim::all_ended(group) => NOT_WANTED,
            () = sleep_until(deadline) => "no answer in time",
            reply = renewal => return reply,
        };
        Err(Fault::no_reply(&self.router.current_server(), why))
    }
}

/// Fails if the request must not be sent because of one of its claims (M2). The fault is permanent,
/// so that the other claims are then renewed individually (M4).
pub(crate) fn ensure_wanted(group: &[PatientClaim], connection: &Connection) -> Result<(), Fault> {
    if group.iter().all(PatientClaim::is_wanted) {
        return Ok(());
    }
    let cause = io::Error::other(NOT_WANTED);
    Err(Fault::permanent(connection.server(), cause))
}

const NOT_WANTED: &str = "the renewal is no longer needed";
