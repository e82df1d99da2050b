//! The steps that a history consists of, and a seeded generator for them.

use std::time::Duration;

use fastrand::Rng;

use crate::backend::redis::sentinel::choice::InquiryKind;

/// These add up to times just below, at and above each limit.
const WAIT_MILLIS: [u64; 11] = [1, 10, 99, 100, 499, 500, 1000, 2000, 2999, 4999, 5000];
const INQUIRY_MILLIS: [u64; 8] = [0, 0, 0, 0, 1, 50, 500, 3000];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Addresses {
    One,
    Three,
}

/// A master as a sentinel names it. An unknown epoch is `None`, which compares as the lowest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Named {
    pub(super) port: u16,
    pub(super) epoch: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Inquiry {
    pub(super) named: Named,
    pub(super) kind: InquiryKind,
    pub(super) took: Duration,
    pub(super) has_majority: bool,
    pub(super) is_failing_over: bool,
}

impl Inquiry {
    pub(super) fn unanimous(named: Named) -> Self {
        Self {
            named,
            kind: InquiryKind::Ordinary,
            took: Duration::ZERO,
            has_majority: true,
            is_failing_over: false,
        }
    }
}

/// Something that happens to a locker. Servers are identified by their ports.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Wait(Duration),
    Reply(Inquiry),
    PatientReply(Inquiry),
    ConnectionFailed(u16),
    FailoverBegun(u16),
    Promotion(u16),
    SentinelRecovered(Named),
    AddressIsShared,
    PeersChanged(Vec<Option<u64>>),
    PeerReport { agreed: u16, named: Named },
    NoSentinelAgrees,
}

/// Generates steps in any order, including orders that real sentinels would not produce.
pub(super) struct Generator {
    pub(super) addresses: Addresses,
    is_shared: bool,
    percent_without_epoch: u8,
    rng: Rng,
}

impl Generator {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        Self {
            addresses: rng
                .choice([Addresses::One, Addresses::One, Addresses::Three])
                .unwrap(),
            is_shared: false,
            percent_without_epoch: rng.choice([0, 0, 0, 0, 20, 100]).unwrap(),
            rng,
        }
    }

    /// Returns the next steps for a locker whose master is `ours`.
    pub(super) fn steps(&mut self, ours: Named) -> Vec<Step> {
        let step = match self.rng.u8(..21) {
            0..4 => Step::Wait(self.duration(&WAIT_MILLIS)),
            4..8 => Step::Reply(self.inquiry(ours)),
            8 => Step::PatientReply(self.inquiry(ours)),
            9..11 => Step::ConnectionFailed(self.port(ours)),
            11 => Step::FailoverBegun(self.port(ours)),
            12..14 => Step::Promotion(self.port(ours)),
            14 => Step::SentinelRecovered(self.named(ours)),
            15 => return self.repeated_reply(ours),
            _ if self.addresses == Addresses::Three => Step::Reply(self.inquiry(ours)),
            _ if !self.is_shared => {
                self.is_shared = true;
                Step::AddressIsShared
            }
            16..18 => Step::PeersChanged((0..self.rng.u8(..4)).map(|_| self.epoch(ours)).collect()),
            18 => Step::NoSentinelAgrees,
            _ => Step::PeerReport {
                agreed: self.port(ours),
                named: self.named(ours),
            },
        };
        vec![step]
    }

    pub(super) fn inquiry(&mut self, ours: Named) -> Inquiry {
        Inquiry {
            named: self.named(ours),
            kind: match self.rng.u8(..4) {
                0 => InquiryKind::EpochCheck,
                _ => InquiryKind::Ordinary,
            },
            took: self.duration(&INQUIRY_MILLIS),
            has_majority: self.addresses == Addresses::One || self.rng.bool(),
            is_failing_over: self.rng.u8(..5) == 0,
        }
    }

    pub(super) fn named(&mut self, ours: Named) -> Named {
        Named {
            port: self.port(ours),
            epoch: self.epoch(ours),
        }
    }

    /// Independent steps would hardly ever repeat a reply often enough for E6, and after E5 has ended.
    fn repeated_reply(&mut self, ours: Named) -> Vec<Step> {
        let mut steps = vec![Step::Reply(self.inquiry(ours)); self.rng.usize(10..14)];
        if self.rng.bool() {
            steps.insert(steps.len() / 2, Step::Reply(Inquiry::unanimous(ours)));
        }
        if self.rng.bool() {
            steps.insert(0, Step::Wait(Duration::from_secs(10)));
        }
        steps.push(Step::ConnectionFailed(ours.port));
        steps
    }

    fn port(&mut self, ours: Named) -> u16 {
        self.rng.choice([ours.port, 1, 2, 3]).unwrap()
    }

    fn epoch(&mut self, ours: Named) -> Option<u64> {
        let change = self.rng.choice([-9, -1, -1, 0, 0, 1, 1, 2]).unwrap();
        let epoch = ours.epoch.unwrap_or(0).saturating_add_signed(change);
        (self.rng.u8(..100) >= self.percent_without_epoch).then_some(epoch)
    }

    fn duration(&mut self, millis: &[u64]) -> Duration {
        Duration::from_millis(*self.rng.choice(millis).unwrap())
    }
}
