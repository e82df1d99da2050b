//! A client: one acquisition, from the first try until it has let go.
//!
//! What `src/acquire`, `src/keys` and the driver do with the answers and messages that come.

use super::fault::Fault;
use super::server::{Message, Name, Reply, Tick, Token};
use super::setup::Setup;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Client {
    pub(crate) phase: Phase,
    /// How long its lease lasts by its own count; at zero `is_lost` is true.
    pub(crate) lease: Tick,
    /// Its fencing number, while it holds.
    pub(crate) token: Token,
    /// A writer that goes on as a reader. It counts as one from when it asks for that.
    pub(crate) is_downgraded: bool,
    /// Others deleted the lock key that this lease was for.
    pub(crate) key_deleted: bool,
    /// Does not run: `SIGSTOP`.
    pub(crate) stopped: bool,
    /// How long ago it sent its last heartbeat (a timely network, and a fault).
    pub(crate) heartbeat_age: Tick,
    /// How long ago it sent the last heartbeat that was answered (a fault).
    pub(crate) acked_heartbeat_age: Option<Tick>,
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
        token: 0,
        is_downgraded: false,
        key_deleted: false,
        stopped: false,
        heartbeat_age: 0,
        acked_heartbeat_age: None,
        held: 0,
    };

    pub(crate) fn is_running(&self) -> bool {
        !self.stopped && self.phase != Phase::Dead
    }

    /// Whether its guard, if asked, would say that it is held.
    pub(crate) fn believes_it_holds(&self) -> bool {
        self.phase == Phase::Holding && self.lease > 0
    }

    /// Takes an answer to a request that it still awaits; says what it sends in turn.
    pub(crate) fn on_reply(
        &mut self,
        request: &Request,
        reply: Reply,
        setup: &Setup,
    ) -> Option<Script> {
        let lease = setup.ttl.saturating_sub(request.age);
        match (request.script, reply) {
            (
                Script::Acquire | Script::Enqueue,
                Reply::Granted(token) | Reply::AlreadyGranted(token),
            ) => {
                if lease == 0 {
                    // The next try goes under a new value: not this client's any more.
                    self.end();
                    return Some(Script::Leave);
                }
                self.hold(lease, token);
            }
            (Script::Acquire, _) => self.wait(setup),
            (Script::Enqueue, _) if setup.fault == Fault::LeaseFromLastAcked => {
                self.acked_heartbeat_age = Some(request.age);
            }
            (Script::Keep, Reply::Granted(token)) => {
                if self.lease == 0 {
                    self.end();
                    return Some(Script::Release);
                }
                self.hold(self.lease.max(lease), token);
            }
            (Script::Renew | Script::Downgrade, Reply::Done(true)) if self.lease > 0 => {
                self.lease = self.lease.max(lease);
                self.key_deleted = false;
            }
            (
                Script::Renew | Script::Keep | Script::Downgrade,
                Reply::NotOurs | Reply::PassedOn,
            ) => self.end(),
            _ => {}
        }
        None
    }

    /// Takes a message; says what it sends in turn.
    pub(crate) fn on_message(&mut self, message: &Message, setup: &Setup) -> Option<Script> {
        match self.phase {
            Phase::Waiting => {
                let age = match setup.fault {
                    Fault::LeaseFromArrival => 0,
                    Fault::LeaseFromLastSent => self.heartbeat_age,
                    Fault::LeaseFromLastAcked => self.acked_heartbeat_age.unwrap_or(message.stamp),
                    _ => message.stamp,
                };
                let lease = message.life.saturating_sub(age);
                if lease > 0 {
                    self.hold(lease, message.token);
                    self.key_deleted = message.key_deleted;
                }
                None
            }
            Phase::Holding | Phase::Keeping if self.lease > 0 => {
                (setup.fault == Fault::HolderReturnsItsGrant).then_some(Script::Leave)
            }
            Phase::Dead => None,
            // Nobody here waits for this any more.
            _ => Some(Script::Leave),
        }
    }

    pub(crate) fn wait(&mut self, setup: &Setup) {
        self.phase = Phase::Waiting;
        if setup.tracks_heartbeat_age() {
            self.heartbeat_age = setup.max_age();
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
        let max_age = setup.max_age();
        self.lease = self.lease.saturating_sub(1);
        if self.phase == Phase::Waiting {
            if setup.tracks_heartbeat_age() {
                self.heartbeat_age = max_age.min(self.heartbeat_age + 1);
            }
            self.acked_heartbeat_age = self.acked_heartbeat_age.map(|age| max_age.min(age + 1));
        }
        if self.phase == Phase::Holding && setup.is_timely() {
            self.held = max_age.min(self.held + 1);
        }
        self.key_deleted &= self.lease > 0;
    }

    fn hold(&mut self, lease: Tick, token: Token) {
        *self = Self {
            phase: Phase::Holding,
            lease,
            token,
            ..Self::IDLE
        };
    }
}
