//! Determines the latest time at which a server may have lost writes.
//!
//! A reader gets the fencing token of the last writer. After a failover or a restart from a
//! snapshot, the counter may hold the stale token of an earlier writer. Because tokens are derived
//! from the wall clock, `shared_catch_up.lua` can recognize a stale counter by its value and raise
//! it, which keeps tokens in order (P8).

use crate::backend::Fences;
use crate::backend::redis::connection::Connection;

const MICROS_PER_SECOND: u64 = 1_000_000;

impl Connection {
    /// Returns the `connected` and `restarted` arguments for `shared_catch_up.lua`, as wall-clock
    /// times in microseconds.
    ///
    /// A restart closes the connection, so the server cannot have restarted after `connected`.
    /// `restarted` is the latest time at which it may have started from persisted data. This is 0 if
    /// it is known to have started empty, or if it does not report its uptime.
    pub(crate) fn data_age(&self) -> [u64; 2] {
        let restarted = self.info().restored_by.unwrap_or(0);
        [self.opened_at, restarted.min(self.opened_at)]
    }
}

/// Returns the latest time at which a server can have started, if it has just reported `uptime`.
pub(super) fn latest_start(uptime: i64) -> u64 {
    // The reported uptime can be up to one second too high.
    let uptime = u64::try_from(uptime).unwrap_or(0).saturating_sub(1);
    wall_clock().saturating_sub(uptime.saturating_mul(MICROS_PER_SECOND))
}

/// Returns the current time in microseconds, on the same scale as fencing tokens.
pub(crate) fn wall_clock() -> u64 {
    Fences::floor(1).first
}
