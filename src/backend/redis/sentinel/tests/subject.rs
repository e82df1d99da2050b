//! Applies steps to a `MasterChoice`, and describes what it decides.

use std::time::Duration;

use redis::ConnectionAddr;
use tokio::time::Instant;

use super::steps::{Inquiry, Named, Step};
use crate::backend::redis::dial::endpoint::FoundServer;
use crate::backend::redis::sentinel::choice::{Action, Event, Master, MasterChoice, Reply};
use crate::backend::redis::sentinel::epoch::Epoch;

/// What the rest of the locker can see between two steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct View {
    pub(super) master: Named,
    /// Our master in the pending epoch.
    pub(super) pending: Option<Named>,
    pub(super) is_blocked: bool,
    pub(super) reuses_inquiry: bool,
    pub(super) held_back_for: Option<Duration>,
    pub(super) inquiry_pause: Option<Duration>,
    pub(super) background_inquiry_pause: Option<Duration>,
}

/// What a step makes the locker do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Effects {
    pub(super) starts_inquiry: bool,
    pub(super) checks_epoch: bool,
    pub(super) closes_connections: bool,
    pub(super) drops_peer: bool,
    pub(super) logs_switch: bool,
    pub(super) logs_stale_master: bool,
}

pub(super) struct Subject {
    choice: MasterChoice,
    now: Instant,
}

impl Subject {
    pub(super) fn new() -> Self {
        Self {
            choice: MasterChoice::default(),
            now: Instant::now(),
        }
    }

    pub(super) fn now(&self) -> Instant {
        self.now
    }

    pub(super) fn apply(&mut self, step: &Step) -> Effects {
        let mut effects = Effects::default();
        let event = match *step {
            Step::Wait(time) => {
                self.now += time;
                return effects;
            }
            Step::Reply(inquiry) => Event::Reply(self.reply(inquiry)),
            Step::PatientReply(inquiry) => Event::PatientReply(self.reply(inquiry)),
            Step::ConnectionFailed(port) => Event::ConnectionFailed { server: name(port) },
            Step::FailoverBegun(port) => Event::FailoverBegun { old: name(port) },
            Step::Promotion(port) => Event::Promotion { old: name(port) },
            Step::SentinelRecovered(named) => Event::SentinelRecovered {
                named: master(named),
            },
            Step::AddressIsShared => Event::AddressIsShared,
            Step::PeersChanged(ref epochs) => Event::PeersChanged {
                epochs: epochs.iter().copied().map(epoch).collect(),
            },
            Step::PeerReport { named, .. } if self.choice.is_master(name(named.port)) => {
                return effects;
            }
            Step::PeerReport { agreed, named } => Event::PeerDisagrees {
                agreed: name(agreed),
                named: master(named),
            },
            Step::NoSentinelAgrees => Event::NoSentinelAgrees,
        };
        for action in self.choice.handle(event, self.now) {
            match action {
                Action::StartInquiry => effects.starts_inquiry = true,
                Action::CheckEpoch => effects.checks_epoch = true,
                Action::CloseConnections => effects.closes_connections = true,
                Action::DropPeer => effects.drops_peer = true,
                Action::LogSwitch { .. } => effects.logs_switch = true,
                Action::LogStaleMaster { .. } => effects.logs_stale_master = true,
            }
        }
        effects
    }

    /// Returns `None` before the first reply.
    pub(super) fn view(&self) -> Option<View> {
        let (choice, now) = (&self.choice, self.now);
        let name = &choice.master()?.name;
        let port = name.parse().unwrap();
        let epoch = number(choice.epoch());
        Some(View {
            master: Named { port, epoch },
            pending: choice
                .pending_epoch()
                .map(number)
                .map(|epoch| Named { port, epoch }),
            is_blocked: !choice.is_usable(name),
            reuses_inquiry: choice.recently_named(now).is_some(),
            held_back_for: choice.failover_ends_by(now).map(|end| end - now),
            inquiry_pause: choice.inquiry_pause(now),
            background_inquiry_pause: choice.background_inquiry_pause(now),
        })
    }

    fn reply(&self, inquiry: Inquiry) -> Reply {
        Reply {
            named: master(inquiry.named),
            inquiry_kind: inquiry.kind,
            inquiry_began: self.now - inquiry.took,
            has_majority: inquiry.has_majority,
            is_failing_over: inquiry.is_failing_over,
        }
    }
}

fn name(port: u16) -> &'static str {
    ["1", "2", "3"][usize::from(port) - 1]
}

fn epoch(number: Option<u64>) -> Epoch {
    number.map_or(Epoch::Unknown, Epoch::Known)
}

fn number(epoch: Epoch) -> Option<u64> {
    match epoch {
        Epoch::Unknown => None,
        Epoch::Known(number) => Some(number),
    }
}

fn master(named: Named) -> Master {
    let server = FoundServer {
        address: ConnectionAddr::Tcp(String::new(), named.port),
        name: name(named.port).into(),
        dns_delay: Duration::ZERO,
    };
    Master {
        server,
        epoch: epoch(named.epoch),
    }
}
