//! Reports what happens to leases as log events and metrics.
//!
//! If an outage affects many locks, only the first is reported individually and the rest are
//! counted.

use std::collections::hash_map::Entry;
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use crate::backend::Claim;
use crate::engine::{Incident, LockerCore, OwnedLock};
use crate::error::Fault;
use crate::table::{ClaimRecord, LeaseRef};
use crate::telemetry::events::{event, lease_event};
use crate::telemetry::is_debug;
use crate::telemetry::metrics::measurement::{HandoverPath, Measurement};
use crate::telemetry::metrics::{self, record};
use crate::util::abbreviate::Abbreviated;
use crate::util::clock::{Clock, Moment};

/// How long to count additional locks affected by an incident before reporting the total.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of locks named in the summary of an incident.
const MAX_LOCKS_IN_SUMMARY: usize = 10;

/// Reports how long a guard was held. This must be dropped after the lock.
#[derive(Debug)]
pub(crate) struct GuardLifetime {
    /// `None` if neither metrics nor debug events were enabled when the guard was created. Boxed to
    /// keep guards small in most programs.
    began: Option<Box<(Clock, Moment, LeaseRef)>>,
}

impl GuardLifetime {
    pub(crate) fn begin(held: &OwnedLock, clock: &Clock) -> Self {
        let held = held.first();
        record(Measurement::Held(held.claim.kind));
        let begin = || Box::new((clock.clone(), clock.now(), held.clone()));
        Self {
            began: (metrics::ENABLED || is_debug()).then(begin),
        }
    }
}

impl Drop for GuardLifetime {
    fn drop(&mut self) {
        let Some(began) = self.began.take() else {
            return;
        };
        let (clock, began, ended) = *began;
        let kind = ended.claim.kind;
        let held = clock.now().since(began);
        record(Measurement::Released { kind, held });
        // If the lease was lost instead, that was already reported when it happened.
        if ended.lease.was_released() {
            lease_event!(debug, "lock_released", ended, ?held, "lock released");
        }
    }
}

/// Reports that a lock was handed over to its current holder.
pub(crate) fn report_handed_over(lock: &OwnedLock, through: HandoverPath) {
    record(Measurement::HandedOver(through));
    if !is_debug() {
        return;
    }
    let held = lock.first().clone();
    lease_event!(
        debug,
        "lock_handed_over",
        held,
        through = through.as_str(),
        "the lock was handed over"
    );
}

/// Reports a renewal, and how long the reply took.
pub(super) fn report_renewed(held: &LeaseRef, took: Duration) {
    record(Measurement::Renewed { took });
    // A lease on several keys is only logged under its first key.
    if held.claim.key.name() != held.lease.key().name() {
        return;
    }
    let held = held.clone();
    lease_event!(debug, "lease_renewed", held, ?took, "the lease was renewed");
}

impl LockerCore {
    /// Reports the loss of a claim once. Call this only after its token is cancelled and its turn
    /// has ended, because a subscriber may block (D3).
    pub(super) fn report_lost(&self, held: &ClaimRecord) {
        if held.mark_loss_reported() {
            self.report_lease_lost(&held.lease_ref());
        }
    }

    pub(super) fn report_lease_lost(&self, held: &LeaseRef) {
        let Some(reason) = held.lease.lost_reason() else {
            return;
        };
        record(Measurement::Lost(reason));
        if !self.record_incident(Incident::Lost(reason), held.lease.key().name()) {
            return;
        }
        let held = held.clone();
        lease_event!(warn, "lease_lost", held, %reason, "the lease was lost");
    }

    /// Reports a release that was abandoned.
    pub(super) fn report_unconfirmed(&self, claim: &Arc<Claim>, fault: &Fault) {
        if !self.record_incident(Incident::Unconfirmed, claim.key.name()) {
            return;
        }
        let claim = Arc::clone(claim);
        let fault = fault.clone();
        event!(
            warn,
            "release_unconfirmed",
            lock = %claim.key.name(),
            owner = %claim.owner(),
            server = %fault.server,
            cause = %fault.cause,
            "a release was not confirmed; the key will be freed when its ttl expires"
        );
    }

    /// Records that an incident affects a lock. Returns `true` for the first lock, which the caller
    /// should report. Later locks are counted, and the total is reported shortly afterwards.
    fn record_incident(&self, incident: Incident, lock: &Arc<str>) -> bool {
        match self.incidents.lock().entry(incident) {
            Entry::Occupied(others) => {
                others.into_mut().push(Arc::clone(lock));
                return false;
            }
            Entry::Vacant(others) => _ = others.insert(Vec::new()),
        }
        // If the runtime shuts down, this is dropped early and still reports the summary.
        let summary = DropGuard::new(Arc::clone(&self.incidents), move |incidents| {
            let others = incidents.lock().remove(&incident);
            report_incident_summary(incident, others.unwrap_or_default());
        });
        self.spawn_boxed(async move {
            tokio::time::sleep(SUMMARY_INTERVAL).await;
            drop(summary);
        });
        true
    }
}

/// Reports a renewal or check that failed.
pub(super) fn report_failed_renewal(held: LeaseRef, fault: Fault) {
    record(Measurement::NotRenewed);
    lease_event!(
        debug,
        "renewal_failed",
        held,
        server = %fault.server,
        cause = %fault.cause,
        "a renewal failed; retrying"
    );
}

/// Reports how many additional locks an incident affected, and names some of them.
fn report_incident_summary(incident: Incident, mut locks: Vec<Arc<str>>) {
    let count = locks.len();
    locks.truncate(MAX_LOCKS_IN_SUMMARY);
    match incident {
        _ if count == 0 => {}
        Incident::Lost(reason) => {
            event!(warn, "more_leases_lost", count, locks = ?abbreviate_all(&locks), %reason, "more leases were lost")
        }
        Incident::Unconfirmed => event!(
            warn,
            "more_releases_unconfirmed",
            count,
            locks = ?abbreviate_all(&locks),
            "more releases were not confirmed"
        ),
    }
}

fn abbreviate_all(names: &[Arc<str>]) -> Vec<Abbreviated<'_>> {
    names.iter().map(|name| Abbreviated::name(name)).collect()
}
