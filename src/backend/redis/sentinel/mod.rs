//! Finds the current master through Redis Sentinel, and follows it across failovers.
//!
//! # Protocol
//!
//! 1. Before opening a connection, we query all sentinels concurrently for the master's address and
//!    its configuration epoch. This is called a *round*. We use the reply with the highest epoch,
//!    because while the sentinels disagree, both servers claim to be the master. A reply that
//!    arrives after the round has ended can still correct the result. An epoch lower than the one
//!    we already know comes from a stale sentinel, or from sentinels that were reinstalled (see
//!    [`KnownMaster::keep`]).
//! 2. Once the connection is open, the server must confirm that it is a master.
//! 3. The watchdog subscribes to `+switch-master` on *every* sentinel (see [`listen`]), and starts
//!    a new round after each message and each time it connects or reconnects. Messages are only
//!    hints. Any of them can be lost or late, so only a round can name a new master.
//! 4. When a round reports a different master, we immediately close the connections to the old
//!    one, abandoning any requests in flight, and verify our leases on the new one ([C5]).
//! 5. A round can be slow or fail, so we already close them when a message says that our master has
//!    been replaced. No connection is used until a later round has named a master. Every attempt to
//!    connect runs one, so it is retried for as long as the master is needed.
//! 6. Between `+try-failover` and the switch, requests and the replies to patient renewals are held
//!    back for at most [`MAX_FAILOVER`] (see `server/failover.rs`). A locker that connects during
//!    this time learns about the failover from its first round.
//! 7. If only one address is listed, it may be *shared* by several sentinels, so that each round
//!    reaches a different one. After an announcement, we then repeat the rounds for a while before
//!    we trust the old master again. After the switch, we ignore sentinels that are still catching
//!    up (see [`known`]). We also [`search`] for each of the sentinels, and subscribe to it. All of
//!    this needs epochs, because a lagging sentinel would otherwise look the same as a failback.
//!
//! # Limitations
//!
//! Replication is asynchronous, so the new master may be missing a key that was set on the old one.
//! In that case, the guard is lost. A client that is partitioned together with the old master and
//! its sentinels keeps using that master until the partition heals. `wait_for_replicas` makes its
//! requests fail instead (P14), and `min-replicas-to-write` does so after a delay.
//!
//! [C5]: crate::backend::redis::pool

mod client;
mod known;
mod listen;
mod peer;
mod search;
#[cfg(test)]
mod tests;
mod urls;

use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use redis::ConnectionAddr;
use tokio::sync::{Notify, SetOnce};
use tokio::time::{Instant, sleep, timeout_at};

use crate::backend::fan_out::FanOut;
use crate::backend::redis::pool::Connections;
use crate::backend::redis::pool::endpoint::{Endpoint, FoundServer, with_same_tls};
use crate::backend::redis::pool::lookups::Lookups;
use crate::backend::redis::pool::settings::ConnectOptions;
use crate::backend::redis::sentinel::client::{
    MasterAddress, OutstandingReplies, QueryError, ReportedMaster, Sentinel, best,
};
use crate::backend::redis::sentinel::known::{KnownMaster, Master};
use crate::backend::redis::sentinel::search::Search;
use crate::backend::server_health::{Report, ServerHealth};
use crate::backend::{BackendFuture, PushListener};
use crate::error::Fault;
use crate::telemetry::events::{emit, event};

pub(crate) use crate::backend::redis::sentinel::urls::Deployment;

/// How long the result of a round is reused, since several runtimes often open their connections at
/// the same time.
const ROUND_REUSE_WINDOW: Duration = Duration::from_millis(100);
/// How long we keep accepting late replies after a round has ended.
const LATE_REPLY_WINDOW: Duration = Duration::from_secs(1);
/// How long to wait for the remaining sentinels after the first one has reported a master.
const WAIT_FOR_OTHER_SENTINELS: Duration = Duration::from_millis(50);
/// How long a failover is expected to take at most. A sentinel sees a promotion in its next `INFO`,
/// which is within a second, so a failover that has not announced a new master by this time has
/// probably failed.
const MAX_FAILOVER: Duration = Duration::from_secs(2);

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
    known: Mutex<Option<KnownMaster>>,
    connections: OnceLock<Weak<Connections>>,
    /// Set when the first round starts.
    first_round_started: SetOnce<()>,
    /// Notified when the master may have changed.
    hint: Notify,
    search: Search,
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
            known: Mutex::default(),
            connections: OnceLock::new(),
            first_round_started: SetOnce::new(),
            hint: Notify::new(),
            search: Search::default(),
        });
        let endpoint = Box::new(Arc::clone(&this));
        let connections = Arc::new(Connections::new(template, endpoint, listener, options));
        let outcome = this.connections.set(Arc::downgrade(&connections));
        debug_assert!(outcome.is_ok(), "the sentinels were created here");
        (this, connections)
    }

    /// Returns the master if a round finished within the last [`ROUND_REUSE_WINDOW`].
    fn recently_reported(&self) -> Option<FoundServer> {
        let known = self.known.lock();
        let fresh = known
            .as_ref()
            .filter(|known| !known.is_replaced)
            .filter(|known| known.round_ended.elapsed() < ROUND_REUSE_WINDOW);
        fresh.map(|known| known.master.server.clone())
    }

    /// Returns whether each round may reach just one of several sentinels.
    fn may_share_address(&self) -> bool {
        matches!(&self.all[..], [only] if only.has_peers.initialized())
    }

    fn known_epoch(&self) -> Option<u64> {
        self.known.lock().as_ref()?.master.epoch
    }

    /// Returns whether the reply of a sentinel that had failed calls for a round, because we may have
    /// missed a failover, or the sentinels may have been recreated.
    fn is_epoch_in_doubt(&self, named: &MasterAddress) -> bool {
        let named = self.master_at(named);
        let known = self.known.lock();
        let Some(known) = known.as_ref() else {
            return false;
        };
        let (Some(theirs), Some(ours)) = (named.epoch, known.master.epoch) else {
            return false;
        };
        // Behind one address, a single new sentinel could lower our epoch and let a stale one win.
        !self.search.hears_epoch(ours) && (theirs > ours || (theirs < ours && known.is(&named)))
    }

    /// Queries the sentinels for the master and returns the server to use.
    async fn query_master(self: &Arc<Self>, deadline: Instant) -> Result<FoundServer, Fault> {
        let began = Instant::now();
        let _ = self.first_round_started.set(());
        let (reply, late) = self.run_round(self.known_epoch(), deadline).await?;
        let server = self.update(began, &reply);
        if late.outstanding() > 0 {
            tokio::spawn(Arc::clone(self).read_late_replies(began, reply.address.epoch, late));
        }
        Ok(FoundServer {
            dns_delay: reply.dns_delay,
            ..server
        })
    }

    /// Returns `None` unless another round could reach a sentinel that knows an announced master.
    fn pause_before_next_round(&self) -> Option<Duration> {
        let pause = self.known.lock().as_ref()?.pause_before_next_round()?;
        self.may_share_address().then_some(pause)
    }

    /// Waits for the sentinels that had not replied when the round ended. One of them may be the
    /// only one that knows about a failover.
    async fn read_late_replies(
        self: Arc<Self>,
        began: Instant,
        mut epoch: Option<u64>,
        mut late: OutstandingReplies,
    ) {
        let deadline = Instant::now() + LATE_REPLY_WINDOW;
        while let Ok(Some((_, reply))) = timeout_at(deadline, late.next()).await {
            if let Ok(reply) = reply
                && reply.address.epoch > epoch
            {
                epoch = reply.address.epoch;
                self.update(began, &reply);
            }
        }
    }

    /// Applies the result of a round, unless the result is stale or a later round has already
    /// finished. Returns the server to use.
    fn update(&self, round_began: Instant, named: &ReportedMaster) -> FoundServer {
        let master = self.master_at(&named.address);
        let server = master.server.clone();
        let mut known = self.known.lock();
        let Some(current) = known.as_mut() else {
            let first = known.insert(KnownMaster::new(master, round_began));
            // Only trust the first round to report a failover in progress. A stuck sentinel would
            // report one in every round, which would hold back requests forever.
            first.failover_began = named.is_failing_over.then(Instant::now);
            return server;
        };
        if current.round_began > round_began {
            return current.master.server.clone();
        }
        let is_shared = self.may_share_address();
        if is_shared && current.is_lagging(&master, round_began) {
            return current.keep(None);
        }
        current.settle_promotion(&master, round_began, is_shared);
        let mut is_majority = named.votes > self.all.len() / 2;
        // One reply must not send us back to the old master. Any other master may come from new
        // sentinels that the address has moved to, which our peers must not outvote.
        if is_shared && current.is_predecessor(&server.name) && master.epoch < current.master.epoch
        {
            is_majority = !self.search.hears_several();
            if is_majority && current.needs_second_opinion() {
                is_majority = false;
                self.hint.notify_one();
            }
        }
        let is_same_server = current.is(&master);
        // Reinstalled sentinels report the same master with a lower epoch.
        if master.epoch < current.master.epoch && !(is_majority && is_same_server) {
            let kept = current.keep(is_majority.then_some(master));
            if !is_same_server && current.stale_warning.allows(()) {
                drop(known);
                report_stale_master(Arc::clone(&kept.name), server.name);
            }
            return kept;
        }
        let next = current.followed_by(master, round_began);
        self.replace(known, next);
        server
    }

    /// Handles the announcement that a sentinel is trying to replace the master named `old`.
    fn on_failover_begun(&self, old: &str) {
        // Only that sentinel announces it, and it may know our master under another host name. We
        // therefore only ignore an announcement that is known to be late.
        if let Some(known) = self.known.lock().as_mut()
            && !known.is_predecessor(old)
        {
            known.failover_began = Some(Instant::now());
        }
    }

    /// Handles the announcement that the master named `old` has been replaced.
    fn on_promotion(&self, old: &str) {
        let mut known = self.known.lock();
        let replaced = known
            .as_mut()
            .filter(|known| *known.master.server.name == *old);
        // Every sentinel announces it, and abandoning again would restart the connection attempts.
        let is_news = replaced.is_some_and(KnownMaster::on_promotion);
        drop(known);
        self.hint.notify_one();
        if is_news {
            self.abandon_old_master();
        }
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

    /// Records `next` as the current master. If it is a different server, closes the connections to
    /// the old one.
    fn replace(&self, mut known: MutexGuard<'_, Option<KnownMaster>>, next: KnownMaster) {
        let to = Arc::clone(&next.master.server.name);
        let previous = known.replace(next);
        drop(known);
        let from = previous.map(|previous| previous.master.server.name);
        let Some(from) = from.filter(|from| *from != to) else {
            return;
        };
        self.abandon_old_master();
        emit(move || {
            event!(info, "master_changed", %from, %to, "the sentinels name another master");
        });
    }

    /// Queries all sentinels for the master. Returns the reply with the highest epoch, along with
    /// the requests that are still pending.
    ///
    /// A reply with an epoch lower than `known_epoch` may come from a sentinel that is partitioned
    /// from the others. If those are the only replies so far, we wait for a better one until half
    /// of the time before `deadline` has passed.
    async fn run_round(
        &self,
        known_epoch: Option<u64>,
        deadline: Instant,
    ) -> Result<(ReportedMaster, OutstandingReplies), Fault> {
        let halfway = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
        let mut fan_out = FanOut::new();
        for (number, sentinel) in self.all.iter().enumerate() {
            let sentinel = Arc::clone(sentinel);
            let master = Arc::clone(&self.master_name);
            fan_out.push(number, async move {
                let reply = sentinel.query_master(&master, deadline).await;
                // A round may have had little time, so only `check_while_suspect` records timeouts.
                if !matches!(reply, Err(QueryError::TimedOut)) {
                    sentinel.record(reply.as_ref().map(drop));
                }
                reply
            });
        }
        // Until a sentinel has named a master, the round lasts as long as its queries.
        let mut round_ends = None;
        let mut may_all_be_stale = true;
        let mut named: Vec<(usize, ReportedMaster)> = Vec::new();
        let mut errors: Vec<_> = self.all.iter().map(|_| QueryError::TimedOut).collect();
        while let Some((number, reply)) = next_reply(&mut fan_out, round_ends).await {
            match &reply {
                Err(error) if error.is_timeout() => self.all[number].mark_unresponsive(),
                _ => self.all[number].on_reply(),
            }
            match reply {
                Ok(reply) => {
                    may_all_be_stale &= reply.address.epoch < known_epoch;
                    let wait_until = if may_all_be_stale {
                        halfway + reply.dns_delay
                    } else {
                        Instant::now() + WAIT_FOR_OTHER_SENTINELS
                    };
                    round_ends = Some(wait_until.min(round_ends.unwrap_or(wait_until)));
                    named.push((number, reply));
                }
                Err(error) => errors[number] = error,
            }
            let is_unresponsive = |number: usize| self.all[number].is_unresponsive();
            if !may_all_be_stale && fan_out.servers().all(is_unresponsive) {
                break;
            }
        }
        for number in fan_out.servers() {
            self.all[number].mark_unresponsive();
        }
        match best(named) {
            Some(reply) => Ok((reply, fan_out)),
            None => Err(self.no_master(&errors)),
        }
    }

    /// Builds the fault for a round in which no sentinel reported a master, listing each sentinel's
    /// error.
    fn no_master(&self, errors: &[QueryError]) -> Fault {
        let reasons = self.all.iter().zip(errors);
        let reasons = reasons.map(|(sentinel, error)| format!("{}: {error}", sentinel.name));
        let reasons = reasons.collect::<Vec<_>>().join("; ");
        let master = &self.master_name;
        let text = format!("no sentinel names a master {master:?}: {reasons}");
        let permanent = errors.iter().all(QueryError::is_permanent);
        let mut failures = self.all.iter().zip(errors);
        let refusal_reason = failures.find_map(|(sentinel, error)| error.reason(sentinel));
        Fault::new(permanent, &self.name, io::Error::other(text)).because(refusal_reason)
    }
}

/// Waits for the next reply in a round, unless the round ends first.
async fn next_reply<T>(replies: &mut FanOut<T>, round_ends: Option<Instant>) -> Option<(usize, T)> {
    match round_ends {
        Some(end) => timeout_at(end, replies.next()).await.ok()?,
        None => replies.next().await,
    }
}

fn report_stale_master(server: Arc<str>, named: Arc<str>) {
    emit(move || {
        event!(
            warn,
            "stale_master_named",
            %server,
            %named,
            "sentinels name a master of an earlier epoch, which is not used"
        );
    });
}

/// An endpoint that always resolves to the current master.
impl Endpoint for Arc<Sentinels> {
    /// Queries the sentinels, unless a round has just finished.
    fn find(&self, deadline: Instant) -> BackendFuture<'_, Option<FoundServer>> {
        Box::pin(async move {
            if let Some(server) = self.recently_reported() {
                return Ok(Some(server));
            }
            let server = self.query_master(deadline).await?;
            if !self.is_current(&server.name)
                && let Some(pause) = self.pause_before_next_round()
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
        let mut known = self.known.lock();
        if let Some(current) = known.as_mut()
            && *current.master.server.name == *server
            && let Some(fallback) = current.fallback.take()
        {
            let next = current.followed_by(fallback, current.round_began);
            self.replace(known, next);
        }
    }

    fn failover_ends_by(&self) -> Option<Instant> {
        let end = self.known.lock().as_ref()?.failover_began? + MAX_FAILOVER;
        (Instant::now() < end).then_some(end)
    }

    fn is_current(&self, server: &str) -> bool {
        self.known
            .lock()
            .as_ref()
            .is_some_and(|known| *known.master.server.name == *server && !known.is_replaced)
    }

    fn current_server(&self) -> Option<Arc<str>> {
        let known = self.known.lock();
        let name = known
            .as_ref()
            .map_or(&self.name, |known| &known.master.server.name);
        Some(Arc::clone(name))
    }

    fn announced_by(&self) -> Option<Arc<str>> {
        Some(Arc::clone(&self.sentinel_names))
    }
}
