//! Simulates the network between a process and one server, which may be part of a quorum.
//!
//! Unlike with `Faulty`, requests run in order even if their caller is cancelled or times out, and
//! pushes take as long as replies. Who wins a race for the votes depends on both. As with
//! Redis, a lease is measured from when its request was sent (P3).

use std::collections::{HashMap, HashSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use crate::backend::memory::Memory;
use crate::backend::quorum::member::{Member, Restoration};
use crate::backend::timeout::pause_aware_timeout;
use crate::backend::{
    Adoption, Attempt, Backend, BackendFuture, Claim, Feature, Fences, FollowUpRelease, Freed,
    Grant, HeartbeatReply, IfWaiters, InheritedPlace, KeepReply, LeaseRequest, LeaseStatus,
    Listing, PatientClaim, PushListener, PushSupport, Replies,
};
use crate::error::Fault;
use crate::types::holder::Holders;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::util::clock::Moment;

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
    /// When each value's last heartbeat that has run was sent. The store only knows when it arrived.
    stamps: Arc<Mutex<HashMap<Arc<str>, Moment>>>,
    /// The values whose last attempt got no reply.
    in_doubt: Mutex<HashSet<Arc<str>>>,
    /// How long a release takes to reach the wire.
    release_delay: Mutex<Duration>,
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
            stamps: Arc::default(),
            in_doubt: Mutex::default(),
            release_delay: Mutex::default(),
        });
        server.add_locker(Arc::downgrade(&link) as _);
        link
    }

    /// Keeps all further requests from running.
    pub(crate) fn freeze(&self) {
        self.requests.send(std::future::pending());
    }

    /// Keeps further requests from running until `end`.
    pub(crate) fn stall_until(&self, end: Instant) {
        self.requests.send(sleep_until(end));
    }

    /// Lets other requests overtake a release, as when it has to load its script or to reconnect.
    pub(crate) fn delay_releases(&self, delay: Duration) {
        *self.release_delay.lock() = delay;
    }

    async fn after_release_delay<T>(&self, request: BackendFuture<'_, T>) -> Result<T, Fault> {
        let delay = *self.release_delay.lock();
        if !delay.is_zero() {
            sleep(delay).await;
        }
        request.await
    }

    /// Returns the deadline of a lease that is requested now.
    fn deadline(&self, claim: &Claim) -> Moment {
        claim.deadline(self.server.clock().now())
    }

    fn renew_one(&self, claim: &Arc<Claim>, timeout: Duration) -> BackendFuture<'_, LeaseStatus> {
        let deadline = Some(self.deadline(claim));
        self.request(claim, timeout, async move |server, claim| {
            Ok(
                match server
                    .renew_or_check(&[claim], LeaseRequest::Renew, timeout)
                    .only()
                    .await?
                {
                    LeaseStatus::Ours { .. } => LeaseStatus::Ours { deadline },
                    lost => lost,
                },
            )
        })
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
            match pause_aware_timeout(Instant::now() + timeout, receiver).await {
                Some(Ok(reply)) => reply,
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
        } else if let Some(stamp) = self.stamps.lock().get(&*grant.value) {
            grant.stamp = *stamp;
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
        let deadline = self.deadline(claim);
        let attempt = self.request(claim, timeout, async move |server, claim| {
            Ok(match server.acquire(&claim, fences, timeout).await? {
                // Real servers normally grant the tokens that were asked for, which saves a round trip.
                Attempt::Granted { .. } => Attempt::Granted { fences, deadline },
                refusal => refusal,
            })
        });
        Box::pin(async move {
            self.in_doubt.lock().insert(Arc::clone(&claim.value));
            let attempt = attempt.await?;
            self.in_doubt.lock().remove(&claim.value);
            Ok(attempt)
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
        let (stamps, sent) = (Arc::clone(&self.stamps), self.server.clock().now());
        self.request(claim, timeout, async move |server, claim| {
            stamps.lock().insert(Arc::clone(&claim.value), sent);
            let mut reply = server
                .enqueue(&claim, place.as_ref(), fences, timeout)
                .await;
            if !has_pushes && let Ok(HeartbeatReply::Waiting(position)) = &mut reply {
                position.push_support = PushSupport::Nothing;
            }
            if let Ok(HeartbeatReply::Granted { deadline, .. }) = &mut reply {
                *deadline = claim.deadline(sent);
            }
            reply
        })
    }

    fn leave<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed> {
        Replies::individually(claims, |claim| {
            let request = self.request(claim, timeout, async move |server, claim| {
                server.leave(&[claim], timeout).only().await
            });
            Box::pin(self.after_release_delay(request))
        })
    }

    fn renew_or_check<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        request: LeaseRequest,
        timeout: Duration,
    ) -> Replies<'a, LeaseStatus> {
        Replies::individually(claims, |claim| match request {
            LeaseRequest::Check => self.request(claim, timeout, async move |server, claim| {
                server
                    .renew_or_check(&[claim], request, timeout)
                    .only()
                    .await
            }),
            _ => self.renew_one(claim, timeout),
        })
    }

    fn renew_patiently<'a>(
        &'a self,
        claims: &'a [PatientClaim],
        timeout: Duration,
    ) -> Replies<'a, LeaseStatus> {
        Replies::individually(claims, |patient| self.renew_one(&patient.claim, timeout))
    }

    fn keep<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        if_waiters: IfWaiters,
        timeout: Duration,
    ) -> BackendFuture<'a, KeepReply> {
        let deadline = self.deadline(claim);
        self.request(claim, timeout, async move |server, claim| {
            Ok(
                match server.keep(&claim, fences, if_waiters, timeout).await? {
                    KeepReply::Ours { fences, .. } => KeepReply::Ours { fences, deadline },
                    other => other,
                },
            )
        })
    }

    fn adopt<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        from: &'a str,
        timeout: Duration,
    ) -> BackendFuture<'a, Adoption> {
        let (from, deadline) = (from.to_owned(), self.deadline(claim));
        self.request(claim, timeout, async move |server, claim| {
            Ok(match server.adopt(&claim, &from, timeout).await? {
                Adoption::Adopted { fences, .. } => Adoption::Adopted { fences, deadline },
                lost => lost,
            })
        })
    }

    fn release<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed> {
        Replies::individually(claims, |claim| {
            let request = self.request(claim, timeout, async move |server, claim| {
                server.release(&[claim], timeout).only().await
            });
            Box::pin(self.after_release_delay(request))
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

    fn release_in_doubt(&self, claim: &Arc<Claim>) -> Option<Vec<FollowUpRelease>> {
        self.in_doubt.lock().take(&claim.value)?;
        let (server, claims) = (Arc::clone(&self.server), [Arc::clone(claim)]);
        self.requests.send(async move {
            let _ = server.release(&claims, Duration::ZERO).only().await;
        });
        Some(Vec::new())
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
        owner: Option<&'a str>,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        self.server.force_release(key, kind, owner, timeout)
    }
}

impl Member for Link {
    fn ensure_not_replica(&self, _timeout: Duration) -> BackendFuture<'_, ()> {
        Box::pin(ready(Ok(())))
    }

    fn raise<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        _fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        let status = self
            .renew_or_check(std::slice::from_ref(claim), LeaseRequest::Check, timeout)
            .only();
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
    fn renew_or_check_many<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        _request: LeaseRequest,
        _timeout: Duration,
    ) -> GroupFuture<'a> {
        Box::pin(ready(Ok(vec![None; claims.len()])))
    }
}
