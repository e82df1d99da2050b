//! A store for the tests of this crate, which fails, delays or misreports the next requests as it
//! is told.
//!
//! It sends no notifications, and leaves requests in doubt. (For users' tests, the
//! store in memory simulates faults.)

use std::collections::{HashSet, VecDeque};
use std::future::pending;
use std::io;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::backend::memory::Memory;
use crate::backend::{
    Adoption, Attempt, Backend, BackendFuture, Claim, Feature, Fences, Freed, HeartbeatReply,
    KeepReply, LeaseStatus, Listen, Listing, Replies, SentBehind,
};
use crate::error::{Cause, Fault, LostReason};
use crate::types::holder::Holders;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::util::clock::Clock;

/// How a request fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// It is not carried out, and fails for now.
    Fail,
    /// It is not carried out, and fails for good.
    Refuse,
    /// It is carried out, and its reply is lost.
    LoseReply,
    /// It is not carried out, and is never answered.
    Hang,
    /// It is carried out, and never answered.
    HangAfter,
    /// It is not carried out. The reply to a renewal or a check says that the key is gone, and the
    /// reply to a release that it was not ours.
    Lie,
    /// It is carried out and answered, but not at the first poll.
    Dawdle,
}

const REMOVED: LeaseStatus = LeaseStatus::Lost(LostReason::Removed);

#[derive(Debug)]
pub(crate) struct Faulty {
    memory: Arc<Memory>,
    state: Mutex<FaultyState>,
}

#[derive(Debug, Default)]
struct FaultyState {
    /// For the next calls; then `always`.
    next: VecDeque<Trouble>,
    always: Option<Trouble>,
    acquires: u32,
    renewals: u32,
    checks: u32,
    releases: u32,
    /// Values of which some acquire was not answered.
    in_doubt: HashSet<Arc<str>>,
}

impl Faulty {
    pub(crate) fn new(clock: Clock) -> Arc<Self> {
        Arc::new(Self {
            memory: Arc::new(Memory::new(clock)),
            state: Mutex::default(),
        })
    }

    pub(crate) fn next(&self, troubles: impl IntoIterator<Item = Trouble>) {
        self.state.lock().next.extend(troubles);
    }

    pub(crate) fn always(&self, trouble: Option<Trouble>) {
        self.state.lock().always = trouble;
    }

    /// Ends all faults.
    pub(crate) fn clear(&self) {
        let mut state = self.state.lock();
        state.next.clear();
        state.always = None;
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

    /// How many claims may have been granted without a reply.
    pub(crate) fn in_doubt(&self) -> usize {
        self.state.lock().in_doubt.len()
    }

    fn trouble(&self, count: fn(&mut FaultyState) -> &mut u32) -> Option<Trouble> {
        let mut state = self.state.lock();
        *count(&mut state) += 1;
        let next = state.next.pop_front();
        next.or(state.always)
    }

    /// Sends a request that may be granted.
    async fn request_grant<T>(
        &self,
        claim: &Claim,
        timeout: Duration,
        call: impl Future<Output = Result<T, Fault>> + Send,
    ) -> Result<T, Fault> {
        let trouble = self.trouble(|state| &mut state.acquires);
        let was_in_doubt = !self.state.lock().in_doubt.insert(Arc::clone(&claim.value));
        let reply = self.reply(trouble, timeout, None, Box::pin(call)).await;
        if reply.is_ok() && !was_in_doubt {
            self.state.lock().in_doubt.remove(&claim.value);
        }
        reply
    }

    /// Sends a request that is counted, and has a false reply.
    fn request<'a, T: Send + 'a>(
        &'a self,
        count: fn(&mut FaultyState) -> &mut u32,
        timeout: Duration,
        lie: T,
        call: impl Future<Output = Result<T, Fault>> + Send + 'a,
    ) -> BackendFuture<'a, T> {
        Box::pin(async move {
            let trouble = self.trouble(count);
            let reply = self.reply(trouble, timeout, Some(lie), Box::pin(call));
            reply.await
        })
    }

    async fn reply<T>(
        &self,
        trouble: Option<Trouble>,
        timeout: Duration,
        lie: Option<T>,
        call: BackendFuture<'_, T>,
    ) -> Result<T, Fault> {
        match trouble {
            None => call.await,
            Some(Trouble::Fail) => Err(temporary_fault()),
            Some(Trouble::Refuse) => Err(refusal()),
            Some(Trouble::LoseReply) => {
                call.await?;
                Err(temporary_fault())
            }
            Some(trouble @ (Trouble::Hang | Trouble::HangAfter)) => {
                if trouble == Trouble::HangAfter {
                    call.await?;
                }
                let _ = tokio::time::timeout(timeout, pending::<()>()).await;
                Err(temporary_fault())
            }
            Some(Trouble::Dawdle) => {
                tokio::task::yield_now().await;
                call.await
            }
            Some(Trouble::Lie) => lie.ok_or_else(temporary_fault),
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

// Requests are made when they are polled, as those to a server are.
impl Backend for Faulty {
    fn server(&self) -> Arc<str> {
        "faulty".into()
    }

    fn supports(&self, feature: Feature) -> Result<(), &'static str> {
        self.memory.supports(feature)
    }

    fn raise_all<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        fence: u64,
        timeout: Duration,
    ) -> Replies<'a, bool> {
        self.memory.raise_all(claims, fence, timeout)
    }

    fn connect<'a>(&'a self, watchdog: &'a Handle, timeout: Duration) -> BackendFuture<'a, ()> {
        self.memory.connect(watchdog, timeout)
    }

    fn acquire<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, Attempt> {
        let call = async move { self.memory.acquire(claim, fences, timeout).await };
        Box::pin(self.request_grant(claim, timeout, call))
    }

    fn disown(&self, claim: &Arc<Claim>) -> Option<Vec<SentBehind>> {
        if !self.state.lock().in_doubt.remove(&claim.value) {
            return None;
        }
        let (memory, claim) = (Arc::clone(&self.memory), Arc::clone(claim));
        let release = async move { memory.release(&[claim], Duration::ZERO).only().await };
        Some(vec![tokio::spawn(release)])
    }

    fn renew<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        listen: Listen,
        timeout: Duration,
    ) -> Replies<'a, LeaseStatus> {
        Replies::singly(claims, |claim| {
            let call = async move {
                self.memory
                    .renew(slice::from_ref(claim), listen, timeout)
                    .only()
                    .await
            };
            self.request(|state| &mut state.renewals, timeout, REMOVED, call)
        })
    }

    fn check<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        timeout: Duration,
    ) -> Replies<'a, LeaseStatus> {
        Replies::singly(claims, |claim| {
            let call = async move {
                self.memory
                    .check(slice::from_ref(claim), timeout)
                    .only()
                    .await
            };
            self.request(|state| &mut state.checks, timeout, REMOVED, call)
        })
    }

    fn release<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed> {
        Replies::singly(claims, |claim| {
            let call = async move {
                self.memory
                    .release(slice::from_ref(claim), timeout)
                    .only()
                    .await
            };
            self.request(|state| &mut state.releases, timeout, Freed::NotOurs, call)
        })
    }

    fn keep<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, KeepReply> {
        let call = async move { self.memory.keep(claim, fences, timeout).await };
        let lie = KeepReply::NotOurs;
        self.request(|state| &mut state.renewals, timeout, lie, call)
    }

    fn adopt<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        from: &'a str,
        timeout: Duration,
    ) -> BackendFuture<'a, Adoption> {
        let call = async move { self.memory.adopt(claim, from, timeout).await };
        Box::pin(self.request_grant(claim, timeout, call))
    }

    fn forget(&self, claim: &Claim) {
        self.state.lock().in_doubt.remove(&claim.value);
    }

    fn downgrade<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        timeout: Duration,
    ) -> BackendFuture<'a, LeaseStatus> {
        let call = async move { self.memory.downgrade(claim, timeout).await };
        self.request(|state| &mut state.renewals, timeout, REMOVED, call)
    }

    fn holders<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        max_waiters: usize,
        timeout: Duration,
    ) -> BackendFuture<'a, Holders> {
        self.memory.holders(key, kind, max_waiters, timeout)
    }

    fn unwatch<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        timeout: Duration,
    ) -> BackendFuture<'a, ()> {
        self.memory.unwatch(key, kind, timeout)
    }

    fn force_release<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        self.memory.force_release(key, kind, timeout)
    }

    fn force_release_owner<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        owner: &'a str,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        self.memory.force_release_owner(key, kind, owner, timeout)
    }

    fn list<'a>(&'a self, prefix: &'a str, timeout: Duration) -> BackendFuture<'a, Listing> {
        self.memory.list(prefix, timeout)
    }

    fn enqueue<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, HeartbeatReply> {
        let call = async move { self.memory.enqueue(claim, fences, timeout).await };
        Box::pin(self.request_grant(claim, timeout, call))
    }

    fn leave<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed> {
        Replies::singly(claims, |claim| {
            let call = async move {
                self.memory
                    .leave(slice::from_ref(claim), timeout)
                    .only()
                    .await
            };
            self.request(|state| &mut state.releases, timeout, Freed::NotOurs, call)
        })
    }
}
