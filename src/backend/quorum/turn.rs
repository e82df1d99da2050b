//! Makes those who ask a quorum for a lock, the *contenders*, wait in order of arrival.
//!
//! Each server has one *vote*: it grants its key to one contender. Contenders that ask at the same time
//! would split the votes, so that none gets a majority. So contenders that were refused queue at *one*
//! server: the first, by name, that replies. This queue works like a single server's
//! (`acquire/wait_in_redis.rs`, `queue.lua`): waiters show by *heartbeats* that they live, and a release
//! grants the lock *there* to the first waiter. In a quorum, such a grant only announces whose *turn* it
//! is to ask all servers.
//!
//! # Protocol
//!
//! 1. A contender sends its heartbeats to the queue's server. If that server does not reply soon, the
//!    next one takes over. The first server is tried again after a while, and then the queue moves back.
//!    A contender that finds the queue moved continues with a new value.
//! 2. A release also goes to the queue's server, which passes its key on to the first waiter, and
//!    notifies it. That waiter asks all servers for their votes. (The queue's server already has
//!    the waiter's key, and votes for it at once.)
//! 3. Servers that refuse are asked again, a few times in quick succession, because the releases
//!    may not have reached them yet. Then the votes are released, except the vote of the queue's
//!    server: while the waiter keeps this vote, no other waiter has its turn. The next heartbeat renews
//!    the vote, and asks the other servers again.
//! 4. If a waiter has had its turn for [`MAX_TURN`] without getting the lock, there are two
//!    possible causes. Other contenders use the queue of another server, because they name the
//!    servers differently or reach different ones. Or the holder lacks the key of the queue's
//!    server, and cannot get it back. Then all waiters of this process leave the queue. For
//!    [`QUEUELESS_PERIOD`], they try at random times while there is no holder, and release all votes
//!    that are no majority. They stay out of the queue until the holder has the key of the queue's
//!    server: if some came back earlier, one of many processes would always have its turn there.
//! 5. The key of the queue's server can be an old one that no majority has, because a release did
//!    not reach that server, or because it was down meanwhile and came back with its data. So a
//!    waiter that is still the first at its next heartbeat asks all servers who the holder is. If
//!    there is none, it asks for votes, as in its turn.
//!
//! # Invariants
//!
//! * **T1 Only a majority grants a lock.** Neither the reply to a heartbeat nor the message about a
//!   grant is a vote, or carries a fencing token that is used. A vote is the reply to an attempt,
//!   and counts as `claim_state.rs` says. So exclusion, deadlines and tokens do not depend on the queue.
//! * **T2 No contender waits forever.** Each wait is bounded by a heartbeat or a poll. The
//!   queue of a server that does not reply, or that others do not use, is abandoned. A waiter that
//!   dies is skipped after its waiter TTL, and one that dies in its turn after the TTL.
//! * **T3 Nothing is left.** A contender that may be in the queue of a server leaves it by
//!   `leave`, which removes it and passes on a lock that it was granted. A grant to one that
//!   has left is passed on.
//!
//! `models/src/quorum_queue_model.rs` searches for a state from which no contender gets the lock.

use std::future::poll_fn;
use std::slice;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::backend::quorum::claim_state::{ClaimState, Vote, state_of};
use crate::backend::quorum::waiters::WaiterEntry;
use crate::backend::quorum::{ACQUIRE_TTL_DIVISOR, Quorum};
use crate::backend::{
    Attempt, Backend, Claim, Fences, HeartbeatReply, LeaseStatus, Listen, PushSupport,
    QueuePosition,
};
use crate::error::Fault;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::util::backoff::Backoff;

/// How often a waiter asks the servers that refuse, before it releases its votes.
const MAX_ROUNDS: u32 = 4;
/// The pauses between these rounds.
pub(super) const FIRST_ROUND_PAUSE: Duration = Duration::from_micros(500);
const MAX_ROUND_PAUSE: Duration = Duration::from_millis(4);
/// A waiter that has had its turn for longer than this leaves the queue. By then, every release
/// should have arrived.
const MAX_TURN: Duration = Duration::from_millis(250);
/// For how long the contenders of the process ignore the queues after a turn has lasted too long.
const QUEUELESS_PERIOD: Duration = Duration::from_secs(3);
/// If no majority has replied for this long, waiters ask all servers, to find out whether a majority is
/// still up.
const MAX_MAJORITY_SILENCE: Duration = Duration::from_secs(1);
/// Heartbeats reserve no fencing tokens: a quorum reserves them with its votes.
const NO_FENCES: Fences = Fences { first: 0, count: 0 };

/// What a waiter does after it has dealt with the queue.
enum QueueStep {
    /// Ask for no votes, and return this reply.
    KeepWaiting(HeartbeatReply),
    /// Ask for votes: the queue's server has granted its key to the waiter.
    OurTurn,
    /// Ask for votes: the waiter is the first, and the key of the queue's server is an old one (5).
    NobodyHoldsIt,
}

impl Quorum {
    /// Sends a heartbeat, and asks for votes if it is the claim's turn.
    pub(super) async fn enqueue(
        &self,
        claim: &Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> Result<HeartbeatReply, Fault> {
        let state = state_of(claim);
        if state.has_ended() {
            return Ok(start_anew(state));
        }
        if self.ignores_queues(&claim.key, timeout).await {
            return self.try_at_random(claim, fences, timeout).await;
        }
        let timeout = timeout.min(claim.ttl / ACQUIRE_TTL_DIVISOR);
        let has_turn = match self.queue_step(claim, timeout).await? {
            QueueStep::KeepWaiting(reply) => return Ok(reply),
            QueueStep::OurTurn => true,
            QueueStep::NobodyHoldsIt => false,
        };

        // While the waiter asks for votes, no announcement of its turn wakes it.
        state.with_entry(WaiterEntry::mark_called);
        let reply = self.contend(claim, fences, timeout).await;
        state.with_entry(WaiterEntry::clear_called);
        let reply = reply?;

        if has_turn && matches!(reply, HeartbeatReply::Waiting(_)) {
            self.on_failed_turn(state);
        }
        Ok(reply)
    }

    /// Keeps the claim's place in the queue, and finds out whether the claim may ask for votes.
    async fn queue_step(&self, claim: &Arc<Claim>, timeout: Duration) -> Result<QueueStep, Fault> {
        let state = state_of(claim);
        if let Some(vote) = state.kept_vote() {
            return Ok(self.renew_kept_vote(claim, vote, timeout).await);
        }
        if state.with_entry(WaiterEntry::is_called) == Some(true) {
            return Ok(QueueStep::OurTurn);
        }
        // Votes can arrive after a turn has ended. They would block other contenders, so they are
        // released.
        self.release_votes(claim, timeout).await;
        let has_waited = state.queue_member().is_some();
        let reply = self.send_heartbeat(claim, timeout).await?;
        let is_first = match &reply {
            HeartbeatReply::Granted { .. } => return Ok(QueueStep::OurTurn),
            HeartbeatReply::Waiting(position) => position.first,
        };

        // The other servers are asked for the holder in two cases. The reply of the queue's server does
        // not show that a majority is up (P13), and the key there may be an old one (5).
        let must_ask_for_holder = self.is_majority_silent() || (has_waited && is_first);
        if !must_ask_for_holder || state.has_ended() {
            return Ok(QueueStep::KeepWaiting(reply));
        }
        // The announcement of the turn wakes this task, and makes the question pointless.
        let called = poll_fn(|_| match state.with_entry(WaiterEntry::is_called) {
            Some(true) => Poll::Ready(()),
            _ => Poll::Pending,
        });
        let holder = tokio::select! {
            biased;
            () = called => return Ok(QueueStep::OurTurn),
            holder = self.holder(&claim.key, timeout) => holder,
        };
        match holder {
            Ok(None) if is_first => Ok(QueueStep::NobodyHoldsIt),
            Err(fault) if self.is_majority_silent() => Err(fault),
            _ => Ok(QueueStep::KeepWaiting(reply)),
        }
    }

    /// Extends the vote of the queue's server. While the claim keeps this vote, no other waiter gets
    /// its turn.
    async fn renew_kept_vote(
        &self,
        claim: &Arc<Claim>,
        vote: Vote,
        timeout: Duration,
    ) -> QueueStep {
        let state = state_of(claim);
        let server = &self.servers[vote.member].backend;
        // P15: a vote that had run out is not extended. The server may have voted for another claim
        // since, restarted, and granted the key again to this one from the queue of an old snapshot.
        let latest_deadline = claim.deadline(vote.deadline);
        match server
            .renew(slice::from_ref(claim), Listen::No, timeout)
            .only()
            .await
        {
            Ok(LeaseStatus::Ours {
                deadline: Some(deadline),
            }) if deadline <= latest_deadline => {
                state.set_vote(Vote { deadline, ..vote });
                QueueStep::OurTurn
            }
            _ => QueueStep::KeepWaiting(start_anew(state)),
        }
    }

    fn is_majority_silent(&self) -> bool {
        self.last_majority.lock().elapsed() > MAX_MAJORITY_SILENCE
    }

    /// Called when a waiter got no majority in its turn. If the turn has lasted too long, the contenders
    /// of this process leave the queue (4).
    fn on_failed_turn(&self, state: &ClaimState) {
        if state
            .record_failed_turn()
            .is_some_and(|lasted| lasted > MAX_TURN)
        {
            *self.at_random_until.lock() = Some(Instant::now() + QUEUELESS_PERIOD);
            state.end();
        }
    }

    /// Sends a heartbeat to the queue's server. If a server fails, the next one is tried.
    async fn send_heartbeat(
        &self,
        claim: &Arc<Claim>,
        timeout: Duration,
    ) -> Result<HeartbeatReply, Fault> {
        let state = state_of(claim);
        let mut faults = Vec::new();
        // The entry is made before the first heartbeat is sent, because the turn can be announced before
        // this task has seen the reply.
        let new_entry = || self.waiters.add(&claim.value);
        let entry = state.queue_member().is_none().then(new_entry);
        while faults.len() < self.majority {
            let member = self.queue_server();
            let server = &self.servers[member];
            let timeout = timeout.min(server.heartbeat_timeout());
            state.set_queued(member);
            let sent = Instant::now();
            let heartbeat = {
                let server = Arc::clone(server);
                let claim = Arc::clone(claim);
                async move {
                    let request = server.backend.enqueue(&claim, NO_FENCES, timeout);
                    server.timed(request).await
                }
            };
            let reply = match state.create(member, heartbeat).await {
                Some(Ok(reply)) => reply,
                Some(Err(fault)) => {
                    server.on_queue_failure(sent);
                    faults.push(fault);
                    continue;
                }
                None => return Ok(start_anew(state)),
            };
            server.on_queue_reply();
            if !state.enter_queue(member, || entry.unwrap_or_else(new_entry)) {
                // S4: the claim has to leave its former queue, and a `leave` that is sent again
                // because its connection broke may remove a later vote.
                return Ok(start_anew(state));
            }
            if let HeartbeatReply::Granted { told: true, .. } = reply
                && state.with_entry(WaiterEntry::is_called) == Some(false)
            {
                // The server has announced the turn, and the push has not arrived. Reported here,
                // because the contender does not know the server.
                server.backend.on_missed_grant();
            }
            return Ok(reply);
        }
        Err(self.no_majority(&faults))
    }

    /// The first server whose queue is not paused, or the very first if all are paused.
    fn queue_server(&self) -> usize {
        let now = Instant::now();
        self.servers
            .iter()
            .position(|server| server.may_queue(now))
            .unwrap_or(0)
    }

    /// Asks for the votes that are missing, in up to [`MAX_ROUNDS`] rounds (3).
    async fn contend(
        &self,
        claim: &Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> Result<HeartbeatReply, Fault> {
        let state = state_of(claim);
        if state.is_being_released() || state.has_ended() {
            // S4: a heartbeat that was cancelled may have been releasing a vote.
            return Ok(start_anew(state));
        }
        // The push about the grant has arrived, so the next heartbeat must not report it as missed.
        claim.pushes.replace_heard_on(0);
        let mut pauses = Backoff::new(FIRST_ROUND_PAUSE, MAX_ROUND_PAUSE);
        let mut rounds = 0;
        loop {
            if state.count_silent() > self.minority() {
                // Too many servers have not replied, and they cannot be asked again with this value (S4).
                return Ok(start_anew(state));
            }
            let attempt = self.ask_for_votes(claim, fences, timeout).await?;
            rounds += 1;
            let is_granted = matches!(attempt, Attempt::Granted { .. });
            if is_granted || state.has_ended() {
                return Ok(to_heartbeat_reply(attempt));
            }
            if rounds == MAX_ROUNDS {
                self.release_votes(claim, timeout).await;
                return Ok(to_heartbeat_reply(attempt));
            }
            sleep(pauses.next()).await;
        }
    }

    /// Whether contenders try at random times instead of queueing (4).
    async fn ignores_queues(&self, key: &Arc<Key>, timeout: Duration) -> bool {
        let Some(period_end) = *self.at_random_until.lock() else {
            return false;
        };
        if Instant::now() < period_end || self.is_holder_without_queue(key, timeout).await {
            return true;
        }
        // Another contender may have begun a new period meanwhile.
        self.at_random_until
            .lock()
            .take_if(|end| *end == period_end);
        false
    }

    /// Whether the lock is held by a claim that lacks the key at the queue's server.
    async fn is_holder_without_queue(&self, key: &Arc<Key>, timeout: Duration) -> bool {
        let Ok(Some(holder)) = self.holder(key, timeout).await else {
            return false;
        };
        let server = &self.servers[self.queue_server()].backend;
        let there = server.holders(key, Kind::Mutex, 1, timeout).await;
        there.is_ok_and(|there| {
            there
                .holders
                .iter()
                .all(|other| other.value != holder.value)
        })
    }

    /// Makes one attempt without the queue. If the attempt fails, all its votes are released.
    async fn try_at_random(
        &self,
        claim: &Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> Result<HeartbeatReply, Fault> {
        let state = state_of(claim);
        if state.queue_member().is_some() {
            return Ok(start_anew(state));
        }
        // No attempt is made while there is a holder: keys that an attempt sets at a minority would
        // block a repair.
        if let Ok(Some(holder)) = self.holder(&claim.key, timeout).await {
            return Ok(ask_again(holder.ttl));
        }
        let attempt = self.acquire(claim, fences, timeout).await?;
        Ok(to_heartbeat_reply(attempt))
    }
}

fn to_heartbeat_reply(attempt: Attempt) -> HeartbeatReply {
    match attempt {
        Attempt::Granted { fences, deadline } => HeartbeatReply::Granted {
            fences,
            deadline,
            told: false,
        },
        Attempt::NotGranted { ttl, .. } => ask_again(ttl),
    }
}

/// The reply to a waiter that has to ask again itself, because nothing will notify it. `ttl` says when
/// the lock may be free.
fn ask_again(ttl: Option<Duration>) -> HeartbeatReply {
    HeartbeatReply::Waiting(QueuePosition {
        first: true,
        first_arrival: 0,
        ttl,
        tells: PushSupport::Nothing,
    })
}

/// Ends the claim. The contender asks again at once, with another claim.
fn start_anew(state: &ClaimState) -> HeartbeatReply {
    state.end();
    ask_again(Some(Duration::ZERO))
}
