//! Asks each server of a quorum to grant a lock, and counts the resulting *votes*.

use std::convert::Infallible;
use std::future::pending;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;
use uuid::Uuid;

use crate::backend::fan_out::FanOut;
use crate::backend::quorum::Quorum;
use crate::backend::quorum::claim_state::{Vote, state_of};
use crate::backend::quorum::majority::{Stragglers, nth_smallest_ttl};
use crate::backend::quorum::repair::FIRST_REPAIR_DELAY;
use crate::backend::quorum::server::{OvertakenByRepair, QuorumServer};
use crate::backend::redis::dial::distinct_servers::DuplicateServer;
use crate::backend::server_health::Access;
use crate::backend::timeout::pause_aware_timeout;
use crate::backend::{Attempt, Claim, Fences, InGrace};
use crate::error::Fault;
use crate::types::value::Rank;

/// A server's reply to an attempt, or `None` if the claim ended before the reply arrived.
type VoteReply = Option<Result<Attempt, Fault>>;

/// Describes the other claim's key that made a server refuse its vote.
struct Refusal {
    ttl: Option<Duration>,
    holder: Option<Uuid>,
}

/// The outcome of one ballot, which asks all servers for their votes.
pub(super) struct Ballot {
    pub(super) attempt: Attempt,
    /// Whether the replies show no value with a majority.
    pub(super) is_split: bool,
    /// Whether the claim will have a majority once the contenders that yield to it have released
    /// their votes.
    pub(super) can_win: bool,
    /// Whether a server has voted for a call that may give up soon.
    pub(super) shows_rank: bool,
    pub(super) skipped: Skipped,
}

/// The servers that a ballot did not wait for, because their last requests had failed.
#[derive(Default)]
pub(super) struct Skipped {
    pub(super) members: Vec<usize>,
    /// How much longer the ballot would have waited for them.
    pub(super) wait: Duration,
}

/// The replies of one ballot.
#[derive(Default)]
struct BallotBox {
    /// The claim's rank. Another value with this rank is an earlier claim of the same call.
    our_rank: Option<Rank>,
    /// All of the claim's votes, including those from earlier ballots.
    votes: Vec<Vote>,
    /// The servers that voted in this ballot.
    new_voters: Vec<usize>,
    refusals: Vec<Refusal>,
    faults: Vec<Fault>,
    /// The servers to repair if the claim gets a majority.
    to_repair: Vec<usize>,
    skipped: Skipped,
}

impl BallotBox {
    /// Records a reply. Votes are recorded in the claim's state instead.
    fn add(&mut self, member: usize, reply: VoteReply) {
        if needs_repair(&reply) {
            self.to_repair.push(member);
        }
        match reply {
            Some(Ok(Attempt::NotGranted { ttl, holder })) => {
                self.refusals.push(Refusal { ttl, holder });
            }
            Some(Err(fault)) => self.faults.push(fault),
            Some(Ok(Attempt::Granted { .. })) => self.new_voters.push(member),
            None => {}
        }
    }

    /// Returns how many servers have voted or refused.
    fn replies(&self) -> usize {
        self.votes.len() + self.refusals.len()
    }

    /// Whether one claim of another call has a majority. All values without a UUID count as one
    /// claim.
    ///
    /// Comparing ranks would not do. The servers reply at different times, so one call can be seen
    /// at a majority with successive claims, none of which has won.
    fn shows_holder(&self, majority: usize) -> bool {
        let holders = || self.refusals.iter().map(|refusal| refusal.holder);
        let is_ours = |holder: Option<Uuid>| {
            self.our_rank.is_some() && holder.and_then(Rank::of_uuid) == self.our_rank
        };
        let count = |holder| holders().filter(|other| *other == holder).count();
        holders().any(|holder| count(holder) >= majority && !is_ours(holder))
    }

    /// Returns how many votes the claim has, plus those it will get from contenders that yield to
    /// it. A contender with a majority holds the lock and does not yield.
    fn expected_votes(&self, majority: usize, yields: impl Fn(Rank) -> bool) -> usize {
        if self.shows_holder(majority) {
            return self.votes.len();
        }
        self.votes.len() + self.ranks().filter(|rank| yields(*rank)).count()
    }

    /// Returns the ranks of the values that the refusals show.
    fn ranks(&self) -> impl Iterator<Item = Rank> {
        let refusals = self.refusals.iter();
        refusals.filter_map(|refusal| Rank::of_uuid(refusal.holder?))
    }

    /// Returns how many servers are up but in their `restart_grace` period.
    fn in_grace(&self) -> usize {
        self.faults.iter().filter_map(InGrace::of).count()
    }
}

impl Quorum {
    /// Asks the servers for the missing votes, until the claim either has a majority or cannot win
    /// one in this attempt. If it does not win, the claim can be reused for another attempt, in
    /// which late votes also count. If this returns an error, the claim has ended.
    pub(super) async fn request_votes(
        &self,
        claim: &Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> Result<Attempt, Fault> {
        let ballot = self
            .run_ballot(claim, fences, |_| false, Stragglers::Skip, timeout)
            .await?;
        if ballot.is_split {
            state_of(claim).set_split_vote();
        }
        Ok(ballot.attempt)
    }

    /// Like [`request_votes`](Self::request_votes), but for a claim that may ask again. `yields`
    /// returns whether the contender with the given rank is expected to release its votes in favour
    /// of this claim.
    pub(super) async fn run_ballot(
        &self,
        claim: &Arc<Claim>,
        fences: Fences,
        yields: impl Fn(Rank) -> bool + Copy,
        stragglers: Stragglers,
        timeout: Duration,
    ) -> Result<Ballot, Fault> {
        let state = state_of(claim);
        let mut requests = self.begin_attempts(claim, fences, timeout);
        let mut ballot = self
            .count_votes(claim, &mut requests, yields, stragglers, timeout)
            .await;
        if ballot.replies() < self.majority {
            state.end();
            return Err(self.no_majority(&ballot.faults));
        }
        *self.last_majority.lock() = Instant::now();
        if ballot.votes.len() < self.majority {
            requests.finish_in_background();
            // The claim can win a majority once this many more keys have expired.
            let missing = self.majority - ballot.votes.len();
            let ttls = ballot.refusals.iter().map(|refusal| refusal.ttl);
            let ttl = nth_smallest_ttl(ttls.collect(), missing);
            let shows_rank = ballot.ranks().next().is_some();
            return Ok(Ballot {
                attempt: Attempt::NotGranted { ttl, holder: None },
                is_split: !ballot.shows_holder(self.majority),
                can_win: ballot.expected_votes(self.majority, yields) >= self.majority,
                shows_rank,
                skipped: ballot.skipped,
            });
        }
        let agreeing =
            self.agree_on_token(claim, &ballot.votes, &ballot.new_voters, fences, timeout);
        let attempt = tokio::select! {
            biased;
            attempt = agreeing => attempt,
            // A write-back may be waiting for one of these replies (S5).
            never = read_late_votes(&mut requests, &mut ballot.to_repair) => match never {},
        };
        if let Ok(Attempt::Granted { .. }) = attempt {
            self.repair_all(
                claim,
                ballot.to_repair,
                requests,
                needs_repair,
                FIRST_REPAIR_DELAY,
                timeout,
            );
        } else {
            state.end();
        }
        Ok(Ballot {
            attempt: attempt?,
            is_split: false,
            can_win: false,
            shows_rank: false,
            skipped: Skipped::default(),
        })
    }

    /// Releases the claim's votes so that other contenders can use them, except for the vote from
    /// the server whose queue the claim is in. If a release gets no reply, the claim ends (S4), and
    /// [`release_in_doubt`](crate::backend::Backend::release_in_doubt) reports that it must be
    /// released again.
    pub(super) async fn release_votes(&self, claim: &Arc<Claim>, timeout: Duration) {
        let votes = state_of(claim).take_other_votes().into_iter();
        let releases = votes.map(|Vote { member, .. }| {
            let server = Arc::clone(&self.servers[member]);
            let claim = Arc::clone(claim);
            let releasing = state_of(&claim).releasing(member);
            // Spawn a task that outlives the caller, because the reply decides whether the claim
            // can still be used.
            tokio::spawn(async move {
                let _releasing = releasing;
                let release = server
                    .backend
                    .release(slice::from_ref(&claim), timeout)
                    .only();
                if server.timed(Access::Update, release).await.is_ok() {
                    state_of(&claim).remove_possible_grant(member);
                } else {
                    state_of(&claim).end();
                }
            })
        });
        join_all(releases).await;
    }

    /// Sends an attempt to each server that can be asked for its vote.
    fn begin_attempts(
        &self,
        claim: &Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> FanOut<VoteReply> {
        let state = state_of(claim);
        let mut requests = FanOut::new();
        for server in &self.servers {
            let member = server.member;
            if !state.begin_attempt(member) {
                continue;
            }
            let server = Arc::clone(server);
            let claim = Arc::clone(claim);
            let attempt = state.start_set_request(member, async move {
                let request = request_vote(&server, &claim, fences, timeout);
                server.timed(Access::Create, request).await
            });
            let state = Arc::clone(state);
            let voting = state.voting(member);
            requests.push(member, async move {
                let _voting = voting;
                let reply = attempt.await;
                match reply {
                    Some(Ok(Attempt::Granted { fences, deadline })) => state.set_vote(Vote {
                        member,
                        fences,
                        deadline,
                    }),
                    Some(Ok(Attempt::NotGranted { .. })) => state.remove_possible_grant(member),
                    Some(Err(ref fault)) if fault.cause.is::<DuplicateServer>() => {
                        state.set_duplicate(member);
                    }
                    Some(Err(ref fault)) if fault.has_set_nothing() => {
                        state.remove_possible_grant(member);
                    }
                    Some(Err(_)) | None => {}
                }
                reply
            });
        }
        requests
    }

    /// Collects replies until the claim has a majority, the outstanding replies can no longer
    /// change the outcome, or they take too long.
    async fn count_votes(
        &self,
        claim: &Claim,
        requests: &mut FanOut<VoteReply>,
        yields: impl Fn(Rank) -> bool + Copy,
        stragglers: Stragglers,
        timeout: Duration,
    ) -> BallotBox {
        let state = state_of(claim);
        let mut ballot = BallotBox {
            our_rank: Rank::of(claim.value.as_bytes()),
            votes: state.votes(),
            ..BallotBox::default()
        };
        let start = Instant::now();
        let mut deadline = start + timeout * 2;
        while ballot.votes.len() < self.majority {
            let next = pause_aware_timeout(deadline, requests.next()).await;
            let Some(Some((member, reply))) = next else {
                break;
            };
            ballot.add(member, reply);
            // Late replies to an earlier attempt may also have arrived.
            ballot.votes = state.votes();

            let outstanding = requests.outstanding();
            let can_win =
                ballot.expected_votes(self.majority, yields) + outstanding >= self.majority;
            let majority_has_replied = ballot.replies() >= self.majority;
            let majority_may_be_up =
                ballot.replies() + ballot.in_grace() + outstanding >= self.majority;
            // Even a claim that cannot win needs to find out whether the lock is taken, the quorum
            // is unavailable (P13), or some servers are still in their `restart_grace` period
            // (P15).
            if !can_win && (majority_has_replied || !majority_may_be_up) {
                break;
            }
            if majority_has_replied && stragglers == Stragglers::Skip {
                deadline = deadline.min(self.straggler_deadline(start, requests));
                // Our votes block other contenders, so do not wait for servers that are down.
                let has_just_failed = |member: usize| self.servers[member].health.has_just_failed();
                if outstanding > 0 && requests.servers().all(has_just_failed) {
                    ballot.skipped = Skipped {
                        members: requests.servers().collect(),
                        wait: deadline.saturating_duration_since(Instant::now()),
                    };
                    break;
                }
            }
        }
        ballot
    }
}

/// Reads the replies that arrive after a majority has voted, and adds the servers that need a repair
/// to `to_repair`. Never returns.
async fn read_late_votes(
    requests: &mut FanOut<VoteReply>,
    to_repair: &mut Vec<usize>,
) -> Infallible {
    while let Some((member, reply)) = requests.next().await {
        if needs_repair(&reply) {
            to_repair.push(member);
        }
    }
    pending().await
}

/// Asks one server for its vote.
///
/// Once the other servers have granted the lock, the watchdog can repair this one before a delayed
/// request runs on it. The server then replies that it has already voted, which does not mean that
/// it is listed under two names (S5).
async fn request_vote(
    server: &QuorumServer,
    claim: &Arc<Claim>,
    fences: Fences,
    timeout: Duration,
) -> Result<Attempt, Fault> {
    match server.backend.acquire(claim, fences, timeout).await {
        Err(fault)
            if fault.cause.is::<DuplicateServer>()
                && state_of(claim).has_repair_begun(server.member) =>
        {
            Err(Fault::temporary(&fault.server, OvertakenByRepair))
        }
        reply => reply,
    }
}

/// Returns whether the server refused or failed temporarily. If the claim wins a majority, its key
/// is then set on that server too.
fn needs_repair(reply: &VoteReply) -> bool {
    match reply {
        Some(Ok(Attempt::NotGranted { .. })) => true,
        Some(Err(fault)) => !fault.permanent,
        Some(Ok(Attempt::Granted { .. })) | None => false,
    }
}
