//! A stand-in for the lock table, which belongs to a higher layer.

use super::*;

/// Remembers nothing. The tests in `acquire/` and `locker/` use a real lock table.
pub(super) struct NoHistory;

impl QueueHistory for NoHistory {
    fn record_pass(&self, _key: &Arc<Key>) {}

    fn last_pass(&self, _key: &Key) -> Option<Instant> {
        None
    }

    fn record_claim_ahead(&self, _key: &Key, _uuid: uuid::Uuid) -> Instant {
        Instant::now()
    }

    fn record_hold(&self, _claim: &Claim, _held_for: Duration) {}

    fn expected_hold(&self, _key: &Key) -> Option<Duration> {
        None
    }
}
