//! Checks that exactly one of several simultaneous `try_lock` calls gets a free lock on a quorum
//! (`src/backend/quorum/split_vote.rs`).
//!
//! # The model
//!
//! * A call's number is its rank. Calls start in any order, so the result holds for any clock skew.
//! * Each request to a server is one step, so the votes and releases of the calls interleave in
//!   every way. A ballot can end before all requests have run; the remaining ones still run later.
//! * A minority of the servers may be down or have a stale key. All calls reach the same servers.
//! * No server fails or recovers during the race, so there is no wait for a skipped server, and no
//!   claim ends undecided.
//! * The winner keeps the lock. There is no time, so no call gives up because the others are slow.
//! * An operator's `force_release` may reach each server once, at any time. A call that it takes a
//!   key from after the server last confirmed it, in the ballot that wins or later, does not count
//!   as a winner. Such a call is the holder that was force-released.

use stateright::{Checker, Model, Property};

use crate::progress;

const AT_MOST_ONE: &str = "at most one call wins";
const AT_LEAST_ONE: &str = "not all calls are refused";
/// A stale key is older than every call.
const STALE: Value = Value { rank: 0, claim: 0 };

type Rank = u8;

/// The value in a key. A call that releases its votes and asks again uses a new claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Value {
    rank: Rank,
    claim: u8,
}

#[derive(Clone, Copy, Debug)]
struct Setup {
    servers: usize,
    calls: u8,
    /// How many servers are down.
    down: usize,
    /// How many other servers have a stale key.
    stale: usize,
    /// The calls have a short time limit: they release the votes of their first ballot, and only
    /// then resolve the split.
    has_short_limit: bool,
    yields: Yields,
    has_operator: bool,
    /// A vote from an earlier ballot only counts once its server has confirmed it again.
    confirms_kept_votes: bool,
}

/// Which calls a call expects to release their votes. All variants but the first are deliberately
/// wrong.
#[derive(Clone, Copy, Debug)]
enum Yields {
    LaterCalls,
    NoCaller,
    EveryCaller,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    /// The key at each server that is up.
    keys: Vec<Option<Value>>,
    calls: Vec<Call>,
    /// The servers that `force_release` has yet to reach, as a bit set.
    to_force: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Call {
    phase: Phase,
    value: Value,
    /// What each server has replied in this ballot: the call's own value for a vote, or the value
    /// that the refusal reported. `None` while the request has not run.
    replies: Vec<Option<Value>>,
    /// The servers whose votes are from an earlier ballot and unconfirmed, as a bit set.
    kept: u8,
    /// Whether `force_release` removed a vote that was granted or confirmed in this ballot.
    is_forced: bool,
}

impl Call {
    fn voters(&self) -> impl Iterator<Item = usize> {
        (0..self.replies.len()).filter(|server| self.replies[*server] == Some(self.value))
    }

    fn has_kept(&self, server: usize) -> bool {
        self.kept & (1 << server) != 0
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    /// The first ballot of a call whose time limit has not expired yet.
    FirstBallot,
    Voting,
    /// The call has a majority, which includes votes from earlier ballots.
    Confirming,
    Releasing {
        retries: bool,
    },
    Won,
    Refused,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    RequestVote(Rank, usize),
    EndBallot(Rank),
    Confirm(Rank, usize),
    Release(Rank, usize),
    EndRelease(Rank),
    ForceRelease(usize),
}

impl Setup {
    fn majority(&self) -> usize {
        self.servers / 2 + 1
    }

    fn shows_holder(&self, call: &Call) -> bool {
        let values = || call.replies.iter().flatten();
        values().any(|value| values().filter(|other| *other == value).count() >= self.majority())
    }

    /// The call's votes, and those that it expects other calls to release.
    fn expected_votes(&self, call: &Call) -> usize {
        let may_retry = call.phase == Phase::Voting && !self.shows_holder(call);
        let yields = |rank: Rank| match self.yields {
            Yields::LaterCalls => call.value.rank < rank,
            Yields::NoCaller => false,
            Yields::EveryCaller => true,
        };
        let is_expected =
            |value: &&Value| **value == call.value || (may_retry && yields(value.rank));
        call.replies.iter().flatten().filter(is_expected).count()
    }

    /// Whether the replies so far end the ballot. Servers that are down have failed from the start.
    fn can_end_ballot(&self, call: &Call) -> bool {
        let replies = call.replies.iter().flatten().count();
        let outstanding = call.replies.len() - replies;
        let can_win = self.expected_votes(call) + outstanding >= self.majority();
        outstanding == 0 || (replies >= self.majority() && !can_win)
    }

    fn end_ballot(&self, call: &mut Call) {
        if self.expected_votes(call) >= self.majority() {
            for reply in &mut call.replies {
                reply.take_if(|value| *value != call.value);
            }
            call.kept = call.voters().map(|server| 1 << server).sum();
            call.is_forced = false;
        } else {
            let retries = call.phase == Phase::FirstBallot && !self.shows_holder(call);
            call.phase = Phase::Releasing { retries };
        }
    }

    fn request_vote(&self, call: &mut Call, key: &mut Option<Value>, server: usize) {
        call.replies[server] = Some(*key.get_or_insert(call.value));
        let is_voting = matches!(call.phase, Phase::FirstBallot | Phase::Voting);
        if is_voting && call.voters().count() >= self.majority() {
            call.phase = self.phase_with_majority(call);
        }
    }

    fn confirm(&self, call: &mut Call, key: Option<Value>, server: usize) {
        if key == Some(call.value) {
            call.kept &= !(1 << server);
            call.phase = self.phase_with_majority(call);
        } else {
            call.phase = Phase::Releasing { retries: false };
        }
    }

    fn phase_with_majority(&self, call: &Call) -> Phase {
        let confirmed = call.voters().filter(|server| !call.has_kept(*server));
        match self.confirms_kept_votes && confirmed.count() < self.majority() {
            true => Phase::Confirming,
            false => Phase::Won,
        }
    }
}

impl State {
    fn force_release(&mut self, server: usize) {
        self.to_force &= !(1 << server);
        let removed = self.keys[server].take();
        for call in &mut self.calls {
            let counts_on_it = call.phase == Phase::Won || !call.has_kept(server);
            call.is_forced |= removed == Some(call.value) && counts_on_it;
        }
    }
}

impl Model for Setup {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut keys = vec![None; self.servers - self.down];
        keys[..self.stale].fill(Some(STALE));
        let call = |rank| Call {
            value: Value { rank, claim: 0 },
            phase: match self.has_short_limit {
                true => Phase::FirstBallot,
                false => Phase::Voting,
            },
            replies: vec![None; keys.len()],
            kept: 0,
            is_forced: false,
        };
        let calls = (1..=self.calls).map(call).collect();
        let to_force = match self.has_operator {
            true => (1 << keys.len()) - 1,
            false => 0,
        };
        vec![State {
            keys,
            calls,
            to_force,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let servers = || 0..state.keys.len();
        let to_force = servers().filter(|server| state.to_force & (1 << server) != 0);
        actions.extend(to_force.map(Action::ForceRelease));
        for (rank, call) in (1..).zip(&state.calls) {
            let pending = servers().filter(|server| call.replies[*server].is_none());
            let requests = pending.map(|server| Action::RequestVote(rank, server));
            match call.phase {
                Phase::FirstBallot | Phase::Voting => {
                    actions.extend(requests);
                    if self.can_end_ballot(call) {
                        actions.push(Action::EndBallot(rank));
                    }
                }
                Phase::Confirming => {
                    let kept = servers().filter(|server| call.has_kept(*server));
                    actions.extend(requests);
                    actions.extend(kept.map(|server| Action::Confirm(rank, server)));
                }
                Phase::Releasing { .. } => {
                    let before = actions.len();
                    let votes = servers().filter(|server| state.keys[*server] == Some(call.value));
                    actions
                        .extend(requests.chain(votes.map(|server| Action::Release(rank, server))));
                    if actions.len() == before {
                        actions.push(Action::EndRelease(rank));
                    }
                }
                Phase::Won => actions.extend(requests),
                Phase::Refused => {}
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        let index = |rank: Rank| usize::from(rank) - 1;
        match action {
            Action::RequestVote(rank, server) => {
                let call = &mut state.calls[index(rank)];
                self.request_vote(call, &mut state.keys[server], server);
            }
            Action::EndBallot(rank) => self.end_ballot(&mut state.calls[index(rank)]),
            Action::Confirm(rank, server) => {
                self.confirm(&mut state.calls[index(rank)], state.keys[server], server);
            }
            Action::Release(_, server) => state.keys[server] = None,
            Action::EndRelease(rank) => {
                let call = &mut state.calls[index(rank)];
                call.replies.fill(None);
                (call.kept, call.is_forced) = (0, false);
                call.value.claim += 1;
                call.phase = match call.phase {
                    Phase::Releasing { retries: true } => Phase::Voting,
                    _ => Phase::Refused,
                };
            }
            Action::ForceRelease(server) => state.force_release(server),
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(AT_MOST_ONE, |_, state: &State| {
                let winners = state.calls.iter().filter(|call| call.phase == Phase::Won);
                winners.filter(|call| !call.is_forced).count() <= 1
            }),
            Property::always(AT_LEAST_ONE, |_, state: &State| {
                state.calls.iter().any(|call| call.phase != Phase::Refused)
            }),
        ]
    }
}

/// Returns a state from which some call can never return, if there is one.
fn stuck(setup: &Setup) -> Option<State> {
    let has_returned = |call: &Call| matches!(call.phase, Phase::Won | Phase::Refused);
    let is_over = |state: &State| state.calls.iter().all(has_returned);
    progress::stuck(setup, |_, _| true, is_over)
}

const THREE: Setup = Setup {
    servers: 3,
    calls: 3,
    down: 0,
    stale: 0,
    has_short_limit: false,
    yields: Yields::LaterCalls,
    has_operator: false,
    confirms_kept_votes: true,
};

#[test]
fn p13_exactly_one_call_wins() {
    let sizes = [
        (3, 0, 0),
        (3, 1, 0),
        (3, 0, 1),
        (5, 1, 0),
        (5, 1, 1),
        (5, 2, 0),
    ];
    for (servers, down, stale) in sizes {
        for has_short_limit in [false, true] {
            // Short limits multiply the states. With four servers up, two calls are enough for a
            // split.
            let is_large = has_short_limit && servers - down > 3;
            let setup = Setup {
                servers,
                calls: if is_large { 2 } else { 3 },
                down,
                stale,
                has_short_limit,
                ..THREE
            };
            println!("{setup:?}");
            setup.checker().spawn_bfs().join().assert_properties();
            assert_eq!(stuck(&setup), None, "{setup:?}");
        }
    }
}

#[test]
fn p13_detects_calls_that_all_give_up_after_one_ballot() {
    let setup = Setup {
        yields: Yields::NoCaller,
        ..THREE
    };
    let checker = setup.checker().spawn_bfs().join();
    assert!(checker.discovery(AT_LEAST_ONE).is_some());
}

#[test]
fn p13_detects_calls_that_all_keep_their_votes() {
    let setup = Setup {
        yields: Yields::EveryCaller,
        ..THREE
    };
    assert!(stuck(&setup).is_some());
}

#[test]
fn p2_force_release_leaves_two_winners_unless_kept_votes_are_confirmed() {
    let has_two_winners = |confirms_kept_votes| {
        let setup = Setup {
            has_operator: true,
            confirms_kept_votes,
            ..THREE
        };
        let checker = setup.checker().spawn_bfs().join();
        checker.discovery(AT_MOST_ONE).is_some()
    };
    assert!(has_two_winners(false));
    assert!(!has_two_winners(true));
}
