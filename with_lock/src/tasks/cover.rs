//! Takes the lock again if Redis restarts without it, and keeps it while the job cleans up. If the job
//! has already finished, the lock is kept for the rest of `--hold-at-least`.
//!
//! By default, other runs only wait 2 s for a server that has just started, which is less than
//! `--grace`. We do not wait, so we get there first. The job is still terminated, because we cannot
//! know that the lock had no other holder in between. A snapshot can also bring back the key of an
//! earlier holder, in which case we are the first to queue for it.
//!
//! A key that an operator has released looks just like one that a restart has lost, but must stay
//! free. We tell them apart by the library's report of a new server.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use redlease::{Lock, LockGuard, LostReason};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::command_line::arguments::Run;
use crate::connecting::redis_options::Client;
use crate::output::warnings;
use crate::tasks::release::Release;

/// How long after a loss the report of a new server can arrive. It comes from another thread.
const REPORT_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Covers the clean-up and the minimum hold of one job.
pub(crate) struct Cover<'a> {
    run: &'a Run,
    client: &'a Client,
    /// A report stays unread until we know whether the key has survived that restart.
    new_servers: watch::Receiver<()>,
    /// The lock, if we have taken it again.
    held: Option<(Lock, LockGuard)>,
}

impl<'a> Cover<'a> {
    /// Starts looking out for restarts. Call this as soon as the lock is acquired.
    pub(crate) fn new(run: &'a Run, client: &'a Client) -> Self {
        Self {
            run,
            client,
            new_servers: warnings::new_servers(),
            held: None,
        }
    }

    /// Takes the lock again after each restart that loses it, until this future is dropped.
    pub(crate) async fn keep(&mut self, guard: &LockGuard) -> Infallible {
        while self.is_lost_in_restart(guard).await
            && let Some(lock) = self.lock_without_grace()
            && let Ok(taken) = lock.lock().await
        {
            self.held = Some((lock, taken));
        }
        pending().await
    }

    /// Releases the lock, if we have taken it again.
    pub(crate) async fn release(&mut self) -> Option<Release> {
        let (lock, guard) = self.held.take()?;
        Some(Release::attempt(lock, guard, Instant::now()).await)
    }

    /// Returns whether a restart may have lost the key.
    pub(crate) fn suspects_restart(&self) -> bool {
        self.new_servers.has_changed().unwrap_or(false)
    }

    /// Keeps the lock taken until `end`, if a restart is why its key is gone. Returns `None` if the
    /// hold remains lost.
    pub(crate) async fn restore_hold(&mut self, end: Instant) -> Option<()> {
        let report = timeout(REPORT_DELAY, self.new_servers.changed());
        report.await.ok()?.ok()?;
        // Waiting for another holder would delay the exit.
        let guard = self.lock_without_grace()?.try_lock().await.ok()??;
        guard.unlock_after(end - Instant::now()).await.ok()
    }

    /// Returns the lock on a locker that does not wait for a new server, if we may use one.
    fn lock_without_grace(&self) -> Option<Lock> {
        // An explicit grace period either outlasts the job, or is turned off. Neither may be bypassed.
        if self.run.restart_grace().is_some() {
            return None;
        }
        let locker = self.run.redis.locker_without_grace(self.client).ok()?;
        Some(self.run.lock(&locker))
    }

    /// Waits until our latest guard is lost, and returns whether a restart was the cause.
    async fn is_lost_in_restart(&mut self, first_guard: &LockGuard) -> bool {
        let guard = self.held.as_ref().map_or(first_guard, |(_, guard)| guard);
        loop {
            let mut reports = self.new_servers.clone();
            let lost_without_restart = async {
                guard.lost().cancelled().await;
                sleep(REPORT_DELAY).await;
            };
            tokio::select! {
                biased;
                Ok(()) = reports.changed() => {}
                () = lost_without_restart => return false,
                never = self.stay_connected(), if self.held.is_some() => match never {},
            }
            // If the key has survived this restart, a later loss has another cause.
            while guard.renew().await.is_err() && !guard.is_lost() {
                sleep(POLL_INTERVAL).await;
            }
            self.new_servers = reports;
            if let Some(reason) = guard.lost_reason() {
                return matches!(reason, LostReason::Removed | LostReason::Stolen);
            }
        }
    }

    /// Makes the run's own locker reconnect after a restart, although it no longer has a lease. The
    /// locker that does not wait for a new server does not report one either.
    async fn stay_connected(&self) -> Infallible {
        loop {
            let _ = self.run.lock(&self.client.locker).holders().await;
            sleep(POLL_INTERVAL).await;
        }
    }
}
