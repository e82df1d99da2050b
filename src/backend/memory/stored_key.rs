//! The in-memory state of a single key: its holders and its waiters.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::backend::Claim;
use crate::types::holder::{Holder, Holders, Waiter};
use crate::types::kind::{Demand, Kind};
use crate::util::clock::Moment;

/// A key that has a holder or a waiter.
#[derive(Debug)]
pub(super) struct StoredKey {
    pub(super) holders: Vec<StoredHolder>,
    /// The waiters, in order of arrival.
    pub(super) queue: VecDeque<StoredWaiter>,
    /// The token that readers get. This is the last token reserved for this key or, if there is
    /// none, the value of the shared counter when the key was created.
    pub(super) fence: u64,
}

#[derive(Debug)]
pub(super) struct StoredHolder {
    pub(super) value: Arc<str>,
    /// The kind of lock currently held. A downgraded writer counts as a reader.
    pub(super) kind: Kind,
    /// When the holder last received fencing tokens, or `None` for a foreign value.
    pub(super) granted: Option<Moment>,
    pub(super) expires: Moment,
}

#[derive(Debug)]
pub(super) struct StoredWaiter {
    pub(super) claim: Arc<Claim>,
    /// How many fencing tokens to reserve for the waiter's grant.
    pub(super) token_count: u64,
    pub(super) arrived: Moment,
    /// When the waiter sent its last heartbeat.
    pub(super) last_heartbeat: Moment,
}

impl StoredKey {
    pub(super) fn to_holders(&self, now: Moment) -> Holders {
        let mut holders = Vec::from_iter(self.holders.iter().filter(|held| held.expires > now));
        holders.sort_by_key(|held| held.expires);
        let alive = self.queue.iter().filter(|waiter| waiter.is_alive(now));
        let waiters = Vec::from_iter(alive.map(|waiter| waiter.to_waiter(now)));
        Holders {
            holders: holders.iter().map(|held| held.to_holder(now)).collect(),
            waiting: waiters.len() as u64,
            waiters,
        }
    }

    /// Returns the value of the first waiter.
    pub(super) fn first_waiter(&self) -> Option<Arc<str>> {
        let first = self.queue.front()?;
        Some(Arc::clone(&first.claim.value))
    }

    /// Returns the kind of lock that the key's current holders have.
    pub(super) fn kind(&self) -> Option<Kind> {
        self.holders.first().map(|held| held.kind)
    }

    /// Returns `true` if the current holders leave room for a lock of this kind.
    pub(super) fn fits(&self, kind: Kind) -> bool {
        let Demand { weight, limit } = demand(kind);
        let weights = self.holders.iter().map(|held| demand(held.kind).weight);
        let used: u64 = weights.sum();
        self.kind()
            .is_none_or(|other| other.is_compatible_with(kind))
            && used + weight <= limit
    }

    /// Returns the time until the first lease expires, assuming that none is renewed. Returns zero
    /// if the key is free, and `None` if it has no TTL.
    pub(super) fn first_expiry(&self, now: Moment) -> Option<Duration> {
        let ends = self.holders.iter().map(|held| held.expires);
        let end = ends.min().unwrap_or(now);
        (end < Moment::NEVER).then(|| end.since(now))
    }
}

impl StoredHolder {
    fn to_holder(&self, now: Moment) -> Holder {
        let (value, ttl) = (self.value.as_bytes().to_vec(), self.expires.since(now));
        match self.kind {
            Kind::Mutex => Holder {
                since: self.granted.and_then(|granted| wall_time(granted, now)),
                ..Holder::new(value, (self.expires < Moment::NEVER).then_some(ttl))
            },
            _ => Holder::shared(value, demand(self.kind).weight, ttl),
        }
    }
}

impl StoredWaiter {
    fn to_waiter(&self, now: Moment) -> Waiter {
        Waiter::new(self.claim.value.as_bytes(), wall_time(self.arrived, now))
    }

    pub(super) fn is_alive(&self, now: Moment) -> bool {
        self.expires() > now
    }

    /// Returns when the waiter expires unless it sends another heartbeat.
    pub(super) fn expires(&self) -> Moment {
        self.last_heartbeat + self.claim.waiter_ttl()
    }
}

/// Converts a past moment to wall-clock time. This counts back from now, so that ages are still
/// correct with a paused clock.
fn wall_time(moment: Moment, now: Moment) -> Option<SystemTime> {
    SystemTime::now().checked_sub(now.since(moment))
}

/// Returns the weight and limit for a kind of lock. A mutex takes the only permit.
fn demand(kind: Kind) -> Demand {
    kind.demand().unwrap_or(Demand {
        weight: 1,
        limit: 1,
    })
}
