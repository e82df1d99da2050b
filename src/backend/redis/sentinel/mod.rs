//! Finds the current master through Redis Sentinel, and follows it across failovers.
//!
//! **Start with [`choice`], which decides when a locker changes its master.** The other modules tell it
//! what the sentinels say, and this one performs its actions:
//!
//! 1. Before opening a connection, we query all sentinels in an [`inquiry`]. Once the connection is open,
//!    the server must confirm that it is a master. A failed inquiry is thus retried for as long as the
//!    master is needed. A [`placeholder`] does not count as an answer.
//! 2. The watchdog subscribes to the [`announcements`] of *every* sentinel, and checks those that
//!    have failed (see [`listen`]). Announcements are only hints, because they can be lost or late.
//! 3. If only one address is listed, we [`search`] it for further sentinels, and keep each as a
//!    [`peer`]. This needs epochs, because a lagging sentinel would otherwise look like a failback.
//! 4. During a failover, requests and the replies to patient renewals are held back (see
//!    `server/failover.rs`).
//! 5. When the master has been replaced, we immediately close the connections to it, abandoning any
//!    requests in flight, and verify our leases on the new one ([C5]).
//!
//! # Limitations
//!
//! Replication is asynchronous, so the new master may be missing a key that was set on the old one.
//! In that case, the guard is lost. A client that is partitioned together with the old master and
//! all of the sentinels that it lists keeps using that master until the partition heals. An explicit
//! `wait_for_replicas` makes its requests fail instead (P14).
//!
//! [C5]: crate::backend::redis::pool

mod announcements;
mod choice;
mod client;
mod epoch;
mod inquiry;
mod listen;
mod peer;
mod placeholder;
mod search;
#[cfg(test)]
mod tests;
mod urls;

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use redis::ConnectionAddr;
use tokio::sync::{Notify, SetOnce};
use tokio::time::{Instant, sleep};

use crate::backend::fan_out::half_agree;
use crate::backend::redis::dial::endpoint::{Endpoint, FoundServer, Monitors, with_same_tls};
use crate::backend::redis::dial::lookups::Lookups;
use crate::backend::redis::dial::settings::ConnectOptions;
use crate::backend::redis::pool::Connections;
use crate::backend::redis::sentinel::choice::{
    Action, Event, InquiryKind, Master, MasterChoice, Reply,
};
use crate::backend::redis::sentinel::client::{
    MasterAddress, QueryError, ReportedMaster, Sentinel,
};
use crate::backend::redis::vetting::warnings::report_master_change;
use crate::backend::server_health::{Report, ServerHealth};
use crate::backend::{BackendFuture, PushListener};
use crate::error::Fault;
use crate::telemetry::events::event;

pub(crate) use crate::backend::redis::sentinel::urls::Deployment;

/// The sentinels and the master they most recently reported.
pub(crate) struct Sentinels {
    all: Vec<Arc<Sentinel>>,
    /// The name under which the sentinels monitor the master.
    master_name: Arc<str>,
    /// How the master is named in errors and logs until its address is known.
    name: Arc<str>,
    /// How the sentinels are named in errors and logs.
    sentinel_names: Arc<str>,
    /// Provides the TLS settings for the master's address.
    template: ConnectionAddr,
    command_timeout: Duration,
    choice: Mutex<MasterChoice>,
    connections: OnceLock<Weak<Connections>>,
    /// Set when the first inquiry starts.
    first_inquiry_started: SetOnce<()>,
    /// Notified to start an inquiry, because the master may have changed.
    hint: Notify,
    /// Notified when [`listen`] has subscribed, which shows the search that an outage is over.
    address_reached: Notify,
}

impl Sentinels {
    /// Returns the sentinels and the connection pool for the current master.
    pub(crate) fn new(
        deployment: Deployment,
        listener: Arc<dyn PushListener>,
        options: ConnectOptions,
    ) -> (Arc<Self>, Arc<Connections>) {
        let master_name = deployment.master;
        let template = deployment.template;
        let sentinel = |info| Arc::new(Sentinel::new(info, &options));
        let all: Vec<_> = deployment.sentinels.into_iter().map(sentinel).collect();
        let names: Vec<_> = all.iter().map(|sentinel| &*sentinel.name).collect();
        let sentinel_names = format!("the sentinels {}", names.join(", "));
        let this = Arc::new(Self {
            name: format!("{master_name} (of {sentinel_names})").into(),
            sentinel_names: sentinel_names.into(),
            template: template.addr().clone(),
            all,
            master_name,
            command_timeout: options.command_timeout,
            choice: Mutex::default(),
            connections: OnceLock::new(),
            first_inquiry_started: SetOnce::new(),
            hint: Notify::new(),
            address_reached: Notify::new(),
        });
        let endpoint = Arc::new(Arc::clone(&this));
        let connections = Connections::new(template, endpoint, listener, options);
        let outcome = this.connections.set(Arc::downgrade(&connections));
        debug_assert!(outcome.is_ok(), "the sentinels were created here");
        (this, connections)
    }

    /// Passes an event to the [`MasterChoice`], and performs and returns the resulting actions.
    fn handle(&self, event: Event<'_>) -> Vec<Action> {
        let actions = self.choice.lock().handle(event, Instant::now());
        for action in &actions {
            match action {
                Action::StartInquiry => self.hint.notify_one(),
                Action::CloseConnections => self.abandon_old_master(),
                Action::LogSwitch { from, to } => {
                    report_master_change(Arc::clone(from), Arc::clone(to))
                }
                Action::LogStaleMaster { kept, named } => {
                    report_stale_master(Arc::clone(kept), Arc::clone(named));
                }
                // The caller performs these, because it is the task for that sentinel.
                Action::CheckEpoch | Action::DropPeer => {}
            }
        }
        actions
    }

    /// Queries one listed sentinel, whose answer also shows whether there are others.
    async fn query(
        &self,
        sentinel: &Sentinel,
        deadline: Instant,
    ) -> Result<ReportedMaster, QueryError> {
        let reported = sentinel.query_master(&self.master_name, deadline).await?;
        if self.all.len() == 1 && sentinel.has_peers.initialized() {
            self.handle(Event::AddressIsShared);
        }
        Ok(reported)
    }

    fn to_reply(
        &self,
        inquiry_kind: InquiryKind,
        inquiry_began: Instant,
        reported: &ReportedMaster,
    ) -> Reply {
        Reply {
            named: self.master_at(&reported.address),
            inquiry_kind,
            inquiry_began,
            has_majority: reported.votes > self.all.len() / 2,
            is_failing_over: reported.is_failing_over,
        }
    }

    fn recently_named(&self) -> Option<FoundServer> {
        self.choice.lock().recently_named(Instant::now()).cloned()
    }

    fn inquiry_pause(&self) -> Option<Duration> {
        self.choice.lock().inquiry_pause(Instant::now())
    }

    fn master_at(&self, named: &MasterAddress) -> Master {
        Master {
            server: self.server_at(&named.host, named.port),
            epoch: named.epoch,
        }
    }

    fn server_at(&self, host: &str, port: u16) -> FoundServer {
        let address = with_same_tls(&self.template, host.to_owned(), port);
        FoundServer {
            name: format!("{} at {address}", self.master_name).into(),
            address,
            dns_delay: Duration::ZERO,
        }
    }

    fn abandon_old_master(&self) {
        if let Some(connections) = self.connections.get().and_then(Weak::upgrade) {
            connections.abandon_old_server();
        }
    }
}

fn report_stale_master(server: Arc<str>, named: Arc<str>) {
    event!(
        warn,
        "stale_master_named",
        %server,
        %named,
        "sentinels name a master of an earlier epoch, which is not used"
    );
}

/// An endpoint that always resolves to the current master.
impl Endpoint for Arc<Sentinels> {
    /// Queries the sentinels, unless an inquiry has just finished.
    fn find(&self, deadline: Instant) -> BackendFuture<'_, Option<FoundServer>> {
        Box::pin(async move {
            if let Some(server) = self.recently_named() {
                return Ok(Some(server));
            }
            let server = self.query_master(InquiryKind::Ordinary, deadline).await?;
            if !self.is_current(&server.name)
                && let Some(pause) = self.inquiry_pause()
            {
                // The caller would discard its connection and immediately ask again.
                sleep(pause).await;
            }
            Ok(Some(server))
        })
    }

    fn lookups(&self) -> Vec<&Lookups> {
        self.all.iter().map(|sentinel| &sentinel.lookups).collect()
    }

    fn on_locker_connected(&self) {
        let healths = self.all.iter().map(|sentinel| &sentinel.health);
        healths
            .filter_map(ServerHealth::on_locker_connected)
            .for_each(Report::send);
    }

    fn on_unavailable(&self, server: &str) {
        self.handle(Event::ConnectionFailed { server });
    }

    fn monitors(&self) -> Option<&dyn Monitors> {
        Some(&**self)
    }

    fn failover_ends_by(&self) -> Option<Instant> {
        self.choice.lock().failover_ends_by(Instant::now())
    }

    fn is_current(&self, server: &str) -> bool {
        self.choice.lock().is_usable(server)
    }

    fn current_server(&self) -> Option<Arc<str>> {
        let choice = self.choice.lock();
        let name = choice.master().map_or(&self.name, |master| &master.name);
        Some(Arc::clone(name))
    }

    fn announced_by(&self) -> Option<Arc<str>> {
        Some(Arc::clone(&self.sentinel_names))
    }
}

impl Monitors for Sentinels {
    fn vouch_for<'a>(
        &'a self,
        server: &'a Arc<str>,
        timeout: Duration,
    ) -> BackendFuture<'a, std::time::Instant> {
        let (asked, deadline) = (std::time::Instant::now(), Instant::now() + timeout);
        let answers = self.all.iter().map(move |sentinel| async move {
            let asked_at = Instant::now();
            let Ok(reply) = sentinel.query_master(&self.master_name, deadline).await else {
                return false;
            };
            let named = self.master_at(&reply.address);
            if named.server.name == *server {
                !reply.is_failing_over
            } else {
                // One that has yet to hear of the last failover knows of no later one either.
                self.choice.lock().is_lagging(&named, asked_at)
            }
        });
        let is_agreed = half_agree(answers.collect());
        Box::pin(async move {
            let is_agreed = is_agreed.await;
            let choice = self.choice.lock();
            let why = if !is_agreed {
                "fewer than half of the sentinels say so"
            } else if !choice.is_usable(server) || choice.failover_ends_by(Instant::now()).is_some()
            {
                "a failover is under way"
            } else {
                return Ok(asked);
            };
            Err(Fault::no_reply(server, why))
        })
    }
}
