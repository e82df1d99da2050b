//! Checks who holds a lock on a quorum while servers are added and removed, repairs run, and an
//! operator force-releases the lock.
//!
//! # The model
//!
//! There are two processes, each with a list of names that resolve to servers. The holder starts
//! out with the lock on any majority of its names.
//!
//! * A request runs at any time after it was sent, or never.
//! * Time passes in ticks. A tick expires every key that has not been set or renewed since the
//!   previous tick. The holder's lease survives a tick if a majority has confirmed a renewal since
//!   the previous one. Confirmations of any renewals in that period count, which is more permissive
//!   than the implementation.
//! * A server that replied "no such key" is repaired at any later time, regardless of the other
//!   replies.
//! * The contender takes free keys, holds the lock once it has a majority, and may release all of
//!   its keys at any time.
//! * An operator's `force_release` reaches each server once, at any time. That configuration has no
//!   contender, because a contender overwrites the marker. The guide documents this limitation.

use stateright::{Checker, Model, Property};

const EXCLUSIVE: &str = "the holder's lease has ended when the contender has a majority";
const FORCED: &str = "a lock that was force-released on a majority never regains a majority";
const RENEWED: &str = "a majority renews the lease";

const SERVERS: usize = 5;

/// The server that each of a process's names resolves to.
type List = &'static [usize];

#[derive(Clone, Copy)]
struct Deployment {
    holder: List,
    /// If there is no contender, there is an operator, who uses the holder's list.
    contender: Option<List>,
    /// A server that receives no requests, and without which the holder has no majority.
    down: Option<usize>,
    rules: Rules,
}

/// The rules that a test can disable.
#[derive(Clone, Copy)]
struct Rules {
    /// The replies of a server count once, however many names it has.
    servers_count_once: bool,
    /// `force_release` leaves a marker that makes the server refuse a repair.
    leaves_marker: bool,
    /// A repair does not wait until a majority has confirmed the renewal.
    repairs_in_doubt: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct State {
    servers: [Server; SERVERS],
    /// The holder's lease has not expired.
    is_held: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Server {
    key: Key,
    /// The server has confirmed a renewal since the last tick.
    has_confirmed: bool,
    /// The server has replied that it has no such key, and has not been repaired since.
    needs_repair: bool,
    /// Whether it had the holder's key when `force_release` reached it.
    forced: Option<bool>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Key {
    #[default]
    Free,
    /// The holder's key, which expires at the next tick.
    Expiring,
    /// The holder's key, which expires at the tick after the next.
    Fresh,
    Contender,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Renew(usize),
    Repair(usize),
    ForceRelease(usize),
    ContenderAcquire(usize),
    ContenderRelease,
    Tick,
}

impl Model for Deployment {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let with_keys = |bits: u8| State {
            servers: std::array::from_fn(|index| Server {
                key: match bits & (1 << index) != 0 && self.holder.contains(&index) {
                    true => Key::Expiring,
                    false => Key::Free,
                },
                ..Server::default()
            }),
            is_held: true,
        };
        let states = (0..1 << SERVERS).map(with_keys);
        // Votes always count once, because a server refuses the second request.
        let is_granted = |state: &State| state.is_majority(self.holder, Server::has_holders_key);
        let needs_repair = |state: &State| {
            self.down.is_none_or(|down| {
                let mut others = *state;
                others.servers[down].key = Key::Free;
                !is_granted(&others)
            })
        };
        states.filter(is_granted).filter(needs_repair).collect()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let reachable = |list: List| list.iter().filter(|&&index| Some(index) != self.down);
        let may_repair = self.rules.repairs_in_doubt || self.is_renewed(state);
        for &index in reachable(self.holder) {
            let server = &state.servers[index];
            if state.is_held {
                actions.push(Action::Renew(index));
            }
            if server.needs_repair && may_repair {
                actions.push(Action::Repair(index));
            }
            if self.contender.is_none() && server.forced.is_none() {
                actions.push(Action::ForceRelease(index));
            }
        }
        let contender = reachable(self.contender.unwrap_or_default());
        actions.extend(contender.map(|&index| Action::ContenderAcquire(index)));
        actions.extend([Action::ContenderRelease, Action::Tick]);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = *last;
        match action {
            Action::Renew(index) => state.servers[index].renew(),
            Action::Repair(index) => state.servers[index].repair(self.rules),
            Action::ForceRelease(index) => state.servers[index].force_release(),
            Action::ContenderAcquire(index) => {
                state.servers[index].replace(Key::Free, Key::Contender)
            }
            Action::ContenderRelease => {
                for server in &mut state.servers {
                    server.replace(Key::Contender, Key::Free);
                }
            }
            Action::Tick => {
                state.is_held &= self.is_renewed(last);
                for server in &mut state.servers {
                    server.replace(Key::Expiring, Key::Free);
                    server.replace(Key::Fresh, Key::Expiring);
                    server.has_confirmed = false;
                }
            }
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(EXCLUSIVE, |model: &Self, state: &State| {
                let has_it = |list| state.is_majority(list, |at| at.key == Key::Contender);
                !(state.is_held && model.contender.is_some_and(has_it))
            }),
            Property::always(FORCED, |model: &Self, state: &State| {
                !state.is_majority(model.holder, |at| at.forced == Some(true))
                    || !state.is_majority(model.holder, Server::has_holders_key)
            }),
            Property::sometimes(RENEWED, |model: &Self, state: &State| {
                model.is_renewed(state)
            }),
        ]
    }
}

impl Deployment {
    fn is_renewed(&self, state: &State) -> bool {
        if self.rules.servers_count_once {
            return state.is_majority(self.holder, |at| at.has_confirmed);
        }
        let names = self.holder.iter();
        let confirming = names.filter(|&&index| state.servers[index].has_confirmed);
        confirming.count() > self.holder.len() / 2
    }
}

impl State {
    /// Returns whether the servers that agree outnumber half of the names in the list.
    fn is_majority(&self, list: List, agrees: impl Fn(&Server) -> bool) -> bool {
        let listed = (0..SERVERS).filter(|index| list.contains(index));
        listed.filter(|&index| agrees(&self.servers[index])).count() > list.len() / 2
    }
}

/// The scripts.
impl Server {
    fn has_holders_key(&self) -> bool {
        matches!(self.key, Key::Expiring | Key::Fresh)
    }

    fn replace(&mut self, old: Key, new: Key) {
        if self.key == old {
            self.key = new;
        }
    }

    fn renew(&mut self) {
        self.replace(Key::Expiring, Key::Fresh);
        self.has_confirmed |= self.has_holders_key();
        self.needs_repair |= self.key == Key::Free;
    }

    fn repair(&mut self, rules: Rules) {
        self.needs_repair = false;
        let is_marked = rules.leaves_marker && self.forced == Some(true);
        if self.key == Key::Free && !is_marked {
            self.key = Key::Fresh;
        }
    }

    fn force_release(&mut self) {
        self.forced = Some(self.has_holders_key());
        self.key = Key::Free;
    }
}

const ALL_RULES: Rules = Rules {
    servers_count_once: true,
    leaves_marker: true,
    repairs_in_doubt: true,
};
const THREE: List = &[0, 1, 2];
const FOUR: List = &[0, 1, 2, 3];
const FIVE: List = &[0, 1, 2, 3, 4];
const ONE_REPLACED: List = &[0, 1, 3];

fn with_server_lists(holder: List, contender: List) -> Deployment {
    Deployment {
        holder,
        contender: Some(contender),
        down: None,
        rules: ALL_RULES,
    }
}

/// Returns whether the checker finds a counterexample to `property`, or an example of [`RENEWED`].
fn finds(deployment: Deployment, property: &'static str) -> bool {
    let checker = deployment.checker().spawn_bfs().join();
    checker.discovery(property).is_some()
}

#[test]
fn p2_exclusion_holds_if_server_lists_differ_by_at_most_one_server() {
    assert!(!finds(with_server_lists(THREE, THREE), EXCLUSIVE));
    for (shorter, longer) in [(THREE, FOUR), (FOUR, FIVE), (ONE_REPLACED, FOUR)] {
        assert!(!finds(with_server_lists(shorter, longer), EXCLUSIVE));
        assert!(!finds(with_server_lists(longer, shorter), EXCLUSIVE));
    }
}

#[test]
fn p2_server_lists_that_differ_by_two_changes_allow_two_holders() {
    assert!(finds(with_server_lists(THREE, FIVE), EXCLUSIVE));
    assert!(finds(with_server_lists(THREE, ONE_REPLACED), EXCLUSIVE));
}

#[test]
fn p2_a_server_under_two_names_must_count_once_in_renewals() {
    let mut deployment = with_server_lists(&[0, 1, 0], THREE);
    assert!(!finds(deployment, EXCLUSIVE));
    deployment.rules.servers_count_once = false;
    assert!(finds(deployment, EXCLUSIVE));
}

#[test]
fn p4_only_the_marker_keeps_a_repair_from_undoing_force_release() {
    let mut deployment = Deployment {
        contender: None,
        ..with_server_lists(THREE, THREE)
    };
    assert!(!finds(deployment, FORCED));
    deployment.rules.leaves_marker = false;
    assert!(finds(deployment, FORCED));
}

#[test]
fn p2_renewal_with_a_server_down_needs_repairs_before_a_majority_confirms() {
    let mut deployment = Deployment {
        down: Some(1),
        ..with_server_lists(THREE, THREE)
    };
    assert!(finds(deployment, RENEWED));
    deployment.rules.repairs_in_doubt = false;
    assert!(!finds(deployment, RENEWED));
}
