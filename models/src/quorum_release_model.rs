//! What one server of a quorum is sent by one holder, in every order: no repair and no late acquire
//! outlives the release. Servers do not depend on each other in this, so one is enough.
//!
//! Somebody else may have the key at first, and gives it up at any moment; until then an acquire and
//! a repair are refused. A lease vanishes at any moment. A request is carried out at any moment
//! after it was sent, or never; a release that was sent behind a request that was cut short goes the same
//! way, so it is carried out after it or not at all. The release that is sent at once may go that
//! way, too; then there is no other behind that request. Renewals answer what they found when they were
//! carried out, at any later moment. An answer "no such key" starts a repair, and so does the
//! refusal of the acquire, if the claim has not ended. A server that refused all it was sent is not
//! released.
//!
//! Any release may fail, and is then repeated from the server's backlog (`src/backend/quorum/backlog.rs`)
//! until it is carried out. The model assumes that a release fails with its connection, so that what was
//! sent before it on that connection has been carried out, or never will be. It also assumes that the
//! reply to a repeated release comes at once. Where either is not so, the TTL frees the key.

use stateright::{Checker, Model, Property};

const RELEASED: &str = "once all releases are carried out, nothing sets the key again";

#[derive(Clone, Copy)]
struct Rules {
    /// S1: no repair begins when the claim has ended.
    no_repair_after_the_end: bool,
    /// S2: a release is sent again behind the requests that were under way on other connections.
    release_again: bool,
    /// S2: the release that is sent at once stands for one behind a request only on its connection.
    distinguishes_connections: bool,
    /// S3: a refusal speaks for its own request alone.
    refusals_are_counted: bool,
    /// The release that is sent at once goes into the backlog if it fails.
    retries_failed_release: bool,
    /// So does a release behind a request.
    retries_failed_follow_ups: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    ours: bool,
    foreign: bool,
    ended: bool,
    /// The release that is sent at once goes the way of the acquire, or of the repair.
    release_connection: SharedConnection,
    /// Requests that may have set the key, or may yet, as the client knows.
    possible_grants: u8,
    acquire: Request,
    repair: Request,
    renewal: Renewal,
    /// The release that is sent at once, on any connection.
    release: Request,
    /// The one behind an acquire, on its connection.
    acquire_follow_up: Request,
    repair_follow_up: Request,
    /// The backlog has a release. One that fails again stays there, which changes no state.
    is_in_backlog: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Request {
    #[default]
    None,
    Sent,
    /// Carried out in vain, which is not known yet.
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
        // What was under way at the end is cut short, so nobody hears.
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
    /// Sets the key, if it is nobody else's.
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
        // More are like these.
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
