//! Defines `Claim`, which represents one acquisition's request for a lock.

use std::any::Any;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::cleanup_plan::{CleanupPlan, Event};
use crate::backend::reply::{Fences, Grant};
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::options::{lease_time, margin, whole_millis};
use crate::types::timing::{MAX_WAITER_TTL, MIN_WAITER_TTL};
use crate::types::value::parse_label;
use crate::util::clock::Moment;

/// A lease is about to expire if it has less than both this time and this fraction of its TTL left.
/// Higher limits would refuse the ordinary grants of a link with a round trip of 0.8 s.
const MIN_LEASE: Duration = Duration::from_millis(300);
const MIN_LEASE_DIVISOR: u32 = 6;

/// A contender's request for a lock, together with the state of that request. The key, value, kind
/// and TTL never change between the first attempt and the release.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) key: Arc<Key>,
    /// The unique value that identifies this acquisition in the store (P6).
    pub(crate) value: Arc<str>,
    pub(crate) kind: Kind,
    /// Always a whole number of milliseconds.
    pub(crate) ttl: Duration,
    pub(crate) reserved: ReservedFences,
    pub(crate) pushes: PushConnections,
    extension: Extension,
    /// The time until which the watchdog [owes](Self::owe_ttl) the claim a lease, in clock
    /// nanoseconds, or 0.
    owed_until: AtomicU64,
    /// The time until which the lock stays taken even if it is released, in clock nanoseconds, or
    /// 0.
    min_hold_until: AtomicU64,
    /// The deadline of the lease that a release granted to this claim, or to a claim that shares
    /// its lease, in clock nanoseconds, or 0.
    granted_until: AtomicU64,
    /// Set if the last reply granted a lease that had expired or was about to.
    had_late_reply: AtomicBool,
    /// Set once the claim has had a lease, after which it never asks for the lock again.
    was_held: AtomicBool,
    /// Set if a request to downgrade this writer to a reader may have been sent.
    is_downgraded: AtomicBool,
    /// Set if the claim was released while still waiting. Its value must not be used again.
    is_spent: AtomicBool,
    /// Set if a batch containing this claim's release returned an error.
    has_failed_in_batch: AtomicBool,
    /// Tracks whether the claim may still have a key in the store after its release.
    pub(crate) cleanup: Mutex<CleanupPlan>,
    pub(super) cancelled_commits: Mutex<Option<CancelledCommits>>,
    /// Backend-specific state. A quorum uses this for the claim's state on each server.
    pub(super) backend_state: OnceLock<Box<dyn Any + Send + Sync>>,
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
            owed_until: AtomicU64::new(0),
            min_hold_until: AtomicU64::new(0),
            granted_until: AtomicU64::new(0),
            had_late_reply: AtomicBool::new(false),
            was_held: AtomicBool::new(false),
            is_downgraded: AtomicBool::new(false),
            is_spent: AtomicBool::new(false),
            has_failed_in_batch: AtomicBool::new(false),
            cleanup: Mutex::default(),
            cancelled_commits: Mutex::default(),
            backend_state: OnceLock::new(),
        }
    }

    /// Returns the owner label, which is part of the value.
    pub(crate) fn owner(&self) -> &str {
        parse_label(self.value.as_bytes()).unwrap_or_default()
    }

    pub(crate) fn ttl_millis(&self) -> u64 {
        whole_millis(self.ttl)
    }

    /// Records that the claim has been given a lease.
    pub(crate) fn set_held(&self) {
        self.was_held.store(true, Ordering::Relaxed);
    }

    pub(crate) fn was_held(&self) -> bool {
        self.was_held.load(Ordering::Relaxed)
    }

    /// Returns whether the claim has had a lease, and no release of it has received a reply.
    pub(crate) fn is_unreleased(&self) -> bool {
        self.was_held() && !self.cleanup.lock().has_reply()
    }

    /// Returns the weight that the store should have recorded while the claim holds the lock.
    pub(crate) fn weight(&self) -> u64 {
        match self.kind.demand() {
            Some(demand) if !self.is_downgraded.load(Ordering::SeqCst) => demand.weight,
            _ => 1,
        }
    }

    /// Records that this writer now has a weight of 1. Call this before sending the downgrade,
    /// because the store may drop the weight at any time after that.
    pub(crate) fn set_downgraded(&self) {
        self.is_downgraded.store(true, Ordering::SeqCst);
    }

    /// Records that a release may be in flight for this claim, even though it is still waiting.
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

    /// Returns the deadline of a lease that was requested at `sent`, less the safety margin (P3).
    pub(crate) fn deadline(&self, sent: Moment) -> Moment {
        sent + lease_time(self.ttl)
    }

    /// Returns how long this claim counts as a live waiter without sending a heartbeat.
    pub(crate) fn waiter_ttl(&self) -> Duration {
        self.ttl.clamp(MIN_WAITER_TTL, MAX_WAITER_TTL)
    }

    /// Returns the deadline of a lease that a release granted, or `None` if the message cannot have
    /// come from our scripts. It has to be validated, because any client that can write to the
    /// queue or the channel can send arbitrary data.
    pub(crate) fn deadline_of_grant(&self, grant: &Grant, now: Moment) -> Option<Moment> {
        let is_ours =
            grant.stamp <= now && grant.life <= self.waiter_ttl() && grant.fences.are_in_range();
        // The grant happened in the past and cannot exceed the TTL, so cap the deadline (P3).
        is_ours.then(|| grant.deadline().min(self.deadline(now)))
    }

    /// Records the deadline of a lease that a release granted.
    pub(crate) fn set_granted_until(&self, deadline: Moment) {
        self.granted_until
            .store(deadline.nanos(), Ordering::Relaxed);
    }

    pub(crate) fn granted_until(&self) -> Moment {
        Moment::from_nanos(self.granted_until.load(Ordering::Relaxed))
    }

    /// Returns how long the key outlives a lease that ends at `deadline` (P3). Until its first
    /// renewal, a key that a release granted only has the TTL of a waiter.
    pub(crate) fn margin_after(&self, deadline: Moment) -> Duration {
        if deadline <= self.granted_until() {
            margin(self.ttl.min(self.waiter_ttl()))
        } else {
            margin(self.ttl)
        }
    }

    /// Returns whether the claim has waited in the queue, which suggests that others are waiting
    /// too.
    pub(crate) fn has_waited(&self) -> bool {
        self.pushes.has_grant_connection()
    }

    /// Keeps the lock taken until `deadline`, even if it is released earlier. If this is called
    /// more than once, the latest deadline wins.
    pub(crate) fn set_min_hold(&self, deadline: Moment) {
        self.min_hold_until
            .fetch_max(deadline.nanos(), Ordering::Relaxed);
    }

    /// Copies the minimum hold, the extension and the unused fencing tokens from `other`.
    pub(crate) fn inherit_from(&self, other: &Self) {
        let deadline = other.min_hold_until.load(Ordering::Relaxed);
        self.set_min_hold(Moment::from_nanos(deadline));
        self.extension.copy_from(&other.extension);
        self.reserved.copy_from(&other.reserved);
    }

    /// Returns whether the claim has a minimum hold. Such a claim is never handed over.
    pub(crate) fn has_min_hold(&self) -> bool {
        self.min_hold_until.load(Ordering::Relaxed) != 0
    }

    /// Called before each request that extends the key, including retries.
    pub(crate) fn on_renewal_sent(&self) {
        _ = self.cleanup.lock().on(Event::RenewalSent);
    }

    /// Called when such a request gets a reply. Any follow-up is decided once the whole renewal has
    /// finished.
    pub(crate) fn on_renewal_reply(&self) {
        _ = self.cleanup.lock().on(Event::RenewalReplied);
    }

    /// Records that a cancelled commit may run until `until`.
    pub(super) fn on_commit_cancelled(&self, connection: u64, until: Instant) {
        let mut cancelled = self.cancelled_commits.lock();
        let is_mixed = cancelled.is_some_and(|others| others.overtaken_until(connection).is_some());
        *cancelled = Some(CancelledCommits {
            connection: (!is_mixed).then_some(connection),
            until: cancelled.map_or(until, |others| others.until.max(until)),
        });
    }

    /// Returns how much longer the lock would stay taken if it were released now, or `None` if a
    /// release would free it.
    pub(crate) fn min_hold_left(&self, now: Moment) -> Option<Duration> {
        let deadline = Moment::from_nanos(self.min_hold_until.load(Ordering::Relaxed));
        (deadline > now).then(|| deadline.since(now))
    }
}

// Whether a lease is long enough for a new guard.
impl Claim {
    /// Returns whether a lease may end before the watchdog can renew it. After a stall of the server
    /// or of the caller, it can have only milliseconds left.
    pub(crate) fn is_about_to_expire(&self, deadline: Moment, now: Moment) -> bool {
        deadline.since(now) < MIN_LEASE.min(self.ttl / MIN_LEASE_DIVISOR)
    }

    /// Records a reply that granted a lease, and returns whether a guard may be created for it.
    ///
    /// A stall only delays one reply. If the next one is late too, the link is too slow for the TTL, so
    /// asking again would not help, and a brief job can still use what is left.
    pub(crate) fn accept_reply(&self, deadline: Moment, now: Moment) -> bool {
        let is_late = self.is_about_to_expire(deadline, now);
        let was_late = self.had_late_reply.swap(is_late, Ordering::Relaxed);
        !is_late || (was_late && now < deadline)
    }

    pub(crate) fn had_late_reply(&self) -> bool {
        self.had_late_reply.load(Ordering::Relaxed)
    }

    /// Keeps a later stall from being mistaken for a slow link.
    pub(crate) fn forget_late_reply(&self) {
        self.had_late_reply.store(false, Ordering::Relaxed);
    }
}

// How long a renewal lasts.
impl Claim {
    /// Records that a lease without automatic renewal begins at `now` with less than its TTL,
    /// because the request to extend it failed. The watchdog repeats that request, but only asks
    /// for what is left of the TTL by then, so that the lease still ends on time.
    pub(crate) fn owe_ttl(&self, now: Moment) {
        self.owed_until
            .store((now + self.ttl).nanos(), Ordering::Relaxed);
    }

    pub(crate) fn is_owed_ttl(&self) -> bool {
        self.owed_until.load(Ordering::Relaxed) != 0
    }

    /// Makes renewals ask for the whole TTL again, because the holder has asked for one.
    pub(crate) fn clear_owed_ttl(&self) {
        self.owed_until.store(0, Ordering::Relaxed);
    }

    /// Makes every future renewal keep the key until at least `now + time`, so that renewals
    /// restore the extension if a server missed or lost it. Does nothing if `time` is within the
    /// TTL.
    pub(crate) fn extend(&self, now: Moment, time: Duration) {
        if time > self.ttl {
            self.extension
                .until
                .fetch_max((now + time).nanos(), Ordering::Relaxed);
            let mut end = self.extension.end.lock();
            *end = (*end).max(Some(Instant::now() + time));
        }
    }

    /// Returns whether the key may live for longer than one TTL. Such a claim is never handed over,
    /// because the next holder did not ask for the extension.
    pub(crate) fn is_extended(&self) -> bool {
        self.extension.until.load(Ordering::Relaxed) != 0
    }

    /// Returns the TTL to request in a renewal sent at `now`, in whole milliseconds. This is the
    /// claim's TTL (or what is still [owed](Self::owe_ttl) of it) or the remainder of its
    /// extension, whichever is longer.
    pub(crate) fn renewal_ttl(&self, now: Moment) -> Duration {
        let left_until = |nanos| {
            let rest = Moment::from_nanos(nanos).since(now) + Duration::from_nanos(999_999);
            Duration::from_millis(whole_millis(rest))
        };
        let ttl = match self.owed_until.load(Ordering::Relaxed) {
            0 => self.ttl,
            // Redis does not accept a TTL of zero.
            end => left_until(end).clamp(Duration::from_millis(1), self.ttl),
        };
        ttl.max(left_until(self.extension.until.load(Ordering::Relaxed)))
    }

    /// Returns the latest time at which the key can expire if it is not renewed after `released`.
    pub(crate) fn expiry_after(&self, released: Instant) -> Instant {
        let end_of_extension = self.extension.end.lock().unwrap_or(released);
        end_of_extension.max(released + self.ttl)
    }
}

/// The place in the queue that a claim inherits from a local contender that gave up (K13).
#[derive(Clone, Debug)]
pub(crate) struct InheritedPlace {
    /// The claim is queued as if it had arrived at this time.
    pub(crate) since: Instant,
    /// The value of the contender that gave up. The store removes it from the queue, because its
    /// `leave` may arrive later, and the claim would then not be told that it is first.
    pub(crate) predecessor: Arc<str>,
    /// The values of local contenders that the claim stays behind. `since` alone cannot ensure that,
    /// because some requests take longer than others.
    pub(crate) behind: Vec<Arc<str>>,
}

/// The commits of a claim whose calls were cancelled before they got a reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct CancelledCommits {
    /// The ID of their connection, or `None` if there are several.
    connection: Option<u64>,
    /// When the last of them expires.
    until: Instant,
}

impl CancelledCommits {
    /// Returns until when a request on `connection` could overtake one of them, if it still can.
    pub(super) fn overtaken_until(self, connection: u64) -> Option<Instant> {
        (self.connection != Some(connection) && self.until > Instant::now()).then_some(self.until)
    }
}

/// A holder's request for a lease that is longer than the TTL.
#[derive(Debug, Default)]
struct Extension {
    /// The requested end of the lease, in clock nanoseconds, or 0.
    until: AtomicU64,
    /// The same time on Tokio's clock, which is used to schedule release retries.
    end: Mutex<Option<Instant>>,
}

impl Extension {
    fn copy_from(&self, other: &Self) {
        let until = other.until.load(Ordering::Relaxed);
        self.until.store(until, Ordering::Relaxed);
        *self.end.lock() = *other.end.lock();
    }
}

/// The connections on which pushes about a claim arrive. If one of them closes, pushes may have
/// been missed. Connections are identified by number, and 0 means none.
#[derive(Debug, Default)]
pub(crate) struct PushConnections {
    /// The connection that received the last heartbeat reply. Grants are sent to this connection.
    grant_connection: AtomicU64,
    /// The connection on which change notifications for the key were last requested.
    tracked_on: AtomicU64,
}

impl PushConnections {
    /// Sets the connection on which a grant would arrive, and returns the previous one.
    pub(crate) fn replace_grant_connection(&self, connection: u64) -> u64 {
        self.grant_connection.swap(connection, Ordering::Relaxed)
    }

    /// Returns whether a grant may have been sent to this connection. Before the first heartbeat
    /// reply, it could have been sent to any of them.
    pub(crate) fn may_receive_grant_on(&self, connection: u64) -> bool {
        let grant_connection = self.grant_connection.load(Ordering::Relaxed);
        grant_connection == 0 || grant_connection == connection
    }

    /// Sets the connection on which change notifications are about to be requested.
    pub(crate) fn set_tracked_on(&self, connection: u64) {
        self.tracked_on.store(connection, Ordering::Relaxed);
    }

    /// Returns whether losing this connection calls for a check of the lease. For a lease that is not
    /// tracked, such as a shared one, any closed connection may be the only sign of a restart.
    pub(crate) fn relies_on(&self, connection: u64) -> bool {
        [0, connection].contains(&self.tracked_on.load(Ordering::Relaxed))
    }

    /// Returns whether any heartbeat has received a reply.
    fn has_grant_connection(&self) -> bool {
        self.grant_connection.load(Ordering::Relaxed) != 0
    }
}

/// The fencing tokens that a claim has reserved for handovers. Unused tokens are given back on
/// release, so that the counter does not stay ahead of the clock (P8).
#[derive(Debug, Default)]
pub(crate) struct ReservedFences {
    /// The last token used, or 0 if no extra tokens were reserved.
    last_used: AtomicU64,
    last_reserved: AtomicU64,
}

impl ReservedFences {
    /// Records the reserved tokens and marks the first as used. If only one was reserved, there is
    /// nothing to give back.
    pub(crate) fn set(&self, fences: Fences) {
        if fences.count > 1 || self.last_used.load(Ordering::Relaxed) > 0 {
            self.set_last_used(fences.first);
            self.last_reserved.store(fences.last(), Ordering::Relaxed);
        }
    }

    pub(crate) fn set_last_used(&self, fence: u64) {
        self.last_used.store(fence, Ordering::Relaxed);
    }

    /// Returns the last token used and the last one reserved, if there are any to give back.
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
