//! The types that make up the state of one key: its record, its waiters and its held claims.
//!
//! They refer to each other, so they are defined together. Most of their methods are in the other
//! files of this folder.
//!
//! While a key's lock is held, only the locks of a waiter, a lease, a group, the schedule and the
//! table are taken, and nothing is woken or dropped that could run foreign code.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

use smallvec::SmallVec;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::backend::{Claim, Fences, Grant};
use crate::error::Fault;
use crate::lease::Lease;
use crate::table::renewal_plan::RenewalPlan;
use crate::types::key::Key;

use crate::types::options::CheckedOptions;
use crate::util::clock::Moment;
use crate::util::panic::catch_panic;
use crate::util::sync::{Mutex, MutexGuard};

/// How long a contended key is remembered: as long as a waiter counts as alive without a heartbeat.
/// Until then a late heartbeat of a waiter that has left may run, or a grant for it may arrive.
pub(super) const REMEMBER_FOR: Duration = Duration::from_secs(3);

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

    /// Whether it is time to report again that a call waits long for another process. If so, the time
    /// until the next report begins.
    pub(crate) fn mark_wait_reported(&self, every: Duration) -> bool {
        let now = Instant::now();
        let mut record = self.lock();
        let reported_at = &mut record.remembered.get_or_insert_default().wait_reported_at;
        let is_due = reported_at.is_none_or(|reported_at| now - reported_at >= every);
        if is_due {
            *reported_at = Some(now);
        }
        is_due
    }
}

/// All that changes about a key, behind the key's lock.
#[derive(Debug, Default)]
pub(super) struct KeyRecord {
    /// The user of a mutex, or the writer, that has the turn (K2). It contends, was called, or
    /// holds the lock.
    pub(super) turn: Option<Arc<Waiter>>,
    pub(super) waiters: LocalQueue,
    /// The users that have a turn to contend for permits, or the readers that have one (K12).
    pub(super) shared_turns: SharedTurns,
    /// Contenders that need no turn, or whose turn was taken from them (K6). A holder without a
    /// turn is here while its lock is being released.
    pub(super) without_turn: Vec<Arc<Waiter>>,
    pub(super) held: HeldClaims,
    pub(super) outage: Option<Box<Outage>>,
    /// Boxed, because most keys are never contended.
    pub(super) remembered: Option<Box<Remembered>>,
    /// The moment under which the key is in the schedule (K10).
    pub(super) wake: Option<Moment>,
    /// The watchdog checks whether the waiter that has the turn is polled (K6), and for how long guards
    /// keep others of this process waiting.
    pub(super) is_watched: bool,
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
    /// The claims that no longer wait in Redis, the latest first. One of their heartbeats may yet run.
    pub(super) left_queue: VecDeque<Arc<Claim>>,
    /// When an event last reported that a call waits long for another process.
    wait_reported_at: Option<Instant>,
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

/// A user of a key in this process, from its arrival until it holds a lease or has left.
#[derive(Debug)]
pub(crate) struct Waiter {
    /// The state of the key, which refers to this waiter until the waiter has left.
    pub(crate) key_state: Arc<KeyState>,
    pub(crate) options: CheckedOptions,
    pub(crate) arrived: Instant,
    pub(super) state: Mutex<WaiterState>,
}

#[derive(Debug, Default)]
pub(super) struct WaiterState {
    pub(super) stage: WaiterStage,
    pub(super) waker: Option<Waker>,
    /// When the watchdog woke the waiter, if the waiter has not been polled since (K6).
    pub(super) unpolled_since: Option<Instant>,
    /// Set while the waiter is in the queue in Redis. Boxed, because most waiters never are.
    pub(super) queued: Option<Box<Queued>>,
    /// The claim with which the waiter contends.
    pub(super) claim: Weak<Claim>,
    /// When the store last replied to the waiter.
    pub(super) answered_at: Option<Instant>,
    /// The waiter was called to contend, and has neither the lock nor a place in the queue in Redis
    /// yet (K12).
    pub(super) lacks_place: bool,
}

#[derive(Debug, Default)]
pub(super) enum WaiterStage {
    /// Behind others of this process.
    #[default]
    Waiting,
    /// Called, and not polled since.
    Called(NextStep),
    /// Sends requests to Redis.
    Contending,
    /// Turned away, because the locker was closed.
    Closed,
    /// Has left, or was granted a lease, or its call went to the next waiter (K6).
    Done,
}

/// What a waiter knows while it waits in the queue in Redis.
#[derive(Debug)]
pub(super) struct Queued {
    pub(super) claim: Arc<Claim>,
    pub(super) grant: Option<Grant>,
    pub(super) wake_reason: Option<WakeReason>,
}

/// What a waiter in the local queue is called to do.
#[derive(Debug)]
pub(crate) enum NextStep {
    /// To contend in Redis. `silent_since`: the store has not replied to the previous contender since
    /// then (K5).
    Contend { silent_since: Option<Instant> },
    /// To hold the lease that the previous holder released.
    Hold(HeldLease),
    /// To fail, because the store has not replied for this waiter's `outage_limit` (K5).
    GiveUp(Box<Fault>),
}

/// Why a contender should send a heartbeat now, from the least urgent reason to the most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WakeReason {
    /// The lock's key changed: of interest to the first of the queue.
    Changed,
    /// Messages may have been missed, or all keys changed: of interest to every waiter.
    Missed,
    /// A script asks this waiter for a heartbeat. No grant follows.
    Prompted,
}

/// A lease, the claim that it is on, and the state of the key.
#[derive(Clone, Debug)]
pub(crate) struct HeldLease {
    pub(crate) state: Arc<KeyState>,
    pub(crate) claim: Arc<Claim>,
    pub(crate) lease: Arc<Lease>,
}

/// A claim and its current lease. Several leases follow each other on a claim by hand-over.
#[derive(Debug)]
pub(crate) struct HeldClaim {
    pub(crate) lease: Arc<Lease>,
    pub(crate) claim: Arc<Claim>,
    /// The user that holds the current lease.
    pub(crate) holder: Arc<Waiter>,
    /// The fencing tokens that are reserved, beginning with the token of the current lease.
    pub(super) fences: Fences,
    /// The end of the handover window. Until then the claim is handed on without asking Redis
    /// whether others wait.
    pub(super) handover_until: Moment,
    /// How many commits of its holders have not been answered (K8).
    pub(super) unanswered_commits: u32,
    /// The claim is a writer's whose downgrade has begun.
    pub(super) is_downgraded: bool,
    /// The holder is releasing the lease, and has asked Redis whether to keep the claim. Until the
    /// reply, the claim is not renewed, handed on or reported as lost (K7, K8).
    pub(super) is_keep_requested: bool,
    pub(super) plan: RenewalPlan,
    /// When the claim needs attention, which orders [`HeldClaims`]. Too early if the lease of a
    /// group was extended through another member.
    pub(super) wake: Moment,
    /// Set if the key is one of several that are acquired together.
    pub(super) group_link: Option<Box<GroupLink>>,
}

/// The keys of one acquisition. Its lock is taken while a key's is held, or alone.
#[derive(Debug, Default)]
pub(crate) struct Group {
    pub(super) state: Mutex<GroupState>,
    pub(super) lost: Notify,
}

#[derive(Debug, Default)]
pub(super) struct GroupState {
    pub(super) members: Vec<GroupMember>,
    /// The deadline and the index of each member. Renewing one member must not take a step for each
    /// of the others: there may be thousands.
    pub(super) deadlines: BTreeSet<(Moment, usize)>,
    /// The indices of the members whose last renewal failed.
    pub(super) failed: BTreeSet<usize>,
    /// Until when the keys that are held are renewed while the acquisition waits for the others.
    pub(super) renew_until: Option<Moment>,
    pub(super) is_loss_reported: bool,
    /// The common lease is lost, and [`LockTable::take_others`] has been called for one of the members.
    pub(super) are_members_taken: bool,
    /// The store replied that one of the keys is no longer ours.
    pub(super) is_gone: bool,
}

#[derive(Clone, Debug)]
pub(super) struct GroupMember {
    pub(super) state: Arc<KeyState>,
    pub(super) claim: Arc<Claim>,
    /// Until when the claim was granted.
    pub(super) deadline: Moment,
}

/// What a claim knows of the group that it belongs to.
#[derive(Debug)]
pub(super) struct GroupLink {
    pub(super) group: Arc<Group>,
    /// Where the claim is among the members.
    pub(super) index: usize,
    /// All keys are held, by one lease.
    pub(super) is_joined: bool,
}

/// A binary heap, whose first claim is the one that needs attention first. Each claim knows its index,
/// so finding, changing or removing one takes no more steps than the heap has levels.
#[derive(Debug, Default)]
pub(super) struct HeldClaims(pub(super) SmallVec<[HeldClaim; 1]>);

/// The users that wait for others of this process. `None` if nobody has waited yet, as for most
/// keys.
#[derive(Debug, Default)]
pub(super) struct LocalQueue(pub(super) Option<Box<Queue>>);

#[derive(Debug, Default)]
pub(super) struct Queue {
    /// A waiter that has left is removed when it is first, or when more than half of all have left.
    /// So leaving takes constant time on average.
    pub(super) waiters: VecDeque<Arc<Waiter>>,
    /// How many of `waiters` have left.
    pub(super) left: usize,
}

/// The turns that several users can have at once: only as many users as could hold the lock
/// together. The others wait until one of these is granted the lock, or leaves (K2, K12).
#[derive(Debug, Default)]
pub(super) struct SharedTurns {
    pub(super) contenders: Vec<Arc<Waiter>>,
    /// How many permits `contenders` want in total.
    pub(super) wanted: u64,
}

/// Tasks to wake when no lock is held any more, because a waker is foreign code.
#[derive(Debug, Default)]
#[must_use = "the tasks have to be woken"]
pub(super) struct Wakes(SmallVec<[Waker; 1]>);

impl Wakes {
    pub(super) fn add(&mut self, waker: Option<Waker>) {
        self.0.extend(waker);
    }

    pub(super) fn append(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    pub(super) fn wake(self) {
        for waker in self.0 {
            catch_panic(|| waker.wake());
        }
    }
}
