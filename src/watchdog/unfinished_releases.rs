//! Completes releases that some servers of a quorum have not replied to yet.
//!
//! A release returns when a majority has replied. The requests to the other servers continue on the
//! runtime that sent them. If a caller's runtime ends before they do, or if the locker is closed, the
//! release is repeated in the background.

use std::mem;
use std::sync::Arc;

use crate::backend::Claim;
use crate::table::Requester;
use crate::watchdog::Watchdog;

impl Watchdog {
    /// Called when a release has its reply, on the runtime of its requester.
    pub(super) fn after_release(self: &Arc<Self>, claim: &Arc<Claim>, requester: Requester) {
        // P10: an earlier request of this value may still be in flight on another connection.
        self.send_behind(claim);
        self.undo_late_renewals(claim);
        match requester {
            Requester::Watchdog => self.follow_up_background_release(claim),
            Requester::Holder => self.follow_up_holder_release(claim),
        }
    }

    /// Called when a release from the queue has its reply. The release counts as pending until all
    /// servers have replied.
    fn follow_up_background_release(self: &Arc<Self>, claim: &Arc<Claim>) {
        let Some(remaining_replies) = self.backend.remaining_replies(claim) else {
            return;
        };
        let pending = self.releases.enter();
        self.spawn(async move {
            remaining_replies.await;
            drop(pending);
        });
    }

    /// Called when a holder's own release has its reply, on the runtime that sent it. Tracks the
    /// release until all servers have replied.
    fn follow_up_holder_release(self: &Arc<Self>, claim: &Arc<Claim>) {
        let Some(remaining_replies) = self.backend.remaining_replies(claim) else {
            return;
        };
        let value = Arc::clone(&claim.value);
        self.unfinished.lock().insert(value, Arc::clone(claim));
        if self.table.is_closed() {
            self.take_over_unfinished();
        }
        let release = UnfinishedRelease {
            watchdog: Arc::clone(self),
            claim: Arc::clone(claim),
        };
        tokio::spawn(async move {
            remaining_replies.await;
            release.stop_tracking();
        });
    }

    /// Repeats all unfinished releases in the background, where they count as pending.
    pub(super) fn take_over_unfinished(self: &Arc<Self>) {
        let unfinished = mem::take(&mut *self.unfinished.lock());
        for claim in unfinished.into_values() {
            self.queue_leave(claim);
        }
    }
}

/// A release that some servers have not replied to yet. It is repeated in the background if this is
/// dropped before they do.
struct UnfinishedRelease {
    watchdog: Arc<Watchdog>,
    claim: Arc<Claim>,
}

impl UnfinishedRelease {
    /// Returns whether the release was still tracked: not if it has ended, or the watchdog has taken it
    /// over.
    fn stop_tracking(&self) -> bool {
        let mut unfinished = self.watchdog.unfinished.lock();
        unfinished.remove(&self.claim.value).is_some()
    }
}

impl Drop for UnfinishedRelease {
    fn drop(&mut self) {
        if !self.watchdog.is_forked() && self.stop_tracking() {
            self.watchdog.queue_leave(Arc::clone(&self.claim));
        }
    }
}
