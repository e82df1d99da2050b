//! Keeps leases alive while the store replies more slowly than `command_timeout` (P13).
//!
//! The watchdog's ordinary requests have short timeouts, so that a dead connection is replaced
//! before the lease expires. If the store is merely slow, though, all of those requests time out.
//! When a request times out while a renewal is due, the watchdog therefore also sends a *patient
//! renewal*, and waits much longer for its reply.
//!
//! Only a timeout, or a witness that has not vouched in time, starts a claim's first patient renewal.
//! After that, and until an ordinary renewal succeeds, other errors can start the next one too. This
//! is because the timeouts cause a reconnect, and a retry fails without timing out if the store
//! refuses the new connection.
//!
//! # Invariants
//!
//! * **M1** A claim has at most one patient renewal in flight, and the watchdog keeps retrying its
//!   ordinary request in the meantime. If the patient renewal succeeds, those retries become checks
//!   until the next renewal is due. Only ordinary requests decide whether a connection is dead,
//!   restore missing keys on a quorum's servers, and have their failures logged and counted.
//! * **M2** A patient renewal is never sent or resent for a lease that is released or lost (P5).
//! * **M3** Its reply is discarded if another renewal has succeeded in the meantime, or if the key
//!   is known to have another master. An old master can neither extend nor end the lease. While a
//!   sentinel attempts a failover, the reply is held back for a short time to see if that succeeds.
//! * **M4** A request is dropped as soon as none of its claims needs the reply, so that it does not
//!   keep a replaced connection open. The end of one claim does not affect the others.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;

use crate::backend::{LeaseStatus, PatientClaim};
use crate::engine::LockerCore;
use crate::engine::reports::report_renewed;
use crate::error::Fault;
use crate::table::{LeaseRef, Requester};
use crate::util::clock::Moment;

/// How long a patient renewal waits, unless `command_timeout` is longer. There has to be a limit,
/// because one that hangs on a dead connection prevents the next one (M1).
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

impl LockerCore {
    /// Starts a patient renewal of the leases that need one, after requests that were sent at `sent`
    /// have failed. `close` does not wait for it.
    pub(super) fn start_patient_renewals<'a>(
        self: &Arc<Self>,
        failed: impl Iterator<Item = (&'a LeaseRef, &'a Fault)>,
        sent: Moment,
    ) {
        let begin = |(held, fault)| self.table.begin_patient_renewal(held, fault, sent);
        let (leases, claims): (Vec<_>, Vec<_>) = failed.filter_map(begin).unzip();
        if !leases.is_empty() {
            self.spawn_boxed(Arc::clone(self).renew_patiently(leases, claims));
        }
    }

    async fn renew_patiently(self: Arc<Self>, leases: Vec<LeaseRef>, claims: Vec<PatientClaim>) {
        let began = Instant::now();
        let timeout = PATIENCE.max(self.settings.command_timeout);
        let mut replies = self.backend.renew_patiently(&claims, timeout);
        while let Some((index, reply)) = replies.next().await {
            let (held, patient) = (&leases[index], &claims[index]);
            if let Ok(status) = reply
                && patient.is_wanted()
            {
                self.on_patient_reply(held, status, began.elapsed());
            }
            patient.ended.cancel();
            self.after_renewal(&held.claim);
        }
    }

    fn on_patient_reply(self: &Arc<Self>, held: &LeaseRef, status: LeaseStatus, took: Duration) {
        match status {
            LeaseStatus::Ours {
                deadline: Some(deadline),
            } => {
                self.table.renewed_patiently(held, deadline);
                report_renewed(held, took);
            }
            LeaseStatus::Ours { deadline: None } => {}
            LeaseStatus::Lost(reason) => {
                // Like a holder's request, this one does not complete the ordinary one (K9).
                self.lose(held, reason, Requester::Holder);
                if held.lease.was_lost() {
                    // A minority of a quorum's servers may still have the key.
                    self.undo_requests_in_doubt(&held.claim);
                }
            }
        }
    }
}
