//! Simulates the network between a process and one server of its quorum.
//!
//! Unlike with `Faulty`, requests run in order even if their caller is cancelled or times out, and
//! pushes take as long as replies. Who wins a race for the votes depends on both.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use crate::backend::memory::Memory;
use crate::backend::quorum::member::{Member, Restoration};
use crate::backend::{
    Attempt, Backend, BackendFuture, Claim, Feature, Fences, FollowUpRelease, Freed, Grant,
    HeartbeatReply, InheritedPlace, LeaseStatus, Listen, Listing, PushListener, PushSupport,
    Replies,
};
use crate::error::Fault;
use crate::types::holder::Holders;
use crate::types::key::Key;
use crate::types::kind::Kind;

type GroupFuture<'a> = BackendFuture<'a, Vec<Option<LeaseStatus>>>;

/// One direction of a link.
#[derive(Clone, Debug)]
struct Wire {
    delay: Duration,
    messages: mpsc::UnboundedSender<(Instant, BoxFuture<'static, ()>)>,
}

impl Wire {
    fn new(delay: Duration) -> Self {
        let (messages, mut sent) = mpsc::unbounded_channel();
        let wire = Self { delay, messages };
        tokio::spawn(async move {
            while let Some((arrives, message)) = sent.recv().await {
                sleep_until(arrives).await;
                message.await;
            }
        });
        wire
    }

    fn send(&self, on_arrival: impl Future<Output = ()> + Send + 'static) {
        let _ = self
            .messages
            .send((Instant::now() + self.delay, Box::pin(on_arrival)));
    }
}

#[derive(Debug)]
pub(crate) struct Link {
    server: Arc<Memory>,
    requests: Wire,
    replies: Wire,
    /// `None` if the process gets no pushes, as over RESP2.
    listener: Option<Arc<dyn PushListener>>,
}

impl Link {
    pub(crate) fn new(
        server: &Arc<Memory>,
        round_trip: Duration,
        listener: Option<Arc<dyn PushListener>>,
    ) -> Arc<Self> {
        let link = Arc::new(Self {
            server: Arc::clone(server),
            requests: Wire::new(round_trip / 2),
            replies: Wire::new(round_trip / 2),
            listener,
        });
        server.add_locker(Arc::downgrade(&link) as _);
        link
    }

    /// Keeps all further requests from running.
    pub(crate) fn freeze(&self) {
        self.requests.send(std::future::pending());
    }

    /// Sends a request about `subject`, which is a claim or a key.
    fn request<S, T, F>(
        &self,
        subject: &Arc<S>,
        timeout: Duration,
        run: impl FnOnce(Arc<Memory>, Arc<S>) -> F,
    ) -> BackendFuture<'_, T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Fault>> + Send + 'static,
    {
        let run = run(Arc::clone(&self.server), Arc::clone(subject));
        let replies = self.replies.clone();
        Box::pin(async move {
            let (sender, receiver) = oneshot::channel();
            self.requests.send(async move {
                let reply = run.await;
                replies.send(async move { drop(sender.send(reply)) });
            });
            match tokio::time::timeout(timeout, receiver).await {
                Ok(Ok(reply)) => reply,
                _ => Err(Fault::no_reply(&self.server(), "no answer in time")),
            }
        })
    }
}

impl PushListener for Link {
    fn changed(&self, _key: &str) {}

    fn pushes_missed(&self, _connection: Option<u64>) {}

    fn granted(&self, mut grant: Grant) {
        if grant.is_prompt() {
            // As in `wake_first.lua`.
            grant.value.insert_str(0, "first:");
        }
        if let Some(listener) = self.listener.clone() {
            self.replies.send(async move { listener.granted(grant) });
        }
    }
}

impl Backend for Link {
    fn server(&self) -> Arc<str> {
        self.server.server()
    }

    fn supports(&self, feature: Feature) -> Result<(), &'static str> {
        self.server.supports(feature)
    }

    fn connect<'a>(&'a self, watchdog: &'a Handle, timeout: Duration) -> BackendFuture<'a, ()> {
        self.server.connect(watchdog, timeout)
    }

    fn acquire<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, Attempt> {
        self.request(claim, timeout, async move |server, claim| {
            Ok(match server.acquire(&claim, fences, timeout).await? {
                // Real servers normally grant the tokens that were asked for, which saves a round trip.
                Attempt::Granted { deadline, .. } => Attempt::Granted { fences, deadline },
                refusal => refusal,
            })
        })
    }

    fn enqueue<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        place: Option<&'a InheritedPlace>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, HeartbeatReply> {
        // A head start does not grow while the request is on its way.
        let place = place.map(|place| InheritedPlace {
            since: place.since + self.requests.delay,
            ..place.clone()
        });
        let has_pushes = self.listener.is_some();
        self.request(claim, timeout, async move |server, claim| {
            let mut reply = server
                .enqueue(&claim, place.as_ref(), fences, timeout)
                .await;
            if !has_pushes && let Ok(HeartbeatReply::Waiting(position)) = &mut reply {
                position.push_support = PushSupport::Nothing;
            }
            reply
        })
    }

    fn leave<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed> {
        Replies::individually(claims, |claim| {
            self.request(claim, timeout, async move |server, claim| {
                server.leave(&[claim], timeout).only().await
            })
        })
    }

    fn renew<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        listen: Listen,
        timeout: Duration,
    ) -> Replies<'a, LeaseStatus> {
        Replies::individually(claims, |claim| {
            self.request(claim, timeout, async move |server, claim| {
                server.renew(&[claim], listen, timeout).only().await
            })
        })
    }

    fn check<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        timeout: Duration,
    ) -> Replies<'a, LeaseStatus> {
        Replies::individually(claims, |claim| {
            self.request(claim, timeout, async move |server, claim| {
                server.check(&[claim], timeout).only().await
            })
        })
    }

    fn release<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed> {
        Replies::individually(claims, |claim| {
            self.request(claim, timeout, async move |server, claim| {
                server.release(&[claim], timeout).only().await
            })
        })
    }

    fn holders<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        max_waiters: usize,
        timeout: Duration,
    ) -> BackendFuture<'a, Holders> {
        self.request(key, timeout, async move |server, key| {
            server.holders(&key, kind, max_waiters, timeout).await
        })
    }

    /// The ordinary release already follows every earlier request on this link.
    fn release_in_doubt(&self, _claim: &Arc<Claim>) -> Option<Vec<FollowUpRelease>> {
        None
    }

    fn forget(&self, _claim: &Claim) {}

    // The remaining requests play no part in taking turns, so they are not delayed.

    fn raise_all<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        fence: u64,
        timeout: Duration,
    ) -> Replies<'a, bool> {
        self.server.raise_all(claims, fence, timeout)
    }

    fn unwatch<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        timeout: Duration,
    ) -> BackendFuture<'a, ()> {
        self.server.unwatch(key, kind, timeout)
    }

    fn list<'a>(&'a self, prefix: &'a str, timeout: Duration) -> BackendFuture<'a, Listing> {
        self.server.list(prefix, timeout)
    }

    fn force_release<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        self.server.force_release(key, kind, timeout)
    }

    fn force_release_owner<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        owner: &'a str,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        self.server.force_release_owner(key, kind, owner, timeout)
    }
}

impl Member for Link {
    fn ensure_not_replica(&self, _timeout: Duration) -> BackendFuture<'_, ()> {
        Box::pin(ready(Ok(())))
    }

    fn due_risk_check(self: Arc<Self>) -> Option<BoxFuture<'static, ()>> {
        None
    }

    fn raise<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        _fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        let status = self.check(std::slice::from_ref(claim), timeout).only();
        Box::pin(async move { Ok(matches!(status.await?, LeaseStatus::Ours { .. })) })
    }

    fn restore<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, Restoration> {
        Box::pin(async move {
            Ok(match self.acquire(claim, fences, timeout).await? {
                Attempt::Granted { .. } => Restoration::Restored,
                Attempt::NotGranted { .. } => Restoration::Taken,
            })
        })
    }

    /// Leaves every claim to an individual request.
    fn renew_many<'a>(&'a self, claims: &'a [Arc<Claim>], _timeout: Duration) -> GroupFuture<'a> {
        Box::pin(ready(Ok(vec![None; claims.len()])))
    }

    fn check_many<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> GroupFuture<'a> {
        self.renew_many(claims, timeout)
    }
}
