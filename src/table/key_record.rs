//! The state of one key, and the rules that decide who has a turn, who is called next, and when the
//! key can be forgotten.
//!
//! While a key's mutex is held, the only other mutexes that may be locked are those of a waiter, a
//! lease, a group, the schedule and the table. Nothing that could run user code may be woken or
//! dropped.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;
use uuid::Uuid;

use crate::backend::Claim;
use crate::error::Fault;
use crate::table::claim_record::Dropped;
use crate::table::claim_records::ClaimRecords;
use crate::table::dropped_permits::DroppedPermits;
use crate::table::local_queue::LocalQueue;
use crate::table::user_set::{SharedTurns, UserSet};
use crate::table::wait_tracker::WaitTracker;
use crate::table::wakes::WakeList;
use crate::table::{ClaimRecord, LeaseRef, LocalUser, NextStep};
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::options::CheckedOptions;
use crate::types::timing::{CONTENTION_RETENTION, PASS_CONTENTION, VISIT_INTERVAL};
use crate::util::clock::{Clock, Moment};
use crate::util::sync::{Mutex, MutexGuard};

/// The maximum number of claims to remember after they leave the queue in Redis. If an older claim
/// is granted the lock, the key stays locked until it expires.
const MAX_REMEMBERED_CLAIMS: usize = 256;

pub(super) type Locked<'a> = MutexGuard<'a, KeyRecord>;

/// The state of one key. It is created for the first user, and removed when no users remain and
/// nothing needs to be remembered.
#[derive(Debug)]
pub(crate) struct KeyState {
    pub(crate) key: Arc<Key>,
    record: Mutex<KeyRecord>,
}

impl KeyState {
    pub(super) fn new(key: &Arc<Key>) -> Self {
        Self {
            key: Arc::clone(key),
            record: Mutex::new(KeyRecord::default()),
        }
    }

    pub(super) fn lock(&self) -> Locked<'_> {
        self.record.lock()
    }

    /// Whether there are waiters for the key in this process.
    pub(crate) fn has_waiters(&self) -> bool {
        self.lock().has_waiters()
    }

    /// Returns permission to ask the store who holds the key, or `None` if another call in this
    /// process is already asking. The reply includes a count of the waiters, which can take the
    /// server milliseconds if there are many.
    pub(crate) fn begin_holder_query(&self) -> Option<Arc<()>> {
        let mut record = self.lock();
        let running = &mut record.remembered.get_or_insert_default().holder_query;
        if running.strong_count() > 0 {
            return None;
        }
        let query = Arc::new(());
        *running = Arc::downgrade(&query);
        Some(query)
    }
}

/// The mutable state of a key, protected by the key's lock.
#[derive(Debug, Default)]
pub(super) struct KeyRecord {
    /// The mutex user or writer that has the turn (K2). It is contending, has been called, or holds
    /// the lock.
    pub(super) turn: Option<Arc<LocalUser>>,
    pub(super) waiters: LocalQueue,
    /// The users that have a turn to contend for permits, and the readers that were given a turn
    /// after waiting behind a local writer (K12).
    pub(super) shared_turns: SharedTurns,
    /// Contenders that need no turn, or that lost their turn because they were not polled (K6).
    pub(super) without_turn: UserSet,
    /// Former holders without a turn, while their locks are being released.
    pub(super) releasing: UserSet,
    pub(super) held: ClaimRecords,
    /// The most recently dropped mutex or writer, until its release gets a reply or an acquire
    /// takes it to pipeline it.
    pub(super) dropped: Option<Dropped>,
    /// Boxed, because most keys have no permits.
    pub(super) dropped_permits: Option<Box<DroppedPermits>>,
    pub(super) outage: Option<Box<Outage>>,
    /// Boxed, because most keys are never contended.
    pub(super) remembered: Option<Box<Remembered>>,
    /// The time at which the key is currently scheduled (K10).
    pub(super) wake: Option<Moment>,
    /// When the watchdog will next *visit* the key, if it has waiters. On a visit, the watchdog
    /// checks that the users with a turn are still being polled (K6), and reports long waits.
    pub(super) visit_at: Option<Moment>,
    /// Whether the key has been removed from the table. New users must not enter a retired record
    /// (K1).
    pub(super) is_retired: bool,
}

/// What the table remembers about a key that was contended.
#[derive(Debug, Default)]
pub(super) struct Remembered {
    /// When to discard this record if the key is no longer in use.
    pub(super) forget_at: Moment,
    /// Until this time, another process probably holds the lock or is about to, so calls go straight
    /// to the queue. On a quorum, that costs a round trip. Calls that are cancelled before then never find
    /// out that the lock is free, so they only prolong this in a backlog.
    pub(super) contended_until: Moment,
    /// When one of our releases last nominated a waiter on a quorum.
    pub(super) passed_on_at: Option<Instant>,
    /// The claim that last had the key on a quorum's queue server, and when we first saw it there.
    pub(super) claim_ahead: Option<(Uuid, Instant)>,
    /// Our longest recent hold on a quorum.
    pub(super) expected_hold: Option<Duration>,
    /// The contenders that are waiting in Redis, keyed by claim value.
    in_queue: BTreeMap<Arc<str>, Arc<LocalUser>>,
    /// The claims that have left the queue in Redis, newest first. A late heartbeat for one of them
    /// may still run.
    left_queue: VecDeque<Arc<Claim>>,
    pub(super) place: Option<Place>,
    pub(super) waits: WaitTracker,
    /// Alive while a call is asking the store who holds the key.
    holder_query: Weak<()>,
}

/// A process's place in the queue in Redis, from when a contender joins until the next grant.
#[derive(Debug)]
pub(super) struct Place {
    pub(super) since: Instant,
    /// The value of the last contender that gave up.
    pub(super) vacated_by: Option<Arc<str>>,
}

/// A period during which the store is not replying to the contender.
#[derive(Debug)]
pub(super) struct Outage {
    /// When the store last replied, or `None` if it is up but still in its restart grace period.
    pub(super) since: Option<Instant>,
    /// The latest fault.
    pub(super) fault: Fault,
}

impl KeyRecord {
    pub(super) fn has_waiters(&self) -> bool {
        !self.waiters.is_empty()
    }

    /// Returns the mutex user or writer that is next in this process. A holder keeps its turn, but is no
    /// longer waiting.
    pub(super) fn first_in_line(&mut self) -> Option<Arc<LocalUser>> {
        let contender = self.turn.as_ref().filter(|turn| turn.is_contending());
        contender.cloned().or_else(|| self.waiters.first())
    }

    /// All users that have a turn.
    pub(super) fn turns(&self) -> impl Iterator<Item = &Arc<LocalUser>> {
        self.turn.iter().chain(self.shared_turns.iter())
    }

    /// Returns the users that have a turn and would block others if they stopped being polled (K6).
    pub(super) fn users_to_probe(&self) -> impl Iterator<Item = &Arc<LocalUser>> {
        let has_waiters = self.has_waiters();
        let turns = self.turns();
        turns.filter(move |waiter| has_waiters || waiter.is_called())
    }

    /// Whether `waiter` has the turn of a mutex or of a writer.
    pub(super) fn has_exclusive_turn(&self, waiter: &Arc<LocalUser>) -> bool {
        self.turn.iter().any(|turn| Arc::ptr_eq(turn, waiter))
    }

    /// Whether `waiter` has a turn of any kind.
    pub(super) fn has_turn(&self, waiter: &Arc<LocalUser>) -> bool {
        self.has_exclusive_turn(waiter) || self.shared_turns.contains(waiter)
    }

    /// Whether a new user with these options has to wait for a turn (K2, K12).
    pub(super) fn has_to_wait(&self, options: &CheckedOptions) -> bool {
        let kind = options.kind;
        let first = self.turns().next();
        if !first.is_some_and(|first| first.options.kind.is_compatible_with(kind)) {
            return false;
        }
        match kind {
            Kind::Mutex | Kind::Writer => true,
            Kind::Reader | Kind::Permits { .. } => self.has_waiters() || !self.can_call(kind),
        }
    }

    /// Returns `true` if a user of this kind can be given a turn now, assuming it is first in the
    /// local queue (K2, K12).
    pub(super) fn can_call(&self, kind: Kind) -> bool {
        match &self.turn {
            Some(turn) => kind == Kind::Reader && !turn.lacks_place(),
            None => self.shared_turns.has_room(kind),
        }
    }

    /// Returns `true` if the user with the turn is releasing the lock, and no other user is waiting
    /// for that release yet.
    pub(super) fn is_being_released(&self) -> bool {
        !self.has_waiters() && self.shared_turns.is_empty() && self.releasing_turn().is_some()
    }

    /// Returns the mutex user or writer that has the turn, if it is releasing the lock.
    pub(super) fn releasing_turn(&self) -> Option<&Arc<LocalUser>> {
        let turn = self.turn.as_ref().filter(|turn| turn.is_done())?;
        // An exclusive lease is the only lease on its key, so this scan is short.
        let mut held = self.held.iter();
        let holds = held.any(|held| Arc::ptr_eq(&held.holder, turn) && !held.is_keep_requested);
        (!holds).then_some(turn)
    }

    /// Adds a contender. The contender gets a turn if it needs one, unless a user of a different
    /// kind of lock has one.
    pub(super) fn add_contender(&mut self, contender: &Arc<LocalUser>) {
        let kind_of_turns = self.turns().next().map(|turn| turn.options.kind);
        match contender.options.kind {
            Kind::Permits { .. } if kind_of_turns.is_none_or(Kind::is_permits) => {
                self.shared_turns.push(contender);
            }
            Kind::Mutex | Kind::Writer if kind_of_turns.is_none() => {
                self.turn = Some(Arc::clone(contender));
            }
            _ => self.without_turn.insert(Arc::clone(contender)),
        }
    }

    /// Gives a turn to `next`, which is the first waiter in the local queue.
    pub(super) fn give_turn(&mut self, next: &Arc<LocalUser>) {
        self.waiters.remove_first();
        if next.options.kind.is_exclusive() {
            self.turn = Some(Arc::clone(next));
        } else {
            self.shared_turns.push(next);
        }
    }

    /// Records that a waiter has left the local queue, and calls any waiters that only it was
    /// blocking.
    pub(super) fn on_waiter_left(&mut self) -> WakeList {
        self.waiters.on_left();
        self.call_waiters()
    }

    /// All users that may be waiting in Redis, with or without a turn.
    pub(super) fn contenders(&self) -> impl Iterator<Item = &Arc<LocalUser>> {
        self.turns().chain(self.without_turn.iter())
    }

    /// Ends the turn of this waiter, if it has one, and gives it to the next.
    pub(super) fn end_turn(&mut self, waiter: &Arc<LocalUser>) -> WakeList {
        let turn = self.turn.take_if(|turn| Arc::ptr_eq(turn, waiter));
        if turn.is_none() && !self.shared_turns.remove(waiter) {
            self.without_turn.remove(waiter);
            self.releasing.remove(waiter);
            return WakeList::default();
        }
        self.call_waiters()
    }

    /// Gives turns to as many waiters at the front of the queue as possible (K2), and calls them to
    /// contend.
    pub(super) fn call_waiters(&mut self) -> WakeList {
        let mut wakes = WakeList::default();
        while let Some(next) = self.waiters.first()
            && self.can_call(next.options.kind)
        {
            self.give_turn(&next);
            let since = self.outage.as_ref().and_then(|outage| outage.since);
            let silent_since = since.map(|since| since.max(next.arrived));
            wakes.add(next.call(NextStep::Contend { silent_since }));
        }
        // Only a contender can observe the end of an outage. If none is left, clear the outage so
        // that it isn't recorded forever.
        if self.outage.is_some() && !self.turns().any(|waiter| waiter.is_contending()) {
            self.outage = None;
        }
        wakes
    }

    /// Returns the claim of a lease, if the lease is still the claim's current one.
    pub(super) fn claim_of(&self, held: &LeaseRef) -> Option<&ClaimRecord> {
        let claim = self.held.get(&held.claim)?;
        Arc::ptr_eq(&claim.lease, &held.lease).then_some(claim)
    }

    /// Calls `change` on the claim that [`claim_of`](Self::claim_of) returns.
    pub(super) fn change_held<T>(
        &mut self,
        held: &LeaseRef,
        change: impl FnOnce(&mut ClaimRecord) -> T,
    ) -> Option<T> {
        self.claim_of(held)?;
        self.held.change(&held.claim, change)
    }

    /// Removes the claim that [`claim_of`](Self::claim_of) returns.
    pub(super) fn take_held(&mut self, held: &LeaseRef) -> Option<ClaimRecord> {
        self.claim_of(held)?;
        self.held.take(&held.claim)
    }

    /// Returns what is remembered of the key, and keeps it for at least [`CONTENTION_RETENTION`].
    pub(super) fn remember(&mut self, clock: &Clock) -> &mut Remembered {
        let now = clock.now();
        let remembered = self.remembered.get_or_insert_default();
        remembered.forget_at = remembered.forget_at.max(now + CONTENTION_RETENTION);
        // A backlog has to stay in the queue (K13), even if every call is cancelled before its reply.
        // The brief hint from a release is not prolonged, because no call has seen the lock taken.
        if !self.waiters.is_empty() && now + PASS_CONTENTION < remembered.contended_until {
            remembered.contended_until = now + CONTENTION_RETENTION;
        }
        remembered
    }

    /// Records that a contender is waiting in Redis with `claim`.
    pub(super) fn set_queued(&mut self, waiter: &Arc<LocalUser>, claim: &Claim) {
        let in_queue = &mut self.remembered.get_or_insert_default().in_queue;
        in_queue.insert(Arc::clone(&claim.value), Arc::clone(waiter));
    }

    /// Records that no contender is waiting in Redis with `claim` any more.
    pub(super) fn clear_queued(&mut self, claim: &Claim, clock: &Clock) {
        self.remember(clock).in_queue.remove(&claim.value);
    }

    /// Returns the contender that is waiting in Redis with this value.
    pub(super) fn queued_with(&self, value: &str) -> Option<&Arc<LocalUser>> {
        self.remembered.as_ref()?.in_queue.get(value)
    }

    /// Remembers `claim`, if given, as having left the queue in Redis.
    pub(super) fn remember_claim(&mut self, claim: Option<Arc<Claim>>, clock: &Clock) {
        if let Some(claim) = claim {
            let remembered = self.remember(clock);
            remembered.in_queue.remove(&claim.value);
            remembered.left_queue.truncate(MAX_REMEMBERED_CLAIMS - 1);
            remembered.left_queue.push_front(claim);
        }
    }

    /// Returns the remembered claim with this value, if any.
    pub(super) fn remembered_claim(&self, value: &str) -> Option<Arc<Claim>> {
        let mut claims = self.remembered.as_ref()?.left_queue.iter();
        claims.find(|claim| *claim.value == *value).cloned()
    }

    /// Schedules a visit by the watchdog, unless one is already scheduled.
    pub(super) fn plan_visit(&mut self, clock: &Clock) {
        self.visit_at
            .get_or_insert_with(|| clock.now() + VISIT_INTERVAL);
    }

    /// Returns `true` if a visit is due. In that case, also schedules the next visit if users in
    /// this process still depend on each other. A contender that is only waiting for other
    /// processes schedules a visit with each heartbeat instead.
    pub(super) fn begin_visit(&mut self, now: Moment) -> bool {
        if self.visit_at.is_none_or(|at| now < at) {
            return false;
        }
        let needs_another_visit = self.users_to_probe().next().is_some() || self.is_lease_awaited();
        self.visit_at = needs_another_visit.then(|| now + VISIT_INTERVAL);
        true
    }

    /// Returns `true` if the key is unused and nothing needs to be remembered about it. Discards
    /// the remembered state if it has expired.
    pub(super) fn is_idle(&mut self, clock: &Clock) -> bool {
        if self.is_in_use() {
            return false;
        }
        let remembered = &mut self.remembered;
        remembered.take_if(|remembered| remembered.forget_at <= clock.now());
        remembered.is_none()
    }

    /// The earliest moment at which the key needs attention (K10).
    pub(super) fn next_wake(&self) -> Option<Moment> {
        if self.is_in_use() {
            return self.held.next_wake().into_iter().chain(self.visit_at).min();
        }
        let remembered = self.remembered.as_ref()?;
        Some(remembered.forget_at)
    }

    pub(super) fn is_in_use(&self) -> bool {
        self.contenders().next().is_some() || !self.held.is_empty() || !self.releasing.is_empty()
    }
}
