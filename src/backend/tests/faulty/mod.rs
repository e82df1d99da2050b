//! A fault-injecting store for this crate's tests, which can be told to fail, delay or misreport
//! requests. It stands in for a single server, either on its own or in a quorum.
//!
//! It sends no notifications. Like a Redis connection, it remembers which acquires were never
//! answered. Users' tests should use the in-memory store to simulate faults instead.

mod backend;

use std::collections::{HashSet, VecDeque};
use std::future::pending;
use std::io;
use std::mem;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redis::Pipeline;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::backend::memory::Memory;
use crate::backend::reply::{Committed, MultiKeyReply};
use crate::backend::{
    Adoption, Attempt, Backend, BackendFuture, Claim, Feature, Fences, FollowUpRelease, Freed,
    HeartbeatReply, IfTaken, IfWaiters, InheritedPlace, KeepReply, LeaseRequest, LeaseStatus,
    Listing, PatientClaim, Replies,
};
use crate::error::{Cause, Fault, LostReason};
use crate::types::holder::{Holder, Holders};
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::util::clock::Clock;

/// The ways in which a request can misbehave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InjectedFault {
    /// The request does not run, and fails with a temporary error.
    Fail,
    /// The request does not run, and fails with a permanent error.
    Refuse,
    /// The request runs, but its reply is lost.
    LoseReply,
    /// The request does not run, and is never answered.
    Hang,
    /// The request runs, but is never answered.
    RunThenHang,
    /// The request does not run. A renewal or check reports that the key is gone, and a release
    /// reports that it was not ours.
    ReportNotOurs,
    /// The request succeeds, but not on the first poll.
    YieldOnce,
    /// The request succeeds after this delay.
    Lag(Duration),
    /// The request runs after this delay, and its reply takes as long again.
    RoundTrip(Duration),
    /// The request runs immediately, but times out unless it can wait this long for its reply.
    SlowReply(Duration),
    /// The request waits until the fault is [changed](Faulty::always), or until it times out.
    Freeze,
    /// A request that can set a key is never answered, and only runs when [`Faulty::run_late`] is
    /// called. Other requests are unaffected.
    RunLate,
}

const REMOVED: LeaseStatus = LeaseStatus::Lost(LostReason::Removed);

#[derive(Debug)]
pub(crate) struct Faulty {
    /// The underlying store. Use it directly to bypass the injected faults.
    pub(crate) memory: Arc<Memory>,
    /// The tokens that each of a quorum's repairs has asked for, which `memory` ignores.
    pub(crate) restored_fences: Mutex<Vec<Fences>>,
    state: Mutex<FaultyState>,
    fault_changed: Notify,
}

#[derive(Debug, Default)]
struct FaultyState {
    /// The faults for the next counted requests. Once these are used up, `always` applies.
    next: VecDeque<InjectedFault>,
    always: Option<InjectedFault>,
    can_acquire_together: bool,
    acquires: u32,
    renewals: u32,
    checks: u32,
    releases: u32,
    /// The values that have an unanswered acquire.
    in_doubt: HashSet<Arc<str>>,
    /// The delayed requests that have not run yet, and whether a release was sent after each one.
    late: Vec<(Arc<Claim>, bool)>,
    /// The names of the requests that have reached the store, in order.
    log: Vec<&'static str>,
}

impl Faulty {
    pub(crate) fn new(clock: Clock) -> Arc<Self> {
        Self::in_front_of(Arc::new(Memory::new(clock)))
    }

    /// Creates another client's view of a store, with faults of its own.
    pub(crate) fn in_front_of(memory: Arc<Memory>) -> Arc<Self> {
        Arc::new(Self {
            memory,
            restored_fences: Mutex::default(),
            state: Mutex::default(),
            fault_changed: Notify::new(),
        })
    }

    pub(crate) fn next(&self, faults: impl IntoIterator<Item = InjectedFault>) {
        self.state.lock().next.extend(faults);
    }

    pub(crate) fn always(&self, fault: Option<InjectedFault>) {
        self.state.lock().always = fault;
        self.fault_changed.notify_waiters();
    }

    /// Lets several keys share a request, as they do on a single Redis server.
    pub(crate) fn allow_multi_key_requests(&self) {
        self.state.lock().can_acquire_together = true;
    }

    /// Stops injecting faults.
    pub(crate) fn clear(&self) {
        self.state.lock().next.clear();
        self.always(None);
    }

    pub(crate) fn acquires(&self) -> u32 {
        self.state.lock().acquires
    }

    pub(crate) fn renewals(&self) -> u32 {
        self.state.lock().renewals
    }

    pub(crate) fn checks(&self) -> u32 {
        self.state.lock().checks
    }

    pub(crate) fn releases(&self) -> u32 {
        self.state.lock().releases
    }

    /// Returns how many claims may have been granted without a reply.
    pub(crate) fn in_doubt(&self) -> usize {
        self.state.lock().in_doubt.len()
    }

    /// Returns the names of the requests that have reached the store, in order.
    pub(crate) fn log(&self) -> Vec<&'static str> {
        self.state.lock().log.clone()
    }

    /// Returns how many requests with this name have reached the store.
    pub(crate) fn calls(&self, name: &str) -> usize {
        self.log().into_iter().filter(|call| *call == name).count()
    }

    /// Runs the [delayed](InjectedFault::RunLate) requests, and the releases that were sent after
    /// them. Returns the number of delayed requests.
    pub(crate) async fn run_late(&self) -> usize {
        let late = mem::take(&mut self.state.lock().late);
        for (claim, is_released) in &late {
            let acquire = self.memory.acquire(claim, Fences::floor(1), Duration::ZERO);
            acquire.await.unwrap();
            if *is_released {
                let release = self.memory.release(slice::from_ref(claim), Duration::ZERO);
                release.only().await.unwrap();
            }
        }
        late.len()
    }

    fn fault(&self, count: fn(&mut FaultyState) -> &mut u32) -> Option<InjectedFault> {
        let mut state = self.state.lock();
        *count(&mut state) += 1;
        let next = state.next.pop_front();
        next.or(state.always)
    }

    /// Sends a request that may grant the lock.
    pub(crate) async fn request_grant<T>(
        &self,
        name: &'static str,
        claim: &Arc<Claim>,
        timeout: Duration,
        call: impl Future<Output = Result<T, Fault>> + Send,
    ) -> Result<T, Fault> {
        let fault = self.fault(|state| &mut state.acquires);
        let was_in_doubt = !self.state.lock().in_doubt.insert(Arc::clone(&claim.value));
        if fault == Some(InjectedFault::RunLate) {
            self.state.lock().late.push((Arc::clone(claim), false));
            return pending().await;
        }
        let reply = self.reply(name, fault, timeout, None, Box::pin(call));
        let reply = reply.await;
        if reply.is_ok() && !was_in_doubt {
            self.state.lock().in_doubt.remove(&claim.value);
        }
        reply
    }

    /// Acquires several keys, as `acquire_all.lua` does.
    async fn take_keys(
        &self,
        claims: &[Arc<Claim>],
        if_taken: IfTaken,
    ) -> Result<MultiKeyReply, Fault> {
        let mut count = 0;
        for claim in claims {
            let holders = self
                .memory
                .holders(&claim.key, Kind::Mutex, 1, Duration::ZERO);
            let is_ours = |holder: &Holder| holder.value == claim.value.as_bytes();
            if !holders.await?.holders.iter().all(is_ours) {
                break;
            }
            count += 1;
        }
        if count < claims.len() && if_taken == IfTaken::TakeNone {
            count = 0;
        }
        let mut reply = MultiKeyReply {
            count,
            fence: 0,
            deadline: claims[0].deadline(self.memory.clock().now()),
        };
        for claim in &claims[..count] {
            let attempt = self.memory.acquire(claim, Fences::floor(1), Duration::ZERO);
            let Attempt::Granted { fences, .. } = attempt.await? else {
                panic!("a key without a holder should have no waiters");
            };
            reply.fence = fences.first;
        }
        Ok(reply)
    }

    /// Sends a counted request. `not_ours` is the reply to give under
    /// [`InjectedFault::ReportNotOurs`].
    fn request<'a, T: Send + 'a>(
        &'a self,
        name: &'static str,
        count: fn(&mut FaultyState) -> &mut u32,
        timeout: Duration,
        not_ours: T,
        call: impl Future<Output = Result<T, Fault>> + Send + 'a,
    ) -> BackendFuture<'a, T> {
        Box::pin(async move {
            let fault = self.fault(count);
            let reply = self.reply(name, fault, timeout, Some(not_ours), Box::pin(call));
            reply.await
        })
    }

    /// Sends an uncounted request, which is only affected by a fault set with
    /// [`always`](Self::always).
    pub(crate) fn request_uncounted<'a, T: Send + 'a>(
        &'a self,
        name: &'static str,
        timeout: Duration,
        call: impl Future<Output = Result<T, Fault>> + Send + 'a,
    ) -> BackendFuture<'a, T> {
        Box::pin(async move {
            let fault = self.state.lock().always;
            let reply = self.reply(name, fault, timeout, None, Box::pin(call));
            reply.await
        })
    }

    async fn reply<T>(
        &self,
        name: &'static str,
        fault: Option<InjectedFault>,
        timeout: Duration,
        not_ours: Option<T>,
        call: BackendFuture<'_, T>,
    ) -> Result<T, Fault> {
        let arrive = || {
            self.state.lock().log.push(name);
            call
        };
        let timed_out = || Fault::no_reply(&self.server(), "no answer in time");
        match fault {
            None | Some(InjectedFault::RunLate) => arrive().await,
            Some(InjectedFault::Fail) => Err(temporary_fault()),
            Some(InjectedFault::Refuse) => Err(refusal()),
            Some(InjectedFault::LoseReply) => {
                arrive().await?;
                Err(temporary_fault())
            }
            Some(fault @ (InjectedFault::Hang | InjectedFault::RunThenHang)) => {
                if fault == InjectedFault::RunThenHang {
                    arrive().await?;
                }
                let _ = tokio::time::timeout(timeout, pending::<()>()).await;
                Err(temporary_fault())
            }
            Some(InjectedFault::YieldOnce) => {
                tokio::task::yield_now().await;
                arrive().await
            }
            Some(InjectedFault::Lag(time)) => {
                let call = arrive();
                tokio::time::sleep(time).await;
                call.await
            }
            Some(InjectedFault::RoundTrip(one_way)) => {
                tokio::time::sleep(one_way).await;
                let reply = arrive().await;
                tokio::time::sleep(one_way).await;
                reply
            }
            Some(InjectedFault::SlowReply(time)) => {
                let reply = arrive().await;
                tokio::time::sleep(time.min(timeout)).await;
                if time > timeout {
                    return Err(timed_out());
                }
                reply
            }
            Some(InjectedFault::Freeze) => {
                let thawed = tokio::time::timeout(timeout, self.fault_changed.notified());
                thawed.await.map_err(|_| timed_out())?;
                arrive().await
            }
            Some(InjectedFault::ReportNotOurs) => not_ours.ok_or_else(temporary_fault),
        }
    }
}

fn refusal() -> Fault {
    Fault {
        permanent: true,
        ..temporary_fault()
    }
}

fn temporary_fault() -> Fault {
    Fault {
        permanent: false,
        server: "faulty".into(),
        cause: Cause::new(io::Error::other("on purpose")),
    }
}
