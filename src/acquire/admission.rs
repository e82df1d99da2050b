//! Applies backpressure to new acquires while the locker has a backlog of releases.
//!
//! Dropping a guard never blocks (P12), so this is the only place that can slow down a program that
//! drops guards faster than they can be released.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::acquire::wait::Wait;
use crate::backend::timeout::pause_aware_timeout;
use crate::engine::LockerCore;
use crate::error::{Error, Fault};
use crate::types::key::Key;
use crate::types::options::CheckedOptions;

/// Waits until the caller is allowed to start acquiring. If it had to wait, returns the time since
/// which the store is not known to have replied. That period counts towards `outage_limit`.
///
/// The metrics may not count a call as a long wait while it waits here.
pub(super) async fn wait_for_admission(
    core: &LockerCore,
    key: &Arc<Key>,
    options: &CheckedOptions,
    wait: Wait,
) -> Result<Option<Instant>, Error> {
    let Some(admitted) = core.enqueue_for_admission() else {
        return Ok(None);
    };
    // Boxed to keep the future small, since most acquires never wait here.
    let waited = Box::pin(wait_until_admitted(core, admitted, options, wait)).await;
    waited
        .map(Some)
        .map_err(|fault| fault.into_error(Some(key.name())))
}

async fn wait_until_admitted(
    core: &LockerCore,
    mut admitted: oneshot::Receiver<()>,
    options: &CheckedOptions,
    wait: Wait,
) -> Result<Instant, Fault> {
    let mut silent_since = Instant::now();
    loop {
        let budget = wait.retry_budget(options.outage_limit, silent_since);
        let deadline = Instant::now() + budget.request_timeout(Duration::MAX);
        let is_admitted = pause_aware_timeout(deadline, &mut admitted).await.is_some();
        // As long as releases are getting replies, this is a long queue rather than an outage.
        let reply = core.last_release_reply().filter(|at| *at > silent_since);
        silent_since = reply.unwrap_or(silent_since);
        if is_admitted {
            return Ok(silent_since);
        }
        if reply.is_none() || wait.is_past_limit() {
            let what = "timed out waiting for this process to release other locks";
            return Err(Fault::no_reply(&core.backend.server(), what));
        }
    }
}
