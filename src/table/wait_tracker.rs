//! Finds waits that have lasted long enough to be reported. The watchdog looks for them whenever it
//! visits a key, and `engine/wait_reports.rs` emits the events and metrics.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::backend::Claim;
use crate::table::key_record::KeyRecord;
use crate::table::{LeaseRef, LocalUser};
use crate::telemetry::metrics;
use crate::telemetry::metrics::measurement::LONG_WAIT;
use crate::telemetry::throttle::Throttle;

/// How long a call waits in Redis before an event names the holder.
const NAME_HOLDER_AFTER: Duration = Duration::from_secs(5);
/// How often that event is repeated for a key.
const NAME_HOLDER_EVERY: Duration = Duration::from_secs(60);
/// How long to wait before warning about a wait that may never end. Guards are rarely held this
/// long, and programs that set a key's TTL in a separate step will have done so by then.
const WARN_AFTER: Duration = Duration::from_secs(30);

/// A wait to report.
#[derive(Debug)]
pub(crate) struct LongWait {
    pub(crate) cause: WaitCause,
    pub(crate) waited: Duration,
}

/// What a call is waiting for.
#[derive(Debug)]
pub(crate) enum WaitCause {
    /// Anything at all. This is only counted in the metrics.
    Any,
    /// Any holder. Contains the waiter's claim.
    Holder(Arc<Claim>),
    /// A key that never expires. Contains the waiter's claim.
    KeyWithoutTtl(Arc<Claim>),
    /// Guards in this process, possibly held by the waiting task itself. Contains the newest of
    /// their leases.
    OwnGuards(LeaseRef),
}

/// Tracks the waits for one key.
#[derive(Debug)]
pub(super) struct WaitTracker {
    /// Whether the last heartbeat found a key that never expires.
    pub(super) key_lacks_ttl: bool,
    holder_event_throttle: Throttle,
    metric_throttle: Throttle,
    /// The arrival time of the call that has waited longest for a key without a TTL.
    without_ttl: StallDetector<Instant>,
    /// The number of guards that other users in this process are waiting for, and their largest
    /// fencing token. At least one of the two changes whenever a guard is created or dropped.
    own_guards: StallDetector<(usize, u64)>,
}

impl Default for WaitTracker {
    fn default() -> Self {
        Self {
            key_lacks_ttl: false,
            holder_event_throttle: Throttle::every(NAME_HOLDER_EVERY),
            metric_throttle: Throttle::every(LONG_WAIT),
            without_ttl: StallDetector::new(None, Instant::now()),
            own_guards: StallDetector::new(None, Instant::now()),
        }
    }
}

impl KeyRecord {
    /// Returns the waits for this key that should be reported now.
    pub(super) fn take_long_waits(&mut self, now: Instant) -> Vec<LongWait> {
        let in_redis = self.longest_waiter_in_redis();
        let own_guards = self.awaited_guards();
        let first_arrival = metrics::ENABLED.then(|| self.first_arrival()).flatten();
        let waits = &mut self.remembered.get_or_insert_default().waits;
        let mut found = Vec::new();
        let mut add = |cause, waited| found.push(LongWait { cause, waited });

        if let Some(arrived) = first_arrival
            && now - arrived >= LONG_WAIT
            && waits.metric_throttle.allows_at((), now.into_std())
        {
            add(WaitCause::Any, now - arrived);
        }
        if let Some((arrived, claim)) = &in_redis
            && now - *arrived >= NAME_HOLDER_AFTER
            && waits.holder_event_throttle.allows_at((), now.into_std())
        {
            add(WaitCause::Holder(Arc::clone(claim)), now - *arrived);
        }
        let (arrived, claim) = in_redis.filter(|_| waits.key_lacks_ttl).unzip();
        if let Some((waited, claim)) = waits.without_ttl.update(arrived, now).zip(claim) {
            add(WaitCause::KeyWithoutTtl(claim), waited);
        }
        let (count, newest) = own_guards.unzip();
        let guards = count.zip(newest.as_ref().map(|held| held.lease.fence()));
        if let Some((waited, newest)) = waits.own_guards.update(guards, now).zip(newest) {
            add(WaitCause::OwnGuards(newest), waited);
        }
        found
    }

    /// Returns `true` if this process holds a lease while another of its users is waiting, either
    /// locally or in Redis.
    pub(super) fn is_lease_awaited(&self) -> bool {
        let waits_in_redis = |contender: &Arc<LocalUser>| contender.queued().is_some();
        !self.held.is_empty() && (self.has_waiters() || self.contenders().any(waits_in_redis))
    }

    /// Returns the arrival time of the call that has waited longest, not counting campaigns.
    fn first_arrival(&self) -> Option<Instant> {
        let is_call = |user: &&Arc<LocalUser>| !user.options.is_campaign;
        let first_in_process = self.waiters.iter().find(is_call);
        // A holder keeps its turn, but is no longer waiting.
        let contenders = self.contenders().filter(|user| user.is_contending());
        let calls = contenders.filter(is_call).chain(first_in_process);
        calls.map(|user| user.arrived).min()
    }

    /// Returns the arrival time and claim of the longest-waiting contender that is queued in Redis.
    fn longest_waiter_in_redis(&self) -> Option<(Instant, Arc<Claim>)> {
        let contenders = self.contenders();
        let queued = contenders.filter_map(|waiter| Some((waiter.arrived, waiter.queued()?)));
        queued.min_by_key(|(arrived, _)| *arrived)
    }

    /// If users in this process are waiting for leases that it holds itself, returns the number of
    /// those leases and the one with the largest fencing token.
    fn awaited_guards(&self) -> Option<(usize, LeaseRef)> {
        if !self.is_lease_awaited() {
            return None;
        }
        let newest = self.held.iter().max_by_key(|held| held.lease.fence())?;
        Some((self.held.iter().count(), newest.lease_ref()))
    }
}

/// Triggers a single warning when a state stays unchanged for [`WARN_AFTER`].
#[derive(Debug)]
struct StallDetector<State> {
    state: Option<State>,
    since: Instant,
    is_reported: bool,
}

impl<State: PartialEq> StallDetector<State> {
    fn new(state: Option<State>, since: Instant) -> Self {
        Self {
            state,
            since,
            is_reported: false,
        }
    }

    /// Records the current state. If it should be reported now, returns how long it has lasted.
    fn update(&mut self, state: Option<State>, now: Instant) -> Option<Duration> {
        if state.is_none() || state != self.state {
            *self = Self::new(state, now);
        }
        let lasted = now - self.since;
        (lasted >= WARN_AFTER && !mem::replace(&mut self.is_reported, true)).then_some(lasted)
    }
}
