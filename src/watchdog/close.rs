//! Closes a locker, and waits until its keys are released.
//!
//! The wait has the same steps in both APIs:
//!
//! 1. Calls that are acquiring a lock fail when they are polled, and undo their requests. If a call is
//!    not polled in time, its claim is released for it.
//! 2. Calls that release a lock or give it away end.
//! 3. The releases in the background end.
//! 4. If a release was given up while its key may still exist, that is an error.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{self, Instant};

use crate::backend::clean_up_plan::Event;
use crate::error::Fault;
use crate::table::ClosedKeys;
use crate::watchdog::LockerCore;

impl LockerCore {
    /// Fails all present and future waiters of the locker, and releases every lease. A lease is lost by
    /// that, unless its holder is releasing it already.
    pub(crate) fn close(self: &Arc<Self>) {
        // Another `close` finds no leases from here on, and has to wait for their releases, too.
        let _pending = self.releases.enter();
        let ClosedKeys { queued, held } = self.table.close();
        // Done here, because the futures of the waiters may not be polled soon.
        for claim in queued {
            self.queue_leave(claim);
        }
        for held in &held {
            self.queue_release(Arc::clone(&held.claim));
        }
        for claim in self.unfinished.claims() {
            self.follow_plan(&claim, Event::Closing);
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
            Ok(()) => self.unfinished.ensure_no_key_is_left(),
            Err(_) => Err(self.not_confirmed()),
        }
    }

    /// Like [`wait_until_released`](Self::wait_until_released), but blocks the thread.
    pub(crate) fn block_until_released(self: &Arc<Self>, timeout: Duration) -> Result<(), Fault> {
        let began = std::time::Instant::now();
        let rest_of = |limit: Duration| limit.saturating_sub(began.elapsed());
        if !self.attempts.wait(self.attempts_timeout(timeout)) {
            self.undo_attempts();
        }
        let have_calls_ended = self.calls.wait(rest_of(self.max_call_time().min(timeout)));
        let is_timeout_over = !have_calls_ended && timeout <= self.max_call_time();
        if is_timeout_over || !self.releases.wait(rest_of(timeout)) {
            return Err(self.not_confirmed());
        }
        self.unfinished.ensure_no_key_is_left()
    }

    /// How long a call can take to end after the close, if it is polled. `close` waits no longer
    /// for a call that is not polled.
    fn max_call_time(&self) -> Duration {
        3 * self.settings.command_timeout
    }

    /// How long to wait for the calls that are acquiring. Leaves time to release their claims.
    fn attempts_timeout(&self, timeout: Duration) -> Duration {
        self.max_call_time().min(timeout / 2)
    }

    /// Releases what Redis may have granted to calls that were not polled since the close (P10).
    fn undo_attempts(self: &Arc<Self>) {
        for claim in self.table.claims_turned_away() {
            self.queue_leave(claim);
        }
    }

    pub(super) fn not_confirmed(&self) -> Fault {
        let server = self.backend.server();
        Fault::no_reply(&server, "releases were not confirmed in time")
    }
}
