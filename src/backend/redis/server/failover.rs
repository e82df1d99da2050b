//! Holds back requests during a failover in which the old master still accepts writes.
//!
//! Sentinel announces a promotion up to a second after it happens. Anything written to the old
//! master in the meantime is lost, even if a remaining replica confirms it. A lost grant results in
//! two holders, and a lost release leaves the lock taken until its TTL expires.
//!
//! # Slow DNS
//!
//! Renewals are normally not held back, because the holder repeats a lost one on the new master.
//! With slow DNS, the key could expire there while the holder is still waiting for a lookup. We
//! therefore hold back renewals too, if the fastest lookup of a sentinel and the fastest lookup of
//! the master together took at least the timeout for connecting: 5 s, or `command_timeout` if that
//! is longer.
//!
//! Operators still have to pause writes, because this does not help in these cases:
//!
//! * DNS is only slow some of the time. For example, it became slow after the locker connected, or
//!   the resolver caches answers, merges queries or rotates its name servers.
//! * The only sentinels that need no slow lookup, such as those listed by IP address, are down.
//! * The sentinels take more than 2 s to announce the new master.
//! * The locker has no subscription to the sentinels, and needs a lookup to hear of the failover.

use std::time::Duration;

use crate::backend::redis::router::Router;
use crate::backend::redis::script::Script;
use crate::backend::redis::server::Server;

impl Server {
    /// Returns `true` if the script has to wait for the new master.
    pub(super) fn is_held_back(&self, script: Script) -> bool {
        match script {
            // Renewals can't wait, because the failover may be aborted or may outlast a short
            // lease. If a renewal is lost, the check on the new master finds that the key's TTL is
            // too short. See `RenewalPlan::checked`. For a patient renewal, the reply waits instead.
            // With slow DNS, that check could come after the key has expired, so renewals do wait.
            Script::Renew | Script::RenewMany | Script::SharedRenew => {
                self.router.failover_time_left().is_some() && self.has_slow_dns()
            }
            Script::Holder | Script::SharedHolder | Script::Kind => false,
            Script::Watch | Script::SharedWatch | Script::Unwatch => false,
            // This includes checks. A successful check would tell a caller queued behind other
            // tasks in this process that the lock is taken, when those tasks are really just being
            // held back (P13).
            _ => self.router.failover_time_left().is_some(),
        }
    }

    /// Returns whether DNS lookups have always taken at least as long as the timeout for connecting.
    ///
    /// While this is true, even an aborted failover delays renewals, including calls to `renew`, by up
    /// to 2 s. That can cost a lease with a TTL of about 3 s or less.
    fn has_slow_dns(&self) -> bool {
        matches!(&self.router, Router::One(connections) if connections.has_slow_dns())
    }

    /// Returns how much time to add to the timeout of a script that is held back.
    ///
    /// Without extra time, a commit that timed out would be in doubt even though it was never sent.
    /// A release that timed out would end its holder's turn, so the next acquire in this process
    /// could overtake it and wrongly find the lock taken (P13).
    pub(super) fn time_for_failover(&self, script: Script) -> Duration {
        match script {
            // The callers of these scripts retry them, and have their own time limits.
            Script::Acquire | Script::AcquireAll | Script::SharedAcquire => Duration::ZERO,
            Script::Enqueue | Script::SharedEnqueue => Duration::ZERO,
            Script::Raise | Script::RaiseAll => Duration::ZERO,
            Script::Check | Script::CheckMany | Script::SharedCheck => Duration::ZERO,
            _ => self.router.failover_time_left().unwrap_or_default(),
        }
    }
}
