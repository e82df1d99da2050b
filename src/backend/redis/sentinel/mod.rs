//! Connects to the master that the sentinels name, and follows failovers.
//!
//! # Protocol
//!
//! 1. Each opening of a connection asks all sentinels at once for the address of the master and the
//!    epoch of that configuration: a *round*. Of the replies of one round, the one with the
//!    highest epoch is used: while sentinels disagree, both servers report that they are a master.
//!    A reply that arrives too late for the opening corrects it. A lower epoch than the known one comes
//!    from a stale sentinel, or from sentinels that were set up anew: see [`Known::keep`].
//! 2. After a connection is opened, the server must report that it is a master.
//! 3. The watchdog listens to `+switch-master` at *every* sentinel ([`listen`]), and asks
//!    all of them again after each message and each (re)connection. Messages are only hints: any
//!    may be missing, and their content is not trusted.
//! 4. When another server is named, the connections to the previous one are closed at once, with
//!    all requests in flight, and the new one is asked about the leases ([C5]).
//! 5. From `+try-failover` until then, for [`MAX_FAILOVER`] at most, requests are held back: see
//!    `server/failover.rs`. A locker that connects meanwhile learns of the failover in its first round.
//!
//! # Limitations
//!
//! Redis replicates asynchronously, so the new master may lack a key that the old one had set: then
//! its guard is lost. A client that is cut off together with the old master and its sentinels keeps
//! using that master until the partition ends; only `min-replicas-to-write` limits that.
//!
//! [C5]: crate::backend::redis::pool

mod client;
mod listen;
mod urls;

use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use redis::ConnectionAddr;
use tokio::sync::{Notify, SetOnce};
use tokio::time::{Instant, timeout_at};

use crate::backend::fan_out::FanOut;
use crate::backend::redis::pool::Connections;
use crate::backend::redis::pool::endpoint::{Endpoint, FoundServer, with_same_tls};
use crate::backend::redis::pool::settings::OpeningOptions;
use crate::backend::redis::sentinel::client::{
    LookupError, MasterAddress, NamedMaster, OutstandingReplies, Sentinel, best,
};
use crate::backend::{BackendFuture, PushListener};
use crate::error::Fault;
use crate::telemetry::events::{emit, event};
use crate::telemetry::throttle::Throttle;

pub(crate) use crate::backend::redis::sentinel::urls::Deployment;

/// The outcome of a round is reused for this long. Usually several runtimes open their connections
/// at the same time.
const ROUND_REUSE_WINDOW: Duration = Duration::from_millis(100);
/// For how long after the end of a round late replies still count.
const LATE_REPLY_WINDOW: Duration = Duration::from_secs(1);
/// How long the other sentinels are waited for after the first reply that names a master.
const WAIT_FOR_OTHER_SENTINELS: Duration = Duration::from_millis(50);
/// A sentinel sees a promotion by its next `INFO`, within a second. So a failover that has announced no
/// new master after this time has probably failed.
const MAX_FAILOVER: Duration = Duration::from_secs(2);

/// The sentinels, and the master that they named last.
pub(crate) struct Sentinels {
    all: Vec<Arc<Sentinel>>,
    /// The name by which the sentinels know the master.
    master_name: Arc<str>,
    /// The name of the master in messages while its address is unknown.
    name: Arc<str>,
    /// The names of the sentinels in messages.
    announcers: Arc<str>,
    /// An address from which the master's address takes its TLS settings.
    template: ConnectionAddr,
    command_timeout: Duration,
    known: Mutex<Option<Known>>,
    connections: OnceLock<Weak<Connections>>,
    /// Set when the first round begins.
    has_begun: SetOnce<()>,
    /// Notified when another server may have become the master.
    hint: Notify,
}

/// A master, and the epoch of the configuration in which it is the master.
struct Master {
    server: FoundServer,
    epoch: Option<u64>,
}

/// The master that is in use.
struct Known {
    master: Master,
    /// When the round began in which the master was named.
    round_began: Instant,
    /// When the last round ended.
    asked_at: Instant,
    /// A master with a lower epoch, if a majority of the sentinels named it in the last round.
    fallback: Option<Master>,
    /// For the warning that sentinels name another master, of a lower epoch.
    stale_warning: Throttle,
    /// When a sentinel last began to replace this master.
    failover_began: Option<Instant>,
}

impl Known {
    fn new(master: Master, round_began: Instant) -> Self {
        Self {
            master,
            round_began,
            asked_at: Instant::now(),
            fallback: None,
            stale_warning: Throttle::once(),
            failover_began: None,
        }
    }

    /// Keeps the master, although a round has named one of a lower epoch.
    ///
    /// A deposed master may still grant locks, so a lower epoch never replaces a master that works. The
    /// `fallback` takes over only if a later opening fails, because an earlier outage may be over.
    fn keep(&mut self, fallback: Option<Master>) -> FoundServer {
        self.asked_at = Instant::now();
        self.fallback = fallback;
        self.master.server.clone()
    }
}

impl Sentinels {
    /// Returns the sentinels, and the connections to the current master.
    pub(crate) fn new(
        deployment: Deployment,
        listener: Arc<dyn PushListener>,
        options: OpeningOptions,
    ) -> (Arc<Self>, Arc<Connections>) {
        let master_name = deployment.master;
        let template = deployment.template;
        let sentinel = |info| Arc::new(Sentinel::new(info, &options.tls));
        let all: Vec<_> = deployment.sentinels.into_iter().map(sentinel).collect();
        let names: Vec<_> = all.iter().map(|sentinel| &*sentinel.name).collect();
        let announcers = format!("the sentinels {}", names.join(", "));
        let this = Arc::new(Self {
            name: format!("{master_name} (of {announcers})").into(),
            announcers: announcers.into(),
            template: template.addr().clone(),
            all,
            master_name,
            command_timeout: options.command_timeout,
            known: Mutex::default(),
            connections: OnceLock::new(),
            has_begun: SetOnce::new(),
            hint: Notify::new(),
        });
        let endpoint = Box::new(Arc::clone(&this));
        let connections = Arc::new(Connections::new(template, endpoint, listener, options));
        let outcome = this.connections.set(Arc::downgrade(&connections));
        debug_assert!(outcome.is_ok(), "the sentinels were created here");
        (this, connections)
    }

    /// The master, if the sentinels named it a moment ago.
    fn recently_named(&self) -> Option<FoundServer> {
        let known = self.known.lock();
        let fresh = known
            .as_ref()
            .filter(|known| known.asked_at.elapsed() < ROUND_REUSE_WINDOW);
        fresh.map(|known| known.master.server.clone())
    }

    /// Asks the sentinels for the master, and returns the server to use.
    async fn query_master(self: &Arc<Self>, deadline: Instant) -> Result<FoundServer, Fault> {
        let began = Instant::now();
        let _ = self.has_begun.set(());
        let known_epoch = self
            .known
            .lock()
            .as_ref()
            .and_then(|known| known.master.epoch);
        let (reply, late) = self.run_round(known_epoch, deadline).await?;
        let server = self.update(began, &reply);
        if late.outstanding() > 0 {
            tokio::spawn(Arc::clone(self).read_late_replies(began, reply.address.epoch, late));
        }
        Ok(server)
    }

    /// Waits for the sentinels that had not replied at the end of a round. One of them may be the
    /// only one that knows of a failover.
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

    /// Applies the outcome of a round, unless a later round has already ended, or the outcome is
    /// stale. Returns the server to use.
    fn update(&self, round_began: Instant, named: &NamedMaster) -> FoundServer {
        let master = self.master_at(&named.address);
        let server = master.server.clone();
        let mut known = self.known.lock();
        // Only the first round can report a failover. A sentinel that is stuck would report one in
        // every round, and hold requests back forever.
        let mut failover_began = named.is_failing_over.then(Instant::now);
        if let Some(current) = known.as_mut() {
            if current.round_began > round_began {
                return current.master.server.clone();
            }
            let is_majority = named.votes > self.all.len() / 2;
            let is_same_server = server.name == current.master.server.name;
            // Sentinels that were set up anew name the same master with a lower epoch.
            if master.epoch < current.master.epoch && !(is_majority && is_same_server) {
                let kept = current.keep(is_majority.then_some(master));
                if !is_same_server && current.stale_warning.allows(()) {
                    drop(known);
                    report_stale_master(Arc::clone(&kept.name), server.name);
                }
                return kept;
            }
            failover_began = current.failover_began.filter(|_| is_same_server);
        }
        let next = Known {
            failover_began,
            ..Known::new(master, round_began)
        };
        self.replace(known, next);
        server
    }

    fn on_failover_begun(&self) {
        if let Some(known) = self.known.lock().as_mut() {
            known.failover_began = Some(Instant::now());
        }
    }

    fn master_at(&self, named: &MasterAddress) -> Master {
        let address = with_same_tls(&self.template, named.host.clone(), named.port);
        Master {
            server: FoundServer {
                name: format!("{} at {address}", self.master_name).into(),
                address,
            },
            epoch: named.epoch,
        }
    }

    /// Replaces what is known. If the master is another server now, closes the connections to the
    /// previous one.
    fn replace(&self, mut known: MutexGuard<'_, Option<Known>>, next: Known) {
        let to = Arc::clone(&next.master.server.name);
        let previous = known.replace(next);
        drop(known);
        let from = previous.map(|previous| previous.master.server.name);
        let Some(from) = from.filter(|from| *from != to) else {
            return;
        };
        if let Some(connections) = self.connections.get().and_then(Weak::upgrade) {
            connections.abandon_former_server();
        }
        emit(move || {
            event!(info, "master_changed", %from, %to, "the sentinels name another master");
        });
    }

    /// Asks all sentinels for the master. Returns the reply with the highest epoch, and the outstanding
    /// replies.
    ///
    /// A reply with a lower epoch than `known_epoch` may come from a sentinel that is cut off from the
    /// others. While all replies are such, the round waits for a better one until half of its time is
    /// over.
    async fn run_round(
        &self,
        known_epoch: Option<u64>,
        deadline: Instant,
    ) -> Result<(NamedMaster, OutstandingReplies), Fault> {
        let halfway = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
        let mut fan_out = FanOut::new();
        for (number, sentinel) in self.all.iter().enumerate() {
            let sentinel = Arc::clone(sentinel);
            let master = Arc::clone(&self.master_name);
            fan_out.push(number, async move {
                sentinel.query_master(&master, deadline).await
            });
        }
        let mut round_ends = deadline;
        let mut may_all_be_stale = true;
        let mut named: Vec<(usize, NamedMaster)> = Vec::new();
        let mut errors: Vec<_> = self.all.iter().map(|_| LookupError::TimedOut).collect();
        while let Ok(Some((number, reply))) = timeout_at(round_ends, fan_out.next()).await {
            self.all[number].on_reply();
            match reply {
                Ok(reply) => {
                    may_all_be_stale &= reply.address.epoch < known_epoch;
                    let wait_until = if may_all_be_stale {
                        halfway
                    } else {
                        Instant::now() + WAIT_FOR_OTHER_SENTINELS
                    };
                    round_ends = round_ends.min(wait_until);
                    named.push((number, reply));
                }
                Err(error) => errors[number] = error,
            }
            let is_silent = |number: usize| self.all[number].is_silent();
            if !may_all_be_stale && fan_out.servers().all(is_silent) {
                break;
            }
        }
        for number in fan_out.servers() {
            self.all[number].on_silence();
        }
        match best(named) {
            Some(reply) => Ok((reply, fan_out)),
            None => Err(self.no_master(&errors)),
        }
    }

    /// The fault of a round in which no sentinel named a master. It lists the error of each sentinel.
    fn no_master(&self, errors: &[LookupError]) -> Fault {
        let reasons = self.all.iter().zip(errors);
        let reasons = reasons.map(|(sentinel, error)| format!("{}: {error}", sentinel.name));
        let reasons = reasons.collect::<Vec<_>>().join("; ");
        let master = &self.master_name;
        let text = format!("no sentinel names a master {master:?}: {reasons}");
        let permanent = errors.iter().all(LookupError::is_permanent);
        let refusal_reason = errors.iter().find_map(LookupError::reason);
        Fault::new(permanent, &self.name, io::Error::other(text)).because(refusal_reason)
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

/// Leads to the current master.
impl Endpoint for Arc<Sentinels> {
    /// Asks the sentinels, unless a round ended a moment ago.
    fn find(&self, deadline: Instant) -> BackendFuture<'_, Option<FoundServer>> {
        Box::pin(async move {
            match self.recently_named() {
                Some(server) => Ok(Some(server)),
                None => self.query_master(deadline).await.map(Some),
            }
        })
    }

    fn on_unavailable(&self, server: &str) {
        let mut known = self.known.lock();
        if let Some(current) = known.as_mut()
            && *current.master.server.name == *server
            && let Some(fallback) = current.fallback.take()
        {
            let next = Known::new(fallback, current.round_began);
            self.replace(known, next);
        }
    }

    fn failover_ends_by(&self) -> Option<Instant> {
        let end = self.known.lock().as_ref()?.failover_began? + MAX_FAILOVER;
        (Instant::now() < end).then_some(end)
    }

    fn current_server(&self) -> Option<Arc<str>> {
        let known = self.known.lock();
        let name = known
            .as_ref()
            .map_or(&self.name, |known| &known.master.server.name);
        Some(Arc::clone(name))
    }

    fn announced_by(&self) -> Option<Arc<str>> {
        Some(Arc::clone(&self.announcers))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use redis::IntoConnectionInfo;

    use super::*;
    use crate::backend::Grant;
    use crate::config::tls::{Certificates, Tls};

    /// Counts how often the leases are to be checked at another server.
    #[derive(Debug, Default)]
    struct Moves(AtomicU64);

    impl PushListener for Moves {
        fn changed(&self, _key: &str) {}

        fn pushes_missed(&self, _connection: Option<u64>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }

        fn granted(&self, _grant: Grant) {}
    }

    #[test]
    fn only_another_master_than_the_first_is_a_move() {
        let parse = |url: &str| Ok(url.into_connection_info().expect("a url"));
        let deployment = Deployment::new(["redis://127.0.0.1/"], "mymaster", parse);
        let options = OpeningOptions {
            command_timeout: Duration::from_secs(1),
            credentials: None,
            tls: Arc::new(Tls::new(&Certificates::default()).expect("no certificates")),
            address_map: None,
            restart_grace: None,
            required_replicas: None,
        };
        let moves = Arc::new(Moves::default());
        let listener = Arc::clone(&moves) as _;
        let deployment = deployment.expect("a deployment");
        let (sentinels, connections) = Sentinels::new(deployment, listener, options);
        let start = Instant::now();
        let name = |round, port| {
            let began = start + Duration::from_secs(round);
            let host = "127.0.0.1".to_owned();
            let epoch = None;
            let address = MasterAddress { host, port, epoch };
            let named = NamedMaster {
                address,
                votes: 1,
                is_failing_over: false,
            };
            sentinels.update(began, &named);
            let server = connections.current_server().to_string();
            (server, moves.0.load(Ordering::Relaxed))
        };
        let server = |port| format!("mymaster at 127.0.0.1:{port}");
        assert_eq!(name(1, 1), (server(1), 0), "it is the first");
        assert_eq!(name(3, 1), (server(1), 0), "it is the same");
        assert_eq!(name(4, 2), (server(2), 1), "it is another");
        assert_eq!(name(2, 1), (server(2), 1), "a later round has ended");
    }
}
