//! The server's state: the holders of a lock, the queue and the fencing counter.

pub(crate) type Name = u8;
/// A duration. The model's clock is only as fine as is needed to tell the cases apart.
pub(crate) type Tick = u8;
/// A fencing token.
pub(crate) type Token = u16;

/// A program that is not one of the model's clients.
pub(crate) const FOREIGN_CLIENT: Name = Name::MAX;

/// The limit of a read-write lock. A writer takes all of these permits.
pub(crate) const ALL: u64 = 1 << 40;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// Has its own scripts.
    Mutex,
    ReadWrite,
    Semaphore,
}

/// What a claim asks for: `weight` out of `limit` permits. A mutex is a semaphore with one permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Demand {
    pub(crate) kind: Kind,
    pub(crate) weight: u64,
    pub(crate) limit: u64,
}

impl Demand {
    pub(crate) const MUTEX: Self = Self::of(Kind::Mutex, 1, 1);
    pub(crate) const READER: Self = Self::of(Kind::ReadWrite, 1, ALL);
    pub(crate) const WRITER: Self = Self::of(Kind::ReadWrite, ALL, ALL);

    pub(crate) const fn permits(weight: u64, limit: u64) -> Self {
        Self::of(Kind::Semaphore, weight, limit)
    }

    const fn of(kind: Kind, weight: u64, limit: u64) -> Self {
        Self {
            kind,
            weight,
            limit,
        }
    }

    pub(crate) fn is_mutex(self) -> bool {
        self.kind == Kind::Mutex
    }

    pub(crate) fn takes_new_token(self) -> bool {
        self != Self::READER
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Server {
    /// The lock key. This is either a string, or a sorted set together with the fields of the
    /// weights hash.
    pub(crate) holders: Vec<Holder>,
    /// The `''` field of the weights hash.
    pub(crate) sum: u64,
    /// The remaining TTL of the lock key and the hash.
    pub(crate) expiry: Tick,
    /// The queue and its records, whose entries are added and removed together.
    pub(crate) queue: Vec<QueueEntry>,
    pub(crate) fence: Option<Token>,
    pub(crate) history: History,
}

/// Bookkeeping that exists only in the model, and is used to check the scripts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct History {
    /// The waiters, in the order in which their first heartbeats ran, less any head start.
    pub(crate) arrivals: Vec<Name>,
    /// The largest fencing token issued so far.
    pub(crate) max_token: Token,
    /// A client was granted the lock ahead of a live waiter that had arrived earlier.
    pub(crate) overtaken: bool,
    /// A script did not grant the lock to the first live waiter, although that waiter would have
    /// fitted.
    pub(crate) missed_grant: bool,
    /// The token of a writer or permit holder did not increase, or a reader's token differed from
    /// the last writer's.
    pub(crate) has_wrong_token: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Holder {
    pub(crate) value: Name,
    /// The remaining lease. At zero the holder has expired, but it stays until a script removes it.
    pub(crate) remaining: Tick,
    /// The recorded weight, minus one.
    pub(crate) extra_weight: u64,
    /// The demand that it was granted or downgraded to. Exists only in the model.
    pub(crate) demand: Demand,
    /// The remaining lease, counting only its grant and its own requests. Exists only in the model.
    pub(crate) own_remaining: Tick,
}

/// A waiter's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct QueueEntry {
    pub(crate) value: Name,
    pub(crate) demand: Demand,
    /// The remaining lifetime: `beat + life - now`.
    pub(crate) remaining: Tick,
    /// The time since it sent the last heartbeat that ran: `now - stamp`.
    pub(crate) stamp: Tick,
}

/// The message that is published to a waiter when it is granted the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Message {
    pub(crate) to: Name,
    pub(crate) token: Token,
    pub(crate) stamp: Tick,
    /// The minimum time after the stamp for which the server keeps the lease.
    pub(crate) life: Tick,
    /// A foreign client deleted the lock key after this grant.
    pub(crate) key_deleted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Granted(Token),
    /// Another client's script had already granted the lock to the caller.
    AlreadyGranted(Token),
    Waiting {
        is_first: bool,
        /// The time until the earliest lease expires.
        remaining: Tick,
    },
    /// The lock is held as another kind: as a semaphore instead of a read-write lock, or vice
    /// versa.
    OtherKind,
    NotOurs,
    PassedOn,
    /// The remaining lease.
    Remaining(Tick),
    /// The total weight held and the number of waiters.
    Used {
        weight: u64,
        waiting: usize,
    },
    Done(bool),
}

impl Reply {
    /// Returns whether the caller held the lock.
    pub(crate) fn caller_was_holder(self) -> bool {
        matches!(self, Self::Granted(_) | Self::PassedOn | Self::Done(true))
    }
}

impl Server {
    /// Returns a server whose lock is held by a foreign client, which took it with a plain
    /// `SET … NX PX`.
    pub(crate) fn held_by_foreign_client(remaining: Tick) -> Self {
        let foreign_holder = Holder {
            value: FOREIGN_CLIENT,
            remaining,
            extra_weight: 0,
            demand: Demand::MUTEX,
            own_remaining: remaining,
        };
        Self {
            holders: vec![foreign_holder],
            expiry: remaining,
            ..Self::default()
        }
    }

    pub(crate) fn holder(&self, value: Name) -> Option<&Holder> {
        self.holders.iter().find(|holder| holder.value == value)
    }

    pub(crate) fn is_live_waiter(&self, value: Name) -> bool {
        self.queue
            .iter()
            .any(|p| p.value == value && p.remaining > 0)
    }

    pub(crate) fn pass_time(&mut self, max_age: Tick) {
        for holder in &mut self.holders {
            holder.remaining = holder.remaining.saturating_sub(1);
            holder.own_remaining = holder.own_remaining.saturating_sub(1);
        }
        self.expiry = self.expiry.saturating_sub(1);
        if self.expiry == 0 {
            self.clear_holders();
        }
        for place in &mut self.queue {
            place.remaining = place.remaining.saturating_sub(1);
            place.stamp = max_age.min(place.stamp + 1);
        }
    }

    /// Returns whether the queue's keys may expire. They outlive every waiter.
    pub(crate) fn can_expire_queue(&self) -> bool {
        !self.queue.is_empty() && self.queue.iter().all(|place| place.remaining == 0)
    }

    pub(crate) fn clear_queue(&mut self) {
        self.queue.clear();
        self.history.arrivals.clear();
    }

    pub(crate) fn clear_holders(&mut self) {
        self.holders.clear();
        self.sum = 0;
        self.expiry = 0;
    }

    /// Makes the set and the hash expire together with the longest lease.
    pub(crate) fn update_expiry(&mut self) {
        let last = self.holders.iter().map(|holder| holder.remaining).max();
        self.expiry = last.unwrap_or(0);
    }

    fn used(&self) -> u64 {
        self.holders.len() as u64 + self.sum
    }

    pub(crate) fn fits(&self, demand: Demand) -> bool {
        self.matches_kind(demand) && self.used().saturating_add(demand.weight) <= demand.limit
    }

    pub(crate) fn matches_kind(&self, demand: Demand) -> bool {
        let mut holders = self.holders.iter();
        holders.all(|holder| holder.demand.kind == demand.kind)
    }

    /// Returns whether the waiter would fit if every holder were counted correctly.
    pub(crate) fn should_fit(&self, demand: Demand) -> bool {
        let mut live = self.holders.iter().filter(|holder| holder.remaining > 0);
        let weight: u64 = live.clone().map(|holder| holder.demand.weight).sum();
        live.all(|holder| holder.demand.kind == demand.kind)
            && weight + demand.weight <= demand.limit
    }

    pub(crate) fn leave_queue(&mut self, value: Name) {
        self.queue.retain(|place| place.value != value);
        self.history.arrivals.retain(|&name| name != value);
    }

    pub(crate) fn remove(&mut self, value: Name) -> bool {
        let Some(at) = self.holders.iter().position(|h| h.value == value) else {
            return false;
        };
        let holder = self.holders.remove(at);
        self.sum = self.sum.saturating_sub(holder.extra_weight);
        if self.holders.is_empty() {
            self.clear_holders();
        }
        true
    }

    /// Returns the time until the earliest lease expires.
    pub(crate) fn earliest_expiry(&self) -> Tick {
        self.holders.iter().map(|h| h.remaining).min().unwrap_or(0)
    }
}
