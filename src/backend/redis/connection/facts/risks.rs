//! Warns about a server whose settings or clock put locks at risk, or that cannot be checked.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::backend::redis::connection::facts::info::ServerInfo;
use crate::backend::redis::connection::facts::server_time::ClockError;
use crate::telemetry::events::event;
use crate::telemetry::throttle::Throttle;

/// The warnings about one address.
pub(super) struct RiskWarnings {
    /// Whether any check that needs `INFO` is turned on.
    has_checks: bool,
    cannot_check: Throttle,
    clock: Throttle,
    /// The `run_id` and the policy in the last warning about eviction.
    eviction: Mutex<Option<(Option<String>, String)>>,
}

impl RiskWarnings {
    pub(super) fn new(has_checks: bool) -> Self {
        Self {
            has_checks,
            cannot_check: Throttle::once(),
            clock: Throttle::once(),
            eviction: Mutex::default(),
        }
    }

    /// Emits a warning for each risk that is new.
    pub(super) fn report(&self, server: &Arc<str>, info: &ServerInfo) {
        if let Some(policy) = &info.eviction {
            let risk = (info.run_id.clone(), policy.clone());
            if self.eviction.lock().replace(risk.clone()) != Some(risk) {
                report_eviction(Arc::clone(server), policy.clone());
            }
        }
        if let Some(error) = info.clock_error
            && self.clock.allows(())
        {
            report_clock(Arc::clone(server), error);
        }
        if let Some(refusal) = &info.refusal
            && self.has_checks
            && self.cannot_check.allows(())
        {
            report_unchecked(Arc::clone(server), refusal.cause.to_string());
        }
    }
}

fn report_eviction(server: Arc<str>, policy: String) {
    event!(
        warn,
        "eviction_possible",
        %server,
        policy,
        "redis may evict locks that are held when its memory is full: if it is also a cache, \
         give the locks their own server; otherwise, set its maxmemory-policy to noeviction"
    );
}

fn report_clock(server: Arc<str>, ClockError { direction, by }: ClockError) {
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

fn report_unchecked(server: Arc<str>, cause: String) {
    event!(
        warn,
        "cannot_check_server",
        %server,
        cause,
        "redis refuses INFO, so a lock could get two holders from an eviction policy, a distant \
         replica or a restart that this process has missed: add +info to the user's ACL rule"
    );
}
