//! The parameters of one exhaustive check: the clients, the number of failures and the injected
//! fault.

use super::fault::Fault;
use super::server::{Demand, Tick};

/// How a client behaves in a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Role {
    pub(crate) demand: Demand,
    /// The client is a writer that may downgrade to a reader.
    pub(crate) downgrades: bool,
    /// The client may ask to keep the lock for the next waiter in its process.
    pub(crate) keeps: bool,
    /// Those requests only ask for more tokens, so they keep the lock even if there are waiters.
    pub(crate) refills: bool,
    /// The client may cancel before it holds the lock.
    pub(crate) cancels: bool,
    /// The client joins at the front of the queue if another client has already finished.
    pub(crate) inherits: bool,
}

impl Role {
    pub(crate) const MUTEX: Self = Self {
        keeps: true,
        cancels: true,
        ..Self::of(Demand::MUTEX)
    };
    pub(crate) const READER: Self = Self::of(Demand::READER);
    pub(crate) const WRITER: Self = Self::of(Demand::WRITER);
    pub(crate) const DOWNGRADER: Self = Self {
        downgrades: true,
        ..Self::WRITER
    };
    pub(crate) const KEEPER: Self = Self {
        keeps: true,
        ..Self::WRITER
    };
    /// One permit out of two. `TWO_PERMITS` takes both.
    pub(crate) const PERMIT: Self = Self::of(Demand::permits(1, 2));
    pub(crate) const TWO_PERMITS: Self = Self::of(Demand::permits(2, 2));
    pub(crate) const CANCELLING_READER: Self = Self::READER.cancelling();
    pub(crate) const CANCELLING_WRITER: Self = Self::WRITER.cancelling();
    pub(crate) const CANCELLING_PERMIT: Self = Self::PERMIT.cancelling();
    pub(crate) const CANCELLING_TWO: Self = Self::TWO_PERMITS.cancelling();

    const fn of(demand: Demand) -> Self {
        Self {
            demand,
            downgrades: false,
            keeps: false,
            refills: false,
            cancels: false,
            inherits: false,
        }
    }

    pub(crate) const fn refilling(self) -> Self {
        Self {
            refills: true,
            ..self
        }
    }

    pub(crate) const fn inheriting(self) -> Self {
        Self {
            inherits: true,
            ..self
        }
    }

    pub(crate) const fn cancelling(self) -> Self {
        Self {
            cancels: true,
            ..self
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Network {
    /// Everything arrives at any time, in any order, or never. No client is required to act.
    Unreliable,
    /// Requests run on time and get replies, and running clients take their required steps on time.
    Timely {
        /// If set, all messages arrive immediately. Otherwise they arrive at any time, or never.
        instant_messages: bool,
    },
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Setup {
    /// Equal roles must be adjacent.
    pub(crate) roles: &'static [Role],
    pub(crate) network: Network,
    /// A foreign client may hold the lock at the start, and may delete its key at any time.
    pub(crate) has_foreign_client: bool,
    pub(crate) fault: Fault,
    /// The TTL of the lock.
    pub(crate) ttl: Tick,
    /// How long a waiter stays alive after a heartbeat.
    pub(crate) life: Tick,
    /// The maximum number of requests in flight per client. `requests` limits the total.
    pub(crate) requests_each: usize,
    pub(crate) requests: usize,
    /// The maximum number of messages in flight. Any further messages are lost.
    pub(crate) messages: usize,
    /// How many times a reply may be lost or late, a request may run twice, or a foreign client may
    /// delete the lock key.
    pub(crate) failures: u8,
    pub(crate) crashes: u8,
    pub(crate) stops: u8,
}

impl Setup {
    /// The interval between heartbeats in a timely network, where `DELAY` is how long a request is
    /// in flight. Their sum must be shorter than a waiter's lifetime, or no heartbeat would find a
    /// grant in time.
    pub(crate) const HEARTBEAT_INTERVAL: Tick = 1;
    pub(crate) const DELAY: Tick = 1;
    /// How long a client holds the lock, in a timely network.
    pub(crate) const HOLD: Tick = 1;

    pub(crate) const SMALL: Self = Self {
        roles: &[],
        network: Network::Unreliable,
        has_foreign_client: false,
        fault: Fault::None,
        ttl: 2,
        life: 2,
        requests_each: 1,
        requests: 2,
        messages: 1,
        failures: 1,
        crashes: 0,
        stops: 0,
    };

    pub(crate) const fn with_more_in_flight(self) -> Self {
        Self {
            requests_each: 2,
            requests: 3,
            messages: 2,
            ..self
        }
    }

    /// Returns whether two clients can hold the lock at the same time.
    pub(crate) fn can_share(&self) -> bool {
        let is_light = |role: &&Role| role.demand.weight == 1 && role.demand.limit > 1;
        let light = self.roles.iter().filter(is_light);
        light.count() > 1 || self.roles.iter().any(|role| role.downgrades)
    }

    /// Returns an age that no lease outlives.
    pub(crate) fn max_age(&self) -> Tick {
        self.ttl.max(self.life)
    }

    pub(crate) fn is_timely(&self) -> bool {
        self.network != Network::Unreliable
    }

    pub(crate) fn tracks_heartbeat_age(&self) -> bool {
        self.is_timely() || self.fault == Fault::LeaseFromLastSent
    }

    /// Returns the longest time for which the lock may be free while a client is waiting.
    pub(crate) fn longest_free(&self) -> Tick {
        Self::HEARTBEAT_INTERVAL + Self::DELAY
    }

    /// Returns the longest time for which a client may wait while no client is using the lock. Each
    /// client that is granted the lock but gives up before its heartbeat reports the grant costs
    /// one heartbeat, and so does each deletion. Each client that crashes or is paused costs the
    /// length of its lease.
    pub(crate) fn longest_wasted(&self) -> Tick {
        let heartbeats = self.roles.len() as Tick + self.failures;
        let deaths = self.crashes + self.stops;
        heartbeats * (Self::HEARTBEAT_INTERVAL + Self::DELAY)
            + deaths * (self.max_age() + Self::DELAY)
    }
}
