//! Holds an acquisition back while the releases of its locker are behind.
//!
//! Dropping a guard never waits (P12). So this is the only place where a program that drops guards
//! faster than they can be released is slowed down.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::acquire::wait::Wait;
use crate::backend::timeout::timeout_past_pauses;
use crate::error::{Error, Fault};
use crate::types::key::Key;
use crate::types::options::CheckedOptions;
use crate::watchdog::LockerCore;

/// Waits until a caller may begin to acquire. If it had to wait, returns since when the store has not
/// replied, as far as is known: that time counts towards `outage_limit`.
pub(super) async fn wait_for_admission(
    core: &LockerCore,
    key: &Arc<Key>,
    options: &CheckedOptions,
    wait: Wait,
) -> Result<Option<Instant>, Error> {
    let Some(admitted) = core.line_up() else {
        return Ok(None);
    };
    // Boxed, because most acquisitions do not wait here.
    let waited = Box::pin(wait_in_line(core, admitted, options, wait)).await;
    waited
        .map(Some)
        .map_err(|fault| fault.into_error(Some(key.name())))
}

async fn wait_in_line(
    core: &LockerCore,
    mut admitted: oneshot::Receiver<()>,
    options: &CheckedOptions,
    wait: Wait,
) -> Result<Instant, Fault> {
    let mut silent_since = Instant::now();
    loop {
        let budget = wait.retry_budget(options.outage_limit, silent_since);
        let deadline = Instant::now() + budget.bound(Duration::MAX);
        let is_admitted = timeout_past_pauses(deadline, &mut admitted).await.is_some();
        // While releases get replies, the line is long but there is no outage.
        let reply = core.last_release_reply().filter(|at| *at > silent_since);
        silent_since = reply.unwrap_or(silent_since);
        if is_admitted {
            return Ok(silent_since);
        }
        if reply.is_none() || wait.end().is_some_and(|end| end <= Instant::now()) {
            let what = "earlier releases by this process were not answered in time";
            return Err(Fault::no_reply(&core.backend.server(), what));
        }
    }
}
