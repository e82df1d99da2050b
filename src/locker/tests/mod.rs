//! Tests whole lockers on paused time.

#[expect(dead_code, unreachable_pub, reason = "shared with the test programs")]
#[path = "../../../tests/common/load.rs"]
mod load;
mod quorum_progress;
mod slow_dns;
