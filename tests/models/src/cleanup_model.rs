//! Explores every order in which a claim can be cleaned up, and checks that no key outlives the
//! claim, that its holder never sees a false loss, and that the result of `close` is accurate.
//! Every decision is made by the crate's own `CleanupPlan`.
//!
//! The claim is either held, or its acquire is in flight and is then cancelled. A holder unlocks,
//! is cancelled while unlocking, drops its guard, or is closed. A queued release may be pipelined
//! with the next acquire, which may then block forever. A request can run at any time after it was
//! sent. A release can be lost before or after it runs, or be refused. One renewal may have started
//! while the claim was held. The TTL never expires. A quorum is modelled as two servers: one
//! represents the majority, and the other, which is not renewed, represents the servers that reply
//! later.
//!
//! The model assumes that an acquire whose connection broke either runs before the last of the
//! `REPEAT_DELAYS` has elapsed, or never runs.

#[path = "../../../src/backend/cleanup_plan.rs"]
mod plan;

use std::time::Duration;

use stateright::{Checker, Model, Property};

use plan::{CleanupPlan, Dispatch, Event, Next, REPEAT_DELAYS, Timer};

const NO_KEY_IS_LEFT: &str = "when the process has nothing left to do, the key is gone";
const NO_FALSE_LOSS: &str = "the holder's first release finds its key";
const CLOSE_OK_IS_ACCURATE: &str = "when close returns Ok, only a request in doubt can leave a key";
const CLOSE_RETRIES: &str = "close fails only if a release was refused after it began";

/// The maximum number of releases that are lost or refused.
const MAX_FAULTS: u8 = 2;
/// The time remaining while a minimum hold is active. It is longer than the first of the
/// `REPEAT_DELAYS`, and shorter than the last.
const MIN_HOLD: Duration = Duration::from_secs(3);

/// A rule of the plan. The model disables a rule by withholding an event from the plan, or by
/// overriding the plan's decision.
#[derive(Clone, Copy, PartialEq)]
enum Rule {
    RepeatAfterLateRenewal,
    RepeatAfterMinHold,
    CheckMinHoldAtSendTime,
    RepeatOnlyAfterReply,
    RepeatIfFollowUpReleaseIsLost,
    RepeatAfterDelays,
    RepeatIfCallerEnds,
    TrackOutstandingServers,
    RecordRefusal,
    RepeatOnClose,
    EndHeadStart,
}

struct Cleanup {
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
    /// An acquire has been sent but has not run yet.
    is_acquire_in_flight: bool,
    /// A release follows that acquire on its connection.
    has_follow_up_release: bool,
    /// The release queue. It is kept sorted, because releases can overtake each other.
    queue: Vec<Queued>,
    /// The requests in flight, kept sorted.
    in_flight: Vec<Request>,
    /// The latest timer, and whether it waits for the end of the minimum hold.
    timer: Option<(Timer, bool)>,
    timers_fired: usize,
    /// The release of a dropped guard has not had a reply, and has not been pipelined with an
    /// acquire yet.
    can_be_pipelined: bool,
    /// A request to the slower server is in flight on the caller's runtime, or on the watchdog's.
    has_caller_straggler: bool,
    has_watchdog_straggler: bool,
    is_closing: bool,
    faults: u8,
    was_refused: bool,
    was_refused_while_closing: bool,
    /// A repeated release was refused, so the key is left to expire, with a warning.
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
    /// Waiting for a connection.
    Begun,
    Sent,
    Run,
    /// Nothing is waiting for the reply, but the renewal may still run.
    InDoubt,
    Over,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Queued {
    Release,
    /// Waiting for the head start to end.
    Deferred,
    Leave,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Request {
    sender: Sender,
    sent_during_min_hold: bool,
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
    RunFollowUpRelease,
    BreakConnection,
    BeginRenewal,
    SendRenewal,
    RunRenewal,
    ReceiveRenewalReply,
    AbandonRenewal,
    Unlock,
    Drop,
    PipelineRelease,
    Close,
    /// This and the following actions carry an index into the queue or into the requests in flight.
    Dequeue(usize),
    Run(usize),
    ReceiveReply(usize),
    ReceiveMajorityReplies(usize),
    /// The request fails, or its caller is cancelled.
    Lose(usize),
    Refuse(usize),
    RunCallerStraggler,
    ShutDownCallerRuntime,
    RunWatchdogStraggler,
    EndMinHold,
    FireTimer,
}

impl Model for Cleanup {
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
            state.has_follow_up_release && !state.is_acquire_in_flight,
            Action::RunFollowUpRelease,
        );
        can(state.has_follow_up_release, Action::BreakConnection);
        can(
            is_holding && renewal == Renewal::NotBegun,
            Action::BeginRenewal,
        );
        can(renewal == Renewal::Begun, Action::SendRenewal);
        can(
            matches!(renewal, Renewal::Sent | Renewal::InDoubt),
            Action::RunRenewal,
        );
        can(renewal == Renewal::Run, Action::ReceiveRenewalReply);
        can(
            matches!(renewal, Renewal::Sent | Renewal::Run),
            Action::AbandonRenewal,
        );
        can(is_holding, Action::Unlock);
        can(is_holding, Action::Drop);
        can(
            state.can_be_pipelined && !state.is_in_min_hold,
            Action::PipelineRelease,
        );
        can(!state.is_closing, Action::Close);
        for index in 0..state.queue.len() {
            can(true, Action::Dequeue(index));
        }
        for (index, request) in state.in_flight.iter().enumerate() {
            let may_fail = state.faults < MAX_FAULTS;
            let is_from_watchdog = matches!(request.sender, Sender::Watchdog(_));
            can(!request.has_run, Action::Run(index));
            can(request.has_run, Action::ReceiveReply(index));
            can(
                request.has_run && state.has_minority_key,
                Action::ReceiveMajorityReplies(index),
            );
            can(may_fail, Action::Lose(index));
            can(
                may_fail && is_from_watchdog && !request.has_run,
                Action::Refuse(index),
            );
        }
        can(state.has_caller_straggler, Action::RunCallerStraggler);
        can(state.has_caller_straggler, Action::ShutDownCallerRuntime);
        can(state.has_watchdog_straggler, Action::RunWatchdogStraggler);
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
            Action::RunFollowUpRelease => {
                state.has_follow_up_release = false;
                state.key = Key::Absent;
            }
            Action::BreakConnection => {
                state.has_follow_up_release = false;
                self.report_if(
                    Rule::RepeatIfFollowUpReleaseIsLost,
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
            Action::ReceiveRenewalReply => {
                self.report(state, Event::RenewalReplied);
                self.end_renewal(state, Renewal::Over);
            }
            Action::AbandonRenewal if state.renewal == Renewal::Sent => {
                self.end_renewal(state, Renewal::InDoubt);
            }
            Action::AbandonRenewal => self.end_renewal(state, Renewal::Over),
            Action::Unlock => {
                state.owner = Owner::Gone;
                self.send(state, Sender::Holder);
            }
            Action::Drop => {
                state.owner = Owner::Gone;
                state.queue_background_release();
            }
            Action::PipelineRelease => {
                state.can_be_pipelined = false;
                self.report(state, Event::Pipelined);
                self.send(state, Sender::NextAcquire);
            }
            Action::Close => self.close(state),
            Action::Dequeue(index) => self.dequeue(state, index),
            Action::Run(index) => state.run_release(index),
            Action::ReceiveReply(index) => {
                state.has_minority_key = false;
                self.receive_reply(state, index);
            }
            Action::ReceiveMajorityReplies(index) => {
                self.record_straggler(state, state.in_flight[index].sender);
                self.receive_reply(state, index);
            }
            Action::Lose(index) => self.lose(state, index),
            Action::Refuse(index) => self.refuse(state, index),
            Action::RunCallerStraggler => {
                state.has_caller_straggler = false;
                state.has_minority_key = false;
                self.report(state, Event::AllServersReplied);
            }
            Action::ShutDownCallerRuntime => {
                state.has_caller_straggler = false;
                self.report_if(Rule::RepeatIfCallerEnds, state, Event::CallerShuttingDown);
            }
            Action::RunWatchdogStraggler => {
                state.has_watchdog_straggler = false;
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
                    && !state.has_caller_straggler;
                !is_over || state.was_refused || !state.has_key_for_ttl()
            }),
            Property::always(NO_FALSE_LOSS, |_, state: &State| !state.has_false_loss),
            Property::always(CLOSE_OK_IS_ACCURATE, |_, state: &State| {
                let is_ok = state.has_close_returned() && !state.plan.is_given_up();
                // A timer only remains if there is a request in doubt.
                let is_excused = state.timer.is_some() || state.was_leave_refused;
                !is_ok || is_excused || !state.has_key_for_ttl()
            }),
            Property::always(CLOSE_RETRIES, |_, state: &State| {
                let has_failed = state.has_close_returned() && state.plan.is_given_up();
                !has_failed || state.was_refused_while_closing
            }),
        ]
    }
}

// What the process does to drive the plan.
impl Cleanup {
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
                    Rule::RepeatAfterDelays
                };
                state.timer = self.has(rule).then_some((timer, awaits_min_hold));
            }
        }
    }

    fn end_renewal(&self, state: &mut State, next_phase: Renewal) {
        state.renewal = next_phase;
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
            sent_during_min_hold: state.is_in_min_hold,
            has_run: false,
        });
    }

    fn receive_reply(&self, state: &mut State, index: usize) {
        let request = state.in_flight.remove(index);
        state.can_be_pipelined = false;
        let remaining_min_hold = if state.is_in_min_hold {
            Some(MIN_HOLD)
        } else {
            let counts = request.sent_during_min_hold && self.has(Rule::CheckMinHoldAtSendTime);
            counts.then_some(Duration::ZERO)
        };
        self.report(state, Event::ReleaseReplied { remaining_min_hold });
    }

    fn record_straggler(&self, state: &mut State, sender: Sender) {
        if let Sender::Watchdog(_) = sender {
            state.has_watchdog_straggler = true;
            return;
        }
        state.has_caller_straggler = true;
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
            Sender::Holder | Sender::NextAcquire => state.queue_background_release(),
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
        self.has_follow_up_release = true;
        self.queue.push(Queued::Leave);
    }

    fn queue_background_release(&mut self) {
        self.queue.push(Queued::Release);
        self.can_be_pipelined = true;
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

    /// Returns whether everything that `close` waits for has finished. An acquire with a pipelined
    /// release may still be blocked.
    fn is_idle(&self) -> bool {
        let mut senders = self.in_flight.iter().map(|request| request.sender);
        self.owner == Owner::Gone
            && self.queue.is_empty()
            && senders.all(|sender| sender == Sender::NextAcquire)
            && !matches!(self.renewal, Renewal::Begun | Renewal::Sent | Renewal::Run)
            && !self.has_follow_up_release
            && !self.has_watchdog_straggler
    }

    fn has_close_returned(&self) -> bool {
        self.is_closing && self.is_idle()
    }

    fn has_key_for_ttl(&self) -> bool {
        self.key == Key::ForTtl || self.has_minority_key
    }
}

/// Asserts that the model violates `property` if `rule` is disabled.
#[track_caller]
fn assert_rule_is_needed(rule: Rule, property: &'static str) {
    let model = Cleanup {
        without: Some(rule),
    };
    let checker = model.checker().spawn_bfs().join();
    assert!(checker.discovery(property).is_some());
}

#[test]
fn p10_no_key_outlives_its_claim() {
    let checker = Cleanup { without: None }.checker().spawn_bfs().join();
    println!("{} states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
fn p9_detects_a_missing_release_after_a_late_renewal() {
    assert_rule_is_needed(Rule::RepeatAfterLateRenewal, NO_KEY_IS_LEFT);
}

#[test]
fn p9_detects_a_missing_release_after_the_minimum_hold_with_a_renewal_in_doubt() {
    assert_rule_is_needed(Rule::RepeatAfterMinHold, NO_KEY_IS_LEFT);
}

#[test]
fn p9_detects_a_reply_after_the_minimum_hold_being_mistaken_for_a_freed_key() {
    assert_rule_is_needed(Rule::CheckMinHoldAtSendTime, NO_KEY_IS_LEFT);
}

#[test]
fn p13_detects_a_repeated_release_that_overtakes_the_holders_release() {
    assert_rule_is_needed(Rule::RepeatOnlyAfterReply, NO_FALSE_LOSS);
}

#[test]
fn p10_detects_a_lost_follow_up_release_that_is_not_retried() {
    assert_rule_is_needed(Rule::RepeatIfFollowUpReleaseIsLost, NO_KEY_IS_LEFT);
}

#[test]
fn p10_detects_missing_delayed_releases_after_a_late_acquire() {
    assert_rule_is_needed(Rule::RepeatAfterDelays, NO_KEY_IS_LEFT);
}

#[test]
fn p12_detects_a_key_leaked_by_a_runtime_shutdown_before_all_servers_reply() {
    assert_rule_is_needed(Rule::RepeatIfCallerEnds, NO_KEY_IS_LEFT);
}

#[test]
fn p12_detects_a_close_that_ignores_outstanding_servers() {
    assert_rule_is_needed(Rule::TrackOutstandingServers, CLOSE_OK_IS_ACCURATE);
}

#[test]
fn detects_a_close_that_ignores_a_refused_release() {
    assert_rule_is_needed(Rule::RecordRefusal, CLOSE_OK_IS_ACCURATE);
}

#[test]
fn detects_a_close_that_does_not_retry_a_refused_release() {
    assert_rule_is_needed(Rule::RepeatOnClose, CLOSE_RETRIES);
}

#[test]
fn p9_detects_a_release_that_is_stuck_in_a_blocked_acquire() {
    assert_rule_is_needed(Rule::EndHeadStart, NO_KEY_IS_LEFT);
}
