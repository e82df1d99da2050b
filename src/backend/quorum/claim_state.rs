//! Tracks what one attempt to take a lock (a `Claim`: the key, and a value of its own) has left at each
//! server of a quorum. A server that has set the key to that value has given the claim its *vote*.
//!
//! # Invariants
//!
//! * **S1** A request that can set the claim's key (an acquire, a repair) is begun only while the
//!   claim has not ended. Once the claim has ended, no such request is in flight: each has a reply, or
//!   was cancelled and is *in doubt*: its server may yet run it.
//! * **S2** A server gets a release of the claim at once. On the connection of a cancelled request,
//!   that release runs after the request, and ends the doubt. If a request stays in doubt, because it
//!   used another connection or the release had no reply, another release is sent behind it.
//! * **S3** A server that refused every such request does not have the key, and gets no release.
//! * **S4** A server is asked for its vote once, and again only after it refused or released the vote.
//!   (A server that is asked for a value that it has granted concludes that it is in the quorum under
//!   two names.) While a vote is being released, the claim does not ask for others. If that release has
//!   no reply, the claim ends. So a late release cannot remove a key that counts.
//! * **S5** If a server has replied that the claim has its vote under another name, no later reply
//!   under this name counts for the claim.
//!
//! So no repair outlives a release: S1 stops one that was about to start when the release began, and
//! S2 undoes one in flight. A release that is retried keeps the replies of earlier attempts.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::backend::Claim;
use crate::backend::quorum::waiters::WaiterEntry;
use crate::backend::reply::{Fences, Freed};
use crate::error::Fault;
use crate::util::clock::Moment;
use crate::util::panic::catch_panic;

/// The state of a claim at the servers. It is created on first use, and stored in the claim.
pub(super) fn state_of(claim: &Claim) -> &Arc<ClaimState> {
    let new = || Box::new(Arc::new(ClaimState::default())) as _;
    let state = claim.at_store.get_or_init(new).downcast_ref();
    state.expect("only a quorum sets this field")
}

/// A server's grant, which counts towards a majority.
#[derive(Clone, Copy, Debug)]
pub(super) struct Vote {
    pub(super) member: usize,
    /// The tokens that the server reserved. A vote that was kept from an earlier attempt may have fewer
    /// than the claim needs now.
    pub(super) fences: Fences,
    pub(super) deadline: Moment,
}

/// What a quorum knows about one claim.
#[derive(Default)]
pub(crate) struct ClaimState {
    state: Mutex<Inner>,
    /// Notified when a release at a server is no longer in flight.
    release_ended: Notify,
}

#[derive(Default)]
struct Inner {
    has_ended: bool,
    /// The requests in flight that can set the key. Finished ones are removed when the next one is added.
    creations: Vec<Weak<dyn Cancel>>,
    /// The fencing tokens of the grant; `None` before there is a grant.
    fences: Option<Fences>,
    queued: Option<QueuedClaim>,
    /// A round of votes has ended in which no value had a majority.
    had_split_vote: bool,
    /// A release has begun.
    is_released: bool,
    /// A server has replied that the lock was taken from the claim by force.
    is_revoked: bool,
    /// Indexed by the number of the server. The list grows when an entry is first needed.
    members: Vec<MemberState>,
}

/// What is known about the claim at one server.
#[derive(Default)]
struct MemberState {
    /// How many requests have set the key here, may have set it, or may still set it.
    possible_grants: usize,
    /// The server was asked for its vote, and has neither refused nor released the vote (S4).
    is_asked: bool,
    /// The server's vote, even if it arrived after the attempt had ended.
    vote: Option<Vote>,
    /// The server has confirmed that it set the key, and has not replied to a release since.
    has_key: bool,
    /// A release has failed, and is in the server's [`Backlog`](super::backlog::Backlog).
    is_in_backlog: bool,
    /// The server is also in the quorum under another name (S5).
    is_second_name: bool,
    /// The claim may be in the server's queue.
    is_queued: bool,
    /// Releases in flight.
    releases: usize,
    /// Whether one of the releases freed the key. `None` until a release has had a reply, or failed.
    released: Option<Freed>,
}

/// A claim in the queue of a server.
struct QueuedClaim {
    /// The server whose queue the claim is in.
    member: usize,
    entry: WaiterEntry,
    /// When the claim first failed to get a majority in its turn.
    first_failed_turn: Option<Instant>,
}

impl ClaimState {
    /// Begins a request that can set the key at `member`, unless the claim has ended (S1).
    pub(super) fn create<T: 'static>(
        &self,
        member: usize,
        request: impl Future<Output = T> + Send + 'static,
    ) -> Creation<T> {
        let mut state = self.state.lock();
        let shared = Arc::new(SharedRequest {
            request: Mutex::new(None),
            waker: AtomicWaker::new(),
        });
        if !state.has_ended {
            *shared.request.lock() = Some(Box::pin(request));
            state.at(member).possible_grants += 1;
            state.creations.retain(|other| other.strong_count() > 0);
            state.creations.push(Arc::downgrade(&shared) as _);
        }
        Creation(shared)
    }

    /// Records that a request has left no key at the server: the server refused it, or its grant was
    /// released (S3).
    pub(super) fn remove_possible_grant(&self, member: usize) {
        let mut state = self.state.lock();
        let at = state.at(member);
        at.possible_grants -= 1;
        at.is_asked = false;
        at.vote = None;
        at.has_key = false;
    }

    /// Whether the server may have the key, or may still get it (S3).
    pub(super) fn may_be_at(&self, member: usize) -> bool {
        self.state.lock().at(member).possible_grants > 0
    }

    /// Called before the server is asked for its vote. Returns false if the server must not be asked
    /// (S4).
    pub(super) fn begin_attempt(&self, member: usize) -> bool {
        !std::mem::replace(&mut self.state.lock().at(member).is_asked, true)
    }

    /// How many servers were asked for their votes and have not replied.
    pub(super) fn count_silent(&self) -> usize {
        let state = self.state.lock();
        let is_silent = |at: &&MemberState| at.is_asked && at.vote.is_none();
        state.members.iter().filter(is_silent).count()
    }

    pub(super) fn set_second_name(&self, member: usize) {
        self.state.lock().at(member).is_second_name = true;
    }

    /// Whether the member's replies must not count (S5).
    pub(super) fn is_second_name(&self, member: usize) -> bool {
        self.state.lock().at(member).is_second_name
    }

    /// The votes that the claim has.
    pub(super) fn votes(&self) -> Vec<Vote> {
        let state = self.state.lock();
        state.members.iter().filter_map(|at| at.vote).collect()
    }

    /// Sets a vote that was granted or renewed.
    pub(super) fn set_vote(&self, vote: Vote) {
        let mut state = self.state.lock();
        let at = state.at(vote.member);
        at.vote = Some(vote);
        at.has_key = true;
    }

    /// Records that a repair has set the key at the server.
    pub(super) fn set_repaired(&self, member: usize) {
        self.state.lock().at(member).has_key = true;
    }

    /// Whether the server has confirmed the key, and has not replied to a release since.
    pub(super) fn has_key(&self, member: usize) -> bool {
        self.state.lock().at(member).has_key
    }

    /// The vote of the server whose queue is used. The claim keeps this vote until its turn ends.
    pub(super) fn kept_vote(&self) -> Option<Vote> {
        let member = self.queue_member()?;
        self.state.lock().at(member).vote
    }

    /// Takes all votes but the [kept one](Self::kept_vote), for the caller to release. Until they are
    /// released, their servers are not asked again (S4).
    pub(super) fn take_other_votes(&self) -> Vec<Vote> {
        let queue_member = self.queue_member();
        let mut state = self.state.lock();
        let take = |at: &mut MemberState| at.vote.take_if(|vote| Some(vote.member) != queue_member);
        state.members.iter_mut().filter_map(take).collect()
    }

    pub(super) fn set_split_vote(&self) {
        self.state.lock().had_split_vote = true;
    }

    pub(super) fn had_split_vote(&self) -> bool {
        self.state.lock().had_split_vote
    }

    pub(super) fn has_ended(&self) -> bool {
        self.state.lock().has_ended
    }

    /// Called before a heartbeat is sent to a server: the claim may be in its queue from now on.
    pub(super) fn set_queued(&self, member: usize) {
        self.state.lock().at(member).is_queued = true;
    }

    pub(super) fn is_queued(&self, member: usize) -> bool {
        self.state.lock().at(member).is_queued
    }

    /// Sets the server whose queue is used for the claim. Returns false if the claim is already in the
    /// queue of another server.
    pub(super) fn enter_queue(&self, member: usize, entry: impl FnOnce() -> WaiterEntry) -> bool {
        let mut state = self.state.lock();
        let queued = state.queued.get_or_insert_with(|| QueuedClaim {
            member,
            entry: entry(),
            first_failed_turn: None,
        });
        queued.member == member
    }

    /// The server whose queue the claim is in, or was in.
    pub(super) fn queue_member(&self) -> Option<usize> {
        let state = self.state.lock();
        state.queued.as_ref().map(|queued| queued.member)
    }

    /// Calls `f` with the claim's entry among the waiters. Returns `None` if the claim is in no queue.
    pub(super) fn with_entry<T>(&self, f: impl FnOnce(&WaiterEntry) -> T) -> Option<T> {
        let state = self.state.lock();
        state.queued.as_ref().map(|queued| f(&queued.entry))
    }

    /// Records that the claim got no majority in its turn. Returns the time since the first such failure,
    /// or `None` if the claim is in no queue.
    pub(super) fn record_failed_turn(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        let since = &mut state.queued.as_mut()?.first_failed_turn;
        Some(since.get_or_insert_with(Instant::now).elapsed())
    }

    /// Sets the fencing tokens of the grant. The claim no longer waits.
    pub(super) fn set_granted(&self, fences: Fences) {
        let mut state = self.state.lock();
        state.fences = Some(fences);
        state.queued = None;
    }

    /// The tokens that the grant reserved; `None` before there is a grant.
    pub(super) fn fences(&self) -> Option<Fences> {
        self.state.lock().fences
    }

    /// Records that a server has refused a repair because of `force_release`.
    pub(super) fn set_revoked(&self) {
        self.state.lock().is_revoked = true;
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.state.lock().is_revoked
    }

    /// Ends the claim (S1). Returns false if it had already ended.
    pub(super) fn end(&self) -> bool {
        let mut state = self.state.lock();
        let is_first = !std::mem::replace(&mut state.has_ended, true);
        // The list is cloned, not taken. A concurrent call must not return while the first one is still
        // cancelling, so it cancels the requests too.
        let creations = state.creations.clone();
        state.queued = None;
        drop(state);
        for creation in creations.iter().filter_map(Weak::upgrade) {
            creation.cancel();
        }
        is_first
    }

    /// Ends the claim for a release (S1).
    pub(super) fn begin_release(&self) {
        self.end();
        self.state.lock().is_released = true;
    }

    /// Whether a server may have the key, and no release has begun.
    pub(super) fn needs_release(&self) -> bool {
        let state = self.state.lock();
        !state.is_released && state.members.iter().any(|at| at.possible_grants > 0)
    }

    /// Begins a release at a server. The release counts as in flight until the returned value is dropped.
    pub(super) fn releasing(self: &Arc<Self>, member: usize) -> impl Drop + Send + use<> {
        self.state.lock().at(member).releases += 1;
        scopeguard::guard(Arc::clone(self), move |claim| {
            claim.state.lock().at(member).releases -= 1;
            claim.release_ended.notify_waiters();
        })
    }

    /// Whether a release is in flight at the server. Such a release runs after the requests in doubt
    /// there (S2).
    pub(super) fn is_releasing(&self, member: usize) -> bool {
        self.state.lock().at(member).releases > 0
    }

    /// Records that the release is in the server's backlog. Returns false if it already was.
    pub(super) fn enter_backlog(&self, member: usize) -> bool {
        !std::mem::replace(&mut self.state.lock().at(member).is_in_backlog, true)
    }

    pub(super) fn leave_backlog(&self, member: usize) {
        self.state.lock().at(member).is_in_backlog = false;
        self.release_ended.notify_waiters();
    }

    /// Whether the first release at a server is still in flight, or a server that has the key is owed
    /// another.
    pub(super) fn is_being_released(&self) -> bool {
        let state = self.state.lock();
        let mut members = state.members.iter();
        members.any(|at| {
            (at.releases > 0 && at.released.is_none()) || (at.is_in_backlog && at.has_key)
        })
    }

    /// Waits until the claim is no longer [being released](Self::is_being_released). Any release counts:
    /// if the caller's runtime is blocked, the watchdog's release ends the wait.
    pub(super) async fn released(&self) {
        loop {
            // Receives all notifications from here on, also before it is polled.
            let release_ended = self.release_ended.notified();
            if !self.is_being_released() {
                return;
            }
            release_ended.await;
        }
    }

    /// Called when a release at the server had a reply, or failed. Combines the reply with the
    /// server's earlier replies: once a release has freed the key, the next release does not find it.
    pub(super) fn on_release_reply(
        &self,
        member: usize,
        reply: Result<Freed, Fault>,
    ) -> Result<Freed, Fault> {
        let mut state = self.state.lock();
        let at = state.at(member);
        at.has_key &= reply.is_err();
        let freed = at.released.get_or_insert(Freed::NotOurs);
        if reply? == Freed::Freed {
            *freed = Freed::Freed;
        }
        Ok(*freed)
    }
}

impl Inner {
    /// The entry of a server, which is created if it is missing.
    fn at(&mut self, member: usize) -> &mut MemberState {
        if self.members.len() <= member {
            self.members.resize_with(member + 1, MemberState::default);
        }
        &mut self.members[member]
    }
}

/// A request, shared by the task that waits for it and the one that cancels it.
struct SharedRequest<T> {
    request: Mutex<Option<BoxFuture<'static, T>>>,
    /// Wakes the task that waits for the reply.
    waker: AtomicWaker,
}

/// A request that can set the key. Resolves to `None` if the claim ends before the reply. Dropping
/// this cancels the request.
pub(super) struct Creation<T>(Arc<SharedRequest<T>>);

impl<T> Future for Creation<T> {
    type Output = Option<T>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.waker.register(context.waker());
        // S1: polled under the lock, so that a cancelled request sends nothing afterwards.
        let mut request = self.0.request.lock();
        let Some(pending) = &mut *request else {
            return Poll::Ready(None);
        };
        let reply = pending.as_mut().poll(context);
        if reply.is_ready() {
            *request = None;
        }
        reply.map(Some)
    }
}

impl<T> Drop for Creation<T> {
    fn drop(&mut self) {
        // S1: the request is dropped under its lock while `ClaimState::end` can still find it, so that
        // `end` waits for the drop.
        *self.0.request.lock() = None;
    }
}

/// A [`SharedRequest`] with any type of reply.
trait Cancel: Send + Sync {
    /// Drops the request, and wakes the task that waits for it. A request that was sent is then
    /// in doubt.
    fn cancel(&self);
}

impl<T> Cancel for SharedRequest<T> {
    fn cancel(&self) {
        *self.request.lock() = None;
        // S1: the waker may be the user's code, and its panic must not keep the other requests from being
        // cancelled.
        catch_panic(|| self.waker.wake());
    }
}
