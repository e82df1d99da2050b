//! What the server keeps: the holders of a lock, the queue, and the fencing counter.

pub(crate) type Name = u8;
/// A length of time. The model's clock is as coarse as the cases that are to be told apart.
pub(crate) type Tick = u8;
/// A fencing number.
pub(crate) type Token = u16;

/// A program that is not one of the model's clients.
pub(crate) const FOREIGN_CLIENT: Name = Name::MAX;

/// The limit of a read-write lock, all of which a writer takes.
pub(crate) const ALL: u64 = 1 << 40;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// Has scripts of its own.
    Mutex,
    ReadWrite,
    Semaphore,
}

/// What a claim asks for: so many of so many permits. A mutex is a semaphore of one permit.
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
    /// The lock key: a value, or a sorted set and the fields of the hash of weights.
    pub(crate) holders: Vec<Holder>,
    /// The field '' of the hash of weights.
    pub(crate) sum: u64,
    /// How long the lock key and the hash still live.
    pub(crate) expiry: Tick,
    /// The queue and its records: their entries come and go together.
    pub(crate) queue: Vec<QueueEntry>,
    pub(crate) fence: Option<Token>,
    pub(crate) history: History,
}

/// What the model keeps, to judge the scripts by.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct History {
    /// Who waits, by the first heartbeat that ran.
    pub(crate) arrivals: Vec<Name>,
    /// The largest fencing number that was given out.
    pub(crate) max_token: Token,
    /// Somebody was let in although one who lived had arrived before.
    pub(crate) overtaken: bool,
    /// A script left a waiter standing who lived, was the first, and fitted.
    pub(crate) missed_grant: bool,
    /// A writer's or a permit's number did not grow, or a reader's was not that of the last writer.
    pub(crate) has_wrong_token: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Holder {
    pub(crate) value: Name,
    /// How long its lease still lasts; at zero it is over, and stays until somebody counts.
    pub(crate) remaining: Tick,
    /// Its weight less one, as noted.
    pub(crate) extra_weight: u64,
    /// What it was let in with, or was downgraded to: kept by the model.
    pub(crate) demand: Demand,
    /// How long its lease lasts by its own requests and its grant alone: kept by the model.
    pub(crate) own_remaining: Tick,
}

/// A waiter's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct QueueEntry {
    pub(crate) value: Name,
    pub(crate) demand: Demand,
    /// How long it still lives: `beat + life - now`.
    pub(crate) remaining: Tick,
    /// How long ago it sent the last heartbeat that ran: `now - stamp`.
    pub(crate) stamp: Tick,
}

/// What is published to a waiter that was let in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Message {
    pub(crate) to: Name,
    pub(crate) token: Token,
    pub(crate) stamp: Tick,
    /// How long after the stamp, at least, the server keeps the lease.
    pub(crate) life: Tick,
    /// Others deleted the lock key after this grant.
    pub(crate) key_deleted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Granted(Token),
    /// Had been let in by another's script.
    AlreadyGranted(Token),
    Waiting {
        is_first: bool,
        /// Until the first lease ends.
        remaining: Tick,
    },
    /// Held as something else: permits where there are readers and writers, or the other way.
    OtherKind,
    NotOurs,
    PassedOn,
    /// How long the lease lasts.
    Remaining(Tick),
    /// How much is held, and how many wait.
    Used {
        weight: u64,
        waiting: usize,
    },
    Done(bool),
}

impl Reply {
    /// Whether the lock was the caller's.
    pub(crate) fn caller_was_holder(self) -> bool {
        matches!(self, Self::Granted(_) | Self::PassedOn | Self::Done(true))
    }
}

impl Server {
    /// Held by no client of the model: a program that takes the lock with a plain `SET … NX PX`.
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

    /// The keys of the queue live longer than any waiter.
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

    /// The set and the hash live as long as the last lease.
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

    /// Whether the waiter would fit if all were counted right.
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

    /// Until the first lease ends.
    pub(crate) fn earliest_expiry(&self) -> Tick {
        self.holders.iter().map(|h| h.remaining).min().unwrap_or(0)
    }
}
