//! Reports each outage while it lasts, and once when it is over.
//!
//! An outage outlasts the calls that meet it, so a locker keeps one record for each server that is failing.
//! Only a request that the outage would have failed can end it. For example, a server that is out of memory
//! still renews leases, and a master without replicas still answers that a lock is taken.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::backend::Access;
use crate::backend::redis::errors::class::affected_access;
use crate::engine::LockerCore;
use crate::error::Fault;
use crate::telemetry::events::event;
use crate::telemetry::throttle::Throttle;
use crate::util::fork::PerProcess;

/// An outage is reported once it has lasted this long.
const LONG_OUTAGE: Duration = Duration::from_secs(1);
/// The minimum time between two outage reports for the same server.
const OUTAGE_REPORT_PAUSE: Duration = Duration::from_secs(10);
/// If nothing was sent for this long, we cannot tell that two failures belong to the same outage.
const MAX_FAILURE_GAP: Duration = Duration::from_secs(60);

pub(super) struct Outage {
    /// A key on the failing server. Unlike an address, it also leads to a new master.
    key: Arc<str>,
    since: Instant,
    last_failure: Instant,
    /// What the last failure has kept from working.
    access: Access,
    is_unconfirmed: bool,
    /// The server in the last warning, if there was one.
    reported: Option<Arc<str>>,
}

impl LockerCore {
    /// Records that requests for `key` have been failing for `silent`, and warns if the outage is long.
    pub(crate) fn on_outage(
        &self,
        key: &Arc<str>,
        access: Access,
        fault: &Fault,
        silent: Duration,
    ) {
        static SERVERS: PerProcess<Throttle<Arc<str>>> =
            PerProcess::new(|| Throttle::every(OUTAGE_REPORT_PAUSE));
        let now = Instant::now();
        let mut outages = self.outages.lock();
        let same_server = |it: &mut Outage| self.backend.shares_server(&it.key, key);
        let earlier = outages.extract_if(.., same_server).next();
        let recent = (earlier.as_ref()).filter(|it| now < it.last_failure + MAX_FAILURE_GAP);
        let since = recent.map_or(now, |it| it.since).min(now - silent);
        let is_due = now - since >= LONG_OUTAGE && SERVERS.get().allows(Arc::clone(&fault.server));
        let reported = is_due.then(|| Arc::clone(&fault.server));
        outages.push(Outage {
            key: Arc::clone(key),
            since,
            last_failure: now,
            access: affected_access(fault, access),
            is_unconfirmed: fault.is_unconfirmed(),
            reported: reported.or(earlier.and_then(|it| it.reported)),
        });
        drop(outages);
        if is_due {
            report_outage(fault.clone(), now - since);
        }
    }

    /// Records a reply that has neither started nor extended a lease.
    pub(crate) fn on_reply(&self, key: &str, access: Access) {
        self.end_outage(key, |it| it.access <= access && !it.is_unconfirmed);
    }

    /// Records a reply that has started or extended a lease.
    pub(crate) fn on_lease(&self, key: &str, access: Access) {
        self.end_outage(key, |it| it.access <= access);
    }

    fn end_outage(&self, key: &str, is_over: impl Fn(&Outage) -> bool) {
        let is_over = |it: &mut Outage| is_over(it) && self.backend.shares_server(&it.key, key);
        let ended = self.outages.lock().extract_if(.., is_over).next();
        if let Some(server) = ended.and_then(|it| it.reported) {
            event!(info, "server_recovered", %server, "the outage is over");
        }
    }
}

/// Reports that a server has been unresponsive or refusing requests for the duration `silent`.
fn report_outage(fault: Fault, silent: Duration) {
    if fault.is_unconfirmed() {
        return event!(
            warn,
            "too_few_replicas",
            server = %fault.server,
            cause = %fault.cause,
            "locks cannot be acquired or renewed because too few replicas confirm writes"
        );
    }
    if fault.is_error_reply() {
        return event!(
            warn,
            "writes_refused",
            server = %fault.server,
            cause = %fault.cause,
            "redis is refusing writes; retrying"
        );
    }
    event!(
        warn,
        "server_silent",
        server = %fault.server,
        cause = %fault.cause,
        ?silent,
        "redis is not responding; retrying"
    );
}
