//! Takes turns and leases back from futures that are not polled (K6).

use std::sync::Arc;

use tokio::time::Instant;

use crate::table::LocalUser;
use crate::types::timing::MAX_UNPOLLED_TIME;
use crate::util::panic::catch_panic;
use crate::watchdog::LockerCore;

impl LockerCore {
    /// Wakes a user that others depend on. Takes its turn, or the lease that it was called to hold, if an
    /// earlier probe has not led to a poll in time.
    pub(super) fn probe(self: &Arc<Self>, waiter: &Arc<LocalUser>) {
        // A waker is the user's code.
        catch_panic(|| {
            if waiter.probe(Instant::now()) >= MAX_UNPOLLED_TIME
                && let Some(held) = self.table.reclaim(waiter)
            {
                self.release_in_background(&held);
            }
        });
    }
}
