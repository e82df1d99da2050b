//! Models nominations on a quorum (`src/backend/quorum/nomination.rs`), and searches exhaustively
//! for a state in which a contender waits forever or two contenders hold the lock.
//!
//! # The model
//!
//! There are three servers, each with the lock key and a queue. Each contender is in a separate
//! process and takes the lock once. Each request to a server is one step, so the votes and releases
//! of the contenders interleave in every way.
//!
//! * *Guaranteed steps* must eventually happen: heartbeats, votes, releases, giving up, and the
//!   expiry of whatever dead or departed contenders left behind. Messages are not modelled, because
//!   all of them may be lost, and one that arrives has no more effect than an immediate heartbeat.
//! * *Failures* may happen, up to a limit. A server can crash (one at a time) and restart with or
//!   without its data, and a contender can crash.
//! * Progress: from every reachable state, the guaranteed steps alone lead to a state in which
//!   every live contender has held the lock. There is therefore always a way forward, and a
//!   contender that retries at random will find it.
//! * Mutual exclusion is only checked without data loss, since no quorum can guarantee it
//!   otherwise.
//! * There is no time, so a lease does not expire while its holder is alive.
//!   `quorum_release_model.rs` covers requests that run late, and `quorum_model.rs` covers fencing
//!   tokens.
//!
//! `QUORUM_MODEL=deep` adds a third contender to the search.

use stateright::{Checker, Model, Property};

use crate::progress;

const SERVERS: usize = 3;
const MAJORITY: u32 = 2;
const EXCLUSION: &str = "at most one contender holds the lock";
/// A key that belongs to no contender and never expires. The server had it before, or a foreign
/// client wrote it.
const ORPHANED_KEY: u8 = u8::MAX;

#[derive(Clone, Copy, Debug)]
struct Setup {
    contenders: usize,
    failures: u8,
    /// Whether servers may restart without their data.
    may_lose_data: bool,
    /// Every second contender lists the servers in reverse order.
    server_orders_differ: bool,
    /// The first server has a key that is not on a majority. That makes it the one faulty server,
    /// so no other server crashes.
    has_orphaned_key: bool,
    rules: Rules,
}

/// The rules that a test can disable.
#[derive(Clone, Copy, Debug)]
struct Rules {
    /// T1: a grant from the queue is not the lock.
    votes_decide: bool,
    /// A heartbeat detects a grant or a free key.
    heartbeats_check_key: bool,
    /// A server that does not respond is skipped.
    skips_down_servers: bool,
    /// A dead waiter's queue entry or grant eventually expires.
    dead_waiters_expire: bool,
    /// A contender gives up its nomination if it cannot get the lock.
    gives_up_failed_nomination: bool,
    /// The contender at the head of the queue asks all servers who the holder is.
    head_checks_all_servers: bool,
}

const ALL_RULES: Rules = Rules {
    votes_decide: true,
    heartbeats_check_key: true,
    skips_down_servers: true,
    dead_waiters_expire: true,
    gives_up_failed_nomination: true,
    head_checks_all_servers: true,
};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    servers: [Server; SERVERS],
    contenders: Vec<Contender>,
    failures: u8,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Server {
    is_down: bool,
    key: Option<u8>,
    queue: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Contender {
    phase: Phase,
    /// The server whose queue it is in.
    queued_at: Option<u8>,
    /// A bit mask of servers, as is `votes`.
    requested: u8,
    votes: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    Waiting,
    /// Requesting votes while nominated. `RandomRetry` requests them at random instead.
    Voting,
    RandomRetry,
    Holding,
    Releasing,
    Done,
    Dead,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Heartbeat(u8),
    RequestVote(u8, u8),
    /// The ballot failed, so all votes are released except the one from the queue's server.
    ReleaseVotes(u8),
    GiveUpNomination(u8),
    RetryAtRandom(u8),
    RejoinQueue(u8),
    Release(u8),
    ReleaseAt(u8, u8),
    Expire(u8),
    DropDeadWaiter(u8),
    // Failures.
    Crash(u8),
    Restart(u8),
    LoseData(u8),
    CrashContender(u8),
}

impl Action {
    fn is_failure(self) -> bool {
        matches!(
            self,
            Self::Crash(_) | Self::Restart(_) | Self::LoseData(_) | Self::CrashContender(_)
        )
    }
}

fn bit(server: u8) -> u8 {
    1 << server
}

impl State {
    /// Gives the key to the first waiter.
    fn pass_on(&mut self, server: u8, rules: Rules) {
        let contenders = &self.contenders;
        let server = &mut self.servers[server as usize];
        if rules.dead_waiters_expire {
            let lives = |c: &u8| contenders[*c as usize].phase != Phase::Dead;
            server.queue.retain(lives);
        }
        server.key = match server.queue.is_empty() {
            true => None,
            false => Some(server.queue.remove(0)),
        };
    }

    fn release(&mut self, c: u8, server: u8, rules: Rules) {
        let at = &mut self.servers[server as usize];
        if at.is_down {
            return;
        }
        at.queue.retain(|other| *other != c);
        if at.key == Some(c) {
            self.pass_on(server, rules);
        }
    }

    fn is_done(&self) -> bool {
        let mut contenders = self.contenders.iter();
        contenders.all(|c| matches!(c.phase, Phase::Done | Phase::Dead))
    }

    /// Returns whether the key belongs to a contender that has died, finished or lost track of it.
    fn is_stale(&self, server: u8) -> bool {
        let key = self.servers[server as usize].key;
        let Some(c) = key.filter(|key| *key != ORPHANED_KEY) else {
            return false;
        };
        let contender = &self.contenders[c as usize];
        match contender.phase {
            Phase::Dead | Phase::Done => true,
            Phase::Waiting => contender.queued_at != Some(server),
            Phase::Voting => {
                contender.queued_at != Some(server) && contender.votes & bit(server) == 0
            }
            // A grant from a queue that it has left, or a vote that it never learned about.
            Phase::RandomRetry | Phase::Holding | Phase::Releasing => {
                contender.votes & bit(server) == 0
            }
        }
    }

    /// Returns whether a majority responds and no key can be on a majority.
    fn has_no_holder(&self) -> bool {
        let (down, up): (Vec<_>, Vec<_>) = self.servers.iter().partition(|server| server.is_down);
        let keys = || up.iter().filter_map(|server| server.key);
        let at = |key: u8| keys().filter(|other| *other == key).count() + down.len();
        up.len() as u32 >= MAJORITY && keys().all(|key| (at(key) as u32) < MAJORITY)
    }

    fn heartbeat(&mut self, c: u8, setup: &Setup) {
        let rules = setup.rules;
        let mut order: Vec<u8> = (0..SERVERS as u8).collect();
        if setup.server_orders_differ && c % 2 == 1 {
            order.reverse();
        }
        let serves = |s: &u8| !self.servers[*s as usize].is_down || !rules.skips_down_servers;
        let server = order
            .into_iter()
            .find(serves)
            .expect("at least one server should be up");
        if self.servers[server as usize].is_down {
            return;
        }
        let before = self.contenders[c as usize].queued_at.replace(server);
        if let Some(before) = before.filter(|before| *before != server) {
            self.release(c, before, rules);
        }
        let at = &mut self.servers[server as usize];
        if at.key != Some(c) && !at.queue.contains(&c) {
            at.queue.push(c);
        }
        if !rules.heartbeats_check_key {
            return;
        }
        if at.key.is_none() {
            self.pass_on(server, rules);
        }
        if self.servers[server as usize].key == Some(c) {
            let contender = &mut self.contenders[c as usize];
            contender.phase = if rules.votes_decide {
                Phase::Voting
            } else {
                Phase::Holding
            };
            contender.votes = bit(server);
            contender.requested = bit(server);
            return;
        }
        let is_first = self.servers[server as usize].queue.first() == Some(&c);
        if rules.head_checks_all_servers
            && before == Some(server)
            && is_first
            && self.has_no_holder()
        {
            let contender = &mut self.contenders[c as usize];
            contender.phase = Phase::Voting;
            contender.votes = 0;
            contender.requested = 0;
        }
    }

    fn request_vote(&mut self, c: u8, server: u8) {
        let at = &mut self.servers[server as usize];
        let contender = &mut self.contenders[c as usize];
        contender.requested |= bit(server);
        if !at.is_down && (at.key.is_none() || at.key == Some(c)) {
            at.key = Some(c);
            contender.votes |= bit(server);
        }
        if contender.votes.count_ones() >= MAJORITY {
            contender.phase = Phase::Holding;
        }
    }

    fn release_votes(&mut self, c: u8, kept: u8, rules: Rules) {
        let votes = self.contenders[c as usize].votes & !kept;
        for server in (0..SERVERS as u8).filter(|s| votes & bit(*s) != 0) {
            self.release(c, server, rules);
        }
        let contender = &mut self.contenders[c as usize];
        contender.votes &= kept;
        contender.requested = contender.votes;
    }
}

impl Model for Setup {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let contender = Contender {
            phase: Phase::Waiting,
            queued_at: None,
            requested: 0,
            votes: 0,
        };
        let mut servers: [Server; SERVERS] = Default::default();
        servers[0].key = self.has_orphaned_key.then_some(ORPHANED_KEY);
        vec![State {
            servers,
            contenders: vec![contender; self.contenders],
            failures: 0,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let all = bit(SERVERS as u8) - 1;
        for (c, contender) in (0..).zip(&state.contenders) {
            match contender.phase {
                Phase::Waiting => actions.push(Action::Heartbeat(c)),
                Phase::Voting if contender.requested == all => {
                    actions.push(Action::ReleaseVotes(c));
                    if self.rules.gives_up_failed_nomination {
                        actions.push(Action::GiveUpNomination(c));
                    }
                }
                Phase::Voting => {
                    let open = (0..SERVERS as u8).filter(|s| contender.requested & bit(*s) == 0);
                    actions.extend(open.map(|s| Action::RequestVote(c, s)));
                }
                Phase::RandomRetry => {
                    let open = (0..SERVERS as u8).filter(|s| contender.requested & bit(*s) == 0);
                    actions.extend(open.map(|s| Action::RequestVote(c, s)));
                    if contender.requested == all {
                        actions.push(Action::RetryAtRandom(c));
                    }
                    if contender.requested == 0 {
                        actions.push(Action::RejoinQueue(c));
                    }
                }
                Phase::Holding => actions.push(Action::Release(c)),
                Phase::Releasing => {
                    let open = (0..SERVERS as u8).filter(|s| contender.requested & bit(*s) != 0);
                    actions.extend(open.map(|s| Action::ReleaseAt(c, s)));
                }
                Phase::Done | Phase::Dead => {}
            }
            let lives = !matches!(contender.phase, Phase::Done | Phase::Dead);
            if lives && state.failures < self.failures {
                actions.push(Action::CrashContender(c));
            }
        }
        let is_down = state.servers.iter().any(|server| server.is_down);
        for (s, server) in (0..).zip(&state.servers) {
            let is_dead = |c: &u8| {
                let contender = state.contenders.get(usize::from(*c));
                contender.is_some_and(|contender| contender.phase == Phase::Dead)
            };
            let may_expire =
                self.rules.dead_waiters_expire || !server.key.as_ref().is_some_and(is_dead);
            if state.is_stale(s) && !server.is_down && may_expire {
                actions.push(Action::Expire(s));
            }
            let first = server.queue.first();
            let is_dead = |c: &u8| {
                let contender = &state.contenders[*c as usize];
                contender.phase == Phase::Dead || contender.queued_at != Some(s)
            };
            if self.rules.dead_waiters_expire && !server.is_down && first.is_some_and(is_dead) {
                actions.push(Action::DropDeadWaiter(s));
            }
            if server.is_down {
                actions.push(Action::Restart(s));
            } else if state.failures < self.failures {
                if !is_down && !self.has_orphaned_key {
                    actions.push(Action::Crash(s));
                }
                if self.may_lose_data && (server.key.is_some() || !server.queue.is_empty()) {
                    actions.push(Action::LoseData(s));
                }
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        let rules = self.rules;
        match action {
            Action::Heartbeat(c) => state.heartbeat(c, self),
            Action::RequestVote(c, s) => state.request_vote(c, s),
            Action::ReleaseVotes(c) => {
                let queued_at = state.contenders[c as usize].queued_at;
                state.release_votes(c, queued_at.map_or(0, bit), rules);
            }
            Action::GiveUpNomination(c) => {
                state.release_votes(c, 0, rules);
                if let Some(queued_at) = state.contenders[c as usize].queued_at.take() {
                    state.release(c, queued_at, rules);
                }
                state.contenders[c as usize].phase = Phase::RandomRetry;
            }
            Action::RetryAtRandom(c) => state.release_votes(c, 0, rules),
            Action::RejoinQueue(c) => state.contenders[c as usize].phase = Phase::Waiting,
            Action::Release(c) => {
                let contender = &mut state.contenders[c as usize];
                contender.phase = Phase::Releasing;
                contender.requested = bit(SERVERS as u8) - 1;
            }
            Action::ReleaseAt(c, s) => {
                state.release(c, s, rules);
                let contender = &mut state.contenders[c as usize];
                contender.requested &= !bit(s);
                contender.votes &= !bit(s);
                if contender.requested == 0 {
                    contender.phase = Phase::Done;
                    contender.queued_at = None;
                }
            }
            Action::Expire(s) => state.servers[s as usize].key = None,
            Action::DropDeadWaiter(s) => {
                state.servers[s as usize].queue.remove(0);
            }
            Action::Crash(s) => {
                state.servers[s as usize].is_down = true;
                state.failures += 1;
            }
            Action::Restart(s) => state.servers[s as usize].is_down = false,
            Action::LoseData(s) => {
                state.servers[s as usize] = Server::default();
                state.failures += 1;
            }
            Action::CrashContender(c) => {
                state.contenders[c as usize].phase = Phase::Dead;
                state.failures += 1;
            }
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(EXCLUSION, |_, state: &State| {
            let holding = state.contenders.iter();
            holding.filter(|c| c.phase == Phase::Holding).count() <= 1
        })]
    }
}

/// Returns a state from which the guaranteed steps cannot finish, if there is one.
fn stuck(setup: Setup) -> Option<State> {
    let is_guaranteed = |_: &State, action: &Action| !action.is_failure();
    progress::stuck(&setup, is_guaranteed, State::is_done)
}

fn default_setup() -> Setup {
    let is_deep = std::env::var("QUORUM_MODEL").is_ok_and(|depth| depth == "deep");
    Setup {
        contenders: 2 + usize::from(is_deep),
        failures: 2,
        may_lose_data: false,
        server_orders_differ: false,
        has_orphaned_key: false,
        rules: ALL_RULES,
    }
}

/// Returns a setup for each combination of server order and data loss.
fn setups() -> Vec<Setup> {
    let mut setups = Vec::new();
    for may_lose_data in [false, true] {
        setups.extend([false, true].map(|server_orders_differ| Setup {
            may_lose_data,
            server_orders_differ,
            ..default_setup()
        }));
    }
    setups
}

#[test]
fn p1_exclusion_holds_regardless_of_queue_grants() {
    for setup in setups().into_iter().filter(|setup| !setup.may_lose_data) {
        let checker = setup.checker().threads(2).spawn_bfs().join();
        println!("{} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

#[test]
fn p11_no_waiter_is_stuck_forever() {
    for setup in setups() {
        let stuck = stuck(setup);
        assert!(
            stuck.is_none(),
            "P11: no waiter may be stuck forever in {setup:?}: {stuck:?}"
        );
    }
}

#[test]
fn p11_an_orphaned_key_on_one_server_blocks_no_waiter() {
    let setup = Setup {
        has_orphaned_key: true,
        ..default_setup()
    };
    let stuck_in = stuck(setup);
    assert!(
        stuck_in.is_none(),
        "P11: an orphaned key must not block a waiter: {stuck_in:?}"
    );
    let rules = Rules {
        head_checks_all_servers: false,
        ..ALL_RULES
    };
    assert!(stuck(Setup { rules, ..setup }).is_some());
}

#[test]
fn p1_detects_a_queue_grant_being_treated_as_the_lock() {
    let rules = Rules {
        votes_decide: false,
        ..ALL_RULES
    };
    let setup = Setup {
        server_orders_differ: true,
        rules,
        ..default_setup()
    };
    let checker = setup.checker().spawn_bfs().join();
    assert!(checker.discovery(EXCLUSION).is_some());
}

fn is_stuck(rules: Rules) -> bool {
    let mut setups = setups().into_iter();
    setups.any(|setup| stuck(Setup { rules, ..setup }).is_some())
}

#[test]
fn p11_detects_waiters_that_rely_on_grant_messages() {
    assert!(is_stuck(Rules {
        heartbeats_check_key: false,
        ..ALL_RULES
    }));
}

#[test]
fn p11_detects_a_queue_that_does_not_fail_over_to_the_next_server() {
    assert!(is_stuck(Rules {
        skips_down_servers: false,
        ..ALL_RULES
    }));
}

#[test]
fn p11_detects_dead_waiters_whose_entries_and_grants_never_expire() {
    assert!(is_stuck(Rules {
        dead_waiters_expire: false,
        ..ALL_RULES
    }));
}

#[test]
fn p11_detects_contenders_that_never_give_up_their_nomination() {
    assert!(is_stuck(Rules {
        gives_up_failed_nomination: false,
        ..ALL_RULES
    }));
}
