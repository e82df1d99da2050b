//! The lock table: for each key that this process uses, who contends for it, who waits, and which
//! leases are held.
//!
//! Pure state: no I/O, no timer. A step wakes tasks at its end, when it holds no lock. Its other
//! consequences are returned, and the caller carries them out: requests to send, claims to release.
//!
//! # Invariants
//!
//! * **K1** A key is in the table while somebody contends for it, waits for it, or holds or releases a
//!   lease on it, and for [`REMEMBER_FOR`](crate::types::timing::REMEMBER_FOR) longer if it was contended. So keys
//!   that are not used any more take no memory.
//! * **K2** A user of a mutex, or a writer, has the *turn* from when it contends until it has released
//!   the lock. Only one has it at a time: the others of the process wait, in the order of their
//!   arrival. Users that want permits have a turn until they are granted, as many at a time as could
//!   hold their permits together. Readers need no turn, because all of them can hold at the same time
//!   (but see K12).
//!   The turn of a dropped guard ends earlier if the next user takes its release along (`release.rs`).
//!   A turn is identified by its [`LocalUser`], so ending it twice, or late, does not end somebody else's.
//!   A caller that asks for another kind of lock than those that have a turn contends at once, so that
//!   Redis can refuse it. So does one that adopts a lease: those that have a turn may wait for that
//!   very lease.
//! * **K3** When a turn ends, it goes to the first that still waits. Calling and removing a waiter both
//!   happen under the key's lock, so no waiter is called after it has left; and a call that is not taken
//!   up goes on to the next waiter (P11).
//! * **K4** A claim is handed to the first waiter or to none. If the options of the first do not fit, a
//!   later one whose options do is not preferred.
//! * **K5** When the store does not reply to a contender, the waiters behind it learn that. So each of
//!   them fails when its own limit is reached, and none reports the lock as taken (P13).
//! * **K6** No waiter depends on a future that is not polled. The watchdog visits each key that has
//!   waiters (`watchdog/task.rs`). A waiter that was called, and is not polled, is treated as if it
//!   had left; it queues again when it is polled. A contender that is not polled loses its turn without
//!   being told: it and the next one then contend as two processes would (P1).
//! * **K7** A lease is among the held ones from its grant until it is released, handed over or lost, and
//!   only those are renewed (P5). Whoever removes one that is over fires its token (P4), unless its
//!   holder was already releasing it: a release fires no token (L4).
//! * **K8** A commit, or a request to keep a claim, that was not answered may be carried out at any
//!   later time, for whoever holds the claim then. So such a claim is not handed over, only released.
//! * **K9** The watchdog has one request about a lease in flight at a time, and watches the deadline of
//!   the lease meanwhile.
//! * **K10** The schedule has exactly one moment for each key that needs attention: the earliest.
//! * **K11** After [`LockTable::close`] no user enters or waits, and a lease that is granted is lost at once.
//! * **K12** A reader does not overtake a writer that waits in this process, and of which Redis knows
//!   nothing. It waits behind that writer, until the writer has the lock or a place in the queue in
//!   Redis. Then the reader has a turn until it is granted, so that no later writer overtakes it (P11).

mod dropped_permits;
mod group;
mod held_claim;
mod held_claims;
mod key_record;
mod local_queue;
mod long_waits;
#[cfg(all(test, redlease_loom))]
mod models;
mod release;
mod renewal_plan;
mod schedule;
#[cfg(test)]
mod tests;
mod updates;
mod user_set;
mod waiter;
mod wakes;
mod watched;

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use crate::backend::{Claim, InGrace};
use crate::error::{Fault, LostReason};
use crate::table::key_record::{Locked, Outage};
use crate::table::schedule::Schedule;
use crate::table::waiter::UserStage;
use crate::table::wakes::Wakes;
use crate::table::watched::WatchedKeys;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::options::CheckedOptions;
use crate::util::clock::Clock;
use crate::util::panic::catch_panic;
use crate::util::sync::Mutex;

pub(crate) use crate::table::group::Group;
pub(crate) use crate::table::held_claim::{DueRequest, GrantedClaim, HeldClaim, HeldLease};
pub(crate) use crate::table::key_record::KeyState;
pub(crate) use crate::table::long_waits::{Awaited, LongWait};
pub(crate) use crate::table::release::{ReleaseStep, ReleasesUnderWay, RemovedLease};
pub(crate) use crate::table::renewal_plan::Requester;
pub(crate) use crate::table::waiter::{LocalUser, NextStep, WakeReason, Wakeup};
pub(crate) use crate::table::watched::{Reading, Subscription, WatchedKey};

/// All keys of a locker.
#[derive(Debug, Default)]
pub(crate) struct LockTable {
    clock: Clock,
    states: Mutex<HashMap<Arc<str>, Arc<KeyState>>>,
    /// Read under a key's lock: a user that finds this unset is then found by
    /// [`close`](Self::close).
    is_closed: AtomicBool,
    schedule: Schedule,
    /// Claims of ours that were granted after their waiter had left.
    unwanted: Mutex<Vec<Arc<Claim>>>,
    /// Notified when a shared lock, or a lock whose holder had no turn, was released or handed over.
    /// Wakes [`wait_for_releases`](Self::wait_for_releases).
    somebody_left: Notify,
    /// The keys whose holders a `Watch` follows. They are refreshed after each write of this locker,
    /// because Redis does not report the writes of a connection to itself.
    pub(crate) watched: WatchedKeys,
}

/// What a new user of a key does if it would have to wait for others of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    /// Waits for its turn.
    Wait,
    /// Is turned away, unless the only other user is already releasing the lock.
    Try,
    /// Contends at once, because the other users may be waiting for the very lease that it adopts.
    Adopt,
}

/// Whether a new user of a key has to wait for others of this process.
#[derive(Debug)]
pub(crate) enum Arrival {
    /// The user contends at once.
    Turn(Arc<LocalUser>),
    /// The user is in the local queue, and waits to be called.
    Behind(Arc<LocalUser>),
    /// The user would have to wait, and does not want to. Has a fault if the store does not reply
    /// to the other users.
    Taken(Option<Fault>),
    /// The locker is closed.
    Closed,
}

/// What there is to release when a locker is closed.
#[derive(Debug, Default)]
pub(crate) struct ClosedKeys {
    /// The claims that wait in Redis.
    pub(crate) queued: Vec<Arc<Claim>>,
    pub(crate) held: Vec<HeldClaim>,
}

impl LockTable {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            clock,
            ..Self::default()
        }
    }

    /// Adds a user of a key, as a contender or to the local queue.
    pub(crate) fn enter(&self, key: &Arc<Key>, options: &CheckedOptions, entry: Entry) -> Arrival {
        loop {
            let state = self.get_or_insert(key);
            let mut record = state.lock();
            if self.is_closed() {
                // A new state has no other user, so it would never be removed otherwise.
                self.reschedule(&state, record);
                return Arrival::Closed;
            }
            if record.is_retired {
                continue;
            }
            if entry == Entry::Adopt || !record.has_to_wait(options) {
                let waiter = LocalUser::new(&state, UserStage::Contending, options);
                record.begin(&waiter);
                self.reschedule(&state, record);
                return Arrival::Turn(waiter);
            }
            if entry == Entry::Try && !record.is_being_released() {
                let outage = record.outage.as_ref();
                return Arrival::Taken(outage.map(|outage| outage.fault.clone()));
            }
            let waiter = LocalUser::new(&state, UserStage::Waiting, options);
            record.waiters.push(&waiter);
            record.plan_visit(&self.clock);
            self.reschedule(&state, record);
            return Arrival::Behind(waiter);
        }
    }

    /// Removes a user that waits or contends, and gives its turn to the next one. Returns the lease
    /// that the user was called to hold and has not taken, if any.
    #[must_use = "the lease has to be released"]
    pub(crate) fn leave(&self, waiter: &Arc<LocalUser>) -> Option<HeldLease> {
        let mut record = waiter.key_state.lock();
        let (stage, queued, waker) = waiter.end();
        record.remember_claim(queued, &self.clock);
        let (lease, wakes) = match stage {
            UserStage::Waiting => (None, record.on_waiter_left()),
            UserStage::Called(NextStep::Hold(held)) => (Some(held), Wakes::default()),
            // If a lease was taken back from it (K6), the release of that lease ends the turn.
            UserStage::Done => (None, Wakes::default()),
            UserStage::Called(_) | UserStage::Contending | UserStage::Closed => {
                (None, record.end_turn(waiter))
            }
        };
        self.reschedule(&waiter.key_state, record);
        drop(waker);
        wakes.wake();
        lease
    }

    /// Takes the turn from a waiter that has not been polled since it was [probed](LocalUser::probe) (K6).
    /// Returns the lease that the waiter was called to hold, if any.
    #[must_use = "the lease has to be released"]
    pub(crate) fn reclaim(&self, waiter: &Arc<LocalUser>) -> Option<HeldLease> {
        let mut record = waiter.key_state.lock();
        if !record.has_turn(waiter) {
            return None;
        }
        let stage = waiter.reclaim()?;
        if let UserStage::Called(NextStep::Hold(held)) = stage {
            return Some(held);
        }
        let wakes = record.end_turn(waiter);
        if matches!(stage, UserStage::Contending) {
            record.without_turn.insert(Arc::clone(waiter));
        }
        self.reschedule(&waiter.key_state, record);
        wakes.wake();
        None
    }

    /// Ends the turn of a user that held the lock (K2).
    pub(crate) fn end_turn(&self, holder: &Arc<LocalUser>) {
        let mut record = holder.key_state.lock();
        // A caller that wants a mutex is woken by its turn, so only the others need this notification.
        let must_notify = !record.has_exclusive_turn(holder) || holder.options.kind != Kind::Mutex;
        let followers = record.forget_dropped(holder);
        let wakes = record.end_turn(holder);
        self.reschedule(&holder.key_state, record);
        self.watched.refresh(holder.key_state.key.name());
        if must_notify {
            catch_panic(|| self.somebody_left.notify_waiters());
        }
        for follower in followers {
            catch_panic(|| follower.send(()));
        }
        wakes.wake();
    }

    /// Records that a contender was granted the lock. Its lease is held from now on, or lost at
    /// once if the locker was closed (K11). Waiters that can have a turn now are called.
    pub(crate) fn grant(&self, waiter: &Arc<LocalUser>, granted: GrantedClaim) -> HeldLease {
        let now = self.clock.now();
        let mut record = waiter.key_state.lock();
        if record.has_turn(waiter) {
            record.outage = None;
        }
        let (_, queued, waker) = waiter.end();
        record.remember_claim(queued, &self.clock);
        let is_closed = self.is_closed();
        // A mutex or a writer keeps its turn until it is released (K2).
        let wakes = if record.has_exclusive_turn(waiter) && !is_closed {
            record.call_waiters()
        } else {
            record.end_turn(waiter)
        };
        let claim = HeldClaim::new(granted, waiter, &self.clock, now);
        let held = claim.held_lease();
        if !is_closed {
            if let Some(time) = waiter.options.hold_at_least {
                held.claim.set_min_hold(now + time);
            }
            record.held.push(claim);
        }
        self.reschedule(&waiter.key_state, record);
        drop(waker);
        if is_closed {
            held.lease.lose(LostReason::Closed);
        }
        self.watched.refresh(held.claim.key.name());
        wakes.wake();
        held
    }

    /// Whether an attempt at the key would probably be refused.
    pub(crate) fn was_contended(&self, state: &Arc<KeyState>) -> bool {
        let record = state.lock();
        let remembered = record.remembered.as_ref();
        remembered.is_some_and(|remembered| {
            remembered.was_contended && self.clock.now() < remembered.forget_at
        })
    }

    /// Records that another process has the lock, as a hint for the next attempt.
    pub(crate) fn mark_contended(&self, state: &Arc<KeyState>) {
        state.lock().remember(&self.clock).was_contended = true;
    }

    /// Records that the key was free, as a hint for the next attempt.
    pub(crate) fn mark_uncontended(&self, state: &Arc<KeyState>) {
        if let Some(remembered) = &mut state.lock().remembered {
            remembered.was_contended = false;
        }
    }

    /// Records that a contender waits in Redis with `claim`, in place of its former claim, if any.
    /// From now on the contender is notified of a grant and of changes.
    pub(crate) fn queue(&self, waiter: &Arc<LocalUser>, claim: &Arc<Claim>) {
        let mut record = waiter.key_state.lock();
        record.remember_claim(waiter.queue(claim), &self.clock);
        record.set_queued(waiter, claim);
    }

    /// Records that a contender has a place in the queue in Redis, and calls the readers behind it
    /// (K12). `ttl` is that of the lock's key.
    pub(crate) fn on_placed(&self, waiter: &Arc<LocalUser>, ttl: Option<Duration>) {
        let mut record = waiter.key_state.lock();
        waiter.set_placed();
        let wakes = record.call_waiters();
        record
            .remembered
            .get_or_insert_default()
            .waits
            .key_lacks_ttl = ttl.is_none();
        record.plan_visit(&self.clock);
        self.reschedule(&waiter.key_state, record);
        wakes.wake();
    }

    /// Records that the store has not replied to a contender since `since`, and fails the waiters
    /// whose `outage_limit` is reached (K5). A restart grace does not count towards that limit.
    pub(crate) fn on_outage(&self, waiter: &Arc<LocalUser>, since: Instant, fault: &Fault) {
        let now = Instant::now();
        let mut record = waiter.key_state.lock();
        if !record.has_turn(waiter) {
            return;
        }
        let since = InGrace::of(fault).is_none().then_some(since);
        let out_of_time = record.waiters.take_if(|waiter| {
            let limit = waiter.options.outage_limit;
            since.is_some_and(|since| now >= waiter.arrived.max(since) + limit)
        });
        record.outage = Some(Box::new(Outage {
            since,
            fault: fault.clone(),
        }));
        let mut wakes = record.call_waiters();
        for waiter in out_of_time {
            wakes.add(waiter.call(NextStep::GiveUp(Box::new(fault.clone()))));
        }
        drop(record);
        wakes.wake();
    }

    /// Whether a user that has a turn is waiting for a reply of the store.
    pub(crate) fn is_unanswered(&self, key: &Key) -> bool {
        let state = self.get(key.name());
        state.is_some_and(|state| state.lock().turns().any(|waiter| waiter.is_unanswered()))
    }

    /// Records that the store has replied to a contender.
    pub(crate) fn on_reply(&self, waiter: &Arc<LocalUser>) {
        waiter.set_replied();
        let mut record = waiter.key_state.lock();
        if record.outage.is_some() && record.has_turn(waiter) {
            record.outage = None;
        }
    }

    /// Turns all waiters away, now and later, and removes all leases. The leases are lost, except
    /// those that are being released (K11).
    pub(crate) fn close(&self) -> ClosedKeys {
        self.is_closed.store(true, Ordering::Relaxed);
        let mut closed = ClosedKeys::default();
        let mut wakes = Wakes::default();
        for state in self.all() {
            let mut record = state.lock();
            let waiters = record.waiters.take_all();
            for waiter in record.contenders().chain(&waiters) {
                closed.queued.extend(waiter.queued());
                wakes.add(waiter.turn_away());
            }
            for held in mem::take(&mut record.held).into_all() {
                // No waiter is left to get the turn.
                record.turn.take_if(|turn| Arc::ptr_eq(turn, &held.holder));
                closed.held.push(held);
            }
            record.remembered = None;
            self.reschedule(&state, record);
        }
        // A waker is foreign code and may be slow, so the tokens fire before any task is woken (P4).
        for held in closed.held.iter().filter(|held| !held.is_keep_requested) {
            catch_panic(|| held.lease.lose(LostReason::Closed));
        }
        wakes.wake();
        self.watched.close();
        closed
    }

    /// The claims of the contenders that [`close`](Self::close) has turned away, and that have not left
    /// yet.
    pub(crate) fn claims_turned_away(&self) -> Vec<Arc<Claim>> {
        let mut claims = Vec::new();
        for state in self.all() {
            let record = state.lock();
            let contenders = record.contenders();
            claims.extend(contenders.filter_map(|waiter| waiter.claim_turned_away()));
        }
        claims
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Returns the state of a key, which is new if nobody uses the key.
    fn get_or_insert(&self, key: &Arc<Key>) -> Arc<KeyState> {
        let mut states = self.states.lock();
        let state = states.entry(Arc::clone(key.name()));
        Arc::clone(state.or_insert_with(|| Arc::new(KeyState::new(key))))
    }

    pub(crate) fn get(&self, key: &str) -> Option<Arc<KeyState>> {
        self.states.lock().get(key).cloned()
    }

    fn all(&self) -> Vec<Arc<KeyState>> {
        self.states.lock().values().cloned().collect()
    }

    /// Calls `change` on the claim of a lease, if the claim is still held. The claim may have
    /// another lease by now.
    fn change<T>(&self, held: &HeldLease, change: impl FnOnce(&mut HeldClaim) -> T) -> Option<T> {
        let mut record = held.state.lock();
        let changed = record.held.change(&held.claim, change);
        self.reschedule(&held.state, record);
        changed
    }

    /// Restores K10 after a change, and removes a key that is no longer needed (K1).
    fn reschedule(&self, state: &Arc<KeyState>, mut record: Locked<'_>) {
        let is_idle = record.is_idle(&self.clock);
        let wake = record.next_wake();
        if wake != record.wake {
            self.schedule.refile(state, record.wake, wake);
            record.wake = wake;
        }
        if is_idle && !mem::replace(&mut record.is_retired, true) {
            // Still under the key's lock, so a caller that finds the state retired gets a new one next.
            self.states.lock().remove(state.key.name());
        }
    }
}
