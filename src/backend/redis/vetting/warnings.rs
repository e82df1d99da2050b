//! Tells the operator about a server whose settings or clock put locks at risk, a protection that is off, a
//! grace period, or a new master.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::InGrace;
use crate::backend::redis::vetting::facts::{ClockError, Fact, Facts};
use crate::backend::redis::vetting::verdict::Off;
use crate::telemetry::events::event;
use crate::telemetry::throttle::Throttle;
use crate::util::fork::PerProcess;

/// What one locker has logged about one address.
#[derive(Default)]
pub(crate) struct Warnings {
    events: Throttle<&'static str>,
    /// The `run_id` and the policy in the last warning about eviction.
    eviction: Mutex<Option<(Option<String>, String)>>,
}

impl Warnings {
    /// Emits a warning for each risk that is new.
    pub(crate) fn report(&self, name: &Arc<str>, facts: &Facts, off: Vec<Off>) {
        if let Some(policy) = facts.eviction_policy().cloned()
            && let risk = Some((facts.identity.run_id.known().cloned(), policy.clone()))
            && std::mem::replace(&mut *self.eviction.lock(), risk.clone()) != risk
        {
            let server = Arc::clone(name);
            event!(
                warn,
                "eviction_possible",
                %server,
                policy,
                "redis may evict locks that are held when its memory is full: if it is also a cache, \
                 give the locks their own server; otherwise, set its maxmemory-policy to noeviction"
            );
        }
        if let Fact::Known(Some(ClockError { direction, by })) = facts.clock_error
            && self.events.allows("clocks_differ")
        {
            let server = Arc::clone(name);
            event!(
                warn,
                "clocks_differ",
                %server,
                clock = direction,
                ?by,
                "the clocks of this machine and redis differ by more than a minute: synchronize them, \
                 or fencing tokens may be issued out of order"
            );
        }
        for off in off {
            self.report_off(Arc::clone(name), off);
        }
    }

    fn report_off(&self, server: Arc<str>, off: Off) {
        match off {
            Off::Everything if self.events.allows("protections_off") => event!(
                warn,
                "protections_off",
                %server,
                cause = "the server closes the connection on a command such as INFO or WAIT",
                "locks cannot wait for a replica or for a server that has just started, so a failover or a \
                 restart could give a lock two holders: connect to redis directly, or accept that by \
                 setting wait_for_replicas and restart_grace to 0"
            ),
            Off::Checks(cause) if self.events.allows("cannot_check_server") => event!(
                warn,
                "cannot_check_server",
                %server,
                cause,
                "redis refuses INFO, so a lock could get two holders from an eviction policy, a distant \
                 replica or a restart that this process has missed: add +info to the user's ACL rule"
            ),
            Off::ReplicaWait(cause) if self.events.allows("cannot_wait_for_replicas") => event!(
                warn,
                "cannot_wait_for_replicas",
                %server,
                cause,
                "redis may have replicas, but locks cannot wait for them, so a failover could give a \
                 lock two holders: fix the cause, or accept that by setting wait_for_replicas to 0"
            ),
            _ => {}
        }
    }
}

pub(crate) fn report_grace(server: Arc<str>, grace: InGrace) {
    let (remaining, cause) = (grace.end - Instant::now(), grace.cause.as_str());
    event!(info, "restart_grace", %server, ?remaining, cause, "redis grants no locks yet");
}

/// Reports a change once for all lockers, and rarely if an address or a slot map flaps.
pub(crate) fn report_master_change(from: Arc<str>, to: Arc<str>) {
    static CHANGES: PerProcess<Throttle<[Arc<str>; 2]>> =
        PerProcess::new(|| Throttle::every(Duration::from_secs(10)));
    if CHANGES.get().allows([Arc::clone(&from), Arc::clone(&to)]) {
        event!(info, "master_changed", %from, %to, "another master has taken over");
    }
}
