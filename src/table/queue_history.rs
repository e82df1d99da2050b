//! Remembers what a quorum has seen of a key's queue, from one call to the next.
//!
//! This is part of what the table remembers about a contended key, so it lasts for as long as the key
//! is in use, and is discarded with it (K1).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use uuid::Uuid;

use crate::backend::{Claim, QueueHistory};
use crate::table::LockTable;
use crate::types::key::Key;
use crate::types::timing::{PASS_CONTENTION, PASS_RETENTION};

/// Each shorter hold multiplies the expected one by this. Frequent long holds keep the estimate high,
/// but the effect of a single one is halved by every 14 others.
const HOLD_DECAY: f64 = 0.95;

impl QueueHistory for LockTable {
    fn record_pass(&self, key: &Arc<Key>) {
        loop {
            // The key may have left the table when a majority replied to its release.
            let state = self.get_or_insert(key);
            let mut record = state.lock();
            if record.is_retired {
                continue;
            }
            if !self.is_closed() {
                let remembered = record.remembered.get_or_insert_default();
                let now = self.clock.now();
                remembered.contended_until = remembered.contended_until.max(now + PASS_CONTENTION);
                remembered.forget_at = now + PASS_RETENTION;
                remembered.passed_on_at = Some(Instant::now());
            }
            return self.reschedule(&state, record);
        }
    }

    fn last_pass(&self, key: &Key) -> Option<Instant> {
        let state = self.get(key.name())?;
        state.lock().remembered.as_ref()?.passed_on_at
    }

    fn record_claim_ahead(&self, key: &Key, uuid: Uuid) -> Instant {
        let Some(state) = self.get(key.name()) else {
            return Instant::now();
        };
        let mut record = state.lock();
        let ahead = &mut record.remembered.get_or_insert_default().claim_ahead;
        ahead.take_if(|(known, _)| *known != uuid);
        let (_, since) = ahead.get_or_insert_with(|| (uuid, Instant::now()));
        *since
    }

    fn record_hold(&self, claim: &Claim, held_for: Duration) {
        if let Some(state) = self.get(claim.key.name())
            && let Some(remembered) = &mut state.lock().remembered
        {
            let hold = held_for + claim.min_hold_left(self.clock.now()).unwrap_or_default();
            let earlier = remembered.expected_hold.unwrap_or_default();
            remembered.expected_hold = Some(hold.max(earlier.mul_f64(HOLD_DECAY)));
        }
    }

    fn expected_hold(&self, key: &Key) -> Option<Duration> {
        let state = self.get(key.name())?;
        state.lock().remembered.as_ref()?.expected_hold
    }
}
