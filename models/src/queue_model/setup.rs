//! What one exhaustive check assumes: which clients, how many mishaps, which fault.

use super::fault::Fault;
use super::server::{Demand, Tick};

/// What a client of the check does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Role {
    pub(crate) demand: Demand,
    /// A writer that may go on as a reader.
    pub(crate) downgrades: bool,
    /// May ask whether it can go on, for the next one of its process.
    pub(crate) keeps: bool,
    /// May want the lock no more before it holds.
    pub(crate) cancels: bool,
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
    /// One of two, and two of two.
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
            cancels: false,
        }
    }

    const fn cancelling(self) -> Self {
        Self {
            cancels: true,
            ..self
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Network {
    /// Everything arrives at any time, in any order, or never; nobody need ever act.
    Unreliable,
    /// Requests run in time and are answered; clients that run do in time what they owe.
    Timely {
        /// All messages arrive at once; else at any time, or never.
        instant_messages: bool,
    },
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Setup {
    /// Equal ones stand beside each other.
    pub(crate) roles: &'static [Role],
    pub(crate) network: Network,
    /// Others hold the lock at the start, perhaps, and delete its key at any moment.
    pub(crate) has_foreign_client: bool,
    pub(crate) fault: Fault,
    /// The TTL of the lock.
    pub(crate) ttl: Tick,
    /// How long a waiter lives after a heartbeat.
    pub(crate) life: Tick,
    /// How many requests of one client, and of all, are under way at once.
    pub(crate) requests_each: usize,
    pub(crate) requests: usize,
    /// How many messages are under way at once; further ones are lost.
    pub(crate) messages: usize,
    /// How often an answer is lost or comes too late, a request runs twice, or others delete the
    /// lock key.
    pub(crate) failures: u8,
    pub(crate) crashes: u8,
    pub(crate) stops: u8,
}

impl Setup {
    /// The distance of heartbeats, and how long a request is under way, in a timely network. Both
    /// together are shorter than a waiter's life, or no heartbeat would find a grant in time.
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

    /// Whether two can hold at once.
    pub(crate) fn can_share(&self) -> bool {
        let is_light = |role: &&Role| role.demand.weight == 1 && role.demand.limit > 1;
        let light = self.roles.iter().filter(is_light);
        light.count() > 1 || self.roles.iter().any(|role| role.downgrades)
    }

    /// An age that no lease outlives.
    pub(crate) fn max_age(&self) -> Tick {
        self.ttl.max(self.life)
    }

    pub(crate) fn is_timely(&self) -> bool {
        self.network != Network::Unreliable
    }

    pub(crate) fn tracks_heartbeat_age(&self) -> bool {
        self.is_timely() || self.fault == Fault::LeaseFromLastSent
    }

    /// For how long, at most, the lock is free while somebody waits.
    pub(crate) fn longest_free(&self) -> Tick {
        Self::HEARTBEAT_INTERVAL + Self::DELAY
    }

    /// For how long, at most, somebody waits while nobody has the lock: each client that is
    /// granted it, and gives up before its heartbeat tells it so, costs a heartbeat; each deletion
    /// costs one; and each client that dies or stops costs what its lease lasts.
    pub(crate) fn longest_wasted(&self) -> Tick {
        let heartbeats = self.roles.len() as Tick + self.failures;
        let deaths = self.crashes + self.stops;
        heartbeats * (Self::HEARTBEAT_INTERVAL + Self::DELAY)
            + deaths * (self.max_age() + Self::DELAY)
    }
}
