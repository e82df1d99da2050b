//! Finds the waits that have lasted long enough to be reported. The watchdog looks for them whenever it
//! visits a key, and `watchdog/long_waits.rs` emits the events.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::backend::Claim;
use crate::table::key_record::KeyRecord;
use crate::table::{HeldLease, LocalUser};
use crate::telemetry::throttle::Throttle;

/// How long a call waits in Redis before an event names the holder.
const NAME_HOLDER_AFTER: Duration = Duration::from_secs(5);
/// How often that event is repeated for a key.
const NAME_HOLDER_EVERY: Duration = Duration::from_secs(60);
/// How long a wait that may never end lasts before a warning. Guards are seldom held for as long, and
/// programs that set the TTL of a key later have done so by then.
const WARN_AFTER: Duration = Duration::from_secs(30);

/// A wait to report.
#[derive(Debug)]
pub(crate) struct LongWait {
    pub(crate) awaited: Awaited,
    pub(crate) waited: Duration,
}

/// What a call waits for.
#[derive(Debug)]
pub(crate) enum Awaited {
    /// Any holder. The claim is the waiter's.
    Holder(Arc<Claim>),
    /// A key that does not expire. The claim is the waiter's.
    KeyWithoutTtl(Arc<Claim>),
    /// Guards of this process, perhaps of the very task that waits. The lease is the newest of theirs.
    OwnGuards(HeldLease),
}

/// What is known of the waits for one key.
#[derive(Debug)]
pub(super) struct Waits {
    /// The last heartbeat found a key that does not expire.
    pub(super) key_lacks_ttl: bool,
    holder_named: Throttle,
    /// The arrival of the call that has waited longest for a key without a TTL.
    without_ttl: Standstill<Instant>,
    /// The number of the guards that others of this process wait for, and their largest fencing token. One
    /// of the two changes when a guard ends or begins.
    own_guards: Standstill<(usize, u64)>,
}

impl Default for Waits {
    fn default() -> Self {
        Self {
            key_lacks_ttl: false,
            holder_named: Throttle::every(NAME_HOLDER_EVERY),
            without_ttl: Standstill::new(None, Instant::now()),
            own_guards: Standstill::new(None, Instant::now()),
        }
    }
}

impl KeyRecord {
    /// Returns the waits for the key that are to be reported now.
    pub(super) fn take_long_waits(&mut self, now: Instant) -> Vec<LongWait> {
        let in_redis = self.longest_waiter_in_redis();
        let own_guards = self.awaited_guards();
        let waits = &mut self.remembered.get_or_insert_default().waits;
        let mut found = Vec::new();
        let mut add = |awaited, waited| found.push(LongWait { awaited, waited });

        if let Some((arrived, claim)) = &in_redis
            && now - *arrived >= NAME_HOLDER_AFTER
            && waits.holder_named.allows_at((), now.into_std())
        {
            add(Awaited::Holder(Arc::clone(claim)), now - *arrived);
        }
        let (arrived, claim) = in_redis.filter(|_| waits.key_lacks_ttl).unzip();
        if let Some((waited, claim)) = waits.without_ttl.update(arrived, now).zip(claim) {
            add(Awaited::KeyWithoutTtl(claim), waited);
        }
        let (count, newest) = own_guards.unzip();
        let guards = count.zip(newest.as_ref().map(|held| held.lease.fence()));
        if let Some((waited, newest)) = waits.own_guards.update(guards, now).zip(newest) {
            add(Awaited::OwnGuards(newest), waited);
        }
        found
    }

    /// Whether this process holds a lease, while one of its users waits here or in Redis.
    pub(super) fn is_lease_awaited(&self) -> bool {
        let waits_in_redis = |contender: &Arc<LocalUser>| contender.queued().is_some();
        !self.held.is_empty() && (self.has_waiters() || self.contenders().any(waits_in_redis))
    }

    /// The arrival and the claim of the contender that has waited longest, among those in the queue in
    /// Redis.
    fn longest_waiter_in_redis(&self) -> Option<(Instant, Arc<Claim>)> {
        let contenders = self.contenders();
        let queued = contenders.filter_map(|waiter| Some((waiter.arrived, waiter.queued()?)));
        queued.min_by_key(|(arrived, _)| *arrived)
    }

    /// How many leases of this process others of it wait for, and the one with the largest fencing token.
    fn awaited_guards(&self) -> Option<(usize, HeldLease)> {
        if !self.is_lease_awaited() {
            return None;
        }
        let newest = self.held.iter().max_by_key(|held| held.lease.fence())?;
        Some((self.held.iter().count(), newest.held_lease()))
    }
}

/// A state that is worth one warning if it stays the same for [`WARN_AFTER`].
#[derive(Debug)]
struct Standstill<State> {
    state: Option<State>,
    since: Instant,
    is_reported: bool,
}

impl<State: PartialEq> Standstill<State> {
    fn new(state: Option<State>, since: Instant) -> Self {
        Self {
            state,
            since,
            is_reported: false,
        }
    }

    /// Records the present state. Returns for how long it has lasted, if that is to be reported now.
    fn update(&mut self, state: Option<State>, now: Instant) -> Option<Duration> {
        if state.is_none() || state != self.state {
            *self = Self::new(state, now);
        }
        let lasted = now - self.since;
        (lasted >= WARN_AFTER && !mem::replace(&mut self.is_reported, true)).then_some(lasted)
    }
}
