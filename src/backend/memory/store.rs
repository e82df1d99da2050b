//! Stores the holders and waiters of each key, and decides who gets a lock. This module does no I/O
//! and uses no timers.
//!
//! All kinds of locks follow the same rules, with a mutex treated as a semaphore with one permit.
//! Each step returns its [`Notifications`], which the caller sends after unlocking the store.

use std::collections::{HashMap, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use crate::backend::memory::stored_key::{StoredHolder, StoredKey, StoredWaiter};
use crate::backend::{
    Adoption, Attempt, Claim, Fences, Freed, Grant, HeartbeatReply, IfWaiters, InheritedPlace,
    KeepReply, LeaseStatus, Listing, PushSupport, QueuePosition,
};
use crate::error::{Fault, LostReason};
use crate::types::holder::Holders;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::options::lease_time;
use crate::types::timing::HEARTBEATS_PER_WAITER_TTL;
use crate::types::value::{mutex_uuid, parse_label};
use crate::util::clock::Moment;

/// All keys that have a holder or a waiter.
#[derive(Debug, Default)]
pub(super) struct Store {
    keys: HashMap<Arc<str>, StoredKey>,
    /// The empty `Vec` from the last removed key. Most keys are short-lived, so we reuse its
    /// allocation for the next one.
    spare_holders: Vec<StoredHolder>,
    /// The most recently reserved fencing token. All keys share this counter, so that unused keys
    /// need no state.
    last_fence: u64,
    /// The largest token given to any reader. The counter is never set back below this token, which
    /// may have been reserved for a different key.
    last_reader_fence: u64,
}

/// Gives a step access to a single key at a fixed point in time.
pub(super) struct KeyAccess<'a> {
    entry: &'a mut StoredKey,
    last_fence: &'a mut u64,
    last_reader_fence: &'a mut u64,
    now: Moment,
    notifications: Notifications,
}

/// The notifications to send to lockers after a step.
#[derive(Debug, Default)]
pub(super) struct Notifications {
    /// The waiters that were granted the lock. A grant whose `life` is zero only asks the waiter to
    /// send a heartbeat.
    pub(super) grants: Vec<Grant>,
    /// Whether the key changed in a way that its holders and waiters need to check.
    pub(super) is_changed: bool,
    /// Whether a holder was added, removed, replaced or downgraded.
    pub(super) holders_changed: bool,
}

impl Store {
    /// Removes a key's expired holders and waiters, and then runs `step` on it.
    pub(super) fn with_key<T>(
        &mut self,
        key: &Key,
        now: Moment,
        step: impl FnOnce(&mut KeyAccess<'_>) -> T,
    ) -> (T, Notifications) {
        let fence = self.last_fence;
        let entry = self.keys.entry(Arc::clone(key.name()));
        let entry = entry.or_insert_with(|| StoredKey {
            holders: mem::take(&mut self.spare_holders),
            queue: VecDeque::new(),
            fence,
        });
        entry.holders.retain(|held| held.expires > now);
        while entry.queue.front().is_some_and(|head| !head.is_alive(now)) {
            entry.queue.pop_front();
        }
        let mut access = KeyAccess {
            entry,
            last_fence: &mut self.last_fence,
            last_reader_fence: &mut self.last_reader_fence,
            now,
            notifications: Notifications::default(),
        };
        let old_first = access.entry.first_waiter();
        let result = step(&mut access);
        let has_moved = old_first.is_some() && old_first != access.entry.first_waiter();
        if has_moved || access.notifications.is_changed {
            access.wake_first();
        }
        let notifications = access.notifications;
        if entry.holders.is_empty() && entry.queue.is_empty() {
            let entry = self.keys.remove(key.name());
            self.spare_holders = entry.map(|entry| entry.holders).unwrap_or_default();
        }
        (result, notifications)
    }

    /// Returns the locks whose keys start with `prefix`, skipping keys that hold a foreign value.
    pub(super) fn list(&self, prefix: &str, now: Moment) -> Listing {
        let keys = self
            .keys
            .iter()
            .filter(|(name, _)| name.starts_with(prefix));
        let locks = keys.map(|(name, entry)| (name.to_string(), entry.to_holders(now)));
        let is_held = |all: &Holders| all.holders.iter().any(|holder| holder.owner.is_some());
        locks.filter(|(_, all)| is_held(all)).collect()
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }
}

impl KeyAccess<'_> {
    pub(super) fn acquire(&mut self, claim: &Claim, token_count: u64) -> Result<Attempt, Fault> {
        self.ensure_compatible(claim.kind)?;
        if !self.extend(claim) {
            if !self.entry.queue.is_empty() || !self.entry.fits(claim.kind) {
                return Ok(Attempt::NotGranted {
                    ttl: self.entry.first_expiry(self.now),
                    holder: self.holder_uuid(),
                });
            }
            self.hold(claim, claim.ttl);
        }
        Ok(Attempt::Granted {
            fences: self.reserve(claim.kind, token_count),
            deadline: claim.deadline(self.now),
        })
    }

    /// Handles a waiter's heartbeat.
    pub(super) fn enqueue(
        &mut self,
        claim: &Arc<Claim>,
        place: Option<&InheritedPlace>,
        token_count: u64,
    ) -> Result<HeartbeatReply, Fault> {
        self.ensure_compatible(claim.kind)?;
        let was_granted_before = self.index_of(claim).is_some();
        let granted = if was_granted_before {
            Some(self.reserve(claim.kind, token_count))
        } else {
            self.enter_queue(claim, place, token_count);
            self.pass_on();
            self.take_own_grant(claim)
        };
        let Some(fences) = granted else {
            let head = self.entry.queue.front();
            let ahead = head.filter(|head| head.claim.value != claim.value);
            return Ok(HeartbeatReply::Waiting(QueuePosition {
                first: head.is_some_and(|head| head.claim.value == claim.value),
                first_arrival: head.map_or(0, |head| head.arrived.nanos()),
                wait_ahead: ahead.map_or(Duration::ZERO, |head| self.now.since(head.arrived)),
                ttl: self.entry.first_expiry(self.now),
                holder: self.holder_uuid(),
                queue_length: (claim.kind == Kind::Reader).then_some(self.entry.queue.len() as u64),
                push_support: PushSupport::All,
            }));
        };
        self.extend(claim);
        Ok(HeartbeatReply::Granted {
            fences,
            deadline: claim.deadline(self.now),
            by_release: was_granted_before,
        })
    }

    pub(super) fn renew(&mut self, claim: &Claim) -> LeaseStatus {
        // Read this only once, because another thread can change it (P3).
        let ttl = claim.renewal_ttl(self.now);
        if !self.extend_for(claim, ttl) {
            return LeaseStatus::Lost(self.lost_reason(claim));
        }
        LeaseStatus::Ours {
            deadline: Some(self.now + lease_time(ttl)),
        }
    }

    pub(super) fn check(&mut self, claim: &Claim) -> LeaseStatus {
        match self.index_of(claim) {
            Some(index) => LeaseStatus::Ours {
                deadline: Some(self.entry.holders[index].expires),
            },
            None => LeaseStatus::Lost(self.lost_reason(claim)),
        }
    }

    pub(super) fn release(&mut self, claim: &Claim) -> Freed {
        let Some(index) = self.index_of(claim) else {
            return Freed::NotOurs;
        };
        self.give_back(claim);
        if let Some(rest) = claim.min_hold_left(self.now) {
            self.entry.holders[index].expires = self.now + rest;
            // The lease now expires at a different time than the waiters expect.
            self.notifications.is_changed = true;
        } else {
            self.release_at(index);
            if claim.kind == Kind::Mutex && !self.entry.holders.is_empty() {
                return Freed::PassedOn;
            }
        }
        Freed::Freed
    }

    /// Removes the claim from the queue, and releases the lock if it was granted in the meantime.
    pub(super) fn leave(&mut self, claim: &Claim) -> Freed {
        let queue = &mut self.entry.queue;
        queue.retain(|other| other.claim.value != claim.value);
        let freed = self.release(claim);
        // There may be room for the next waiter even though there was none for this one.
        self.pass_on();
        freed
    }

    /// Extends the lease and reserves new tokens, unless the lock is passed on to a waiter.
    pub(super) fn keep(
        &mut self,
        claim: &Claim,
        token_count: u64,
        if_waiters: IfWaiters,
    ) -> KeepReply {
        let Some(index) = self.index_of(claim) else {
            return KeepReply::NotOurs;
        };
        self.give_back(claim);
        if if_waiters == IfWaiters::PassOn && !self.entry.queue.is_empty() {
            self.release_at(index);
            return KeepReply::PassedOn;
        }
        self.entry.holders[index].granted = Some(self.now);
        self.extend(claim);
        KeepReply::Ours {
            fences: self.reserve(claim.kind, token_count),
            deadline: claim.deadline(self.now),
        }
    }

    pub(super) fn downgrade(&mut self, claim: &Claim) -> LeaseStatus {
        if let Some(index) = self.index_of(claim) {
            self.entry.holders[index].kind = Kind::Reader;
            self.notifications.holders_changed = true;
            self.give_back(claim);
        }
        let renewal = self.renew(claim);
        self.pass_on();
        renewal
    }

    pub(super) fn holders(&mut self, kind: Kind) -> Result<Holders, Fault> {
        self.ensure_compatible(kind)?;
        Ok(self.entry.to_holders(self.now))
    }

    /// Transfers the lock from the holder whose value is `from` to `claim`. Safe to retry.
    pub(super) fn adopt(&mut self, claim: &Claim, from: &str) -> Adoption {
        let mut holders = self.entry.holders.iter_mut();
        let Some(held) = holders.find(|held| *held.value == *from || held.value == claim.value)
        else {
            return Adoption::Lost(self.lost_reason(claim));
        };
        held.value = Arc::clone(&claim.value);
        self.notifications.holders_changed = true;
        held.granted = Some(self.now);
        // The new holder does not inherit the previous holder's lease extension.
        held.expires = self.now;
        if claim.kind == Kind::Reader {
            // A downgraded writer transfers its lock as a reader.
            held.kind = Kind::Reader;
        }
        self.extend(claim);
        self.give_back(claim);
        Adoption::Adopted {
            fences: self.reserve(claim.kind, 1),
            deadline: claim.deadline(self.now),
        }
    }

    /// Removes all holders and passes the lock on. Returns `true` if the lock was held.
    pub(super) fn remove(&mut self) -> bool {
        self.replace_holders([])
    }

    /// Removes the holders with the given owner label and passes the lock on. Returns `true` if
    /// there were any.
    pub(super) fn remove_owner(&mut self, kind: Kind, owner: &str) -> Result<bool, Fault> {
        // Match Redis, where all shared locks use the same key type.
        if kind == Kind::Mutex || self.entry.kind() == Some(Kind::Mutex) {
            self.ensure_compatible(kind)?;
        }
        let holders = &mut self.entry.holders;
        let before = holders.len();
        holders.retain(|held| parse_label(held.value.as_bytes()) != Some(owner));
        let was_held = holders.len() < before;
        self.pass_on();
        self.notifications.is_changed = was_held;
        Ok(was_held)
    }

    /// Overwrites the key with a foreign value that has no TTL, like a `SET` from another program.
    /// Returns `true` if the lock was held.
    pub(super) fn steal(&mut self) -> bool {
        self.replace_holders([StoredHolder {
            value: "somebody else".into(),
            kind: Kind::Mutex,
            granted: None,
            expires: Moment::NEVER,
        }])
    }

    /// Replaces all of the key's holders. Returns `true` if there were any.
    fn replace_holders(&mut self, holders: impl IntoIterator<Item = StoredHolder>) -> bool {
        let was_held = !self.entry.holders.is_empty();
        self.entry.holders.clear();
        self.entry.holders.extend(holders);
        self.pass_on();
        self.notifications.is_changed = true;
        was_held
    }

    /// Grants the lock to waiters in FIFO order, stopping at the first one that does not fit.
    fn pass_on(&mut self) {
        while let Some(head) = self.entry.queue.pop_front() {
            if !head.is_alive(self.now) {
                continue;
            }
            let claim = &head.claim;
            if !self.entry.fits(claim.kind) {
                self.entry.queue.push_front(head);
                break;
            }
            let lease = head.expires().since(self.now).min(claim.ttl);
            let fences = self.reserve(claim.kind, head.token_count);
            self.hold(claim, lease);
            self.notifications.grants.push(Grant {
                key: claim.key.name().to_string(),
                value: claim.value.to_string(),
                fences,
                stamp: head.last_heartbeat,
                life: self.now.since(head.last_heartbeat) + lease,
                needs_confirmation: false,
            });
        }
    }

    /// Asks the first waiter to send a heartbeat now if a lease expires before its next one is due.
    /// The waiter may not know about that expiry, or that it is now first in line.
    fn wake_first(&mut self) {
        let (Some(first), Some(rest)) =
            (self.entry.queue.front(), self.entry.first_expiry(self.now))
        else {
            return;
        };
        let interval = first.claim.waiter_ttl() / HEARTBEATS_PER_WAITER_TTL;
        if self.now + rest < first.last_heartbeat + interval {
            self.notifications.grants.push(Grant {
                key: first.claim.key.name().to_string(),
                value: first.claim.value.to_string(),
                fences: Fences::one(0),
                stamp: first.last_heartbeat,
                life: Duration::ZERO,
                needs_confirmation: false,
            });
        }
    }

    /// Removes the claim's own grant from the notifications. A waiter that is granted the lock
    /// during its own heartbeat receives the grant in the reply instead.
    fn take_own_grant(&mut self, claim: &Claim) -> Option<Fences> {
        let grants = &mut self.notifications.grants;
        let index = grants
            .iter()
            .position(|grant| *grant.value == *claim.value)?;
        Some(grants.remove(index).fences)
    }

    /// Adds the claim to the queue, or records a heartbeat if it is already queued.
    fn enter_queue(
        &mut self,
        claim: &Arc<Claim>,
        place: Option<&InheritedPlace>,
        token_count: u64,
    ) {
        let mut queue = self.entry.queue.iter_mut();
        if let Some(waiting) = queue.find(|other| other.claim.value == claim.value) {
            waiting.last_heartbeat = self.now;
            waiting.token_count = token_count;
            return;
        }
        let arrived = place.map_or(self.now, |place| self.backdated_arrival(claim.kind, place));
        let waiter = StoredWaiter {
            claim: Arc::clone(claim),
            token_count,
            arrived,
            last_heartbeat: self.now,
        };
        let queue = &mut self.entry.queue;
        queue.insert(
            queue.partition_point(|other| other.arrived <= arrived),
            waiter,
        );
        if let Some(place) = place {
            queue.retain(|other| other.claim.value != place.predecessor);
        }
    }

    /// Returns the arrival time of a claim that inherits `place`, as `shared_enqueue.lua` does.
    fn backdated_arrival(&self, kind: Kind, place: &InheritedPlace) -> Moment {
        if kind == Kind::Writer && self.entry.fits(Kind::Reader) {
            return self.now;
        }
        let head_start = place.since.elapsed().as_nanos() as u64;
        let since = Moment::from_nanos(self.now.nanos().saturating_sub(head_start));
        let queue = self.entry.queue.iter();
        let ahead = queue.filter(|other| place.behind.contains(&other.claim.value));
        ahead.map(|other| other.arrived).fold(since, Moment::max)
    }

    /// Removes the holder at `index` and passes the lock on.
    fn release_at(&mut self, index: usize) {
        self.entry.holders.remove(index);
        self.notifications.holders_changed = true;
        self.pass_on();
    }

    fn hold(&mut self, claim: &Claim, lease: Duration) {
        self.notifications.holders_changed = true;
        self.entry.holders.push(StoredHolder {
            value: Arc::clone(&claim.value),
            kind: claim.kind,
            granted: Some(self.now),
            expires: self.now + lease,
        });
    }

    /// Extends the claim's own lease (P6) without ever shortening it (P7). Returns `false` if the
    /// claim does not hold the lock.
    fn extend(&mut self, claim: &Claim) -> bool {
        self.extend_for(claim, claim.renewal_ttl(self.now))
    }

    fn extend_for(&mut self, claim: &Claim, ttl: Duration) -> bool {
        let Some(index) = self.index_of(claim) else {
            return false;
        };
        let held = &mut self.entry.holders[index];
        held.expires = held.expires.max(self.now + ttl);
        true
    }

    fn holder_uuid(&self) -> Option<Uuid> {
        mutex_uuid(self.entry.holders.first()?.value.as_bytes())
    }

    /// Returns the claim's index in the list of holders.
    fn index_of(&self, claim: &Claim) -> Option<usize> {
        let mut holders = self.entry.holders.iter();
        holders.position(|held| held.value == claim.value)
    }

    /// Returns the reason why a claim does not hold the lock. The lock counts as stolen if it is
    /// held in a way that excludes the claim.
    fn lost_reason(&self, claim: &Claim) -> LostReason {
        let excludes =
            |kind: Kind| claim.kind == Kind::Mutex || !kind.is_compatible_with(claim.kind);
        if self.entry.kind().is_some_and(excludes) {
            LostReason::Stolen
        } else {
            LostReason::Removed
        }
    }

    /// Reserves `count` fencing tokens. A reader does not reserve any, and gets the key's most
    /// recent token instead.
    fn reserve(&mut self, kind: Kind, count: u64) -> Fences {
        if !kind.gets_new_fence() {
            if self.entry.fence == 0 {
                *self.last_fence += 1;
                self.entry.fence = *self.last_fence;
            }
            // Releasing another key may have set the shared counter back below this key's token.
            let first = self.entry.fence.min(*self.last_fence);
            *self.last_reader_fence = first.max(*self.last_reader_fence);
            return Fences::one(first);
        }
        let first = *self.last_fence + 1;
        *self.last_fence += count;
        self.entry.fence = *self.last_fence;
        Fences { first, count }
    }

    /// Sets the counter back to the last token that was used, so that a reader gets the last
    /// writer's token. This happens only once per reservation, because others may reserve the same
    /// tokens afterwards.
    fn give_back(&mut self, claim: &Claim) {
        let Some((used, reserved)) = claim.reserved.to_give_back() else {
            return;
        };
        if *self.last_fence == reserved && *self.last_reader_fence <= used {
            *self.last_fence = used;
        }
        if self.entry.fence == reserved {
            self.entry.fence = used;
        }
        claim.reserved.set(Fences::one(used));
    }

    /// Fails if the key holds a kind of lock that cannot share a key with `kind`.
    fn ensure_compatible(&self, kind: Kind) -> Result<(), Fault> {
        let Some(other) = self
            .entry
            .kind()
            .filter(|other| !other.is_compatible_with(kind))
        else {
            return Ok(());
        };
        let found = other.display_name();
        let wanted = kind.display_name();
        let problem = format!("the key holds {found}, not {wanted}");
        Err(Fault::wrong_type(&super::NAME.into(), problem))
    }
}
