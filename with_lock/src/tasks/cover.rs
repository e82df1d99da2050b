//! Takes the lock again if Redis restarts without it, and keeps it while the job cleans up.
//!
//! By default, other runs only wait 2 s for a server that has just started, which is less than
//! `--grace`. We do not wait, so we get there first. The job is still terminated, because we cannot
//! know that the lock had no other holder in between.
//!
//! A key that an operator has released looks just like one that a restart has lost, but must stay
//! free. We tell them apart by the library's report of a new server.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use redlease::{Lock, LockGuard, LostReason};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::command_line::arguments::Run;
use crate::connecting::redis_options::Client;
use crate::output::warnings;
use crate::tasks::release::Release;

/// How long after a loss the report of a new server can arrive. It comes from another thread.
const REPORT_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Covers the clean-up of one job.
pub(crate) struct Cover {
    new_servers: watch::Receiver<()>,
    /// The lock, if we have taken it again.
    held: Option<(Lock, LockGuard)>,
}

impl Cover {
    /// Starts looking out for restarts. Call this as soon as the lock is acquired.
    pub(crate) fn new() -> Self {
        Self {
            new_servers: warnings::new_servers(),
            held: None,
        }
    }

    /// Takes the lock again after each restart that loses it, until this future is dropped.
    pub(crate) async fn keep(
        &mut self,
        run: &Run,
        client: &Client,
        guard: &LockGuard,
    ) -> Infallible {
        // An explicit grace period either outlasts the job, or is turned off. Neither may be bypassed.
        while run.restart_grace().is_none()
            && self
                .is_lost_in_restart(&run.lock(&client.locker), guard)
                .await
            && let Ok(locker) = run.redis.locker_without_grace(client)
            && let lock = run.lock(&locker).hold_at_least(Duration::ZERO)
            && let Ok(Some(guard)) = lock.try_lock().await
        {
            self.held = Some((lock, guard));
        }
        pending().await
    }

    /// Releases the lock, if we have taken it again.
    pub(crate) async fn release(self) -> Option<Release> {
        let (lock, guard) = self.held?;
        Some(Release::attempt(lock, guard, Instant::now()).await)
    }

    /// Waits until our latest guard is lost, and returns whether a restart was the cause. `lock` and
    /// `first_guard` belong to the run's own locker.
    async fn is_lost_in_restart(&mut self, lock: &Lock, first_guard: &LockGuard) -> bool {
        let guard = self.held.as_ref().map_or(first_guard, |(_, guard)| guard);
        loop {
            let lost_without_restart = async {
                guard.lost().cancelled().await;
                sleep(REPORT_DELAY).await;
            };
            tokio::select! {
                biased;
                Ok(()) = self.new_servers.changed() => {}
                () = lost_without_restart => return false,
                never = stay_connected(lock), if self.held.is_some() => match never {},
            }
            // If the key has survived this restart, a later loss has another cause.
            while guard.renew().await.is_err() {
                if let Some(reason) = guard.lost_reason() {
                    return reason == LostReason::Removed;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}

/// Makes the run's own locker reconnect after a restart, although it no longer has a lease. The
/// locker that does not wait for a new server does not report one either.
async fn stay_connected(lock: &Lock) -> Infallible {
    loop {
        let _ = lock.holders().await;
        sleep(POLL_INTERVAL).await;
    }
}
