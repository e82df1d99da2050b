//! Waits for a lock in the queue that all processes share in Redis.
//!
//! A waiter keeps its place by repeating one request, the *heartbeat*. The holder's release gives the lock
//! to the first waiter, and tells it so in a message, the *grant*. A *contender* is a waiter that asks Redis
//! itself, and does not wait behind another task of its process.
//!
//! # Limitations
//!
//! * Waiters that are alive are served in the order of their arrival in the queue in Redis. A
//!   contender that finds the key free takes it, but that happens only when a lease has run out or another
//!   program has deleted the key: our releases never leave it free while others wait.
//! * Clients in other languages do not know the queue. Between them and us, the first to find the
//!   key free gets it; among us the order holds.
//! * Liveness is measured by the server's wall clock, like every expiry in Redis.
//! * In a quorum, one server keeps the queue, which only says whose turn it is: see
//!   `backend/quorum/turn.rs`.
//!
//! # Protocol
//!
//! While there are waiters, there is beside the lock key a sorted set of the waiters' values by
//! arrival and a hash of their records (`waiters.lua`). All steps are scripts, so each is atomic.
//!
//! 1. A contender whose attempt was refused sends `enqueue`, and sends it again every third of its
//!    waiter TTL (the lock's TTL within 0.5 s and 3 s): the heartbeat. It carries a stamp, the
//!    contender's own clock when it was sent; the record keeps the stamp of the last one that ran.
//! 2. A holder's `release` takes the first of the queue that lives, sets the lock key to its value
//!    for the rest of its waiter TTL (or its TTL, if that is shorter), and publishes the value, the
//!    fencing token, the record's stamp and the *life*: the time from that heartbeat to the key's
//!    expiry, by the server's clock. It drops a thousand dead waiters at most; the key is left free
//!    if there are more, and a heartbeat that meets that many is followed by the next at once, until
//!    the first that lives is the first of the queue. The channel belongs to the connection that
//!    brought the heartbeat. An empty message to the holder's own channel comes before it and means
//!    nothing: it only has the server write the grant before the reply to the holder.
//! 3. A waiter that receives its grant holds the lock from the stamp for the life, less the margin
//!    of P3, and renews. A grant with a stamp in the future, or for longer than a waiter lives,
//!    does not come from a release: the next heartbeat shows the true state. With
//!    `wait_for_replicas`, a grant only prompts that heartbeat, whose reply the replicas confirm (P14).
//!    It does the same for a campaign (D4).
//! 4. If the waiter missed its grant, `enqueue` finds the waiter's value in the lock key. If the key is
//!    free while another waiter is before this one, `enqueue` grants that one the lock.
//! 5. A waiter that gives up sends `leave`, which passes on a lock that it was granted meanwhile. A
//!    grant for a value that waited here, and that nobody waits for or holds any more, is answered
//!    by `leave`, too. The process remembers the values of a key for 3 s, the last few hundred of
//!    them; a grant for another is left alone.
//! 6. The first of the queue asks again when the holder's PTTL has passed, and when Redis reports a
//!    change of the lock key. The others do neither. Changes of a shared lock are not reported: the
//!    first of its queue asks again when the next lease ends. If a lock stays taken after its release, a
//!    waiter leaves, or the queue of a shared lock moves, and the first waiter would ask too late, the script
//!    publishes a grant of zero length to that waiter (`wake_first.lua`). The waiter replies with a
//!    heartbeat, or with another one if one is under way.
//!
//! # Invariants
//!
//! * **G1 No two holders.** The lock key holds one value at a time, and only the process of that
//!   value counts a lease on it (P6). Every script that sets the key first finds it free, or
//!   holding the caller's value.
//! * **G2 A granted lease ends before the key does.** The stamp was read before the heartbeat was sent,
//!   so before the server ran it. By the server's clock, the key lives for *life* from then; by ours,
//!   the lease ends *life* less the margin after the stamp. Both are counted from the same heartbeat,
//!   the one whose stamp is in the grant. So the lease must not be counted from the arrival of the
//!   message, or from the last heartbeat sent or answered: that one may be later than the one that the
//!   server had run when it granted the lock.
//! * **G3 No lost wake-up** (P11). Messages are only hints. The next heartbeat of a waiter finds a grant
//!   whose message was lost, a key that is free, and a queue that has lost the waiter. So whatever is
//!   lost, the waiter tries again within a third of its waiter TTL.
//! * **G4 A dead waiter delays the others by its waiter TTL at most, and only once.** If it is first in
//!   the queue, it is skipped when it has sent no heartbeat for that long. If it was granted the lock
//!   before that, it is not in the queue any more, and the key expires a waiter TTL after its last
//!   heartbeat.
//! * **G5 Nothing is left.** A waiter's record is removed together with its place. Both keys of the
//!   queue expire 10 s after the last heartbeat, which is longer than any waiter counts as alive, and
//!   Redis removes them when they are empty.
//! * **G6 A late heartbeat is harmless.** One that runs after its waiter has left puts the waiter back
//!   into the queue. There it is skipped after its waiter TTL. If it is granted the lock before, step 5
//!   passes the lock on at once; or, if the process does not remember the value any more, the key
//!   expires after a waiter TTL.
//!
//! `models/src/queue_model/` checks these exhaustively on a model.

use std::future::poll_fn;
use std::slice;

use tokio::time::{Instant, sleep_until};

use crate::acquire::Contender;
use crate::acquire::wait::Wait;
use crate::acquire::wait_pace::{MIN_POLL, Pace};
use crate::backend::{Fences, Grant, HeartbeatReply, LeaseStatus, Listen, QueuePosition};
use crate::error::{Error, Fault};
use crate::table::{GrantedClaim, WakeReason, Wakeup};
use crate::telemetry::metrics::fact::Through;
use crate::watchdog::{HeldLock, report_handed_over};

/// What came of a heartbeat.
enum Outcome {
    /// The reply grants the lock. `by_release`: a release had granted it before the heartbeat ran.
    Granted {
        granted: GrantedClaim,
        by_release: bool,
    },
    /// The reply grants a lease that is over already.
    GrantedTooLate(Fault),
    /// Others have the lock.
    Waiting(QueuePosition),
    /// The message about a grant came before the reply.
    Message(Grant),
    Failed(Fault),
}

/// What has happened to a waiter so far.
#[derive(Default)]
struct History {
    /// A reply has said that others have the lock.
    has_waited: bool,
    /// The message about a grant has arrived since the last such reply.
    has_received_grant: bool,
}

impl Contender<'_> {
    /// Waits until a release grants the lock, or a heartbeat finds the key free; `None` at the end of the
    /// caller's wait.
    pub(super) async fn wait_in_queue(&mut self) -> Result<Option<HeldLock>, Error> {
        // Before the first heartbeat, because a grant for an unknown value is passed on
        // (`LockTable::granted`).
        self.listen();
        self.is_queued = true;
        let mut history = History::default();
        let mut pace = Pace::new(self.claim.waiter_ttl());
        loop {
            // The last heartbeat is sent at the end, and finds a lock that became free without a
            // message.
            let is_last = self.is_last_attempt();
            let outcome = self.send_heartbeat(&mut history).await;
            self.attempting = None;
            let message = match outcome {
                Outcome::Granted {
                    granted,
                    by_release,
                } => return self.hold_after_wait(granted, by_release).await.map(Some),
                Outcome::Waiting(_) if is_last => return Ok(None),
                Outcome::Waiting(position) => {
                    let next = Instant::now() + pace.pause_after(&position);
                    self.sleep_until_heartbeat(next, &position).await
                }
                Outcome::Message(grant) => Some(grant),
                Outcome::Failed(fault) => self.sleep_until_retry(fault).await?,
                Outcome::GrantedTooLate(fault) => {
                    self.pause_after(fault).await?;
                    None
                }
            };
            let Some(grant) = message else { continue };
            history.has_received_grant = true;
            if let Some(granted) = self.accept(&grant).await {
                return self.hold_after_wait(granted, true).await.map(Some);
            }
        }
    }

    /// Sends a heartbeat, and waits for its reply or for the message about a grant.
    async fn send_heartbeat(&mut self, history: &mut History) -> Outcome {
        let timeout = match self.connect().await {
            Ok(timeout) => timeout,
            Err(fault) => return Outcome::Failed(fault),
        };
        let fences = Fences::floor(self.fences_wanted());
        self.waiter().clear_wake_reason();
        let backend = &self.core.backend;
        let heartbeat = self.send(|| backend.enqueue(&self.claim, fences, timeout));
        let reply = tokio::select! {
            biased;
            grant = self.wait_for_grant() => return Outcome::Message(grant),
            reply = heartbeat => reply,
        };
        match reply {
            Ok(reply) => self.on_heartbeat_reply(reply, history),
            Err(fault) => Outcome::Failed(fault),
        }
    }

    /// Records what the reply to a heartbeat says about the key and the server.
    fn on_heartbeat_reply(&mut self, reply: HeartbeatReply, history: &mut History) -> Outcome {
        let core = self.core;
        match reply {
            HeartbeatReply::Granted {
                fences,
                deadline,
                told,
            } => {
                if told && !history.has_received_grant && !self.waiter().has_grant() {
                    core.backend.on_missed_grant();
                }
                if !history.has_waited {
                    core.table.mark_uncontended(self.state());
                }
                let granted = self.check_grant(fences, deadline);
                granted.map_or_else(Outcome::GrantedTooLate, |granted| Outcome::Granted {
                    granted,
                    by_release: told,
                })
            }
            HeartbeatReply::Waiting(position) => {
                core.table.mark_contended(self.state());
                self.on_reply();
                core.table.on_placed(self.waiter(), position.ttl);
                history.has_waited = true;
                history.has_received_grant = false;
                self.replace_claim_if_spent();
                Outcome::Waiting(position)
            }
        }
    }

    /// Holds the lock, and reports the hand-over if a release has granted the lock.
    async fn hold_after_wait(
        &mut self,
        granted: GrantedClaim,
        by_release: bool,
    ) -> Result<HeldLock, Error> {
        let lock = self.hold(granted).await?;
        if by_release {
            report_handed_over(&lock, Through::Redis);
        }
        Ok(lock)
    }

    /// Sleeps until a heartbeat that has failed is repeated, or gives up. Returns a grant that arrives
    /// meanwhile.
    async fn sleep_until_retry(&mut self, fault: Fault) -> Result<Option<Grant>, Error> {
        self.release_if_unconfirmed(&fault);
        let retry_at = self.next_try(fault)?;
        let wakeup = self.sleep_unless_woken(retry_at, WakeReason::Prompted);
        Ok(match wakeup.await {
            Some(Wakeup::Granted(grant)) => Some(grant),
            Some(Wakeup::Hint(_)) | None => None,
        })
    }

    /// Sleeps until the next heartbeat is due at `next`, the caller's wait ends, or there is a reason
    /// to send the heartbeat early. Returns a grant that arrives meanwhile.
    async fn sleep_until_heartbeat(
        &self,
        next: Instant,
        position: &QueuePosition,
    ) -> Option<Grant> {
        let deadline = match self.wait.end() {
            Some(end) => end.min(next),
            None => next,
        };
        // Only the first of the queue can gain from a change of the key.
        let min = if position.first {
            WakeReason::Changed
        } else {
            WakeReason::Missed
        };
        match self.sleep_unless_woken(deadline, min).await? {
            Wakeup::Granted(grant) => Some(grant),
            Wakeup::Hint(WakeReason::Prompted) => None,
            // The change may be a grant whose message is about to arrive. Waiting a moment for the
            // message may save a request.
            Wakeup::Hint(WakeReason::Changed | WakeReason::Missed) => {
                tokio::time::timeout(MIN_POLL, self.wait_for_grant())
                    .await
                    .ok()
            }
        }
    }

    /// Sleeps until `deadline`. Ends early with a grant, or a wake reason at least as urgent as `min`.
    async fn sleep_unless_woken(&self, deadline: Instant, min: WakeReason) -> Option<Wakeup> {
        let woken = poll_fn(|_| self.waiter().poll_wakeup(min));
        tokio::select! {
            biased;
            wakeup = woken => Some(wakeup),
            () = sleep_until(deadline) => None,
        }
    }

    /// Waits for a grant.
    ///
    /// # Cancel safety
    ///
    /// A grant that was not returned is returned by the next call.
    async fn wait_for_grant(&self) -> Grant {
        poll_fn(|_| self.waiter().poll_grant()).await
    }

    /// Accepts a lock that a release granted, unless the lease is already over, or the message did not
    /// come from our scripts. The next heartbeat then finds the true state.
    async fn accept(&self, grant: &Grant) -> Option<GrantedClaim> {
        let core = self.core;
        if core.settings.options.replicas > 0 {
            // P14: another client wrote the grant, and nobody has waited for the replicas.
            return None;
        }
        if matches!(self.wait, Wait::Campaign) {
            // D4: a grant lasts for seconds at most, and thousands can arrive at once. The heartbeat is
            // paced, and extends the lease to its full TTL.
            return None;
        }
        let now = core.clock.now();
        let mut deadline = self.claim.lease_of(grant, now)?;
        if now < deadline && self.waiter().options.renew_every.is_none() {
            // Without the watchdog, nothing else would extend the lease to its full TTL.
            let timeout = core.settings.command_timeout;
            match core
                .backend
                .renew(slice::from_ref(&self.claim), Listen::No, timeout)
                .only()
                .await
            {
                Ok(LeaseStatus::Ours { deadline: known }) => deadline = known.unwrap_or(deadline),
                Ok(LeaseStatus::Lost(_)) => return None,
                Err(_) => {}
            }
        }
        self.granted(grant.fences, deadline)
    }
}
