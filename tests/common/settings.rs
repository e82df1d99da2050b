//! Settings that differ from each other and from every default, so that a test fails if one of them
//! is ignored or mistaken for another. The defaults cannot show that, because `command_timeout`
//! equals `flush_timeout`, and `ttl` equals `outage_limit`.

use std::time::Duration;

use redlease::{Builder, Locker};

pub const OWNER: &str = "billing";
pub const PREFIX: &str = "app:";
pub const HANDOVER_FOR: Duration = Duration::from_secs(4);
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(7);
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(23);
pub const OUTAGE_LIMIT: Duration = Duration::from_secs(50);
pub const WAIT_LIMIT: Duration = Duration::from_secs(90);
pub const HOLD_AT_LEAST: Duration = Duration::from_secs(130);
pub const RENEW_EVERY: Duration = Duration::from_secs(170);
pub const TTL: Duration = Duration::from_secs(600);
pub const MAX_HOLD: Duration = Duration::from_secs(900);
pub const COUNTER_TTL: Duration = Duration::from_secs(2 * 60 * 60);
pub const RESTART_GRACE: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns a builder with all of these settings, except for `hold_at_least` and `restart_grace`,
/// which would keep most tests from getting their lock.
pub fn distinct_settings() -> Builder {
    Locker::builder()
        .owner(OWNER)
        .prefix(PREFIX)
        .handover_for(HANDOVER_FOR)
        .flush_timeout(FLUSH_TIMEOUT)
        .command_timeout(COMMAND_TIMEOUT)
        .outage_limit(OUTAGE_LIMIT)
        .wait_limit(WAIT_LIMIT)
        .renew_every(RENEW_EVERY)
        .ttl(TTL)
        .max_hold(MAX_HOLD)
        .fencing_counter_ttl(COUNTER_TTL)
}
