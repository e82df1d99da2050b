//! The state of one key, and its rules: who has a turn, who is called next, and when the key can be
//! forgotten.
//!
//! While a key's lock is held, only the locks of a waiter, a lease, a group, the schedule and the
//! table are taken, and nothing is woken or dropped that could run foreign code.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use tokio::time::Instant;

use crate::backend::Claim;
use crate::error::Fault;
use crate::table::dropped_permits::DroppedPermits;
use crate::table::held_claims::HeldClaims;
use crate::table::local_queue::LocalQueue;
use crate::table::long_waits::Waits;
use crate::table::release::Dropped;
use crate::table::user_set::{SharedTurns, UserSet};
use crate::table::wakes::Wakes;
use crate::table::{HeldClaim, HeldLease, LocalUser, NextStep};
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::options::CheckedOptions;
use crate::types::timing::{REMEMBER_FOR, VISIT_INTERVAL};
use crate::util::clock::{Clock, Moment};
use crate::util::sync::{Mutex, MutexGuard};

/// How many claims that waited in Redis are remembered. If an older claim is granted the lock, the
/// key stays until it expires.
const MAX_REMEMBERED_CLAIMS: usize = 256;

pub(super) type Locked<'a> = MutexGuard<'a, KeyRecord>;

/// One key, from its first user until it has no user and nothing has to be remembered.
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

    /// Returns the right to ask the store who has the key, or `None` if another call of this
    /// process has that right. The reply also counts the waiters, which takes the server milliseconds if
    /// there are many.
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

/// All that changes about a key, behind the key's lock.
#[derive(Debug, Default)]
pub(super) struct KeyRecord {
    /// The user of a mutex, or the writer, that has the turn (K2). It contends, was called, or
    /// holds the lock.
    pub(super) turn: Option<Arc<LocalUser>>,
    pub(super) waiters: LocalQueue,
    /// The users that have a turn to contend for permits, or the readers that have one (K12).
    pub(super) shared_turns: SharedTurns,
    /// Contenders that need no turn, or whose turn was taken from them (K6).
    pub(super) without_turn: UserSet,
    /// Former holders without a turn, while their locks are being released.
    pub(super) releasing: UserSet,
    pub(super) held: HeldClaims,
    /// The last mutex or writer that was dropped, while its release has no reply and no acquire has taken it.
    pub(super) dropped: Option<Dropped>,
    /// Boxed, because most keys have no permits.
    pub(super) dropped_permits: Option<Box<DroppedPermits>>,
    pub(super) outage: Option<Box<Outage>>,
    /// Boxed, because most keys are never contended.
    pub(super) remembered: Option<Box<Remembered>>,
    /// The moment under which the key is in the schedule (K10).
    pub(super) wake: Option<Moment>,
    /// When the watchdog next *visits* the key, because somebody waits for it: it probes those that have a
    /// turn (K6), and reports long waits.
    pub(super) visit_at: Option<Moment>,
    /// The key was removed from the table, and no user enters this record any more (K1).
    pub(super) is_retired: bool,
}

/// What is known of a key that was contended.
#[derive(Debug, Default)]
pub(super) struct Remembered {
    /// When this is forgotten, if nobody uses the key.
    pub(super) forget_at: Moment,
    /// Another process had the lock at the last attempt.
    pub(super) was_contended: bool,
    /// The contenders that wait in Redis, by the values of their claims.
    in_queue: BTreeMap<Arc<str>, Arc<LocalUser>>,
    /// The claims that no longer wait in Redis, the latest first. One of their heartbeats may yet run.
    left_queue: VecDeque<Arc<Claim>>,
    pub(super) waits: Waits,
    /// Exists while a call asks the store who has the key.
    holder_query: Weak<()>,
}

/// The store does not reply to the contender.
#[derive(Debug)]
pub(super) struct Outage {
    /// When the store last replied. `None` if it is up, but in its restart grace.
    pub(super) since: Option<Instant>,
    /// The latest fault.
    pub(super) fault: Fault,
}

impl KeyRecord {
    pub(super) fn has_waiters(&self) -> bool {
        !self.waiters.is_empty()
    }

    /// All users that have a turn.
    pub(super) fn turns(&self) -> impl Iterator<Item = &Arc<LocalUser>> {
        self.turn.iter().chain(self.shared_turns.iter())
    }

    /// The users that have a turn, if others depend on them being polled (K6).
    pub(super) fn to_be_polled(&self) -> impl Iterator<Item = &Arc<LocalUser>> {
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

    /// Whether a user of this kind can have a turn now, if nobody waits before it (K2, K12).
    pub(super) fn can_call(&self, kind: Kind) -> bool {
        match &self.turn {
            Some(turn) => kind == Kind::Reader && !turn.lacks_place(),
            None => self.shared_turns.has_room(kind),
        }
    }

    /// Whether the user that has the turn is releasing the lock, and nobody waits for that release
    /// yet.
    pub(super) fn is_being_released(&self) -> bool {
        !self.has_waiters() && self.shared_turns.is_empty() && self.releasing_turn().is_some()
    }

    /// The user of a mutex, or the writer, that has the turn and is releasing the lock.
    pub(super) fn releasing_turn(&self) -> Option<&Arc<LocalUser>> {
        let turn = self.turn.as_ref().filter(|turn| turn.is_done())?;
        // No other lease is held beside an exclusive one.
        let mut held = self.held.iter();
        let holds = held.any(|held| Arc::ptr_eq(&held.holder, turn) && !held.is_keep_requested);
        (!holds).then_some(turn)
    }

    /// Adds a contender. It gets a turn if it needs one, and no user of another kind of lock has
    /// one.
    pub(super) fn begin(&mut self, contender: &Arc<LocalUser>) {
        let kind_of_turns = self.turns().next().map(|turn| turn.options.kind);
        match contender.options.kind {
            Kind::Permits { .. } if kind_of_turns.is_none_or(Kind::is_of_permits) => {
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

    /// Records that a waiter has left the local queue, and calls those that were held up only by
    /// that waiter.
    pub(super) fn on_waiter_left(&mut self) -> Wakes {
        self.waiters.on_left();
        self.call_waiters()
    }

    /// All users that may be waiting in Redis, with or without a turn.
    pub(super) fn contenders(&self) -> impl Iterator<Item = &Arc<LocalUser>> {
        self.turns().chain(self.without_turn.iter())
    }

    /// Ends the turn of this waiter, if it has one, and gives it to the next.
    pub(super) fn end_turn(&mut self, waiter: &Arc<LocalUser>) -> Wakes {
        let turn = self.turn.take_if(|turn| Arc::ptr_eq(turn, waiter));
        if turn.is_none() && !self.shared_turns.remove(waiter) {
            self.without_turn.remove(waiter);
            self.releasing.remove(waiter);
            return Wakes::default();
        }
        self.call_waiters()
    }

    /// Gives turns to the first waiters, as many as can have one (K2), and calls them to contend.
    pub(super) fn call_waiters(&mut self) -> Wakes {
        let mut wakes = Wakes::default();
        while let Some(next) = self.waiters.first()
            && self.can_call(next.options.kind)
        {
            self.give_turn(&next);
            let since = self.outage.as_ref().and_then(|outage| outage.since);
            let silent_since = since.map(|since| since.max(next.arrived));
            wakes.add(next.call(NextStep::Contend { silent_since }));
        }
        // Only a contender sees an outage end. Without one, the record of the outage would stay for ever.
        if self.outage.is_some() && !self.turns().any(|waiter| waiter.is_contending()) {
            self.outage = None;
        }
        wakes
    }

    /// Returns the claim of a lease, if the lease is still the claim's current one.
    pub(super) fn claim_of(&self, held: &HeldLease) -> Option<&HeldClaim> {
        let claim = self.held.get(&held.claim)?;
        Arc::ptr_eq(&claim.lease, &held.lease).then_some(claim)
    }

    /// Calls `change` on the claim that [`claim_of`](Self::claim_of) returns.
    pub(super) fn change_held<T>(
        &mut self,
        held: &HeldLease,
        change: impl FnOnce(&mut HeldClaim) -> T,
    ) -> Option<T> {
        self.claim_of(held)?;
        self.held.change(&held.claim, change)
    }

    /// Removes the claim that [`claim_of`](Self::claim_of) returns.
    pub(super) fn take_held(&mut self, held: &HeldLease) -> Option<HeldClaim> {
        self.claim_of(held)?;
        self.held.take(&held.claim)
    }

    /// Returns what is remembered of the key, and keeps it for another [`REMEMBER_FOR`].
    pub(super) fn remember(&mut self, clock: &Clock) -> &mut Remembered {
        let remembered = self.remembered.get_or_insert_default();
        remembered.forget_at = clock.now() + REMEMBER_FOR;
        remembered
    }

    /// Records that a contender waits in Redis with `claim`.
    pub(super) fn set_queued(&mut self, waiter: &Arc<LocalUser>, claim: &Claim) {
        let in_queue = &mut self.remembered.get_or_insert_default().in_queue;
        in_queue.insert(Arc::clone(&claim.value), Arc::clone(waiter));
    }

    /// The contender that waits in Redis with this value.
    pub(super) fn queued_with(&self, value: &str) -> Option<&Arc<LocalUser>> {
        self.remembered.as_ref()?.in_queue.get(value)
    }

    /// Remembers a claim that no longer waits in Redis, if there is one.
    pub(super) fn remember_claim(&mut self, claim: Option<Arc<Claim>>, clock: &Clock) {
        if let Some(claim) = claim {
            let remembered = self.remember(clock);
            remembered.in_queue.remove(&claim.value);
            remembered.left_queue.truncate(MAX_REMEMBERED_CLAIMS - 1);
            remembered.left_queue.push_front(claim);
        }
    }

    /// The claim of this value, if it is remembered.
    pub(super) fn remembered_claim(&self, value: &str) -> Option<Arc<Claim>> {
        let mut claims = self.remembered.as_ref()?.left_queue.iter();
        claims.find(|claim| *claim.value == *value).cloned()
    }

    /// Plans a visit of the key, unless one is planned.
    pub(super) fn plan_visit(&mut self, clock: &Clock) {
        self.visit_at
            .get_or_insert_with(|| clock.now() + VISIT_INTERVAL);
    }

    /// Returns whether a visit is due. If so, plans the next one for as long as users of this process
    /// depend on each other. A contender that waits only for other processes plans one with each heartbeat.
    pub(super) fn begin_visit(&mut self, now: Moment) -> bool {
        if self.visit_at.is_none_or(|at| now < at) {
            return false;
        }
        let goes_on = self.to_be_polled().next().is_some() || self.is_lease_awaited();
        self.visit_at = goes_on.then(|| now + VISIT_INTERVAL);
        true
    }

    /// Whether nobody uses the key, and nothing has to be remembered any more. Drops what was
    /// remembered for long enough.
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
