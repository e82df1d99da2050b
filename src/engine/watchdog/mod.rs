//! The watchdog. Each iteration of its loop expires leases that have ended, renews those that are due,
//! checks on waiters, and then sleeps.
//!
//! Each locker has one watchdog. It is a thread with its own runtime and connection, and it also
//! serves the blocking API. This means that a caller keeps its leases, and is notified of a loss in
//! time, even if its own runtime is busy, blocked or shut down (P4, P12). The only exception is a
//! test with a paused clock, where the watchdog runs as a task on the caller's runtime.
//!
//! # Invariants
//!
//! * **D1** The watchdog never sleeps past the earliest entry in the lock table's schedule. While a
//!   lease is held, it sleeps for at most a second at a time, because its timer stops while the
//!   machine is suspended.
//! * **D2** If the watchdog stops for any reason, all held leases are lost and the locker is
//!   closed. No lease stays held without being renewed, and no caller is left waiting for the
//!   watchdog.
//! * **D3** Our own events never call a subscriber or a logger on the watchdog's thread. A loss is
//!   only reported after the lease is marked as lost, its token is cancelled and its turn has
//!   ended (P4).
//! * **D4** Callers cannot pile up work ahead of deadlines and renewals. Releases and cleanups go
//!   through a queue that sends a bounded number at a time (`engine/release/queue.rs`). Watches and
//!   campaigns share a limit on requests in flight, and each thread has at most one blocking call
//!   running here.

pub(crate) mod loss;
pub(crate) mod patient;
pub(crate) mod renew;
pub(crate) mod watch;

use std::io;
use std::mem::DropGuard;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tokio::runtime::{self, Handle, Runtime};
use tokio::time::{Instant, sleep, timeout};

use crate::backend::Backend;
use crate::engine::{IS_WATCHDOG_THREAD, LockerCore, Settings};
use crate::table::{LocalUser, LockTable};
use crate::telemetry::{events, metrics};
use crate::types::timing::MAX_UNPOLLED_TIME;
use crate::util::clock::Clock;
use crate::util::panic::catch_panic;

/// The longest sleep while a lease is held. The timer stops while the machine is suspended, so the
/// watchdog has to check the clock regularly (D1).
const MAX_SLEEP: Duration = Duration::from_secs(1);
/// How long the watchdog keeps working on pending releases after the locker is dropped.
const MAX_LINGER: Duration = Duration::from_secs(10);

impl LockerCore {
    /// Starts a watchdog on its own thread. `table` must be the push listener of `backend`.
    pub(crate) fn start(
        backend: Arc<dyn Backend>,
        table: Arc<LockTable>,
        clock: Clock,
        settings: Settings,
    ) -> io::Result<Arc<Self>> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        // Dropping a `Runtime` panics in async code, but `shutdown_background` works anywhere.
        let runtime = DropGuard::new(runtime?, Runtime::shutdown_background);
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

    /// Starts a watchdog as a task on a test runtime with a paused clock, so that both see the same
    /// time. Such a runtime runs only on the caller's thread.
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

    /// Runs the watchdog's main loop. Returns after the last handle is dropped.
    pub(super) async fn run(self: &Arc<Self>) {
        loop {
            for claim in self.table.take_orphaned_grants() {
                self.queue_leave(claim);
            }
            let now = self.clock.now();
            let due = self.table.due(now, self.settings.command_timeout);
            for held in due.ended {
                self.expire(&held);
            }
            self.send_due(due.requests);
            for waiter in due.to_probe {
                self.probe(&waiter);
            }
            for wait in due.long_waits {
                self.report_long_wait(wait);
            }

            let wake_at = self.table.plan_next_wake();
            let pause = wake_at.map(|at| at.since(self.clock.now()).min(MAX_SLEEP));
            tokio::select! {
                () = self.stop.notified() => break,
                () = self.table.due_earlier() => {}
                () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            }
        }
        let _ = timeout(MAX_LINGER, self.releases.wait_async()).await;
    }

    /// Wakes a user that others depend on, to check that it is still being polled. If it has
    /// ignored an earlier probe for too long, takes away its turn or the lease it was handed (K6).
    fn probe(self: &Arc<Self>, waiter: &Arc<LocalUser>) {
        // A waker runs user code, which may panic.
        catch_panic(|| {
            if waiter.probe(Instant::now()) >= MAX_UNPOLLED_TIME
                && let Some(held) = self.table.reclaim(waiter)
            {
                self.release_in_background(&held);
            }
        });
    }
}

/// Closes the lock table when the watchdog stops, even if it panics (D2).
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
