//! A member of a quorum for tests, which fails or delays requests as it is told.

use std::collections::BTreeMap;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::backend::grouping::GroupReply;
use crate::backend::memory::Memory;
use crate::backend::quorum::member::{Member, Restoration};
use crate::backend::{
    Attempt, Backend, BackendFuture, Claim, Feature, Fences, Freed, HeartbeatReply, LeaseStatus,
    Listen, Listing, Replies, SentBehind,
};
use crate::error::{Cause, Fault};
use crate::types::holder::Holders;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::util::clock::Clock;

/// A member in memory that can fail, and can delay requests and run them later.
#[derive(Debug)]
pub(super) struct Fake {
    pub(super) memory: Memory,
    fails: AtomicBool,
    holds: AtomicBool,
    /// A lock was taken by force, so that no repair succeeds.
    has_revoked: AtomicBool,
    thaw: Notify,
    distance: Mutex<Duration>,
    /// Whether requests that can set the key are delayed until [`run_late`](Fake::run_late).
    delays: AtomicBool,
    pub(super) late: Mutex<Vec<DelayedRequest>>,
    pub(super) log: Mutex<Vec<&'static str>>,
}

/// A request that was cancelled while it was delayed, and whether a release was sent behind it.
#[derive(Debug)]
pub(super) struct DelayedRequest {
    claim: Arc<Claim>,
    is_released: bool,
}

/// Adds the request to the delayed ones when it is cancelled.
struct DelayOnDrop<'a>(&'a Fake, &'a Arc<Claim>);

impl Drop for DelayOnDrop<'_> {
    fn drop(&mut self) {
        self.0.late.lock().push(DelayedRequest {
            claim: Arc::clone(self.1),
            is_released: false,
        });
    }
}

impl Fake {
    pub(super) fn new(clock: &Clock) -> Arc<Self> {
        Arc::new(Self {
            memory: Memory::new(clock.clone()),
            fails: AtomicBool::new(false),
            holds: AtomicBool::new(false),
            has_revoked: AtomicBool::new(false),
            thaw: Notify::new(),
            distance: Mutex::default(),
            delays: AtomicBool::new(false),
            late: Mutex::default(),
            log: Mutex::default(),
        })
    }

    pub(super) fn fail(&self, fails: bool) {
        self.fails.store(fails, Ordering::SeqCst);
    }

    pub(super) fn hold(&self) {
        self.holds.store(true, Ordering::SeqCst);
    }

    pub(super) fn let_go(&self) {
        self.holds.store(false, Ordering::SeqCst);
        self.thaw.notify_waiters();
    }

    pub(super) fn reply_after(&self, distance: Duration) {
        *self.distance.lock() = distance;
    }

    async fn pass<T>(
        &self,
        name: &'static str,
        timeout: Duration,
        reply: impl Future<Output = Result<T, Fault>>,
    ) -> Result<T, Fault> {
        let thawed = self.thaw.notified();
        if self.holds.load(Ordering::SeqCst) && tokio::time::timeout(timeout, thawed).await.is_err()
        {
            return Err(fault());
        }
        if self.fails.load(Ordering::SeqCst) {
            return Err(fault());
        }
        self.log.lock().push(name);
        let distance = *self.distance.lock();
        if !distance.is_zero() {
            tokio::time::sleep(distance).await;
        }
        reply.await
    }

    pub(super) fn delay(&self) {
        self.delays.store(true, Ordering::SeqCst);
    }

    async fn arrive(&self, claim: &Arc<Claim>) {
        if self.delays.load(Ordering::SeqCst) {
            let _delayed = DelayOnDrop(self, claim);
            std::future::pending::<()>().await;
        }
    }

    /// Runs the delayed requests.
    pub(super) async fn run_late(&self) -> usize {
        let late = std::mem::take(&mut *self.late.lock());
        for late in &late {
            let fences = Fences::floor(1);
            self.memory
                .acquire(&late.claim, fences, Duration::from_secs(1))
                .await
                .unwrap();
            if late.is_released {
                self.memory
                    .release(slice::from_ref(&late.claim), Duration::from_secs(1))
                    .only()
                    .await
                    .unwrap();
            }
        }
        late.len()
    }

    pub(super) fn calls(&self, name: &str) -> usize {
        self.log.lock().iter().filter(|call| **call == name).count()
    }
}

fn fault() -> Fault {
    Fault {
        permanent: false,
        server: "fake".into(),
        cause: Cause::new(std::io::Error::other("told to")),
    }
}

impl Backend for Fake {
    fn server(&self) -> Arc<str> {
        "fake".into()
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

    fn forget(&self, _claim: &Claim) {}

    fn connect<'a>(&'a self, _watchdog: &'a Handle, timeout: Duration) -> BackendFuture<'a, ()> {
        Box::pin(self.pass("connect", timeout, async { Ok(()) }))
    }

    fn acquire<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, Attempt> {
        let reply = async move {
            self.arrive(claim).await;
            self.memory.acquire(claim, fences, timeout).await
        };
        Box::pin(self.pass("acquire", timeout, reply))
    }

    fn disown(&self, claim: &Arc<Claim>) -> Option<Vec<SentBehind>> {
        let mut late = self.late.lock();
        let in_doubt = |late: &DelayedRequest| late.claim.value == claim.value && !late.is_released;
        let mut sent = Vec::new();
        for late in late.iter_mut().filter(|late| in_doubt(late)) {
            late.is_released = true;
            sent.push(tokio::spawn(async { Ok(Freed::NotOurs) }));
        }
        (!sent.is_empty()).then_some(sent)
    }

    fn renew<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        listen: Listen,
        timeout: Duration,
    ) -> Replies<'a, LeaseStatus> {
        Replies::singly(claims, |claim| {
            let reply = async move {
                self.memory
                    .renew(slice::from_ref(claim), listen, timeout)
                    .only()
                    .await
            };
            Box::pin(self.pass("renew", timeout, reply))
        })
    }

    fn check<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        timeout: Duration,
    ) -> Replies<'a, LeaseStatus> {
        Replies::singly(claims, |claim| {
            let reply = async move {
                self.memory
                    .check(slice::from_ref(claim), timeout)
                    .only()
                    .await
            };
            Box::pin(self.pass("check", timeout, reply))
        })
    }

    fn release<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed> {
        Replies::singly(claims, |claim| {
            let reply = async move {
                self.memory
                    .release(slice::from_ref(claim), timeout)
                    .only()
                    .await
            };
            Box::pin(self.pass("release", timeout, reply))
        })
    }

    fn holders<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        max_waiters: usize,
        timeout: Duration,
    ) -> BackendFuture<'a, Holders> {
        let reply = async move { self.memory.holders(key, kind, max_waiters, timeout).await };
        Box::pin(self.pass("holders", timeout, reply))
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
        self.has_revoked.store(true, Ordering::SeqCst);
        let reply = async move { self.memory.force_release(key, kind, timeout).await };
        Box::pin(self.pass("force_release", timeout, reply))
    }

    fn force_release_owner<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        owner: &'a str,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        let reply = async move {
            self.memory
                .force_release_owner(key, kind, owner, timeout)
                .await
        };
        Box::pin(self.pass("force_release_owner", timeout, reply))
    }

    fn list<'a>(&'a self, prefix: &'a str, timeout: Duration) -> BackendFuture<'a, Listing> {
        let reply = async move { self.memory.list(prefix, timeout).await };
        Box::pin(self.pass("list", timeout, reply))
    }

    fn enqueue<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, HeartbeatReply> {
        let reply = async move { self.memory.enqueue(claim, fences, timeout).await };
        Box::pin(self.pass("enqueue", timeout, reply))
    }

    fn on_missed_grant(&self) {
        self.log.lock().push("missed grant");
    }

    fn leave<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed> {
        Replies::singly(claims, |claim| {
            let reply = async move {
                self.memory
                    .leave(slice::from_ref(claim), timeout)
                    .only()
                    .await
            };
            Box::pin(self.pass("leave", timeout, reply))
        })
    }
}

impl Member for Fake {
    fn ensure_not_replica(&self, _timeout: Duration) -> BackendFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    fn raise<'a>(
        &'a self,
        _claim: &'a Arc<Claim>,
        _fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        Box::pin(self.pass("raise", timeout, async { Ok(true) }))
    }

    fn restore<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, Restoration> {
        let reply = async move {
            self.arrive(claim).await;
            if self.has_revoked.load(Ordering::SeqCst) {
                return Ok(Restoration::Revoked);
            }
            Ok(match self.memory.acquire(claim, fences, timeout).await? {
                Attempt::Granted { .. } => Restoration::Restored,
                Attempt::NotGranted { .. } => Restoration::Taken,
            })
        };
        Box::pin(self.pass("restore", timeout, reply))
    }

    fn renew_many<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        timeout: Duration,
    ) -> BoxFuture<'a, GroupReply<LeaseStatus>> {
        let reply = async move { only_ours(self.memory.renew(claims, Listen::Yes, timeout)).await };
        Box::pin(self.pass("renew_many", timeout, reply))
    }

    fn check_many<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        timeout: Duration,
    ) -> BoxFuture<'a, GroupReply<LeaseStatus>> {
        let reply = async move { only_ours(self.memory.check(claims, timeout)).await };
        Box::pin(self.pass("check_many", timeout, reply))
    }
}

/// Like a server, leaves the locks that are not ours to requests of their own.
async fn only_ours(replies: Replies<'_, LeaseStatus>) -> GroupReply<LeaseStatus> {
    let replies: BTreeMap<_, _> = replies.collect().await;
    let if_ours = |status| matches!(status, LeaseStatus::Ours { .. }).then_some(status);
    replies
        .into_values()
        .map(|reply| reply.map(if_ours))
        .collect()
}
