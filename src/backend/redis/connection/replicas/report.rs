//! Tells the operator when locks are not confirmed by a replica, although `wait_for_replicas` is not
//! turned off.

use std::sync::Arc;
use std::time::Duration;

use crate::backend::redis::connection::Connection;
use crate::telemetry::events::{emit, event};
use crate::telemetry::metrics::measurement::{Measurement, MissingReplicas};
use crate::telemetry::metrics::record;
use crate::telemetry::throttle::Throttle;

/// After a planned failover, the new master has a replica again well within this time.
const LONG_GAP: Duration = Duration::from_secs(30);
/// As long as a backlog lasts by default, so that removing a replica is only logged once.
const WARNING_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// Limits the warnings about one master.
pub(super) struct Reports {
    no_replica: Throttle,
    cannot_wait: Throttle,
}

impl Reports {
    pub(super) fn new() -> Self {
        Self {
            no_replica: Throttle::every(WARNING_INTERVAL),
            cannot_wait: Throttle::once(),
        }
    }

    /// Reports that we continue, although no replica has confirmed for the time `missing_for`.
    pub(super) fn no_replica(
        &self,
        connection: &Connection,
        replicas: MissingReplicas,
        missing_for: Duration,
    ) {
        record(Measurement::Unreplicated(replicas));
        if missing_for < LONG_GAP || !self.no_replica.allows(()) {
            return;
        }
        let server = Arc::clone(connection.server());
        emit(move || {
            event!(
                warn,
                "no_replica",
                %server,
                replicas = replicas.as_str(),
                ?missing_for,
                "locks are granted although no replica confirms them, so a failover could give a \
                 lock two holders: repair the replicas, unless they were removed on purpose"
            );
        });
    }

    /// Reports that the master has replicas, but that we cannot wait for them.
    pub(super) fn cannot_wait(&self, connection: &Connection, cause: String) {
        if !self.cannot_wait.allows(()) {
            return;
        }
        let server = Arc::clone(connection.server());
        emit(move || {
            event!(
                warn,
                "cannot_wait_for_replicas",
                %server,
                cause,
                "redis has replicas, but locks cannot wait for them, so a failover could give a \
                 lock two holders: fix the cause, or accept that by setting wait_for_replicas to 0"
            );
        });
    }
}
