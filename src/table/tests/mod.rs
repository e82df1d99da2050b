//! Fixtures for the unit tests and loom models. They call `LockTable` the way `acquire` and
//! `watchdog` do, but without any I/O.

mod adopt;
mod checks;
mod close;
mod group;
mod held;
mod notifications;
mod permits;
mod place;
mod release;
mod remembered;
mod scaling;
mod schedule;
mod shared;
mod turns;

use std::future::poll_fn;
use std::ops::Deref;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use super::*;
use crate::backend::{Fences, LeaseRequest};
use crate::types::kind::Kind;
use crate::types::options::Options;
use crate::types::timing::CONTENTION_RETENTION;
use crate::util::clock::Moment;

pub(super) const SECOND: Duration = Duration::from_secs(1);

impl LockTable {
    /// Returns the number of keys in the table.
    pub(crate) fn len(&self) -> usize {
        self.states.lock().len()
    }

    /// Returns the latest fault, if the store is not replying to the contender (K5).
    fn outage(&self, state: &KeyState) -> Option<Fault> {
        let record = state.lock();
        record.outage.as_ref().map(|outage| outage.fault.clone())
    }

    /// Returns the user that has the turn.
    fn turn_holder(&self, state: &KeyState) -> Arc<LocalUser> {
        Arc::clone(
            state
                .lock()
                .turn
                .as_ref()
                .expect("a user should have the turn"),
        )
    }
}

impl KeyState {
    fn users_to_probe(&self) -> Vec<Arc<LocalUser>> {
        self.lock().users_to_probe().cloned().collect()
    }
}

/// A process that uses one key.
#[derive(Clone)]
pub(super) struct Fixture {
    pub(super) clock: Clock,
    pub(super) table: Arc<LockTable>,
    pub(super) key: Arc<Key>,
    pub(super) options: Options,
    pub(super) kind: Kind,
    /// The number of holders, which must never reach two (P1). It is in a mutex so that loom can
    /// track it.
    holders: Arc<Mutex<usize>>,
}

impl Fixture {
    pub(super) fn new() -> Self {
        let clock = Clock::manual();
        Self {
            table: Arc::new(LockTable::new(clock.clone())),
            clock,
            key: Arc::new(Key::new("", "k".to_owned())),
            options: Options::default(),
            kind: Kind::Mutex,
            holders: Arc::default(),
        }
    }

    /// Returns a fixture for the same key with a different kind of lock.
    pub(super) fn with_kind(&self, kind: Kind) -> Self {
        Self {
            kind,
            holders: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns a fixture for another key in the same process.
    pub(super) fn with_key(&self, key: &str) -> Self {
        Self {
            key: Arc::new(Key::new("", key.to_owned())),
            holders: Arc::default(),
            ..self.clone()
        }
    }

    pub(super) fn options(&self) -> CheckedOptions {
        self.options
            .check(Some(self.key.name()), self.kind)
            .unwrap()
    }

    pub(super) fn enter(&self, waits: bool) -> Arrival {
        let entry = if waits { Entry::Wait } else { Entry::Try };
        self.table.enter(&self.key, &self.options(), entry)
    }

    pub(super) fn first(&self) -> User {
        match self.enter(true) {
            Arrival::Turn(waiter) => self.user(waiter),
            other => panic!("the user should get the turn immediately, got {other:?}"),
        }
    }

    pub(super) fn behind(&self) -> User {
        match self.enter(true) {
            Arrival::Behind(waiter) => self.user(waiter),
            other => panic!("the user should have to wait behind another, got {other:?}"),
        }
    }

    pub(super) fn user(&self, waiter: Arc<LocalUser>) -> User {
        User {
            f: self.clone(),
            state: Arc::clone(&waiter.key_state),
            waiter,
            is_done: false,
        }
    }

    /// Returns `true` if a user that refuses to wait gets the turn. The turn is ended immediately.
    pub(super) fn is_free(&self) -> bool {
        match self.enter(false) {
            Arrival::Turn(waiter) => {
                drop(self.user(waiter));
                true
            }
            Arrival::Behind(waiter) => {
                drop(self.user(waiter));
                false
            }
            Arrival::Taken(_) => false,
            Arrival::Closed => panic!("the table should still be open"),
        }
    }

    pub(super) fn claim(&self, value: &str) -> Arc<Claim> {
        let key = Arc::clone(&self.key);
        let ttl = self.options().ttl;
        Arc::new(Claim::new(key, value.into(), self.kind, ttl))
    }

    /// Returns a holder with a newly granted lease.
    pub(super) fn hold(&self) -> Holder {
        self.first().win()
    }

    /// Returns a holder whose first check has been answered.
    pub(super) fn hold_after_first_check(&self) -> Holder {
        let holder = self.hold();
        self.clock.advance(super::renewal_plan::FIRST_CHECK_AFTER);
        for due in self.due() {
            match due {
                Due::Request(request) if request.request == LeaseRequest::Renew => {
                    holder.renewed(holder.claim.deadline(self.clock.now()), Requester::Watchdog);
                }
                Due::Request(_) => holder.checked(Some(holder.lease.deadline())),
                lost @ Due::Expire(_) => panic!("{lost:?}"),
            }
        }
        holder
    }

    /// Takes the turn from each user that has one, like the watchdog does when a user is not polled
    /// for a second (K6).
    pub(super) fn reclaim(&self, state: &Arc<KeyState>) {
        for waiter in state.users_to_probe() {
            waiter.probe(Instant::now());
            self.release_untaken(self.table.reclaim(&waiter));
        }
    }

    /// Releases a lease that was not taken, if there is one.
    fn release_untaken(&self, untaken: Option<LeaseRef>) {
        drop(untaken.map(|held| Holder::new(self, held)));
    }

    /// What the watchdog has to do now.
    pub(super) fn due(&self) -> Vec<Due> {
        let due = self.table.due(self.clock.now(), SECOND);
        let requests = due.requests.into_iter().map(Due::Request);
        requests
            .chain(due.ended.into_iter().map(Due::Expire))
            .collect()
    }

    /// Checks that the keys, turns, waiters and schedule are consistent (K1, K2, K3 and K10).
    pub(super) fn assert_consistent(&self) {
        let entries = self.table.schedule.entries();
        let states = self.table.all();
        for state in &states {
            let mut record = state.lock();
            assert_eq!(
                record.wake,
                record.next_wake(),
                "K10: the key's stored wake time must be up to date"
            );
            let held = record.held.iter().map(ClaimRecord::next_wake).min();
            assert_eq!(
                record.held.next_wake(),
                held,
                "K10: the leases' wake time must be the earliest among them"
            );
            let mut moments = entries.iter().filter(|(_, key)| Arc::ptr_eq(key, state));
            assert_eq!(
                moments.next().map(|(at, _)| *at),
                record.wake,
                "K10: the schedule must match the key's wake time"
            );
            assert!(
                moments.next().is_none(),
                "K10: a key must have at most one entry in the schedule"
            );
            let has_turns = record.turns().next().is_some();
            assert!(
                has_turns || !record.has_waiters(),
                "K3: a user must have the turn while others wait"
            );
            if let Some(next) = record.waiters.first() {
                assert!(
                    !record.can_call(next.options.kind),
                    "K2, K12: a waiter that can be called must not be left waiting"
                );
            }
            let is_used = record.is_in_use() || record.remembered.is_some();
            assert!(
                is_used && !record.is_retired,
                "K1: a key in the table must be in use or remembered, and not retired"
            );
        }
        let record = |(_, key): &(Moment, _)| states.iter().any(|state| Arc::ptr_eq(state, key));
        assert!(
            entries.iter().all(record),
            "K10: the schedule must only contain keys that are in the table"
        );
    }

    pub(super) fn assert_nothing_left(&self) {
        assert_eq!(
            self.table.len(),
            0,
            "K1: an unused key must be removed from the table"
        );
        assert!(
            self.table.schedule.entries().is_empty(),
            "K10: the schedule must be empty when no key is in use"
        );
    }
}

/// What the watchdog has to do about a key.
#[derive(Debug)]
pub(super) enum Due {
    Request(DueRequest),
    /// Expire this lease and end the turn.
    Expire(ClaimRecord),
}

/// A waker that counts how often it is woken.
#[derive(Default)]
pub(super) struct WakeCounter(AtomicUsize);

impl WakeCounter {
    pub(super) fn count(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }
}

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

/// A user that waits or contends, and leaves when it is dropped, like
/// `acquire::wait_in_process::LocalWaiter`.
pub(super) struct User {
    f: Fixture,
    pub(super) state: Arc<KeyState>,
    pub(super) waiter: Arc<LocalUser>,
    is_done: bool,
}

impl User {
    /// Waits to be called. Returns `None` if the locker was closed.
    pub(super) async fn called(&mut self) -> Option<NextStep> {
        loop {
            let call = poll_fn(|context| self.waiter.poll_called(context)).await;
            // Return early, so that the models don't have to explore every order in which the user
            // could be rejected.
            if call.is_some() || self.f.table.is_closed() {
                return call;
            }
            match self.f.enter(true) {
                Arrival::Turn(waiter) => {
                    *self = self.f.user(waiter);
                    return Some(NextStep::Contend { silent_since: None });
                }
                Arrival::Behind(waiter) => *self = self.f.user(waiter),
                Arrival::Taken(_) => {
                    panic!("a user that is willing to wait must not be told that the lock is taken")
                }
                Arrival::Closed => return None,
            }
        }
    }

    /// Polls the user once.
    pub(super) fn poll(&mut self) -> Poll<Option<NextStep>> {
        let mut context = Context::from_waker(Waker::noop());
        pin!(self.called()).poll(&mut context)
    }

    pub(super) fn is_called_to_contend(&mut self) -> bool {
        matches!(self.poll(), Poll::Ready(Some(NextStep::Contend { .. })))
    }

    /// Polls a contending user. Returns `true` if the locker is open.
    pub(super) fn on_poll(&self) -> bool {
        let mut context = Context::from_waker(Waker::noop());
        self.waiter.on_poll(&mut context)
    }

    /// Simulates joining the queue in Redis.
    pub(super) fn queue(&self, value: &str) -> Arc<Claim> {
        let claim = self.f.claim(value);
        self.f.table.queue(&self.waiter, &claim);
        claim
    }

    /// Simulates Redis granting the lock, with many fencing tokens.
    pub(super) fn win(self) -> Holder {
        self.win_with("v", 1_000)
    }

    pub(super) fn win_with(mut self, value: &str, fences: u64) -> Holder {
        self.is_done = true;
        let queued = self.waiter.queued().filter(|claim| *claim.value == *value);
        let claim = queued.unwrap_or_else(|| self.f.claim(value));
        let granted = GrantedClaim {
            deadline: claim.deadline(self.f.clock.now()),
            fences: Fences {
                first: 1,
                count: fences,
            },
            claim,
        };
        let held = self.f.table.grant(&self.waiter, granted);
        Holder::new(&self.f, held)
    }

    /// Takes the lease that was handed to this user.
    pub(super) fn take(&mut self, call: NextStep) -> Holder {
        let NextStep::Hold(held) = call else {
            panic!("K4: the lease should have been handed over to this waiter");
        };
        self.is_done = true;
        Holder::new(&self.f, held)
    }

    /// Polls the user and takes the lease that was handed to it.
    pub(super) fn expect_handover(&mut self) -> Holder {
        match self.poll() {
            Poll::Ready(Some(call)) => self.take(call),
            _ => panic!("K4: the lease should have been handed over to this waiter"),
        }
    }
}

impl Drop for User {
    fn drop(&mut self) {
        if !self.is_done {
            self.f.release_untaken(self.f.table.leave(&self.waiter));
        }
    }
}

/// A holder that releases its lock when it is dropped, like `OwnedLock`. Redis grants
/// every request.
pub(super) struct Holder {
    f: Fixture,
    held: LeaseRef,
    is_done: bool,
}

impl Deref for Holder {
    type Target = LeaseRef;

    fn deref(&self) -> &LeaseRef {
        &self.held
    }
}

impl Holder {
    fn new(f: &Fixture, held: LeaseRef) -> Self {
        let others = {
            let mut holders = f.holders.lock();
            *holders += 1;
            *holders - 1
        };
        let is_alone = others == 0 || held.lease.is_lost();
        assert!(
            is_alone || !f.kind.is_exclusive(),
            "P1: an exclusive lock must not have two leases at the same time"
        );
        Self {
            f: f.clone(),
            held,
            is_done: false,
        }
    }

    /// Starts releasing the lock, and leaves the remaining steps to the caller.
    pub(super) fn release(mut self) -> ReleaseStep {
        self.is_done = true;
        self.f.table.release(&self.held)
    }

    /// Simulates Redis letting this process keep the claim.
    pub(super) fn kept(&self) -> ReleaseStep {
        let fences = Fences {
            first: self.lease.fence() + 1_000,
            count: 1_000,
        };
        let deadline = self.claim.deadline(self.f.clock.now());
        self.f.table.kept(&self.held, fences, deadline)
    }

    fn end(&self, removed: RemovedLease) {
        if let Some(holder) = removed.holder {
            self.f.table.end_turn(&holder);
        }
    }

    pub(super) fn renewed(&self, deadline: Moment, requester: Requester) {
        self.f.table.renewed(&self.held, deadline, requester);
    }

    pub(super) fn checked(&self, deadline: Option<Moment>) {
        self.f.table.checked(&self.held, deadline);
    }

    pub(super) fn unanswered(&self) -> bool {
        let cause = crate::error::Cause::new(std::io::Error::other("on purpose"));
        let held = self.f.table.unanswered(&self.held, cause);
        held.is_some_and(|(held, _)| Arc::ptr_eq(&held.lease, &self.lease))
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        *self.f.holders.lock() -= 1;
        if self.is_done {
            return;
        }
        match self.f.table.release(&self.held) {
            ReleaseStep::HandedOver => {}
            ReleaseStep::Release(removed) | ReleaseStep::EndTurn(removed) => self.end(removed),
            ReleaseStep::KeepOrPassOn(_) => match self.kept() {
                ReleaseStep::HandedOver => {}
                ReleaseStep::Release(removed) | ReleaseStep::EndTurn(removed) => self.end(removed),
                ReleaseStep::KeepOrPassOn(_) => {
                    panic!(
                        "K8: after Redis reported no waiters, the release must not ask for them again"
                    )
                }
            },
        }
    }
}
