//! Divides the lease into a time to work and a time to clean up.
//!
//! The job must be gone before the lock is free. The lease therefore lasts for `--ttl` plus
//! `--grace`, and if it is not renewed, the job is terminated when only `--grace` is left.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use redlease::LockGuard;
use tokio::time::sleep;

/// From this `--ttl` on, the watchdog replaces a silent connection before the job has to stop.
const SHORT_TTL: Duration = Duration::from_secs(3);

#[derive(Clone, Copy)]
pub(crate) struct Lease {
    pub(crate) ttl: Duration,
    /// How long the job can clean up if the lease is not renewed.
    pub(crate) grace: Duration,
}

impl Lease {
    /// A restart grace of zero is turned off, and any other limits the length of a lease.
    pub(crate) fn new(ttl: Duration, grace: Duration, restart_grace: Option<Duration>) -> Self {
        let grace = match restart_grace {
            None | Some(Duration::ZERO) => grace,
            Some(longest) => grace.min(longest.saturating_sub(ttl)),
        };
        Self { ttl, grace }
    }

    pub(crate) fn length(self) -> Duration {
        self.ttl.saturating_add(self.grace)
    }

    /// Returns how much of a guard's remaining time is kept for cleaning up. The library's safety
    /// margin takes 1 % of the whole lease, which a short `--ttl` could not make up for.
    pub(crate) fn reserve(self) -> Duration {
        self.grace - self.grace / 100
    }

    /// Returns how much longer the job may work unless the lease is renewed.
    pub(crate) fn time_to_work(self, guard: &LockGuard) -> Duration {
        guard.remaining().saturating_sub(self.reserve())
    }

    /// With a short `--ttl`, renews the lease whenever the watchdog is late, until this future is
    /// dropped.
    ///
    /// The watchdog fits its timeouts to the whole lease, so it can wait on a silent connection for
    /// longer than the job may work. Our renewal uses another connection, which has been idle, and
    /// which the library therefore replaces quickly if it is silent too. A shorter `command_timeout`
    /// would also shorten the wait for replicas.
    pub(crate) async fn back_up_renewals(self, guard: &LockGuard) -> Infallible {
        // The watchdog renews when two thirds are left.
        let late = self.ttl / 5 * 2;
        while self.ttl < SHORT_TTL && !self.grace.is_zero() && !guard.is_lost() {
            let until_late = self.time_to_work(guard).saturating_sub(late);
            sleep(until_late.max(self.ttl / 10)).await;
            if self.time_to_work(guard) <= late {
                // The supervisor notices if the lease is not renewed.
                let _ = guard.renew().await;
            }
        }
        pending().await
    }
}
