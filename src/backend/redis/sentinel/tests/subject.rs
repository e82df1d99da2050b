//! Applies steps to the code under test, and describes what it decides.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, advance};

use super::steps::{Addresses, Named, Round, Step};
use super::*;

/// What the rest of the locker can see between two steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct View {
    pub(super) master: Named,
    pub(super) is_blocked: bool,
    pub(super) reuses_round: bool,
    pub(super) held_back_for: Option<Duration>,
    pub(super) round_pause: Option<Duration>,
}

/// What a step makes the locker do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Effects {
    pub(super) starts_round: bool,
    pub(super) closes_connections: bool,
    pub(super) drops_peer: bool,
}

pub(super) struct Subject {
    sentinels: Arc<Sentinels>,
    _connections: Arc<Connections>,
    server_changes: Arc<ServerChanges>,
    clock: Runtime,
}

impl Subject {
    pub(super) fn new(addresses: Addresses) -> Self {
        let urls = match addresses {
            Addresses::One => &["redis://a/"][..],
            Addresses::Three => &["redis://a/", "redis://b/", "redis://c/"],
        };
        let (sentinels, _connections, server_changes) = sentinels_at(urls, Resolver::default());
        let clock = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        Self {
            sentinels,
            _connections,
            server_changes,
            clock,
        }
    }

    pub(super) fn now(&self) -> Instant {
        let _clock = self.clock.enter();
        Instant::now()
    }

    pub(super) fn apply(&mut self, step: &Step) -> Effects {
        let _clock = self.clock.enter();
        let sentinels = &self.sentinels;
        let address = |Named { port, epoch }| MasterAddress {
            epoch,
            ..reported(port).address
        };
        let update = |round: Round| {
            let reply = ReportedMaster {
                address: address(round.named),
                votes: 1 + usize::from(round.has_majority),
                is_failing_over: round.is_failing_over,
                dns_delay: Duration::ZERO,
            };
            sentinels.update(Instant::now() - round.took, &reply);
        };
        let (epoch, mut effects) = (sentinels.known_epoch(), Effects::default());
        match *step {
            Step::Wait(time) => self.clock.block_on(advance(time)),
            Step::Reply(round) => update(round),
            Step::PatientReply(round) if epoch.is_some() && round.named.epoch > epoch => {
                update(round)
            }
            Step::PatientReply(_) => {}
            Step::ConnectionFailed(port) => sentinels.on_unavailable(&server(port)),
            Step::FailoverBegun(port) => sentinels.on_failover_begun(&server(port)),
            Step::Promotion(port) => sentinels.on_promotion(&server(port)),
            Step::SentinelRecovered(named) => {
                effects.starts_round = sentinels.is_epoch_in_doubt(&address(named))
            }
            Step::AddressIsShared => sentinels.all[0].has_peers.set(()).unwrap(),
            Step::PeersChanged(ref epochs) => sentinels.search.epochs.lock().clone_from(epochs),
            Step::PeerReport { agreed, named } => {
                let agreed = sentinels.master_at(&reported(agreed).address);
                let named = sentinels.master_at(&address(named));
                effects.drops_peer = !peer::is_ours(sentinels, &named)
                    && !peer::tolerate_disagreement(sentinels, &agreed, &named);
            }
            Step::NoSentinelAgrees => effects.starts_round = epoch.is_some(),
        }
        effects.starts_round |= sentinels.hint.notified().now_or_never().is_some();
        effects.closes_connections = self.server_changes.0.swap(0, Ordering::Relaxed) > 0;
        effects
    }

    /// Returns `None` before the first reply.
    pub(super) fn view(&self) -> Option<View> {
        let _clock = self.clock.enter();
        let sentinels = &self.sentinels;
        let name = sentinels.current_server()?;
        let port = name.rsplit(':').next()?.parse().ok()?;
        Some(View {
            master: Named {
                port,
                epoch: sentinels.known_epoch(),
            },
            is_blocked: !sentinels.is_current(&name),
            reuses_round: sentinels.recently_reported().is_some(),
            held_back_for: sentinels.failover_ends_by().map(|end| end - Instant::now()),
            round_pause: sentinels.pause_before_next_round(),
        })
    }
}
