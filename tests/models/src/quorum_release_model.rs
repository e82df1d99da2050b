//! Explores every order of the requests that one holder sends to one server in a quorum, and checks
//! that no repair or late acquire outlives the release. Servers are independent in this respect, so
//! one is enough.
//!
//! A foreign client may have the key at the start and release it at any time. Until then, acquires
//! and repairs are refused. A lease can disappear at any time. A request runs at any time after it
//! was sent, or never. A follow-up release uses the same connection as the interrupted request that
//! it follows, so it runs after that request or not at all. The immediate release may also use that
//! connection, in which case no follow-up release is sent. The reply to a renewal arrives at any
//! later time, and reports what the renewal found when it ran. A "no such key" reply starts a
//! repair, as does a refused acquire, unless the claim has ended. No release is sent to a server
//! that refused every request.
//!
//! Any release may fail, and is then retried from the server's backlog
//! (`src/backend/quorum/backlog.rs`) until it runs. The model assumes that a release fails together
//! with its connection, so anything sent earlier on that connection has either run or never will.
//! It also assumes that the reply to a retried release arrives immediately. If either assumption
//! does not hold, the TTL frees the key.

use stateright::{Checker, Model, Property};

const RELEASED: &str = "once all releases are carried out, nothing sets the key again";

#[derive(Clone, Copy)]
struct Rules {
    /// S1: no repair starts after the claim has ended.
    no_repair_after_the_end: bool,
    /// S2: a follow-up release is sent after each request that was in flight on another connection.
    release_again: bool,
    /// S2: the immediate release only replaces a follow-up release on the same connection.
    distinguishes_connections: bool,
    /// S3: a refusal only applies to its own request.
    refusals_are_counted: bool,
    /// The immediate release is added to the backlog if it fails.
    retries_failed_release: bool,
    /// A follow-up release is added to the backlog if it fails.
    retries_failed_follow_ups: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    ours: bool,
    foreign: bool,
    ended: bool,
    /// Whether the immediate release shares a connection with the acquire or the repair.
    release_connection: SharedConnection,
    /// The number of requests that, as far as the client knows, may have set the key or may still
    /// set it.
    possible_grants: u8,
    acquire: Request,
    repair: Request,
    renewal: Renewal,
    /// The immediate release, which may use any connection.
    release: Request,
    /// The release that follows the acquire on its connection.
    acquire_follow_up: Request,
    repair_follow_up: Request,
    /// The backlog contains a release. If it fails again it stays there, which does not change the
    /// state.
    is_in_backlog: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Request {
    #[default]
    None,
    Sent,
    /// The request ran and was refused, but the client does not know yet.
    Refused,
    Done,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum SharedConnection {
    #[default]
    Other,
    Acquire,
    Repair,
    Both,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Renewal {
    #[default]
    None,
    Sent,
    FoundNothing,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Acquire,
    SendRenewal,
    Renew,
    ReceiveRenewalReply,
    Repair,
    ReceiveAcquireRefusal,
    ReceiveRepairRefusal,
    ForeignRelease,
    EndClaim,
    Release,
    RunAcquireFollowUp,
    RunRepairFollowUp,
    FailRelease,
    FailAcquireFollowUp,
    FailRepairFollowUp,
    ReleaseFromBacklog,
    Expire,
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut states = Vec::new();
        for release_connection in [
            SharedConnection::Other,
            SharedConnection::Acquire,
            SharedConnection::Repair,
            SharedConnection::Both,
        ] {
            states.extend([false, true].map(|foreign| State {
                acquire: Request::Sent,
                possible_grants: 1,
                foreign,
                release_connection,
                ..State::default()
            }));
        }
        states
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let mut can = |condition: bool, action: Action| {
            if condition {
                actions.push(action);
            }
        };
        can(state.acquire == Request::Sent, Action::Acquire);
        can(
            state.renewal == Renewal::None && !state.ended,
            Action::SendRenewal,
        );
        can(state.renewal == Renewal::Sent, Action::Renew);
        can(
            state.renewal == Renewal::FoundNothing,
            Action::ReceiveRenewalReply,
        );
        can(state.repair == Request::Sent, Action::Repair);
        // Requests in flight when the claim ends are interrupted, so their replies are never seen.
        can(
            state.acquire == Request::Refused && !state.ended,
            Action::ReceiveAcquireRefusal,
        );
        can(
            state.repair == Request::Refused && !state.ended,
            Action::ReceiveRepairRefusal,
        );
        can(state.foreign, Action::ForeignRelease);
        can(!state.ended, Action::EndClaim);
        can(
            state.release == Request::Sent
                && !(state.release_connection.is_shared_with_acquire()
                    && state.acquire == Request::Sent)
                && !(state.release_connection.is_shared_with_repair()
                    && state.repair == Request::Sent),
            Action::Release,
        );
        let can_follow = |first: Request, second: Request| {
            matches!(first, Request::Done | Request::Refused) && second == Request::Sent
        };
        can(
            can_follow(state.acquire, state.acquire_follow_up),
            Action::RunAcquireFollowUp,
        );
        can(
            can_follow(state.repair, state.repair_follow_up),
            Action::RunRepairFollowUp,
        );
        can(state.release == Request::Sent, Action::FailRelease);
        can(
            state.acquire_follow_up == Request::Sent,
            Action::FailAcquireFollowUp,
        );
        can(
            state.repair_follow_up == Request::Sent,
            Action::FailRepairFollowUp,
        );
        can(state.is_in_backlog, Action::ReleaseFromBacklog);
        can(state.ours, Action::Expire);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = *last;
        match action {
            Action::Acquire => state.acquire = state.set(),
            Action::SendRenewal => state.renewal = Renewal::Sent,
            Action::Renew => {
                state.renewal = if state.ours {
                    Renewal::None
                } else {
                    Renewal::FoundNothing
                };
            }
            Action::ReceiveRenewalReply => {
                state.renewal = Renewal::None;
                self.begin_repair(&mut state);
            }
            Action::Repair => state.repair = state.set(),
            Action::ReceiveAcquireRefusal => {
                state.acquire = Request::Done;
                self.count_refusal(&mut state);
                self.begin_repair(&mut state);
            }
            Action::ReceiveRepairRefusal => {
                state.repair = Request::Done;
                self.count_refusal(&mut state);
                self.begin_repair(&mut state);
            }
            Action::ForeignRelease => state.foreign = false,
            Action::EndClaim => {
                state.ended = true;
                if state.possible_grants > 0 {
                    state.release = Request::Sent;
                }
                let alike = !self.distinguishes_connections;
                let again = |request, is_behind: bool| {
                    self.release_again && request == Request::Sent && !is_behind && !alike
                };
                if again(
                    state.acquire,
                    state.release_connection.is_shared_with_acquire(),
                ) {
                    state.acquire_follow_up = Request::Sent;
                }
                if again(
                    state.repair,
                    state.release_connection.is_shared_with_repair(),
                ) {
                    state.repair_follow_up = Request::Sent;
                }
            }
            Action::Release => {
                state.release = Request::Done;
                state.ours = false;
            }
            Action::RunAcquireFollowUp => {
                state.acquire_follow_up = Request::Done;
                state.ours = false;
            }
            Action::RunRepairFollowUp => {
                state.repair_follow_up = Request::Done;
                state.ours = false;
            }
            Action::FailRelease => {
                state.release = Request::Done;
                if state.release_connection.is_shared_with_acquire() {
                    state.acquire = Request::Done;
                }
                if state.release_connection.is_shared_with_repair() {
                    state.repair = Request::Done;
                }
                state.is_in_backlog |= self.retries_failed_release;
            }
            Action::FailAcquireFollowUp => {
                (state.acquire, state.acquire_follow_up) = (Request::Done, Request::Done);
                state.is_in_backlog |= self.retries_failed_follow_ups;
            }
            Action::FailRepairFollowUp => {
                (state.repair, state.repair_follow_up) = (Request::Done, Request::Done);
                state.is_in_backlog |= self.retries_failed_follow_ups;
            }
            Action::ReleaseFromBacklog => {
                state.is_in_backlog = false;
                state.ours = false;
            }
            Action::Expire => state.ours = false,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(RELEASED, |_, state: &State| {
            let waits = |release: Request| release == Request::Sent;
            let releases = [
                state.release,
                state.acquire_follow_up,
                state.repair_follow_up,
            ];
            let is_release_pending = state.is_in_backlog || releases.into_iter().any(waits);
            !state.ended || !state.ours || is_release_pending
        })]
    }
}

impl SharedConnection {
    fn is_shared_with_acquire(self) -> bool {
        matches!(self, Self::Acquire | Self::Both)
    }

    fn is_shared_with_repair(self) -> bool {
        matches!(self, Self::Repair | Self::Both)
    }
}

impl State {
    /// Sets the key, unless a foreign client has it.
    fn set(&mut self) -> Request {
        self.ours |= !self.foreign;
        if self.foreign {
            Request::Refused
        } else {
            Request::Done
        }
    }
}

impl Rules {
    fn begin_repair(&self, state: &mut State) {
        let may_begin = !state.ended || !self.no_repair_after_the_end;
        let is_idle = matches!(state.repair, Request::None | Request::Done);
        // Further repairs would behave the same as these.
        if may_begin && is_idle && state.possible_grants < 3 {
            state.repair = Request::Sent;
            state.possible_grants += 1;
        }
    }

    fn count_refusal(&self, state: &mut State) {
        if self.refusals_are_counted {
            state.possible_grants -= 1;
        } else {
            state.possible_grants = 0;
        }
    }
}

const ALL_RULES: Rules = Rules {
    no_repair_after_the_end: true,
    release_again: true,
    distinguishes_connections: true,
    refusals_are_counted: true,
    retries_failed_release: true,
    retries_failed_follow_ups: true,
};

fn is_broken(rules: Rules) -> bool {
    let checker = rules.checker().spawn_bfs().join();
    checker.discovery(RELEASED).is_some()
}

#[test]
fn p10_no_repair_and_no_late_acquire_outlives_the_release() {
    assert!(!is_broken(ALL_RULES));
}

#[test]
fn p10_detects_a_repair_that_starts_after_the_claim_has_ended() {
    assert!(is_broken(Rules {
        no_repair_after_the_end: false,
        ..ALL_RULES
    }));
}

#[test]
fn p10_detects_a_missing_follow_up_release() {
    assert!(is_broken(Rules {
        release_again: false,
        ..ALL_RULES
    }));
}

#[test]
fn p10_detects_a_release_on_another_connection_being_mistaken_for_a_follow_up() {
    assert!(is_broken(Rules {
        distinguishes_connections: false,
        ..ALL_RULES
    }));
}

#[test]
fn p10_detects_one_refusal_being_applied_to_all_requests() {
    assert!(is_broken(Rules {
        refusals_are_counted: false,
        ..ALL_RULES
    }));
}

#[test]
fn p9_detects_a_failed_release_that_is_not_retried() {
    assert!(is_broken(Rules {
        retries_failed_release: false,
        ..ALL_RULES
    }));
}

#[test]
fn p10_detects_a_failed_follow_up_release_that_is_not_retried() {
    assert!(is_broken(Rules {
        retries_failed_follow_ups: false,
        ..ALL_RULES
    }));
}
