//! How one claim is given up, in every order: no key outlives it, its holder is told of no loss, and `close`
//! says the truth. All decisions are those of the crate's own `CleanupPlan`.
//!
//! The claim is held, or its acquire is in flight and then cancelled. A holder unlocks, is cancelled
//! while it does, drops its guard, or is closed. The next acquire may take a queued release along, and then
//! be blocked for ever. A request runs at any moment after it was sent; a release can be lost before or after
//! that, or be refused. One renewal may have begun while the claim was held. The TTL never ends. A quorum is
//! two servers: one stands for the majority, and one, which is not renewed, for those that reply later.
//!
//! It is assumed that an acquire whose connection broke runs before the last of the pauses ends, or never.

#[path = "../../src/backend/cleanup_plan.rs"]
mod plan;

use std::time::Duration;

use stateright::{Checker, Model, Property};

use plan::{CleanupPlan, Dispatch, Event, Next, REPEAT_DELAYS, Timer};

const NO_KEY_IS_LEFT: &str = "when the process has nothing left to do, the key is gone";
const NO_FALSE_LOSS: &str = "the holder's first release finds its key";
const CLOSE_IS_TRUE: &str = "when close returns Ok, only a request in doubt can leave a key";
const CLOSE_REPEATS: &str = "close fails only if a release was refused after it began";

/// How many releases are lost or refused at most.
const MAX_FAULTS: u8 = 2;
/// What is left of a minimum hold that is not over. Longer than the first of the pauses, and shorter than the
/// last.
const MIN_HOLD: Duration = Duration::from_secs(3);

/// A rule of the plan. The model breaks it by withholding an event from the plan, or by overruling the plan.
#[derive(Clone, Copy, PartialEq)]
enum Rule {
    RepeatAfterLateRenewal,
    RepeatAfterMinHold,
    JudgeMinHoldWhenSent,
    RepeatOnlyAfterReply,
    RepeatIfReleaseBehindIsLost,
    RepeatAfterPauses,
    RepeatIfCallerEnds,
    TrackOutstandingServers,
    RecordRefusal,
    RepeatOnClose,
    EndHeadStart,
}

struct CleanUp {
    without: Option<Rule>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    plan: CleanupPlan,
    key: Key,
    /// Whether the slower server of a quorum has the key.
    has_minority_key: bool,
    is_in_min_hold: bool,
    owner: Owner,
    renewal: Renewal,
    /// An acquire that was sent and has not run.
    is_acquire_in_flight: bool,
    /// A release follows that acquire on its connection.
    has_release_behind: bool,
    /// The release queue, sorted: releases overtake each other.
    queue: Vec<Queued>,
    /// Sorted.
    in_flight: Vec<Request>,
    /// The latest timer, and whether it waits for the end of the minimum hold.
    timer: Option<(Timer, bool)>,
    timers_fired: usize,
    /// The release of a dropped guard has no reply, and no acquire has taken it along yet.
    can_be_taken_along: bool,
    /// A request to the slower server is in flight on the caller's runtime, or on the watchdog's.
    has_callers_straggler: bool,
    has_watchdogs_straggler: bool,
    is_closing: bool,
    faults: u8,
    was_refused: bool,
    was_refused_while_closing: bool,
    /// A repetition was refused, after which the key is left to its TTL with a warning.
    was_leave_refused: bool,
    has_false_loss: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Key {
    #[default]
    Absent,
    ForTtl,
    ForMinHold,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Owner {
    Acquiring,
    Holding,
    #[default]
    Gone,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Renewal {
    #[default]
    NotBegun,
    /// Waits for a connection.
    Begun,
    Sent,
    Run,
    /// Nobody waits for it, and it may yet run.
    InDoubt,
    Over,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Queued {
    Release,
    /// Waits for the end of the head start.
    Deferred,
    Leave,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Request {
    sender: Sender,
    leaves_taken: bool,
    has_run: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Sender {
    Holder,
    NextAcquire,
    Watchdog(Queued),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    RunAcquire,
    CancelAcquire,
    RunReleaseBehind,
    BreakConnection,
    BeginRenewal,
    SendRenewal,
    RunRenewal,
    HearOfRenewal,
    GiveUpRenewal,
    Unlock,
    Drop,
    TakeAlong,
    Close,
    /// These have an index into the queue, or into the requests in flight.
    Dequeue(usize),
    Run(usize),
    Hear(usize),
    HearFromMajority(usize),
    /// The request fails, or its caller is cancelled.
    Lose(usize),
    Refuse(usize),
    RunCallersStraggler,
    EndCallersRuntime,
    RunWatchdogsStraggler,
    EndMinHold,
    FireTimer,
}

impl Model for CleanUp {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut states = vec![State {
            owner: Owner::Acquiring,
            is_acquire_in_flight: true,
            ..State::default()
        }];
        for is_in_min_hold in [false, true] {
            states.extend([false, true].map(|has_minority_key| State {
                owner: Owner::Holding,
                key: Key::ForTtl,
                is_in_min_hold,
                has_minority_key,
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
        let is_holding = state.owner == Owner::Holding;
        let renewal = state.renewal;
        can(state.is_acquire_in_flight, Action::RunAcquire);
        can(state.owner == Owner::Acquiring, Action::CancelAcquire);
        can(
            state.has_release_behind && !state.is_acquire_in_flight,
            Action::RunReleaseBehind,
        );
        can(state.has_release_behind, Action::BreakConnection);
        can(
            is_holding && renewal == Renewal::NotBegun,
            Action::BeginRenewal,
        );
        can(renewal == Renewal::Begun, Action::SendRenewal);
        can(
            matches!(renewal, Renewal::Sent | Renewal::InDoubt),
            Action::RunRenewal,
        );
        can(renewal == Renewal::Run, Action::HearOfRenewal);
        can(
            matches!(renewal, Renewal::Sent | Renewal::Run),
            Action::GiveUpRenewal,
        );
        can(is_holding, Action::Unlock);
        can(is_holding, Action::Drop);
        can(
            state.can_be_taken_along && !state.is_in_min_hold,
            Action::TakeAlong,
        );
        can(!state.is_closing, Action::Close);
        for index in 0..state.queue.len() {
            can(true, Action::Dequeue(index));
        }
        for (index, request) in state.in_flight.iter().enumerate() {
            let may_fail = state.faults < MAX_FAULTS;
            let is_watchdogs = matches!(request.sender, Sender::Watchdog(_));
            can(!request.has_run, Action::Run(index));
            can(request.has_run, Action::Hear(index));
            can(
                request.has_run && state.has_minority_key,
                Action::HearFromMajority(index),
            );
            can(may_fail, Action::Lose(index));
            can(
                may_fail && is_watchdogs && !request.has_run,
                Action::Refuse(index),
            );
        }
        can(state.has_callers_straggler, Action::RunCallersStraggler);
        can(state.has_callers_straggler, Action::EndCallersRuntime);
        can(state.has_watchdogs_straggler, Action::RunWatchdogsStraggler);
        can(state.is_in_min_hold, Action::EndMinHold);
        let is_due = |(_, awaits_min_hold)| !(awaits_min_hold && state.is_in_min_hold);
        can(state.timer.is_some_and(is_due), Action::FireTimer);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut next = last.clone();
        let state = &mut next;
        match action {
            Action::RunAcquire => {
                state.is_acquire_in_flight = false;
                state.key = Key::ForTtl;
            }
            Action::CancelAcquire => state.cancel_acquire(),
            Action::RunReleaseBehind => {
                state.has_release_behind = false;
                state.key = Key::Absent;
            }
            Action::BreakConnection => {
                state.has_release_behind = false;
                self.report_if(
                    Rule::RepeatIfReleaseBehindIsLost,
                    state,
                    Event::FollowUpReleaseLost,
                );
            }
            Action::BeginRenewal => state.renewal = Renewal::Begun,
            Action::SendRenewal => {
                state.renewal = Renewal::Sent;
                self.report(state, Event::RenewalSent);
            }
            Action::RunRenewal => state.run_renewal(),
            Action::HearOfRenewal => {
                self.report(state, Event::RenewalReplied);
                self.end_renewal(state, Renewal::Over);
            }
            Action::GiveUpRenewal if state.renewal == Renewal::Sent => {
                self.end_renewal(state, Renewal::InDoubt);
            }
            Action::GiveUpRenewal => self.end_renewal(state, Renewal::Over),
            Action::Unlock => {
                state.owner = Owner::Gone;
                self.send(state, Sender::Holder);
            }
            Action::Drop => {
                state.owner = Owner::Gone;
                state.leave_to_watchdog();
            }
            Action::TakeAlong => {
                state.can_be_taken_along = false;
                self.report(state, Event::Pipelined);
                self.send(state, Sender::NextAcquire);
            }
            Action::Close => self.close(state),
            Action::Dequeue(index) => self.dequeue(state, index),
            Action::Run(index) => state.run_release(index),
            Action::Hear(index) => {
                state.has_minority_key = false;
                self.hear(state, index);
            }
            Action::HearFromMajority(index) => {
                self.leave_straggler(state, state.in_flight[index].sender);
                self.hear(state, index);
            }
            Action::Lose(index) => self.lose(state, index),
            Action::Refuse(index) => self.refuse(state, index),
            Action::RunCallersStraggler => {
                state.has_callers_straggler = false;
                state.has_minority_key = false;
                self.report(state, Event::AllServersReplied);
            }
            Action::EndCallersRuntime => {
                state.has_callers_straggler = false;
                self.report_if(Rule::RepeatIfCallerEnds, state, Event::CallerShuttingDown);
            }
            Action::RunWatchdogsStraggler => {
                state.has_watchdogs_straggler = false;
                state.has_minority_key = false;
            }
            Action::EndMinHold => {
                state.is_in_min_hold = false;
                if state.key == Key::ForMinHold {
                    state.key = Key::Absent;
                }
            }
            Action::FireTimer => {
                let (timer, _) = state.timer.take()?;
                state.timers_fired += 1;
                state.is_acquire_in_flight &= state.timers_fired < REPEAT_DELAYS.len();
                self.report(state, Event::TimerFired(timer));
            }
        }
        state.queue.sort();
        state.in_flight.sort();
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NO_KEY_IS_LEFT, |_, state: &State| {
                let is_over = state.is_idle()
                    && state.timer.is_none()
                    && !state.is_in_min_hold
                    && !state.has_callers_straggler;
                !is_over || state.was_refused || !state.has_key_for_ttl()
            }),
            Property::always(NO_FALSE_LOSS, |_, state: &State| !state.has_false_loss),
            Property::always(CLOSE_IS_TRUE, |_, state: &State| {
                let is_ok = state.has_close_returned() && !state.plan.is_given_up();
                // A timer is left only for a request in doubt.
                let is_excused = state.timer.is_some() || state.was_leave_refused;
                !is_ok || is_excused || !state.has_key_for_ttl()
            }),
            Property::always(CLOSE_REPEATS, |_, state: &State| {
                let has_failed = state.has_close_returned() && state.plan.is_given_up();
                !has_failed || state.was_refused_while_closing
            }),
        ]
    }
}

// What the process does around the plan.
impl CleanUp {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn report_if(&self, rule: Rule, state: &mut State, event: Event) {
        if self.has(rule) {
            self.report(state, event);
        }
    }

    fn report(&self, state: &mut State, event: Event) {
        match state.plan.on(event) {
            Next::Nothing | Next::Warn => {}
            Next::Release => state.queue.push(Queued::Release),
            Next::Leave => state.queue.push(Queued::Leave),
            Next::LeaveAfter(wait, timer) => {
                let awaits_min_hold = !REPEAT_DELAYS.contains(&wait);
                let rule = if awaits_min_hold {
                    Rule::RepeatAfterMinHold
                } else {
                    Rule::RepeatAfterPauses
                };
                state.timer = self.has(rule).then_some((timer, awaits_min_hold));
            }
        }
    }

    fn end_renewal(&self, state: &mut State, rest: Renewal) {
        state.renewal = rest;
        self.report_if(Rule::RepeatAfterLateRenewal, state, Event::RenewalEnded);
        if !self.has(Rule::RepeatOnlyAfterReply) && state.owner == Owner::Gone {
            state.queue.push(Queued::Leave);
        }
    }

    fn close(&self, state: &mut State) {
        state.is_closing = true;
        match state.owner {
            Owner::Acquiring => state.cancel_acquire(),
            Owner::Holding => state.queue.push(Queued::Release),
            Owner::Gone => {}
        }
        state.owner = Owner::Gone;
        if state.plan.is_unfinished() {
            self.report_if(Rule::RepeatOnClose, state, Event::Closing);
        }
    }

    fn dequeue(&self, state: &mut State, index: usize) {
        match state.queue.remove(index) {
            Queued::Leave => self.send(state, Sender::Watchdog(Queued::Leave)),
            Queued::Deferred if !self.has(Rule::EndHeadStart) => {}
            Queued::Release | Queued::Deferred => match state.plan.dispatch() {
                Dispatch::Send => self.send(state, Sender::Watchdog(Queued::Release)),
                Dispatch::Defer => state.queue.push(Queued::Deferred),
                Dispatch::Skip => {}
            },
        }
    }

    fn send(&self, state: &mut State, sender: Sender) {
        self.report(state, Event::ReleaseSent);
        state.in_flight.push(Request {
            sender,
            leaves_taken: state.is_in_min_hold,
            has_run: false,
        });
    }

    fn hear(&self, state: &mut State, index: usize) {
        let request = state.in_flight.remove(index);
        state.can_be_taken_along = false;
        let remaining_min_hold = if state.is_in_min_hold {
            Some(MIN_HOLD)
        } else {
            let counts = request.leaves_taken && self.has(Rule::JudgeMinHoldWhenSent);
            counts.then_some(Duration::ZERO)
        };
        self.report(state, Event::ReleaseReplied { remaining_min_hold });
    }

    fn leave_straggler(&self, state: &mut State, sender: Sender) {
        if let Sender::Watchdog(_) = sender {
            state.has_watchdogs_straggler = true;
            return;
        }
        state.has_callers_straggler = true;
        self.report_if(
            Rule::TrackOutstandingServers,
            state,
            Event::ServersOutstanding,
        );
        if state.is_closing {
            self.report(state, Event::CallerShuttingDown);
        }
    }

    fn lose(&self, state: &mut State, index: usize) {
        state.faults += 1;
        match state.in_flight.remove(index).sender {
            Sender::Holder | Sender::NextAcquire => state.leave_to_watchdog(),
            watchdog @ Sender::Watchdog(_) => self.send(state, watchdog),
        }
    }

    fn refuse(&self, state: &mut State, index: usize) {
        let was_held = state.in_flight.remove(index).sender == Sender::Watchdog(Queued::Release);
        state.faults += 1;
        state.was_refused = true;
        state.was_refused_while_closing |= state.is_closing;
        state.was_leave_refused |= !was_held;
        self.report_if(Rule::RecordRefusal, state, Event::GivenUp { was_held });
    }
}

impl State {
    fn cancel_acquire(&mut self) {
        self.owner = Owner::Gone;
        self.has_release_behind = true;
        self.queue.push(Queued::Leave);
    }

    fn leave_to_watchdog(&mut self) {
        self.queue.push(Queued::Release);
        self.can_be_taken_along = true;
    }

    fn run_renewal(&mut self) {
        if self.key != Key::Absent {
            self.key = Key::ForTtl;
        }
        self.renewal = match self.renewal {
            Renewal::Sent => Renewal::Run,
            _ => Renewal::Over,
        };
    }

    fn run_release(&mut self, index: usize) {
        let request = &mut self.in_flight[index];
        request.has_run = true;
        self.has_false_loss |= request.sender == Sender::Holder && self.key == Key::Absent;
        let is_left_taken = self.key != Key::Absent && self.is_in_min_hold;
        self.key = if is_left_taken {
            Key::ForMinHold
        } else {
            Key::Absent
        };
    }

    /// Whether all has ended that `close` waits for. An acquire that has taken the release along may be blocked.
    fn is_idle(&self) -> bool {
        let mut senders = self.in_flight.iter().map(|request| request.sender);
        self.owner == Owner::Gone
            && self.queue.is_empty()
            && senders.all(|sender| sender == Sender::NextAcquire)
            && !matches!(self.renewal, Renewal::Begun | Renewal::Sent | Renewal::Run)
            && !self.has_release_behind
            && !self.has_watchdogs_straggler
    }

    fn has_close_returned(&self) -> bool {
        self.is_closing && self.is_idle()
    }

    fn has_key_for_ttl(&self) -> bool {
        self.key == Key::ForTtl || self.has_minority_key
    }
}

/// Asserts that the model without a rule has a state that breaks a property.
#[track_caller]
fn assert_needed(rule: Rule, property: &'static str) {
    let model = CleanUp {
        without: Some(rule),
    };
    let checker = model.checker().spawn_bfs().join();
    assert!(checker.discovery(property).is_some());
}

#[test]
fn p10_no_key_outlives_its_claim() {
    let checker = CleanUp { without: None }.checker().spawn_bfs().join();
    println!("{} states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
fn p9_a_late_renewal_without_another_release_is_found() {
    assert_needed(Rule::RepeatAfterLateRenewal, NO_KEY_IS_LEFT);
}

#[test]
fn p9_a_renewal_in_doubt_without_a_release_after_the_minimum_hold_is_found() {
    assert_needed(Rule::RepeatAfterMinHold, NO_KEY_IS_LEFT);
}

#[test]
fn p9_a_reply_after_the_minimum_hold_that_is_taken_for_a_freed_key_is_found() {
    assert_needed(Rule::JudgeMinHoldWhenSent, NO_KEY_IS_LEFT);
}

#[test]
fn p13_a_repetition_that_overtakes_the_holders_release_is_found() {
    assert_needed(Rule::RepeatOnlyAfterReply, NO_FALSE_LOSS);
}

#[test]
fn p10_a_lost_release_behind_an_acquire_that_is_not_repeated_is_found() {
    assert_needed(Rule::RepeatIfReleaseBehindIsLost, NO_KEY_IS_LEFT);
}

#[test]
fn p10_a_late_acquire_without_releases_after_pauses_is_found() {
    assert_needed(Rule::RepeatAfterPauses, NO_KEY_IS_LEFT);
}

#[test]
fn p12_a_runtime_that_ends_before_all_servers_have_replied_is_found() {
    assert_needed(Rule::RepeatIfCallerEnds, NO_KEY_IS_LEFT);
}

#[test]
fn p12_a_close_that_does_not_know_of_outstanding_servers_is_found() {
    assert_needed(Rule::TrackOutstandingServers, CLOSE_IS_TRUE);
}

#[test]
fn a_close_that_does_not_know_of_a_refusal_is_found() {
    assert_needed(Rule::RecordRefusal, CLOSE_IS_TRUE);
}

#[test]
fn a_close_that_does_not_repeat_a_refused_release_is_found() {
    assert_needed(Rule::RepeatOnClose, CLOSE_REPEATS);
}

#[test]
fn p9_a_release_that_is_left_to_a_blocked_acquire_is_found() {
    assert_needed(Rule::EndHeadStart, NO_KEY_IS_LEFT);
}
