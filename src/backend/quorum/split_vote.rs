//! Resolves a split vote between contenders that will not wait, such as callers of `try_lock`.
//!
//! Contenders that ask for a free lock at the same time can each get the votes of a minority. Those
//! that wait are then ordered by the [queue](super::nomination). The others would all report the
//! lock as taken, and the job that it guards would run nowhere.
//!
//! # Protocol
//!
//! The value of a call that may give up soon carries its [`Rank`], and a server that refuses a vote
//! reports the UUID of the value in its key. After a ballot without a majority:
//!
//! * If another value has a majority, the lock is taken.
//! * If our votes and those of later calls add up to a majority, we keep our votes and ask again.
//! * Otherwise, we *yield*: we release our votes, pause, and report the lock as taken.
//!
//! The earliest call sees only later ones, so it keeps asking until it or another call has a
//! majority. It can only get a vote while the key is free on that server, and hosts that poll would
//! take the key again immediately after releasing it. For this reason, the earliest call asks once
//! per round trip, and the pause keeps the others away until its next request has arrived.
//!
//! The first ballot does not wait for a server whose last request has failed, because our votes would
//! block the others in the meantime. That server may have recovered, though, and its reply may show
//! that we should not have yielded. A call that yields therefore waits for the reply after it has
//! released its votes, and asks again if one arrives. If a majority has voted for us by then, even
//! at different times, the others may have taken us for the holder and given up. In that case, we
//! keep coming back after each pause until some call has a majority, or we run out of time. A claim
//! whose release fails cannot ask again (S4). It is *undecided*, and the call carries on once with a
//! new claim, which assumes that the other calls with a rank have given up.
//! [`lost_ballot`](super::lost_ballot) lists these cases in order.
//!
//! A value without a rank counts as earlier than all others, so it is never waited for. This covers
//! other libraries and the calls that keep waiting, which do not yield while nominated or once
//! they hold the lock. A lease that is handed over within a process keeps its value and its rank.
//!
//! Only a majority grants a lock (T1), so exclusion does not depend on ranks or on the clocks
//! behind them. `tests/models/src/split_vote_model.rs` checks that the three rules above give
//! exactly one winner. It has no skipped servers or undecided claims, which are covered by the
//! seeded races in `backend/tests/race.rs`.
//!
//! # Limitations
//!
//! * A contender yields without checking that the earlier one goes on to win. All can therefore
//!   fail if the earlier one is cancelled, crashes or cannot reach the same servers.
//! * If the attempt after an undecided claim fails, the call reports the lock as taken.
//! * New calls do not pause before their first ballot. The number of ballots that the earliest call
//!   needs therefore grows with the number of hosts that poll.
//! * A holder keeps its rank. If its key is only on a minority of the servers that reply, a call
//!   with an earlier rank mistakes it for a later contender. That call keeps its votes for
//!   [`MAX_YIELD_TIME`], which blocks the holder's repairs. This takes a call that started before
//!   the holder's, or whose clock is behind by more than the age of the lock.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::backend::quorum::claim_state::{ClaimState, state_of};
use crate::backend::quorum::lost_ballot::{LostBallot, NextStep, Recovery};
use crate::backend::quorum::majority::Stragglers;
use crate::backend::quorum::nomination::FIRST_BALLOT_DELAY;
use crate::backend::quorum::votes::Skipped;
use crate::backend::quorum::{ACQUIRE_TTL_DIVISOR, Quorum};
use crate::backend::timeout::pause_aware_timeout;
use crate::backend::{Attempt, Claim, Fences, Yielded};
use crate::error::Fault;
use crate::types::value::Rank;

/// How long later calls get to release their votes. They may be waiting for a silent server, or for
/// each other, so the limit is generous. It is only reached if such a call has crashed or stalled.
const MAX_YIELD_TIME: Duration = Duration::from_secs(2);
/// Over slow links, a number of ballots is the better limit. The votes can change hands once per
/// server.
const MIN_BALLOTS_PER_SERVER: usize = 3;
/// A ballot starts no sooner after the previous one than the age of the call divided by this. A new
/// call therefore asks once per round trip, but one that waits for a crashed rival slows down.
const BALLOT_INTERVAL_DIVISOR: u32 = 40;

impl Quorum {
    /// Asks for votes until the claim has a majority, or another call has one or takes precedence.
    /// If the claim is refused, it has ended.
    pub(super) async fn request_votes_until_decided(
        &self,
        claim: &Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> Result<Attempt, Fault> {
        let state = state_of(claim);
        let timeout = timeout.min(claim.ttl / ACQUIRE_TTL_DIVISOR);
        let our_rank = Rank::of(claim.value.as_bytes());
        // An equal rank is an earlier claim of this call, which is being released.
        let yields = |rank| our_rank.is_some_and(|ours| ours <= rank);
        let start = Instant::now();
        let give_up_at = start + MAX_YIELD_TIME.min(claim.ttl / ACQUIRE_TTL_DIVISOR);
        let mut ballots = 0;
        let mut skipped = Skipped::default();
        let mut recovery = Recovery::No;
        loop {
            // Later ballots only ask servers that have just replied, and others may have yielded by
            // then.
            let stragglers = match ballots {
                0 => Stragglers::Skip,
                _ => Stragglers::Await,
            };
            let began = Instant::now();
            let ballot = self
                .run_ballot(claim, fences, yields, stragglers, timeout)
                .await?;
            if stragglers == Stragglers::Skip {
                skipped = ballot.skipped;
            }
            ballots += 1;
            if let Attempt::Granted { .. } = ballot.attempt {
                return Ok(ballot.attempt);
            }
            if state.has_ended() {
                // We had a majority, but the write-back was refused. The lock may be free, so the
                // caller must retry with a new claim rather than report it as taken (P13).
                let what = "a vote was lost before the fencing token was written";
                return Err(Fault::no_reply(&self.name, what));
            }
            let has_time = ballots < MIN_BALLOTS_PER_SERVER * self.servers.len()
                || Instant::now() < give_up_at;
            if ballot.can_win && has_time {
                let interval = FIRST_BALLOT_DELAY.max(start.elapsed() / BALLOT_INTERVAL_DIVISOR);
                let delay = interval.saturating_sub(began.elapsed());
                if !delay.is_zero() {
                    sleep(delay).await;
                }
                continue;
            }
            let ballot_took = began.elapsed();
            self.release_votes(claim, timeout).await;
            recovery = if ballot.is_split && self.wait_for_recovery(state, &mut skipped).await {
                Recovery::JustSeen
            } else if recovery.is_seen() {
                Recovery::SeenEarlier
            } else if !skipped.members.is_empty() && start.elapsed() < timeout {
                Recovery::Possible
            } else {
                Recovery::No
            };
            let lost = LostBallot {
                is_split: ballot.is_split,
                shows_rank: ballot.shows_rank,
                has_time,
                has_ended: state.has_ended(),
                has_late_vote: !state.votes().is_empty(),
                has_had_majority: state.count_voters() >= self.majority,
                replaces_undecided: state.replaces_undecided(),
                recovery,
            };
            let pause = || self.pause_after_yielding(ballot_took);
            match lost.next_step() {
                NextStep::AskNow => continue,
                NextStep::AskAfterPause => {
                    sleep(pause().max(start.elapsed() / BALLOT_INTERVAL_DIVISOR)).await;
                    continue;
                }
                NextStep::ReportHolder => {}
                step @ (NextStep::GiveUp | NextStep::EndUndecided) => state.set_yielded(Yielded {
                    pause: pause(),
                    is_undecided: step == NextStep::EndUndecided,
                }),
            }
            state.end();
            return Ok(ballot.attempt);
        }
    }

    /// Waits for the replies of the `skipped` servers, and removes those that have recovered. Returns
    /// whether there were any.
    async fn wait_for_recovery(&self, state: &ClaimState, skipped: &mut Skipped) -> bool {
        if !skipped.wait.is_zero() {
            let deadline = Instant::now() + skipped.wait;
            pause_aware_timeout(deadline, state.late_vote()).await;
            skipped.wait = deadline.saturating_duration_since(Instant::now());
        }
        let before = skipped.members.len();
        let is_failing = |member: &usize| self.servers[*member].health.has_just_failed();
        skipped.members.retain(is_failing);
        skipped.members.len() < before
    }

    /// Returns how long a call stays away from the servers after yielding, which is one round trip.
    fn pause_after_yielding(&self, ballot_took: Duration) -> Duration {
        let servers = self.servers.iter();
        let mut reply_times: Vec<_> = servers.map(|server| server.usual_reply_time()).collect();
        reply_times.sort_unstable();
        // Either estimate of a round trip can be too long. The ballot may have waited for a silent
        // server, and a new locker's usual reply times include the time it took to connect.
        ballot_took.min(reply_times[self.majority - 1])
    }
}
