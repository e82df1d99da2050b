//! A client: one acquisition, from the first try until it has let go.
//!
//! What `src/acquire`, `src/keys` and the driver do with the answers and messages that come.

use super::fault::Fault;
use super::server::{Answer, Message, Name, Number, Tick};
use super::setup::Setup;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Client {
    pub(crate) phase: Phase,
    /// How long its lease lasts by its own count; at zero `is_lost` is true.
    pub(crate) lease: Tick,
    /// Its fencing number, while it holds.
    pub(crate) number: Number,
    /// A writer that goes on as a reader. It counts as one from when it asks for that.
    pub(crate) is_downgraded: bool,
    /// Others deleted the lock key that this lease was for.
    pub(crate) robbed: bool,
    /// Does not run: `SIGSTOP`.
    pub(crate) stopped: bool,
    /// How long ago it sent its last heartbeat (a timely network, and a fault).
    pub(crate) sent: Tick,
    /// How long ago it sent the last heartbeat that was answered (a fault).
    pub(crate) answered: Option<Tick>,
    /// How long it has held (a timely network).
    pub(crate) held: Tick,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Phase {
    Idle,
    /// Asked with the short script.
    Trying,
    /// Listens for a grant, and sends heartbeats.
    Waiting,
    /// Has a guard.
    Holding,
    /// Asked whether it may go on for a further handover window; nobody has a guard meanwhile.
    Keeping,
    /// Let go, or gave up, or lost.
    Done,
    Dead,
}

/// A request on its way to the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Request {
    pub(crate) from: Name,
    pub(crate) script: Script,
    /// How long ago it was sent.
    pub(crate) age: Tick,
    /// The client has not given up on the answer.
    pub(crate) awaited: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Script {
    Acquire,
    Enqueue,
    Keep,
    Leave,
    Release,
    Renew,
    Downgrade,
}

impl Client {
    pub(crate) const IDLE: Self = Self {
        phase: Phase::Idle,
        lease: 0,
        number: 0,
        is_downgraded: false,
        robbed: false,
        stopped: false,
        sent: 0,
        answered: None,
        held: 0,
    };

    pub(crate) fn runs(&self) -> bool {
        !self.stopped && self.phase != Phase::Dead
    }

    /// Whether its guard, if asked, would say that it is held.
    pub(crate) fn believes(&self) -> bool {
        self.phase == Phase::Holding && self.lease > 0
    }

    /// Takes an answer to a request that it still awaits; says what it sends in turn.
    pub(crate) fn answered(
        &mut self,
        request: &Request,
        answer: Answer,
        setup: &Setup,
    ) -> Option<Script> {
        let lease = setup.ttl.saturating_sub(request.age);
        match (request.script, answer) {
            (Script::Acquire | Script::Enqueue, Answer::Granted(number) | Answer::Told(number)) => {
                if lease == 0 {
                    // The next try goes under a new value: not this client's any more.
                    self.end();
                    return Some(Script::Leave);
                }
                self.hold(lease, number);
            }
            (Script::Acquire, _) => self.wait(setup),
            (Script::Enqueue, _) if setup.fault == Fault::LeaseFromLastAnswered => {
                self.answered = Some(request.age);
            }
            (Script::Keep, Answer::Granted(number)) => {
                if self.lease == 0 {
                    self.end();
                    return Some(Script::Release);
                }
                self.hold(self.lease.max(lease), number);
            }
            (Script::Renew | Script::Downgrade, Answer::Done(true)) if self.lease > 0 => {
                self.lease = self.lease.max(lease);
                self.robbed = false;
            }
            (
                Script::Renew | Script::Keep | Script::Downgrade,
                Answer::NotOurs | Answer::PassedOn,
            ) => self.end(),
            _ => {}
        }
        None
    }

    /// Takes a message; says what it sends in turn.
    pub(crate) fn told(&mut self, message: &Message, setup: &Setup) -> Option<Script> {
        match self.phase {
            Phase::Waiting => {
                let age = match setup.fault {
                    Fault::LeaseFromArrival => 0,
                    Fault::LeaseFromLastSent => self.sent,
                    Fault::LeaseFromLastAnswered => self.answered.unwrap_or(message.stamp),
                    _ => message.stamp,
                };
                let lease = message.life.saturating_sub(age);
                if lease > 0 {
                    self.hold(lease, message.number);
                    self.robbed = message.robbed;
                }
                None
            }
            Phase::Holding | Phase::Keeping if self.lease > 0 => {
                (setup.fault == Fault::HolderPassesOn).then_some(Script::Leave)
            }
            Phase::Dead => None,
            // Nobody here waits for this any more.
            _ => Some(Script::Leave),
        }
    }

    pub(crate) fn wait(&mut self, setup: &Setup) {
        self.phase = Phase::Waiting;
        if setup.counts_beats() {
            self.sent = setup.oldest();
        }
    }

    pub(crate) fn end(&mut self) {
        *self = Self {
            phase: Phase::Done,
            ..Self::IDLE
        };
    }

    pub(crate) fn die(&mut self) {
        *self = Self {
            phase: Phase::Dead,
            ..Self::IDLE
        };
    }

    pub(crate) fn pass_time(&mut self, setup: &Setup) {
        let oldest = setup.oldest();
        self.lease = self.lease.saturating_sub(1);
        if self.phase == Phase::Waiting {
            if setup.counts_beats() {
                self.sent = oldest.min(self.sent + 1);
            }
            self.answered = self.answered.map(|age| oldest.min(age + 1));
        }
        if self.phase == Phase::Holding && setup.is_timely() {
            self.held = oldest.min(self.held + 1);
        }
        self.robbed &= self.lease > 0;
    }

    fn hold(&mut self, lease: Tick, number: Number) {
        *self = Self {
            phase: Phase::Holding,
            lease,
            number,
            ..Self::IDLE
        };
    }
}
