//! Undoes requests that may run after their claim was given up or released (P10).
//!
//! A request without a reply is *in doubt*. A release is sent behind it, over the same connection.
//! Where that is not enough, the release is repeated:
//!
//! | the late request | what it does | the release is repeated |
//! |---|---|---|
//! | an acquire whose connection broke | sets the key, at any time | after each of [`PAUSES`] |
//! | a renewal in flight | extends a lock that stays taken for a while to a full TTL | when both have ended |
//! | a renewal that was cancelled or timed out | the same, at any time | when the lock is to be free |
//!
//! A release is never repeated before the first one has its reply. The repetition could overtake the
//! holder's own request, which would then find no key and report a loss.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::backend::redis::connection::error_class::is_answer;
use crate::backend::{Claim, SentBehind};
use crate::util::wait_group::WaitGuard;
use crate::watchdog::Watchdog;

/// For how long a release that was sent behind a request in doubt counts as pending. A dead
/// connection may take long to fail, and no caller should wait for that.
const MAX_PENDING: Duration = Duration::from_millis(100);

/// Nothing tells when a proxy or the network has given up on a request. The pauses double, so a key
/// stays for about as long as its request was late, if that is less than half a minute.
const PAUSES: [Duration; 6] = [
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(4),
    Duration::from_secs(8),
    Duration::from_secs(16),
];

// Late acquires.
impl Watchdog {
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
            let pending = self.releases.enter();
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
        pending: WaitGuard,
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
            Ok(Err(fault)) if is_answer(&fault) => self.queue_leave(claim),
            Ok(Err(_)) | Err(_) => {
                self.queue_leave(Arc::clone(&claim));
                drop(pending);
                self.undo_late_acquire(&claim).await;
            }
        }
    }

    /// Releases a claim several more times, because its acquire may still be on its way over a
    /// connection that broke.
    async fn undo_late_acquire(self: &Arc<Self>, claim: &Arc<Claim>) {
        for pause in PAUSES {
            sleep(pause).await;
            // In an outage, the first release is still being retried.
            if claim.is_release_confirmed() {
                self.queue_leave(Arc::clone(claim));
            }
        }
    }
}

// Late renewals.
impl Watchdog {
    /// Called when a renewal of the watchdog has a reply, or has failed.
    pub(super) fn after_renewal(self: &Arc<Self>, claim: &Arc<Claim>) {
        if !claim.may_outlast_its_release() {
            return;
        }
        claim.set_late_renewal();
        if claim.is_release_confirmed() && claim.take_late_renewal() {
            self.queue_leave(Arc::clone(claim));
        }
    }

    /// Called when a release has a reply.
    pub(super) fn undo_late_renewals(self: &Arc<Self>, claim: &Arc<Claim>) {
        claim.set_release_confirmed();
        if claim.take_late_renewal() {
            self.queue_leave(Arc::clone(claim));
        } else if claim.has_unanswered_renewals()
            && let Some(rest) = claim.kept_for(self.clock.now())
        {
            let watchdog = Arc::clone(self);
            let claim = Arc::clone(claim);
            self.spawn(async move {
                sleep(rest).await;
                // A renewal that runs after this finds no key (P7).
                watchdog.queue_leave(claim);
            });
        }
    }
}
