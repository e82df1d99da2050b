//! Starts the watchdog, and runs its loop: expire what is over, renew what is due, look after
//! those that wait, sleep.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tokio::runtime::{self, Handle, Runtime};
use tokio::time::{Instant, sleep, timeout};

use crate::backend::Backend;
use crate::table::{LocalUser, LockTable};
use crate::telemetry::{events, metrics};
use crate::types::timing::MAX_UNPOLLED_TIME;
use crate::util::clock::Clock;
use crate::util::panic::catch_panic;
use crate::watchdog::{IS_WATCHDOG_THREAD, LockerCore, Settings};

/// The longest sleep while a lease is held (D1).
const MAX_SLEEP: Duration = Duration::from_secs(1);
/// How long the watchdog continues with pending releases after the locker was dropped.
const MAX_LINGER: Duration = Duration::from_secs(10);

impl LockerCore {
    /// Starts a watchdog on a thread of its own. `table` has to receive the pushes of `backend`.
    pub(crate) fn start(
        backend: Arc<dyn Backend>,
        table: Arc<LockTable>,
        clock: Clock,
        settings: Settings,
    ) -> io::Result<Arc<Self>> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        // Unlike tokio's own drop, this one also works in asynchronous code.
        let runtime = scopeguard::guard(runtime?, Runtime::shutdown_background);
        let core = Self::new(runtime.handle().clone(), backend, table, clock, settings);
        let close_on_exit = CloseOnExit(Arc::clone(&core));
        thread::Builder::new()
            .name("redlease".to_owned())
            .spawn(move || {
                IS_WATCHDOG_THREAD.set(true);
                events::forward();
                metrics::forward();
                runtime.block_on(close_on_exit.run());
            })?;
        Ok(core)
    }

    /// Starts a watchdog as a task of a test's runtime whose clock is paused, so that both use the
    /// same clock. Such a runtime has only the caller's thread.
    pub(crate) fn start_on(
        runtime: &Handle,
        backend: Arc<dyn Backend>,
        table: Arc<LockTable>,
        clock: Clock,
        settings: Settings,
    ) -> Arc<Self> {
        let core = Self::new(runtime.clone(), backend, table, clock, settings);
        let _ = core.shared_thread.set(thread::current().id());
        runtime.spawn(CloseOnExit(Arc::clone(&core)).run());
        core
    }

    /// The loop of the watchdog. Returns after the last handle was dropped.
    pub(super) async fn run(self: &Arc<Self>) {
        loop {
            for claim in self.table.take_unwanted() {
                self.queue_leave(claim);
            }
            let now = self.clock.now();
            let due = self.table.due(now, self.settings.command_timeout);
            for held in due.over {
                self.expire(&held);
            }
            self.send_due(due.requests);
            for waiter in due.to_probe {
                self.probe(&waiter);
            }
            for wait in due.long_waits {
                self.report_long_wait(wait);
            }

            let wake_at = self.table.fall_asleep();
            let pause = wake_at.map(|at| at.since(self.clock.now()).min(MAX_SLEEP));
            tokio::select! {
                () = self.stop.notified() => break,
                () = self.table.due_earlier() => {}
                () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            }
        }
        let _ = timeout(MAX_LINGER, self.releases.wait_async()).await;
    }

    /// Wakes a user that others depend on. Takes its turn, or the lease that it was called to hold, if an
    /// earlier probe has not led to a poll in time (K6).
    fn probe(self: &Arc<Self>, waiter: &Arc<LocalUser>) {
        // A waker is the user's code.
        catch_panic(|| {
            if waiter.probe(Instant::now()) >= MAX_UNPOLLED_TIME
                && let Some(held) = self.table.reclaim(waiter)
            {
                self.release_in_background(&held);
            }
        });
    }
}

/// Closes the lock table when the watchdog ends, also by a panic (D2).
pub(super) struct CloseOnExit(pub(super) Arc<LockerCore>);

impl CloseOnExit {
    /// Runs the watchdog until it is stopped.
    async fn run(self) {
        self.0.run().await;
    }
}

impl Drop for CloseOnExit {
    fn drop(&mut self) {
        self.0.table.close();
    }
}
