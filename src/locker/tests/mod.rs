//! Tests whole lockers on paused time.

mod command_timeout;
#[expect(dead_code, unreachable_pub, reason = "shared with the test programs")]
#[path = "../../../tests/common/load.rs"]
mod load;
mod network;
mod quorum_progress;
mod slow_dns;
mod stalls;

use std::env;
use std::ops::Range;

/// Returns the seeds to run. Set `REDLEASE_SEEDS` for a longer search.
fn seeds(usual: u64) -> Range<u64> {
    0..env::var("REDLEASE_SEEDS").map_or(usual, |count| count.parse().unwrap())
}
