//! Implements locks over a majority of independent servers: Redlock, with fencing tokens.
//!
//! A caller that asks for a lock is a *contender*, and a server's grant is a *vote* for it.
//!
//! # Limitations
//!
//! * Locks exclude each other as long as a majority of the servers keeps the keys that were set
//!   there. A server that restarts without its data has lost keys, and so has a replica that takes
//!   a server's place. The next renewal repairs that, unless these servers and those that missed
//!   the grant are a majority. After a server without persistence has stopped, wait for the longest
//!   TTL in use before restarting it.
//! * Any two majorities must share a server. So the lists of two processes may differ by one added
//!   or removed server, and by no more.
//! * A server under two names counts once. Connections under the second name are refused: see
//!   [`distinct_servers`](crate::backend::redis::pool::distinct_servers). If the server does not tell
//!   its `run_id`, its vote shows the second name, which then does not count for that lock.
//! * Waiters are served in order while all of them use the queue of one server. Only the first
//!   attempt of a new contender can overtake them. While contenders use the queues of different
//!   servers, the order is random.
//! * Each step costs a request to every server, and takes until a majority has replied.
//!
//! # Protocol
//!
//! 1. **Acquire**: all servers are asked at once, with the same value, TTL and smallest fencing
//!    token. With a majority of grants, the lock is ours, and the lease lasts for as long as a majority
//!    keeps the key. Otherwise, the votes are released, and the contender goes on with a new value,
//!    which no release of the old value can affect. A contender that is first in the queue asks a few more
//!    times with the same value before that, and keeps its votes meanwhile. So does a contender that
//!    will not wait, if it started before the others that have votes: see [`split_vote`].
//! 2. **Token**: the largest token that the majority granted. If each server of a majority granted
//!    this token, nothing is left to do. If not, it is written to the others, and a majority must
//!    accept it: see [`fence`].
//! 3. **Renew**: a majority extends the key. If so many reply "not ours" that there can be no
//!    majority, the lease is lost. In all other cases the outcome is unknown, and the renewal is
//!    repeated.
//! 4. **Repair**: while the lock is held, its key is also set at the other servers, if it is free
//!    there: nothing else re-creates a key. A repair begins when a server refuses what the majority
//!    grants (usually because another contender still has its key there for a moment), when a
//!    server fails meanwhile, and when a renewal does not find the key at a server. It is retried
//!    for a short while, on the watchdog's thread. No repair follows a release: see [`claim_state`].
//!    [`repair`] explains what keeps a repair from undoing `force_release`.
//! 5. **Release**: at all servers, including those that did not reply. Only servers that refused
//!    every request to set the key are left out. Where a release fails, it is repeated: see [`backlog`].
//! 6. **Wait**: in the queue of one server, which decides whose turn it is to ask for votes: see
//!    [`turn`].
//!
//! Replies after the majority's are handled in the background, on the runtime of the request: a
//! late grant is kept, or released if its contender no longer wants it. If that runtime ends before
//! all servers have replied to a release, the watchdog repeats the release. All other clean-up begins
//! on the watchdog's runtime.

mod backlog;
mod claim_state;
mod fence;
mod holder;
mod list;
mod majority;
mod member;
mod release;
mod renew;
mod repair;
mod server;
mod split_vote;
mod turn;
mod votes;
mod waiters;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};

use crate::backend::quorum::claim_state::state_of;
use crate::backend::quorum::server::QuorumServer;
use crate::backend::quorum::waiters::Waiters;
use crate::backend::reply::WatchReply;
use crate::backend::{
    Attempt, Backend, BackendFuture, Claim, Feature, Fences, Freed, HeartbeatReply, LeaseStatus,
    Listen, Listing, MAX_LEASES_PER_REQUEST, Replies, SentBehind,
};
use crate::error::Fault;
use crate::types::holder::Holders;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::value::Rank;

pub(crate) use crate::backend::quorum::member::Member;
pub(crate) use crate::backend::quorum::waiters::QuorumPushListener;

/// The timeout of a server's reply to an acquire is at most the TTL divided by this.
const ACQUIRE_TTL_DIVISOR: u32 = 4;

/// The most fencing tokens that are reserved at once. Unused tokens are not given back, because the
/// servers could not agree on which are unused. The counter still does not run ahead of the clock, which
/// counts microseconds (P8): an acquisition takes more microseconds than it reserves tokens.
const MAX_QUORUM_BLOCK: u64 = 100;

/// Several servers, of which a majority grants a lock.
pub(crate) struct Quorum {
    /// Sorted by name, which is the order in which their queues are used.
    servers: Vec<Arc<QuorumServer>>,
    majority: usize,
    /// The name of the whole quorum in messages.
    name: Arc<str>,
    waiters: Arc<Waiters>,
    /// Until this time, contenders try at random times instead of queueing. Set when a contender has
    /// had its turn for too long without getting the lock: see [`turn`].
    at_random_until: Mutex<Option<Instant>>,
    /// When a majority last replied.
    last_majority: Mutex<Instant>,
}

impl Quorum {
    /// `listener` is the one that receives the pushes of the `members`.
    pub(crate) fn new(mut members: Vec<Arc<dyn Member>>, listener: &QuorumPushListener) -> Self {
        let addresses: Vec<_> = members.iter().map(|member| member.server()).collect();
        members.sort_by_key(|member| member.server());
        let majority = members.len() / 2 + 1;
        let name = format!("{} servers ({})", members.len(), addresses.join(", ")).into();
        let server = |(number, member)| QuorumServer::new(member, number);
        Self {
            waiters: Arc::clone(&listener.waiters),
            at_random_until: Mutex::default(),
            last_majority: Mutex::new(Instant::now()),
            majority,
            name,
            servers: members.into_iter().enumerate().map(server).collect(),
        }
    }

    /// How many servers can fail without preventing a majority.
    fn minority(&self) -> usize {
        self.servers.len() - self.majority
    }

    /// Connects to a majority. A server that accepts only one of the two connections counts as
    /// failed, and so does a replica. Waits for twice the `timeout` at most.
    async fn connect(&self, watchdog: &Handle, timeout: Duration) -> Result<(), Fault> {
        let mut connecting = self.send_to_all(|server| {
            let _ = server.watchdog.set(watchdog.clone());
            let watchdog = watchdog.clone();
            async move {
                let connecting = async {
                    server.backend.connect(&watchdog, timeout).await?;
                    server.backend.ensure_not_replica(timeout).await
                };
                server.timed(connecting).await
            }
        });
        let mut connected = 0;
        let mut faults = Vec::new();
        let mut deadline = Instant::now() + timeout * 2;
        while let Ok(Some((_, reply))) = timeout_at(deadline, connecting.next()).await {
            match reply {
                Ok(()) => connected += 1,
                Err(fault) => faults.push(fault),
            }
            if connected >= self.majority {
                connecting.finish_in_background();
                return Ok(());
            }
            if faults.len() > self.minority() {
                // There can be no majority. The other servers get a little more time, so that the error
                // can list their faults too.
                deadline = deadline.min(Instant::now() + timeout / 5);
            }
        }
        Err(self.no_majority(&faults))
    }
}

impl Backend for Quorum {
    fn server(&self) -> Arc<str> {
        Arc::clone(&self.name)
    }

    fn supports(&self, feature: Feature) -> Result<(), &'static str> {
        match feature {
            Feature::Kind(Kind::Mutex) => Ok(()),
            Feature::Kind(Kind::Permits { .. }) => Err(
                "a quorum does not support permits: different majorities could grant more of them \
                 than there are",
            ),
            Feature::Kind(Kind::Reader | Kind::Writer) => Err(
                "a quorum does not support readers and writers: its servers have no common queue, \
                 without which readers could keep a writer out forever",
            ),
            Feature::GiveAway => Err("a lease over a quorum cannot go to another process"),
            Feature::Adopt => Err("a lease cannot be adopted over a quorum"),
            Feature::ReleaseAhead => Err(
                "only one server of a quorum has the queue: an acquire right behind a release \
                 would get the votes of the others before the first waiter asks for them",
            ),
            Feature::Commit => Err(
                "a quorum has no one server to commit on: check the fencing token where the data is",
            ),
        }
    }

    fn connect<'a>(&'a self, watchdog: &'a Handle, timeout: Duration) -> BackendFuture<'a, ()> {
        Box::pin(self.connect(watchdog, timeout))
    }

    fn acquire<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, Attempt> {
        Box::pin(async move {
            let timeout = timeout.min(claim.ttl / ACQUIRE_TTL_DIVISOR);
            let attempt = self.ask_for_votes(claim, fences, timeout).await?;
            if let Attempt::NotGranted { .. } = attempt {
                state_of(claim).end();
                self.release_votes(claim, timeout).await;
            }
            Ok(attempt)
        })
    }

    fn try_acquire<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, Attempt> {
        Box::pin(self.ask_until_decided(claim, fences, timeout))
    }

    fn new_rank(&self) -> Option<Rank> {
        Some(Rank::now())
    }

    fn had_split_vote(&self, claim: &Claim) -> bool {
        state_of(claim).had_split_vote()
    }

    /// Ends the claim, and sends a release behind each request that this cancels (S2).
    fn disown(&self, claim: &Arc<Claim>) -> Option<Vec<SentBehind>> {
        let state = state_of(claim);
        state.end();
        let sent: Vec<_> = self
            .servers
            .iter()
            .filter(|server| !state.is_releasing(server.member))
            .filter_map(|server| server.backend.disown(claim))
            .flatten()
            .collect();
        (state.needs_release() || !sent.is_empty()).then_some(sent)
    }

    /// A claim that has ended cannot be used again: releases of its value may still be in flight.
    fn is_spent(&self, claim: &Claim) -> bool {
        state_of(claim).has_ended()
    }

    fn max_block(&self) -> u64 {
        MAX_QUORUM_BLOCK
    }

    fn renew<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        listen: Listen,
        timeout: Duration,
    ) -> Replies<'a, LeaseStatus> {
        Replies::in_groups(
            claims,
            MAX_LEASES_PER_REQUEST,
            |_| Some(()),
            |group| async move { self.renew_many(&group, timeout).await },
            move |claim| Box::pin(self.renew_one(claim, listen, timeout)),
        )
    }

    fn check<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        timeout: Duration,
    ) -> Replies<'a, LeaseStatus> {
        Replies::in_groups(
            claims,
            MAX_LEASES_PER_REQUEST,
            |_| Some(()),
            |group| async move { self.check_many(&group, timeout).await },
            move |claim| Box::pin(self.check_one(claim, timeout)),
        )
    }

    fn release<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed> {
        Replies::singly(claims, |claim| Box::pin(self.release_one(claim, timeout)))
    }

    fn enqueue<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, HeartbeatReply> {
        Box::pin(self.enqueue(claim, fences, timeout))
    }

    /// The state of a claim records which queues the claim may be in, and every release leaves them. So
    /// leaving is the same as releasing.
    fn leave<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed> {
        self.release(claims, timeout)
    }

    fn raise_all<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        fence: u64,
        timeout: Duration,
    ) -> Replies<'a, bool> {
        Replies::singly(claims, |claim| Box::pin(self.raise(claim, fence, timeout)))
    }

    /// A quorum adopts no claims, so there is nothing to forget.
    fn forget(&self, _claim: &Claim) {}

    /// A server that does not reply is waited for until its request times out or, if it has confirmed
    /// the key, until the key is gone.
    fn remaining_replies(&self, claim: &Claim) -> Option<BoxFuture<'static, ()>> {
        let state = Arc::clone(state_of(claim));
        if !state.is_being_released() {
            return None;
        }
        Some(Box::pin(async move { state.released().await }))
    }

    fn holders<'a>(
        &'a self,
        key: &'a Arc<Key>,
        _kind: Kind,
        max_waiters: usize,
        timeout: Duration,
    ) -> BackendFuture<'a, Holders> {
        Box::pin(self.mutex_holders(key, max_waiters, timeout))
    }

    fn watch<'a>(
        &'a self,
        key: &'a Arc<Key>,
        _kind: Kind,
        timeout: Duration,
    ) -> BackendFuture<'a, WatchReply> {
        Box::pin(self.watch_mutex(key, timeout))
    }

    fn unwatch<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        timeout: Duration,
    ) -> BackendFuture<'a, ()> {
        Box::pin(async move {
            let mut requests = self.send_to_all(|server| {
                let key = Arc::clone(key);
                async move { server.backend.unwatch(&key, kind, timeout).await }
            });
            let outcome = self.majority_of(&mut requests, |_, ()| true).await;
            requests.finish_in_background();
            outcome.map(drop)
        })
    }

    fn force_release<'a>(
        &'a self,
        key: &'a Arc<Key>,
        _kind: Kind,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        Box::pin(self.force_release_mutex(key, timeout))
    }

    fn force_release_owner<'a>(
        &'a self,
        key: &'a Arc<Key>,
        _kind: Kind,
        owner: &'a str,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        Box::pin(self.force_release_owner_of_mutex(key, owner, timeout))
    }

    fn list<'a>(&'a self, prefix: &'a str, timeout: Duration) -> BackendFuture<'a, Listing> {
        Box::pin(self.list(prefix, timeout))
    }
}

#[cfg(test)]
mod tests;
