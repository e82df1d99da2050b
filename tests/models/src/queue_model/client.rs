//! A client, which performs one acquisition from the first attempt to the release.
//!
//! This models how `src/acquire`, `src/table` and the watchdog handle replies and messages.

use super::fault::Fault;
use super::server::{Message, Name, Reply, Tick, Token};
use super::setup::Setup;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Client {
    pub(crate) phase: Phase,
    /// The remaining lease, by the client's own clock. At zero, `is_lost` returns `true`.
    pub(crate) lease: Tick,
    /// The client's fencing token, while it holds the lock.
    pub(crate) token: Token,
    /// The writer has downgraded. It counts as a reader from the moment it sends the request.
    pub(crate) is_downgraded: bool,
    /// A foreign client deleted the lock key that this lease was for.
    pub(crate) key_deleted: bool,
    /// The process is paused by `SIGSTOP`.
    pub(crate) stopped: bool,
    /// The time since it sent its last heartbeat. Only used by a timely network and by one fault.
    pub(crate) heartbeat_age: Tick,
    /// The time since it sent the last heartbeat that got a reply. Only used by one fault.
    pub(crate) acked_heartbeat_age: Option<Tick>,
    /// How long it has held the lock. Only used by a timely network.
    pub(crate) held: Tick,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Phase {
    Idle,
    /// Has sent the short `acquire` script.
    Trying,
    /// Listening for a grant and sending heartbeats.
    Waiting,
    /// Has a guard.
    Holding,
    /// Has asked to keep the lock for another handover window. No guard exists in the meantime.
    Keeping,
    /// Has released the lock, given up, or lost the lock.
    Done,
    Dead,
}

/// A request in flight to the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Request {
    pub(crate) from: Name,
    pub(crate) script: Script,
    /// How long ago it was sent.
    pub(crate) age: Tick,
    /// The client is still waiting for the reply.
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

    /// Returns whether the client's guard would report that the lock is held.
    pub(crate) fn believes_it_holds(&self) -> bool {
        self.phase == Phase::Holding && self.lease > 0
    }

    /// Handles the reply to a request that is still awaited. Returns the script to send in
    /// response, if any.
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
                    // The next attempt uses a new value, so it counts as a different client.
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

    /// Handles a message. Returns the script to send in response, if any.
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
            // The client is no longer waiting for this grant.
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
