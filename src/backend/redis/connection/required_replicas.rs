//! Defines `RequiredReplicas`, the setting of `wait_for_replicas` and the times that follow from it.

use std::time::Duration;

/// The timeout of `WAIT` is the timeout of a command divided by this.
const WAITS_PER_COMMAND_TIMEOUT: u32 = 4;
/// `WAIT` counts in milliseconds, and 0 would mean no timeout.
const MIN_WAIT: Duration = Duration::from_millis(1);
/// Releases and heartbeats are held up behind a `WAIT`, so it stays short even if `command_timeout` is
/// long.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// An idle server checks timeouts only ten times a second, so a `WAIT` can end this much too late.
const SERVER_DELAY: Duration = Duration::from_millis(150);

/// How many replicas have to confirm a write, and how soon.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequiredReplicas {
    pub(super) count: u32,
    pub(super) command_timeout: Duration,
}

impl RequiredReplicas {
    /// Returns `None` if no replica is required.
    pub(crate) fn new(count: u32, command_timeout: Duration) -> Option<Self> {
        (count > 0).then_some(Self {
            count,
            command_timeout,
        })
    }

    /// The timeout that `WAIT` is sent with.
    pub(super) fn timeout(self) -> Duration {
        let timeout = self.command_timeout / WAITS_PER_COMMAND_TIMEOUT;
        Duration::from_millis(timeout.clamp(MIN_WAIT, MAX_WAIT).as_millis() as u64)
    }

    /// How long a `WAIT` can block its connection.
    pub(super) fn max_block(self) -> Duration {
        self.timeout() + SERVER_DELAY
    }
}
