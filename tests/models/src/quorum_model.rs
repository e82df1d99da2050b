//! Searches exhaustively for a violation of the guarantees about a quorum's fencing tokens.
//! Releases and repairs on one server have their own model, in `quorum_release_model.rs`.
//!
//! # The model
//!
//! Each server stores the lock's holder, the fencing counter and the value that wrote the counter.
//! Each attempt has its own value, and acquires, writes back, holds and repairs.
//!
//! * There is no time. A lease can disappear from a server at any point, so a renewal changes
//!   nothing and a release is just a lease that disappears.
//! * A request runs at any time after it was sent, or never. Its reply arrives at any later time,
//!   or never, and the attempt proceeds with any majority of the available replies. A duplicate
//!   reply is not counted. If an acquire can run twice, either reply may be the one that arrives.
//! * An attempt that gives up is one that receives no more replies. Its requests still run.
//! * A repair, which is triggered by a renewal, can run on any server at any time after the grant,
//!   even long after the release. This is more than the implementation allows.
//! * Once per server, the queue may grant the lock to an attempt at any time when the lock is free.
//!   The counter increases, but no attempt learns the new number or owns it.
//! * Counters start at any value and floors are arbitrary, so no clock is trusted.
//! * Servers are interchangeable, so each state is stored with its servers sorted.
//!
//! `QUORUM_MODEL=deep` extends the search to larger numbers, acquires that run twice, and a third
//! attempt.

use std::time::Instant;

use stateright::{Checker, HasDiscoveries, Model, Property};

const UNIQUE: &str = "no two attempts get the same token";
const ORDERED: &str = "an attempt that began after another was granted gets a larger token";

/// The protocol with `N` servers and `A` attempts, possibly with some rules disabled.
#[derive(Clone)]
struct Protocol<const N: usize, const A: usize> {
    /// The largest initial value of a counter.
    counters: u8,
    /// The largest floor.
    floors: u8,
    /// Whether an acquire can run twice.
    duplicates: bool,
    /// Whether queues grant the lock to attempts.
    queues: bool,
    rules: Rules,
}

/// The rules that a test can disable.
#[derive(Clone, Copy)]
struct Rules {
    /// An existing counter value is only accepted if we wrote it and we hold the lock.
    owner_check: bool,
    /// A counter value that we wrote is not accepted if it is larger than the token. It came from a
    /// grant that ran late, and another attempt may have had the token before.
    upper_bound: bool,
    /// If the servers return different numbers, the token is written back.
    write_back: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct State<const N: usize, const A: usize> {
    servers: [Server<A>; N],
    attempts: [Attempt; A],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Server<const A: usize> {
    holder: Option<u8>,
    counter: u8,
    owner: Option<u8>,
    /// The server's queue has granted the lock to an attempt.
    has_granted_from_queue: bool,
    exchange: [Exchange; A],
}

/// The requests and replies in flight between an attempt and a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Exchange {
    /// How many more times the acquire can run.
    acquires: u8,
    granted: Option<u8>,
    raises: bool,
    accepted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Attempt {
    phase: Phase,
    /// Reset to zero once it no longer matters.
    floor: u8,
    /// The largest token granted before this attempt began.
    previous_max_token: u8,
    token: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Phase {
    Idle,
    Acquiring,
    WritingBack,
    Granted,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Begin {
        attempt: u8,
        floor: u8,
    },
    /// Runs an acquire. If `reply_arrives` is set, its reply may reach the attempt.
    Acquire {
        attempt: u8,
        server: u8,
        reply_arrives: bool,
    },
    /// The replies from the servers in this bit mask arrived first.
    Count {
        attempt: u8,
        servers: u8,
    },
    Raise {
        attempt: u8,
        server: u8,
    },
    CountAccepted {
        attempt: u8,
    },
    Repair {
        attempt: u8,
        server: u8,
    },
    GrantFromQueue {
        attempt: u8,
        server: u8,
    },
    Expire {
        server: u8,
    },
}

impl<const N: usize, const A: usize> Model for Protocol<N, A> {
    type State = State<N, A>;
    type Action = Action;

    fn init_states(&self) -> Vec<Self::State> {
        let mut starts = vec![[0; N]];
        for index in 0..N {
            let mut longer = Vec::new();
            for start in starts {
                let least = if index == 0 { 0 } else { start[index - 1] };
                for counter in least..=self.counters {
                    let mut start = start;
                    start[index] = counter;
                    longer.push(start);
                }
            }
            starts = longer;
        }
        let state = |counters: [u8; N]| State {
            servers: counters.map(|counter| Server {
                holder: None,
                counter,
                owner: None,
                has_granted_from_queue: !self.queues,
                exchange: [Exchange::default(); A],
            }),
            attempts: [Attempt {
                phase: Phase::Idle,
                floor: 0,
                previous_max_token: 0,
                token: 0,
            }; A],
        };
        starts.into_iter().map(state).collect()
    }

    fn actions(&self, state: &Self::State, actions: &mut Vec<Action>) {
        if !state.can_still_violate() {
            return;
        }
        for (index, Attempt { phase, .. }) in state.attempts.iter().enumerate() {
            let attempt = index as u8;
            if *phase == Phase::Idle {
                // Attempts begin in index order, since the indices have no other meaning.
                actions.extend((0..=self.floors).map(|floor| Action::Begin { attempt, floor }));
                break;
            }
            if *phase == Phase::Acquiring {
                let all = 0..1_u8 << N;
                let majorities = all.filter(|servers| servers.count_ones() as usize == N / 2 + 1);
                let replied = majorities.filter(|servers| {
                    let mut members = (0..N).filter(|server| servers & (1 << server) != 0);
                    members.all(|server| state.servers[server].exchange[index].granted.is_some())
                });
                actions.extend(replied.map(|servers| Action::Count { attempt, servers }));
            }
            if *phase == Phase::WritingBack {
                actions.push(Action::CountAccepted { attempt });
            }
            for (server, at) in state.servers.iter().enumerate() {
                let (server, exchange) = (server as u8, &at.exchange[index]);
                if exchange.acquires > 0 {
                    let reply_arrives = true;
                    actions.push(Action::Acquire {
                        attempt,
                        server,
                        reply_arrives,
                    });
                    // Unless there is an earlier reply, a lost reply is equivalent to one that is
                    // not counted.
                    if exchange.granted.is_some() {
                        let reply_arrives = false;
                        actions.push(Action::Acquire {
                            attempt,
                            server,
                            reply_arrives,
                        });
                    }
                }
                if exchange.raises {
                    actions.push(Action::Raise { attempt, server });
                }
                if !at.has_granted_from_queue && at.holder.is_none() {
                    actions.push(Action::GrantFromQueue { attempt, server });
                }
                if *phase == Phase::Granted && at.holder.is_none() {
                    actions.push(Action::Repair { attempt, server });
                }
            }
        }
        for (server, at) in state.servers.iter().enumerate() {
            if at.holder.is_some() {
                let server = server as u8;
                actions.push(Action::Expire { server });
            }
        }
    }

    fn next_state(&self, last: &Self::State, action: Action) -> Option<Self::State> {
        let mut state = *last;
        match action {
            Action::Begin { attempt, floor } => {
                state.begin(attempt, floor, 1 + u8::from(self.duplicates));
            }
            Action::Acquire {
                attempt,
                server,
                reply_arrives,
            } => {
                let Attempt { phase, floor, .. } = state.attempts[attempt as usize];
                let at = &mut state.servers[server as usize];
                let number = at.acquire(attempt, floor);
                if phase == Phase::Acquiring && reply_arrives {
                    at.exchange[attempt as usize].granted = number;
                }
            }
            Action::Count { attempt, servers } => {
                state.count(attempt, servers, self.rules.write_back)
            }
            Action::Raise { attempt, server } => {
                let Attempt { phase, token, .. } = state.attempts[attempt as usize];
                let at = &mut state.servers[server as usize];
                let accepted = at.raise(attempt, token, self.rules);
                at.exchange[attempt as usize].accepted |= accepted && phase == Phase::WritingBack;
            }
            Action::CountAccepted { attempt } => state.count_accepted(attempt),
            Action::Repair { attempt, server } => {
                let token = state.attempts[attempt as usize].token;
                state.servers[server as usize].repair(attempt, token);
            }
            Action::GrantFromQueue { attempt, server } => {
                let at = &mut state.servers[server as usize];
                (at.has_granted_from_queue, at.holder) = (true, Some(attempt));
                at.counter += 1;
            }
            Action::Expire { server } => state.servers[server as usize].holder = None,
        }
        state.normalise();
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(UNIQUE, |_, state: &State<N, A>| {
                let granted = || state.attempts.iter().filter(|attempt| attempt.is_granted());
                granted().enumerate().all(|(index, attempt)| {
                    let mut earlier = granted().take(index);
                    earlier.all(|other| other.token != attempt.token)
                })
            }),
            Property::always(ORDERED, |_, state: &State<N, A>| {
                let mut attempts = state.attempts.iter();
                attempts.all(|attempt| {
                    !attempt.is_granted() || attempt.token > attempt.previous_max_token
                })
            }),
        ]
    }
}

impl<const N: usize, const A: usize> State<N, A> {
    fn begin(&mut self, number: u8, floor: u8, acquires: u8) {
        let granted = self.attempts.iter().filter(|attempt| attempt.is_granted());
        let previous_max_token = granted.map(|attempt| attempt.token).max().unwrap_or(0);
        self.attempts[number as usize] = Attempt {
            phase: Phase::Acquiring,
            floor,
            previous_max_token,
            token: 0,
        };
        for server in &mut self.servers {
            server.exchange[number as usize].acquires = acquires;
        }
    }

    /// Determines the token from a majority of grants. If they all agree, no write-back is needed.
    fn count(&mut self, number: u8, servers: u8, write_back: bool) {
        let index = number as usize;
        let counted = |server: usize| servers & (1 << server) != 0;
        let grants = self.servers.iter().enumerate();
        let grants = grants.filter(|(server, _)| counted(*server));
        let numbers: Vec<_> = grants.map(|(_, at)| at.exchange[index].granted).collect();
        let token = numbers.iter().flatten().max().copied().unwrap_or(0);
        let agreed = numbers.iter().all(|number| *number == Some(token));
        let attempt = &mut self.attempts[index];
        attempt.token = token;
        attempt.phase = if agreed || !write_back {
            Phase::Granted
        } else {
            Phase::WritingBack
        };
        for (server, at) in self.servers.iter_mut().enumerate() {
            let exchange = &mut at.exchange[index];
            if attempt.phase == Phase::WritingBack {
                exchange.accepted = counted(server) && exchange.granted == Some(token);
                exchange.raises = !exchange.accepted;
            }
            exchange.granted = None;
        }
    }

    fn count_accepted(&mut self, number: u8) {
        let index = number as usize;
        let accepted = self.servers.iter().filter(|at| at.exchange[index].accepted);
        if accepted.count() > N / 2 {
            self.attempts[index].phase = Phase::Granted;
            for server in &mut self.servers {
                server.exchange[index].accepted = false;
            }
        }
    }

    /// Returns whether two attempts can end up granted, at least one of which has not been granted
    /// yet.
    fn can_still_violate(&self) -> bool {
        let granted = self.attempts.iter().filter(|attempt| attempt.is_granted());
        let grantable = (0..A).filter(|&index| self.can_be_granted(index));
        grantable.clone().count() > 0 && granted.count() + grantable.count() > 1
    }

    /// Returns whether an attempt can still be granted.
    fn can_be_granted(&self, index: usize) -> bool {
        let has_majority = |predicate: fn(&Exchange) -> bool| {
            let servers = self.servers.iter();
            servers.filter(|at| predicate(&at.exchange[index])).count() > N / 2
        };
        match self.attempts[index].phase {
            Phase::Idle => true,
            Phase::Acquiring => {
                has_majority(|exchange| exchange.acquires > 0 || exchange.granted.is_some())
            }
            Phase::WritingBack => has_majority(|exchange| exchange.raises || exchange.accepted),
            Phase::Granted => false,
        }
    }

    /// Clears details that do not matter, so that equivalent states compare equal.
    fn normalise(&mut self) {
        for index in 0..A {
            if self
                .servers
                .iter()
                .all(|at| at.exchange[index].acquires == 0)
            {
                self.attempts[index].floor = 0;
            }
            let grantable = self.can_be_granted(index);
            for at in &mut self.servers {
                let exchange = &mut at.exchange[index];
                if !grantable {
                    exchange.granted = None;
                    exchange.accepted = false;
                }
                let may_raise = exchange.raises || self.attempts[index].phase == Phase::Acquiring;
                if at.owner == Some(index as u8) && !may_raise {
                    at.owner = None;
                }
            }
        }
        self.servers.sort_unstable();
    }
}

impl Attempt {
    fn is_granted(&self) -> bool {
        self.phase == Phase::Granted
    }
}

/// The scripts.
impl<const A: usize> Server<A> {
    fn acquire(&mut self, number: u8, floor: u8) -> Option<u8> {
        self.exchange[number as usize].acquires -= 1;
        if self.holder.is_some_and(|holder| holder != number) {
            return None;
        }
        self.holder = Some(number);
        self.counter = floor.max(self.counter + 1);
        self.owner = Some(number);
        Some(self.counter)
    }

    fn raise(&mut self, number: u8, token: u8, rules: Rules) -> bool {
        self.exchange[number as usize].raises = false;
        if self.counter >= token {
            let ours = self.holder == Some(number) && self.owner == Some(number);
            return (ours || !rules.owner_check) && (self.counter == token || !rules.upper_bound);
        }
        if self.holder != Some(number) {
            return false;
        }
        self.counter = token;
        self.owner = Some(number);
        true
    }

    fn repair(&mut self, number: u8, token: u8) {
        self.holder = Some(number);
        if self.counter < token {
            self.counter = token;
            self.owner = Some(number);
        }
    }
}

const ALL_RULES: Rules = Rules {
    owner_check: true,
    upper_bound: true,
    write_back: true,
};

fn full_protocol<const N: usize, const A: usize>() -> Protocol<N, A> {
    Protocol {
        counters: 2,
        floors: 2,
        duplicates: false,
        queues: false,
        rules: ALL_RULES,
    }
}

fn assert_properties_hold<const N: usize, const A: usize>(protocol: Protocol<N, A>) {
    let start = Instant::now();
    let checker = protocol.checker().threads(2).spawn_bfs().join();
    checker.assert_properties();
    assert!(checker.is_done());
    println!(
        "{N} servers, {A} attempts: {} states in {:?}",
        checker.unique_state_count(),
        start.elapsed()
    );
}

fn assert_violates<const N: usize, const A: usize>(
    protocol: Protocol<N, A>,
    property: &'static str,
) {
    let search = protocol.checker().threads(2);
    let search = search.finish_when(HasDiscoveries::AnyOf([property].into()));
    let found = search.spawn_bfs().join().discovery(property);
    assert!(
        found.is_some(),
        "the checker should find a violation of: {property}"
    );
}

fn is_deep() -> bool {
    std::env::var("QUORUM_MODEL").is_ok_and(|depth| depth == "deep")
}

#[test]
fn p8_tokens_are_unique_and_increasing_despite_delays_losses_and_expiry() {
    assert_properties_hold::<3, 2>(full_protocol());
    assert_properties_hold::<3, 2>(Protocol {
        counters: 0,
        floors: 0,
        queues: true,
        ..full_protocol()
    });
    if is_deep() {
        assert_properties_hold::<3, 2>(Protocol {
            counters: 1,
            floors: 1,
            queues: true,
            ..full_protocol()
        });
        assert_properties_hold::<3, 2>(Protocol {
            counters: 3,
            floors: 4,
            ..full_protocol()
        });
        let (counters, floors, duplicates) = (0, 0, true);
        assert_properties_hold::<3, 2>(Protocol {
            counters,
            floors,
            duplicates,
            ..full_protocol()
        });
        let (counters, floors) = (0, 1);
        assert_properties_hold::<3, 3>(Protocol {
            counters,
            floors,
            ..full_protocol()
        });
    }
}

#[test]
fn p8_without_the_owner_check_two_holders_get_the_same_token() {
    let rules = Rules {
        owner_check: false,
        ..ALL_RULES
    };
    assert_violates::<3, 2>(
        Protocol {
            rules,
            ..full_protocol()
        },
        UNIQUE,
    );
}

#[test]
fn p8_without_the_upper_bound_a_late_grant_causes_a_duplicate_token() {
    let rules = Rules {
        upper_bound: false,
        ..ALL_RULES
    };
    assert_violates::<3, 2>(
        Protocol {
            rules,
            ..full_protocol()
        },
        UNIQUE,
    );
}

#[test]
fn p8_without_the_write_back_tokens_do_not_increase() {
    let rules = Rules {
        write_back: false,
        ..ALL_RULES
    };
    assert_violates::<3, 2>(
        Protocol {
            rules,
            ..full_protocol()
        },
        ORDERED,
    );
}
