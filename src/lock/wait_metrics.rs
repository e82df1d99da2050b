//! Counts the waits of calls that time out or are cancelled, for the metrics. The watchdog counts
//! calls that are still waiting (`table/wait_tracker.rs`).

use std::mem::DropGuard;

use tokio::time::Instant;

use crate::acquire::wait::Wait;
use crate::error::Error;
use crate::guard::LockGuard;
use crate::lock::Lock;
use crate::telemetry::metrics::measurement::{Measurement, Problem};
use crate::telemetry::metrics::record;

impl Lock {
    /// Acquires the lock, and counts a long wait. Campaigns do not use this, because a follower is
    /// expected to wait.
    pub(crate) async fn acquire_counting_long_waits(
        &self,
        wait: Wait,
    ) -> Result<Option<LockGuard>, Error> {
        let (core, key) = (&self.handle, self.key.name());
        let may_wait = !matches!(wait, Wait::TryOnce | Wait::TryOnceChecked);
        // Declared first, so that a cancelled call leaves the queue before the recorder is called.
        let on_abandoned = DropGuard::new(Instant::now(), |began| {
            if may_wait && !core.is_forked() && core.abandoned_waits.add(key, self.kind, began) {
                record(Measurement::Problem(Problem::LongWait));
            }
        });
        let outcome = self.acquire(wait).await;
        match outcome {
            Ok(None) => drop(on_abandoned),
            Ok(Some(_)) => {
                DropGuard::dismiss(on_abandoned);
                core.abandoned_waits.on_acquired(key, self.kind);
            }
            Err(_) => _ = DropGuard::dismiss(on_abandoned),
        }
        outcome
    }
}
