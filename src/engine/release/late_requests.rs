//! Undoes requests that could set a key after their caller has given up or released the lock (P10).
//!
//! A request that got no reply is *in doubt*, because Redis may still run it. To undo it, a release
//! is *sent behind* it on the same connection, which makes the release run after the request. If
//! that connection breaks, the release is repeated later (`cleanup.rs`).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::backend::cleanup_plan::Event;
use crate::backend::{Claim, FollowUpRelease};
use crate::engine::{ExitWaitGuard, LockerCore};
use crate::util::wait_group::WaitGuard;

/// How long a release that was sent behind an in-doubt request counts as pending. A dead connection
/// can take a long time to fail, and callers should not have to wait for that.
const MAX_PENDING: Duration = Duration::from_millis(100);

impl LockerCore {
    /// Undoes an acquire that may have set its key or joined the queue in Redis. Does nothing in a
    /// forked child, because the acquire continues in the parent.
    pub(crate) fn undo_acquire(self: &Arc<Self>, claim: &Arc<Claim>) {
        if !self.is_forked() {
            self.send_behind(claim);
            self.queue_leave(Arc::clone(claim));
        }
    }

    /// Undoes a claim's in-doubt requests, if it has any. One release is sent immediately in case
    /// they have already run, and another is sent behind them in case they run later.
    pub(crate) fn undo_requests_in_doubt(self: &Arc<Self>, claim: &Arc<Claim>) {
        if !self.is_forked() && self.send_behind(claim) {
            self.queue_leave(Arc::clone(claim));
        }
    }

    /// Sends a release behind each request that may still set the claim's key. Returns `true` if
    /// there were any.
    pub(super) fn send_behind(self: &Arc<Self>, claim: &Arc<Claim>) -> bool {
        let Some(releases) = self.backend.release_in_doubt(claim) else {
            return false;
        };
        for release in releases {
            let pending = (self.releases.enter(), self.exit_wait.add(claim));
            self.spawn(Arc::clone(self).await_sent_behind(Arc::clone(claim), release, pending));
        }
        true
    }

    /// Waits for a release that was sent behind a request, and releases the claim again if it
    /// fails.
    ///
    /// Such a release fails if the connection breaks or its runtime shuts down. The request may
    /// then have run after the immediate release, or may still run.
    async fn await_sent_behind(
        self: Arc<Self>,
        claim: Arc<Claim>,
        release: FollowUpRelease,
        pending: (WaitGuard, ExitWaitGuard),
    ) {
        let in_flight = &self.release_queue.in_flight;
        let mut release = pin!(in_flight.track(self.settings.command_timeout, release));
        let mut pending = Some(pending);
        let reply = match timeout(MAX_PENDING, &mut release).await {
            Ok(reply) => reply,
            Err(_) => {
                pending = None;
                release.await
            }
        };
        match reply {
            Ok(Ok(_)) => in_flight.record_reply(),
            // An error reply shows that the request ahead of the release has run.
            Ok(Err(fault)) if fault.is_error_reply() => self.queue_leave(claim),
            Ok(Err(_)) | Err(_) => self.handle_cleanup_event(&claim, Event::FollowUpReleaseLost),
        }
        drop(pending);
    }
}
