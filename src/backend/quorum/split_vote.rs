//! Resolves a split vote between contenders that will not wait, such as callers of `try_lock`.
//!
//! Contenders that ask for a free lock at the same time can each get the votes of a minority. Those
//! that wait are then ordered by the [queue](super::turn). The others would all report the lock as
//! taken, and the job that it guards would run nowhere.
//!
//! # Protocol
//!
//! Each value carries the [`Rank`] of its call, and a server that refuses a vote reports the UUID
//! of the value in its key. After a round without a majority:
//!
//! * If another value has a majority, the lock is taken.
//! * If our votes and those of later calls add up to a majority, we keep our votes and ask again.
//! * Otherwise, we release our votes and report the lock as taken.
//!
//! The earliest call sees only later ones, so it keeps asking until it or another call has a
//! majority. A holder or a stale key is older than any new call, and a value without a rank is
//! treated as older too. Neither is waited for, so refusing a lock that is held takes one round.
//!
//! Only a majority grants a lock (T1), so exclusion does not depend on ranks or on the clocks
//! behind them. `models/src/split_vote_model.rs` checks that exactly one contender wins.
//!
//! # Limitations
//!
//! A contender yields without checking that the earlier one goes on to win. All can therefore fail
//! if the earlier one is cancelled, crashes, cannot reach the same servers, or runs a version
//! before 0.3.2.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::backend::quorum::claim_state::state_of;
use crate::backend::quorum::majority::Stragglers;
use crate::backend::quorum::turn::FIRST_ROUND_DELAY;
use crate::backend::quorum::{ACQUIRE_TTL_DIVISOR, Quorum};
use crate::backend::{Attempt, Claim, Fences};
use crate::error::Fault;
use crate::types::value::Rank;
use crate::util::backoff::Backoff;

/// How long later calls get to release their votes. They may be waiting for a silent server, or for
/// each other, so the limit is generous. It is only reached if such a call has crashed or stalled.
const MAX_YIELD_TIME: Duration = Duration::from_secs(2);
/// Over slow links, a number of rounds is the better limit. The votes can change hands once per
/// server.
const MIN_ROUNDS_PER_SERVER: usize = 3;
const MAX_ROUND_DELAY: Duration = Duration::from_millis(20);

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
        let give_up_at = Instant::now() + MAX_YIELD_TIME.min(claim.ttl / ACQUIRE_TTL_DIVISOR);
        let mut backoff = Backoff::new(FIRST_ROUND_DELAY, MAX_ROUND_DELAY);
        let mut rounds = 0;
        loop {
            // Later rounds only ask servers that have just replied, and others may have yielded by
            // then.
            let stragglers = match rounds {
                0 => Stragglers::Skip,
                _ => Stragglers::Await,
            };
            let round = self
                .run_round(claim, fences, yields, stragglers, timeout)
                .await?;
            rounds += 1;
            if let Attempt::Granted { .. } = round.attempt {
                return Ok(round.attempt);
            }
            let has_time =
                rounds < MIN_ROUNDS_PER_SERVER * self.servers.len() || Instant::now() < give_up_at;
            if round.can_win && has_time {
                sleep(backoff.next()).await;
                continue;
            }
            self.release_votes(claim, timeout).await;
            // A vote that arrived after the round ended may have made us look like the holder to
            // the others, who then gave up. In that case, the lock is still free.
            let has_late_vote = round.is_split && !state.votes().is_empty();
            if !(has_late_vote && has_time) || state.has_ended() {
                state.end();
                return Ok(round.attempt);
            }
        }
    }
}
