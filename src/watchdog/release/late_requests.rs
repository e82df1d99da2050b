//! Undoes requests that may set a key after their caller has given up, or has released the lock (P10).
//!
//! A request without a reply is *in doubt*: Redis may yet run it. So a release is *sent behind* it, over the
//! same connection, and runs after it. If that connection breaks, the release is repeated later (`clean_up.rs`).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::backend::clean_up_plan::Event;
use crate::backend::{Claim, SentBehind};
use crate::util::wait_group::WaitGuard;
use crate::watchdog::{Awaited, LockerCore};

/// For how long a release that was sent behind a request in doubt counts as pending. A dead
/// connection may take long to fail, and no caller should wait for that.
const MAX_PENDING: Duration = Duration::from_millis(100);

impl LockerCore {
    /// Undoes an acquire that has, or may have, its key or a place in the queue in Redis. Does nothing
    /// in a fork, because the acquire continues in the parent.
    pub(crate) fn undo_acquire(self: &Arc<Self>, claim: &Arc<Claim>) {
        if !self.is_forked() {
            self.send_behind(claim);
            self.queue_leave(Arc::clone(claim));
        }
    }

    /// Undoes the requests of a claim that are in doubt, if there are any. One release is sent at
    /// once, in case they have run, and another behind them, in case they will.
    pub(crate) fn undo_requests_in_doubt(self: &Arc<Self>, claim: &Arc<Claim>) {
        if !self.is_forked() && self.send_behind(claim) {
            self.queue_leave(Arc::clone(claim));
        }
    }

    /// Sends a release behind each request that may yet set the key of a claim. Returns whether
    /// there are any.
    pub(super) fn send_behind(self: &Arc<Self>, claim: &Arc<Claim>) -> bool {
        let Some(releases) = self.backend.disown(claim) else {
            return false;
        };
        for release in releases {
            let pending = (self.releases.enter(), self.awaited.add(claim));
            self.spawn(Arc::clone(self).await_sent_behind(Arc::clone(claim), release, pending));
        }
        true
    }

    /// Waits for a release that was sent behind a request, and releases the claim again if it fails.
    ///
    /// Such a release fails if the connection breaks or its runtime ends. The request may then have
    /// run after the release that was sent at once, or may yet run.
    async fn await_sent_behind(
        self: Arc<Self>,
        claim: Arc<Claim>,
        release: SentBehind,
        pending: (WaitGuard, Awaited),
    ) {
        let in_flight = &self.release_queue.in_flight;
        let mut release = pin!(in_flight.count(self.settings.command_timeout, release));
        let mut pending = Some(pending);
        let reply = match timeout(MAX_PENDING, &mut release).await {
            Ok(reply) => reply,
            Err(_) => {
                pending = None;
                release.await
            }
        };
        match reply {
            Ok(Ok(_)) => in_flight.note_reply(),
            // An error reply shows that the request ahead of the release has run.
            Ok(Err(fault)) if fault.is_error_reply() => self.queue_leave(claim),
            Ok(Err(_)) | Err(_) => self.follow_plan(&claim, Event::ReleaseBehindLost),
        }
        drop(pending);
    }
}
