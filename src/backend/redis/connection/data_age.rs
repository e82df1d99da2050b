//! Determines the latest time at which a server may have lost writes.
//!
//! A reader gets the fencing token of the last writer. After a failover or a restart from a
//! snapshot, the counter may hold the stale token of an earlier writer. Because tokens are derived
//! from the wall clock, `shared_catch_up.lua` can recognize a stale counter by its value and raise
//! it, which keeps tokens in order (P8).

use std::sync::OnceLock;

use redis::InfoDict;
use tokio::time::Instant;

use crate::backend::Fences;
use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::failure::Failure;

const MICROS_PER_SECOND: u64 = 1_000_000;

/// What a connection knows about the age of its server's data. All times are wall-clock times in
/// microseconds.
pub(super) struct DataAge {
    /// When the connection was opened. A restart closes the connection, so the server cannot have
    /// restarted since.
    connected: u64,
    /// The latest time at which the server may have started from persisted data. This is 0 if the
    /// server is known to have started empty, or if it does not report its uptime.
    restarted: OnceLock<u64>,
}

impl DataAge {
    pub(super) fn of_new_connection() -> Self {
        Self {
            connected: wall_clock(),
            restarted: OnceLock::new(),
        }
    }
}

impl Connection {
    /// Returns the `connected` and `restarted` arguments for `shared_catch_up.lua`. The first call
    /// queries the server.
    pub(crate) async fn data_age(&self, deadline: Instant) -> Result<[u64; 2], Failure> {
        let age = &self.data_age;
        let restarted = match age.restarted.get() {
            Some(restarted) => *restarted,
            // A RESP2 server may be a proxy that closes the connection on an unknown command.
            None if !self.speaks_resp3 => 0,
            // Concurrent callers each send their own query. Sharing one would block them all if the
            // first caller stopped being polled.
            None => match Box::pin(self.fetch_restart_time(deadline)).await {
                Ok(restarted) => *age.restarted.get_or_init(|| restarted),
                Err(Failure::Fault(fault)) if fault.is_error_reply() => {
                    // Don't cache a temporary error, so that the next call tries again.
                    if fault.permanent {
                        *age.restarted.get_or_init(|| 0)
                    } else {
                        0
                    }
                }
                Err(failure) => return Err(failure),
            },
        };
        Ok([age.connected, restarted.min(age.connected)])
    }

    async fn fetch_restart_time(&self, deadline: Instant) -> Result<u64, Failure> {
        let info = async |section: &str| {
            let command = redis::cmd("INFO").arg(section).take();
            let info = redis::from_redis_value(self.send(&command, deadline).await?);
            Ok::<_, Failure>(info.unwrap_or_else(|_| InfoDict::new("")))
        };
        let (server, persistence) = tokio::try_join!(info("server"), info("persistence"))?;
        Ok(restart_time(&server, &persistence, wall_clock()))
    }
}

/// Computes [`DataAge::restarted`] from two sections of `INFO`.
fn restart_time(server: &InfoDict, persistence: &InfoDict, now: u64) -> u64 {
    let evidence_of_data = ["rdb_last_load_keys_loaded", "aof_enabled", "loading"];
    let is_zero = |field: &&str| persistence.get(field) == Some(0);
    match server.get::<u64>("uptime_in_seconds") {
        Some(uptime) if !evidence_of_data.iter().all(is_zero) => {
            // The reported uptime can be up to one second too high.
            let uptime = uptime.saturating_sub(1).saturating_mul(MICROS_PER_SECOND);
            now.saturating_sub(uptime)
        }
        _ => 0,
    }
}

/// Returns the current time in microseconds, on the same scale as fencing tokens.
fn wall_clock() -> u64 {
    Fences::floor(1).first
}
