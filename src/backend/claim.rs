//! Defines `Claim`, the request of one acquisition for a lock.

use std::any::Any;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::clean_up_plan::{CleanUpPlan, Event};
use crate::backend::reply::{Fences, Grant};
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::options::{lease_time, whole_millis};
use crate::types::timing::{MAX_WAITER_TTL, MIN_WAITER_TTL};
use crate::types::value::label_in;
use crate::util::clock::Moment;

/// What a contender asks for, and what has become of that request. The key, the value, the kind and the TTL stay
/// the same from the first attempt to the release.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) key: Arc<Key>,
    /// Distinguishes this acquisition from all others (P6).
    pub(crate) value: Arc<str>,
    pub(crate) kind: Kind,
    /// In whole milliseconds.
    pub(crate) ttl: Duration,
    pub(crate) reserved: ReservedFences,
    pub(crate) pushes: PushConnections,
    extension: Extension,
    /// Until when a release leaves the lock taken, as nanoseconds of the clock, else 0.
    min_hold_until: AtomicU64,
    /// The claim has had a lease, so it will not ask for the lock again.
    was_held: AtomicBool,
    /// A request that makes the writer a reader may have been sent.
    is_downgraded: AtomicBool,
    /// The claim was released although it still waits, so it must not ask again with its value.
    is_spent: AtomicBool,
    /// A batch with the claim's release had an error reply.
    has_failed_in_batch: AtomicBool,
    /// Whether the claim may still have a key after its release.
    pub(crate) clean_up: Mutex<CleanUpPlan>,
    /// What the backend keeps about the claim: for a quorum, its state at each server.
    pub(super) at_store: OnceLock<Box<dyn Any + Send + Sync>>,
}

impl Claim {
    pub(crate) fn new(key: Arc<Key>, value: Arc<str>, kind: Kind, ttl: Duration) -> Self {
        Self {
            key,
            value,
            kind,
            ttl,
            reserved: ReservedFences::default(),
            pushes: PushConnections::default(),
            extension: Extension::default(),
            min_hold_until: AtomicU64::new(0),
            was_held: AtomicBool::new(false),
            is_downgraded: AtomicBool::new(false),
            is_spent: AtomicBool::new(false),
            has_failed_in_batch: AtomicBool::new(false),
            clean_up: Mutex::default(),
            at_store: OnceLock::new(),
        }
    }

    /// The owner's label, which is part of the value.
    pub(crate) fn owner(&self) -> &str {
        label_in(self.value.as_bytes()).unwrap_or_default()
    }

    pub(crate) fn ttl_millis(&self) -> u64 {
        whole_millis(self.ttl)
    }

    /// Records that a lease begins on the claim.
    pub(crate) fn set_held(&self) {
        self.was_held.store(true, Ordering::Relaxed);
    }

    pub(crate) fn was_held(&self) -> bool {
        self.was_held.load(Ordering::Relaxed)
    }

    /// The weight that the store must have for the claim while it holds its lock.
    pub(crate) fn weight(&self) -> u64 {
        match self.kind.demand() {
            Some(demand) if !self.is_downgraded.load(Ordering::SeqCst) => demand.weight,
            _ => 1,
        }
    }

    /// Records that the writer weighs 1. Called before the downgrade is sent, because the store may have
    /// no weight from then on.
    pub(crate) fn set_downgraded(&self) {
        self.is_downgraded.store(true, Ordering::SeqCst);
    }

    /// Records that a release of a claim that still waits may be in flight.
    pub(crate) fn set_spent(&self) {
        self.is_spent.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_spent(&self) -> bool {
        self.is_spent.load(Ordering::Relaxed)
    }

    pub(crate) fn set_failed_in_batch(&self) {
        self.has_failed_in_batch.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_failed_in_batch(&self) -> bool {
        self.has_failed_in_batch.load(Ordering::Relaxed)
    }

    /// Until when a lease lasts that was requested at `sent` (P3).
    pub(crate) fn deadline(&self, sent: Moment) -> Moment {
        sent + lease_time(self.ttl)
    }

    /// How long a waiter for this claim lives without a heartbeat.
    pub(crate) fn waiter_ttl(&self) -> Duration {
        self.ttl.clamp(MIN_WAITER_TTL, MAX_WAITER_TTL)
    }

    /// Until when a lease lasts that a release granted. `None` if none of our scripts can have sent
    /// the message: any client that may write to the queue or to the channel can send anything.
    pub(crate) fn lease_of(&self, grant: &Grant, now: Moment) -> Option<Moment> {
        let is_ours =
            grant.stamp <= now && grant.life <= self.waiter_ttl() && grant.fences.are_in_range();
        // P3: a release grants no more than the TTL, and did so before now.
        is_ours.then(|| grant.deadline().min(self.deadline(now)))
    }

    /// Whether the claim has waited in the queue. Then others may be waiting as well.
    pub(crate) fn has_waited(&self) -> bool {
        self.pushes.is_heard()
    }

    /// Keeps the lock taken until a moment, also if it is released before. The latest moment
    /// counts.
    pub(crate) fn set_min_hold(&self, deadline: Moment) {
        self.min_hold_until
            .fetch_max(deadline.nanos(), Ordering::Relaxed);
    }

    /// Copies from `other` how long the lock stays taken, its extension, and which fencing tokens are to
    /// be given back.
    pub(crate) fn take_over_from(&self, other: &Self) {
        let deadline = other.min_hold_until.load(Ordering::Relaxed);
        self.set_min_hold(Moment::from_nanos(deadline));
        self.extension.copy_from(&other.extension);
        self.reserved.copy_from(&other.reserved);
    }

    /// Whether the lock stays taken until some moment. Such a claim is not handed over.
    pub(crate) fn has_min_hold(&self) -> bool {
        self.min_hold_until.load(Ordering::Relaxed) != 0
    }

    /// Called before each request that extends the key, also before a repeated one.
    pub(crate) fn on_renewal_sent(&self) {
        _ = self.clean_up.lock().on(Event::RenewalSent);
    }

    /// Called when that request has its reply. What follows is decided when the whole renewal has ended.
    pub(crate) fn on_renewal_reply(&self) {
        _ = self.clean_up.lock().on(Event::RenewalReplied);
    }

    /// For how long a release leaves the lock taken from now on. `None` if it frees the lock.
    pub(crate) fn min_hold_left(&self, now: Moment) -> Option<Duration> {
        let deadline = Moment::from_nanos(self.min_hold_until.load(Ordering::Relaxed));
        (deadline > now).then(|| deadline.since(now))
    }
}

// The extension.
impl Claim {
    /// Makes all renewals from now on ask for `time` after `now` at least. So they restore an extension
    /// that a server has missed or lost. A time within the TTL needs no record.
    pub(crate) fn extend(&self, now: Moment, time: Duration) {
        if time > self.ttl {
            self.extension
                .until
                .fetch_max((now + time).nanos(), Ordering::Relaxed);
            let mut end = self.extension.end.lock();
            *end = (*end).max(Some(Instant::now() + time));
        }
    }

    /// Whether the key may live for longer than a TTL. Such a claim is not handed over: the next holder has
    /// not asked for that.
    pub(crate) fn is_extended(&self) -> bool {
        self.extension.until.load(Ordering::Relaxed) != 0
    }

    /// The time that a renewal asks for at `now`, in whole milliseconds: the TTL, or what is left of an
    /// extension.
    pub(crate) fn renewal_ttl(&self, now: Moment) -> Duration {
        let end = Moment::from_nanos(self.extension.until.load(Ordering::Relaxed));
        let rest = end.since(now) + Duration::from_nanos(999_999);
        self.ttl.max(Duration::from_millis(whole_millis(rest)))
    }

    /// When the key expires at the latest, if no renewal is sent after `released`.
    pub(crate) fn expiry_after(&self, released: Instant) -> Instant {
        let end_of_extension = self.extension.end.lock().unwrap_or(released);
        end_of_extension.max(released + self.ttl)
    }
}

/// A holder's wish for a lease beyond the TTL.
#[derive(Debug, Default)]
struct Extension {
    /// Until when the holder has asked for the lease to last, as nanoseconds of the clock, else 0.
    until: AtomicU64,
    /// The same end by the clock of tokio, which times the retries of a release.
    end: Mutex<Option<Instant>>,
}

impl Extension {
    fn copy_from(&self, other: &Self) {
        let until = other.until.load(Ordering::Relaxed);
        self.until.store(until, Ordering::Relaxed);
        *self.end.lock() = *other.end.lock();
    }
}

/// The connections on which pushes about a claim arrive. When one of them ends, pushes may have been missed.
/// Connections are known by their numbers, and 0 stands for none.
#[derive(Debug, Default)]
pub(crate) struct PushConnections {
    /// Where the last heartbeat had its reply. A grant is announced there.
    heard_on: AtomicU64,
    /// Where notifications of changes to the key were last requested.
    tracked_on: AtomicU64,
}

impl PushConnections {
    /// Sets on which connection a grant would arrive, and returns the previous one.
    pub(crate) fn replace_heard_on(&self, connection: u64) -> u64 {
        self.heard_on.swap(connection, Ordering::Relaxed)
    }

    /// Whether a grant may have been announced on this connection. Before the first reply, it may
    /// have been announced on any.
    pub(crate) fn may_be_heard_on(&self, connection: u64) -> bool {
        let heard_on = self.heard_on.load(Ordering::Relaxed);
        heard_on == 0 || heard_on == connection
    }

    /// Sets on which connection notifications of changes are about to be requested.
    pub(crate) fn set_tracked_on(&self, connection: u64) {
        self.tracked_on.store(connection, Ordering::Relaxed);
    }

    pub(crate) fn is_tracked_on(&self, connection: u64) -> bool {
        self.tracked_on.load(Ordering::Relaxed) == connection
    }

    /// Whether a heartbeat has had its reply.
    fn is_heard(&self) -> bool {
        self.heard_on.load(Ordering::Relaxed) != 0
    }
}

/// The fencing tokens that a claim has reserved for handovers. The release gives the unused ones back, so that
/// the counter does not run ahead of the clock (P8).
#[derive(Debug, Default)]
pub(crate) struct ReservedFences {
    /// The last token in use, if more were reserved, else 0.
    last_used: AtomicU64,
    last_reserved: AtomicU64,
}

impl ReservedFences {
    /// Sets the tokens, of which the first is in use. If only one is reserved, there are none to give back.
    pub(crate) fn set(&self, fences: Fences) {
        if fences.count > 1 || self.last_used.load(Ordering::Relaxed) > 0 {
            self.set_last_used(fences.first);
            self.last_reserved.store(fences.last(), Ordering::Relaxed);
        }
    }

    pub(crate) fn set_last_used(&self, fence: u64) {
        self.last_used.store(fence, Ordering::Relaxed);
    }

    /// The last token in use and the last one reserved, if there are any to give back.
    pub(crate) fn to_give_back(&self) -> Option<(u64, u64)> {
        match self.last_used.load(Ordering::Relaxed) {
            0 => None,
            fence => Some((fence, self.last_reserved.load(Ordering::Relaxed))),
        }
    }

    fn copy_from(&self, other: &Self) {
        if let Some((used, reserved)) = other.to_give_back() {
            self.set_last_used(used);
            self.last_reserved.store(reserved, Ordering::Relaxed);
        }
    }
}
