//! Reports a long wait for another process, and one that may never end because the key has no TTL.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::acquire::Contender;
use crate::backend::{Claim, MAX_NAMED_WAITERS};
use crate::telemetry::events::{emit, event};
use crate::telemetry::is_info;
use crate::types::holder::Holders;
use crate::watchdog::Watchdog;

/// How long a call waits before an event names the holder.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(5);
/// How often the event that names the holder is repeated for a key.
const REPORT_WAIT_EVERY: Duration = Duration::from_secs(60);
/// How long a call waits for a key without a TTL before that is reported. Some programs set the TTL
/// later.
const REPORT_MISSING_TTL_AFTER: Duration = Duration::from_secs(30);

/// How long a contender has waited for a key without a TTL.
#[derive(Debug, Default)]
pub(super) struct LongWait {
    /// When the key was first seen without a TTL, if it has had none since.
    without_ttl_since: Option<Instant>,
    is_reported: bool,
}

impl LongWait {
    /// Reports a long wait, if it is time to, after a heartbeat found the key still taken with this
    /// TTL.
    pub(super) fn on_still_held(&mut self, contender: &Contender<'_>, ttl: Option<Duration>) {
        let watchdog = contender.watchdog;
        let claim = &contender.claim;
        let waited = contender.waiter().arrived.elapsed();
        if waited >= REPORT_WAIT_AFTER
            && is_info()
            && contender.state().mark_wait_reported(REPORT_WAIT_EVERY)
        {
            watchdog.spawn(report_holder(
                Arc::clone(watchdog),
                Arc::clone(claim),
                waited,
            ));
        }
        if ttl.is_some() {
            self.without_ttl_since = None;
            return;
        }
        let waited = self
            .without_ttl_since
            .get_or_insert_with(Instant::now)
            .elapsed();
        if waited >= REPORT_MISSING_TTL_AFTER && !self.is_reported {
            self.is_reported = true;
            watchdog.spawn(report_missing_ttl(
                Arc::clone(watchdog),
                Arc::clone(claim),
                waited,
            ));
        }
    }
}

/// Reports who has the lock, unless the waiter has it by now.
async fn report_holder(watchdog: Arc<Watchdog>, claim: Arc<Claim>, waited: Duration) {
    let holders = holders(&watchdog, &claim).await;
    let queued = holders.waiting;
    let Some(holder) = holders.holders.into_iter().next() else {
        return;
    };
    if holder.value == claim.value.as_bytes() {
        return;
    }
    emit(move || {
        event!(
            info,
            "still_waiting",
            lock = %claim.key.name(),
            owner = %claim.owner(),
            holder = %holder.in_words(),
            queued,
            ?waited,
            "still waiting for the lock"
        );
    });
}

/// Reports what the key holds, if it still has no TTL.
async fn report_missing_ttl(watchdog: Arc<Watchdog>, claim: Arc<Claim>, waited: Duration) {
    let holders = holders(&watchdog, &claim).await.holders;
    let Some(holder) = holders.into_iter().find(|holder| holder.ttl.is_none()) else {
        return;
    };
    emit(move || {
        event!(
            warn,
            "waiting_without_ttl",
            lock = %claim.key.name(),
            owner = %claim.owner(),
            holder = %holder.in_words(),
            ?waited,
            "a call waits for a key that has no ttl, perhaps for ever"
        );
    });
}

/// Returns who has the key, and how many wait for it; nobody if the store does not reply.
async fn holders(watchdog: &Watchdog, claim: &Claim) -> Holders {
    let timeout = watchdog.settings.command_timeout;
    let holders = watchdog
        .backend
        .holders(&claim.key, claim.kind, MAX_NAMED_WAITERS, timeout)
        .await;
    holders.unwrap_or_default()
}
