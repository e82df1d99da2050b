//! Holds requests back while a failover replaces a master that still takes writes.
//!
//! Sentinel announces a promotion up to a second late. What the former master writes meanwhile is lost,
//! even if the replica that is left confirms it: a grant gives two holders, and a release leaves its lock
//! taken for a TTL.

use std::time::Duration;

use crate::backend::redis::script::Script;
use crate::backend::redis::server::Server;

impl Server {
    /// Whether a script has to wait for the next master.
    pub(super) fn is_held_back(&self, script: Script) -> bool {
        match script {
            // The failover may come to nothing, or take longer than a short lease has left. If a renewal
            // is lost, the check at the next master finds the key too short: see `RenewalPlan::checked`.
            Script::Renew | Script::RenewMany | Script::SharedRenew => false,
            Script::Holder | Script::SharedHolder | Script::Kind => false,
            Script::Watch | Script::SharedWatch | Script::Unwatch => false,
            // Also a check: its reply tells a caller behind others of its process that the lock is
            // taken, and not that those others are held back (P13).
            _ => self.router.failover_left().is_some(),
        }
    }

    /// How much time a script that is held back gets beyond its timeout.
    ///
    /// A commit that timed out would be in doubt although it was never sent. A release would end its holder's
    /// turn, and the next acquire of this process could overtake the release and find the lock taken (P13).
    pub(super) fn time_for_failover(&self, script: Script) -> Duration {
        match script {
            // Their callers repeat them, and have time limits of their own.
            Script::Acquire | Script::AcquireAll | Script::SharedAcquire => Duration::ZERO,
            Script::Enqueue | Script::SharedEnqueue => Duration::ZERO,
            Script::Raise | Script::RaiseAll => Duration::ZERO,
            Script::Check | Script::CheckMany | Script::SharedCheck => Duration::ZERO,
            _ => self.router.failover_left().unwrap_or_default(),
        }
    }
}
