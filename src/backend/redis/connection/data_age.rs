//! Finds the last time at which a server may have lost writes.
//!
//! A reader gets the fencing token of the last writer. After a restart from a snapshot, or a failover, the
//! counter can hold an earlier writer's token. Tokens follow the wall clock, so `shared_catch_up.lua`
//! recognizes such a counter by its value, and raises the counter (P8).

use std::sync::OnceLock;

use redis::InfoDict;

use crate::backend::Fences;

const MICROS_PER_SECOND: u64 = 1_000_000;

/// What one connection knows of the age of its server's data. Times are of the wall clock, in
/// microseconds.
pub(crate) struct DataAge {
    /// When the connection was opened. A connection does not outlive its server, so no restart was later.
    pub(super) connected: u64,
    /// The latest time at which the server may have started with saved data. 0 if the server is known
    /// to have started empty, or does not report its uptime.
    pub(super) restarted: OnceLock<u64>,
}

impl DataAge {
    pub(super) fn of_new_connection() -> Self {
        Self {
            connected: wall_clock(),
            restarted: OnceLock::new(),
        }
    }
}

/// Computes [`DataAge::restarted`] from two sections of `INFO`.
pub(super) fn restart_time(server: &InfoDict, persistence: &InfoDict, now: u64) -> u64 {
    let evidence_of_data = ["rdb_last_load_keys_loaded", "aof_enabled", "loading"];
    let is_zero = |field: &&str| persistence.get(field) == Some(0);
    match server.get::<u64>("uptime_in_seconds") {
        Some(uptime) if !evidence_of_data.iter().all(is_zero) => {
            // The uptime can be up to a second too long.
            let uptime = uptime.saturating_sub(1).saturating_mul(MICROS_PER_SECOND);
            now.saturating_sub(uptime)
        }
        _ => 0,
    }
}

/// The time in microseconds, as fencing tokens count it.
pub(super) fn wall_clock() -> u64 {
    Fences::floor(1).first
}
