//! Closes a locker and waits for its keys to be released.
//!
//! The async and blocking APIs wait in the same steps:
//!
//! 1. Calls that are acquiring a lock fail on their next poll and undo their requests. If a call is
//!    not polled in time, its claim is released on its behalf.
//! 2. Calls that are releasing a lock or giving it away finish.
//! 3. Background releases finish.
//! 4. If a release was abandoned and its key may still exist, the wait returns an error.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{self, Instant};

use crate::backend::cleanup_plan::Event;
use crate::engine::LockerCore;
use crate::error::Fault;
use crate::table::ClosedKeys;

impl LockerCore {
    /// Fails all current and future waiters, and releases every lease. Each lease is marked as
    /// lost, unless its holder was already releasing it.
    pub(crate) fn close(self: &Arc<Self>) {
        // A concurrent `close` will find no leases after this point, but must still wait for their
        // releases.
        let _pending = self.releases.enter();
        let ClosedKeys { queued, held } = self.table.close();
        // Do this here, because the waiters' futures may not be polled any time soon.
        for claim in queued {
            self.queue_leave(claim);
        }
        self.withdraw_offered_votes();
        for held in &held {
            self.queue_release(Arc::clone(&held.claim));
        }
        for claim in self.unfinished.claims() {
            self.handle_cleanup_event(&claim, Event::Closing);
        }
        self.release_queue.admit_all();
        for held in &held {
            if held.lease.was_lost() {
                self.report_lost(held);
            }
        }
    }

    /// Waits until the keys of a closed locker are released, for at most `timeout`.
    pub(crate) async fn wait_until_released(
        self: &Arc<Self>,
        timeout: Duration,
    ) -> Result<(), Fault> {
        let calls_deadline = Instant::now() + self.max_call_time();
        let steps = async {
            let attempts = self.attempts.wait_async();
            let attempts_timeout = self.attempts_timeout(timeout);
            if time::timeout(attempts_timeout, attempts).await.is_err() {
                self.undo_attempts();
            }
            let _ = time::timeout_at(calls_deadline, self.calls.wait_async()).await;
            self.releases.wait_async().await;
        };
        match time::timeout(timeout, steps).await {
            Ok(()) => self.unfinished.ensure_no_abandoned_keys(),
            Err(_) => Err(self.unconfirmed_fault()),
        }
    }

    /// Like [`wait_until_released`](Self::wait_until_released), but blocks the thread.
    pub(crate) fn block_until_released(self: &Arc<Self>, timeout: Duration) -> Result<(), Fault> {
        let began = std::time::Instant::now();
        let remaining = |limit: Duration| limit.saturating_sub(began.elapsed());
        if !self.attempts.wait(self.attempts_timeout(timeout)) {
            self.undo_attempts();
        }
        let have_calls_ended = self
            .calls
            .wait(remaining(self.max_call_time().min(timeout)));
        let is_timeout_over = !have_calls_ended && timeout <= self.max_call_time();
        if is_timeout_over || !self.releases.wait(remaining(timeout)) {
            return Err(self.unconfirmed_fault());
        }
        self.unfinished.ensure_no_abandoned_keys()
    }

    /// Returns how long a call can take to finish after the close, provided that it is polled.
    /// `close` waits no longer than this for a call that is not polled.
    fn max_call_time(&self) -> Duration {
        3 * self.settings.command_timeout
    }

    /// Returns how long to wait for calls that are acquiring, leaving enough time to release their
    /// claims afterwards.
    fn attempts_timeout(&self, timeout: Duration) -> Duration {
        self.max_call_time().min(timeout / 2)
    }

    /// Releases any locks that Redis may have granted to calls that have not been polled since the
    /// close (P10).
    fn undo_attempts(self: &Arc<Self>) {
        for claim in self.table.rejected_claims() {
            self.queue_leave(claim);
        }
    }

    pub(super) fn unconfirmed_fault(&self) -> Fault {
        let server = self.backend.server();
        Fault::no_reply(&server, "releases were not confirmed in time")
    }
}
