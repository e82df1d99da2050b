//! Computes and reports a grace period, whether it is explicit or automatic.

use std::sync::Arc;
use std::time::Duration;

use crate::backend::GraceCause;
use crate::telemetry::events::event;
use crate::types::options::margin;

/// Redis computes its uptime from two timestamps in whole seconds, so it can be this much too high.
pub(super) const UPTIME_RESOLUTION: Duration = Duration::from_secs(1);

pub(super) fn report_grace(server: Arc<str>, remaining: Duration, cause: GraceCause) {
    event!(
        info,
        "restart_grace",
        %server,
        ?remaining,
        cause = cause.as_str(),
        "redis grants no locks yet"
    );
}

/// Returns the remaining grace period for a server that has been up for `uptime` seconds. The
/// uptime can be negative if the server's clock was set back.
pub(super) fn remaining_grace(longest_ttl: Duration, uptime: i64) -> Duration {
    let uptime = Duration::from_secs(u64::try_from(uptime).unwrap_or(0));
    let shortest_uptime = uptime.saturating_sub(UPTIME_RESOLUTION);
    (longest_ttl + margin(longest_ttl)).saturating_sub(shortest_uptime)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p15_the_first_second_of_the_uptime_does_not_count() {
        let remaining = |uptime| remaining_grace(Duration::from_secs(10), uptime).as_millis();
        let uptimes = [i64::MIN, -1, 0, 1, 2, 11, 12, i64::MAX];
        let expected = [10_102, 10_102, 10_102, 10_102, 9_102, 102, 0, 0];
        assert_eq!(uptimes.map(remaining), expected);
    }
}
