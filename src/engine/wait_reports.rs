//! Reports the long waits that the lock table finds (`table/wait_tracker.rs`).
//!
//! The DEBUG event for a wait of 50 ms is not emitted here. It belongs in the span of the waiting
//! call, so `lock/instrument.rs` emits it.

use std::sync::Arc;
use std::time::Duration;

use crate::backend::Claim;
use crate::engine::LockerCore;
use crate::engine::watchdog::watch::MAX_WAITERS;
use crate::table::{LeaseRef, LongWait, WaitCause};
use crate::telemetry::events::{event, lease_event};
use crate::telemetry::metrics::measurement::{Measurement, Problem};
use crate::telemetry::metrics::record;
use crate::telemetry::wants_info;
use crate::types::holder::Holders;

impl LockerCore {
    pub(super) fn report_long_wait(self: &Arc<Self>, LongWait { cause, waited }: LongWait) {
        let core = Arc::clone(self);
        match cause {
            WaitCause::Any => record(Measurement::Problem(Problem::LongWait)),
            WaitCause::Holder(claim) => self.spawn_boxed(report_holder(core, claim, waited)),
            WaitCause::KeyWithoutTtl(claim) => {
                self.spawn_boxed(report_missing_ttl(core, claim, waited))
            }
            WaitCause::OwnGuards(newest) => report_own_guards(newest, waited),
        }
    }
}

/// Reports that a guard in this process has kept other local callers waiting for a long time.
fn report_own_guards(held: LeaseRef, waited: Duration) {
    lease_event!(
        warn,
        "waiting_for_own_lock",
        held,
        ?waited,
        "possible deadlock: waiting for a lock that this process holds itself"
    );
}

/// Reports who holds the lock, unless the waiter has acquired it by now.
async fn report_holder(core: Arc<LockerCore>, claim: Arc<Claim>, waited: Duration) {
    if !wants_info().await {
        return;
    }
    let holders = holders(&core, &claim).await;
    let queued = holders.waiting;
    let Some(holder) = holders.holders.into_iter().next() else {
        return;
    };
    if holder.value == claim.value.as_bytes() {
        return;
    }
    event!(
        info,
        "still_waiting",
        lock = %claim.key.name(),
        owner = %claim.owner(),
        holder = %holder.describe(),
        queued,
        ?waited,
        "still waiting for the lock"
    );
}

/// Reports the key's holder if the key still has no TTL.
async fn report_missing_ttl(core: Arc<LockerCore>, claim: Arc<Claim>, waited: Duration) {
    let holders = holders(&core, &claim).await.holders;
    let Some(holder) = holders.into_iter().find(|holder| holder.ttl.is_none()) else {
        return;
    };
    event!(
        warn,
        "waiting_without_ttl",
        lock = %claim.key.name(),
        owner = %claim.owner(),
        holder = %holder.describe(),
        ?waited,
        "waiting for a key that has no ttl and may never be released"
    );
}

/// Returns the key's holders and the number of waiters. The result is empty if the store does not
/// reply.
async fn holders(core: &LockerCore, claim: &Claim) -> Holders {
    let timeout = core.settings.command_timeout;
    let request = async {
        core.backend
            .holders(&claim.key, claim.kind, MAX_WAITERS, timeout)
            .await
    };
    core.send_paced(request).await.unwrap_or_default()
}
