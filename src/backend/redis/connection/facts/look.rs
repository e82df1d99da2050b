//! Keeps a connection's [`ServerInfo`] up to date.
//!
//! A connection for locks *looks* at `INFO` when it opens, and again before a grant if the answer is older
//! than a minute. `dial/resp2.rs` has the exceptions.
//!
//! The common ACL rule `-@dangerous` forbids `INFO`. We then find out what we can with other commands.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::OptionFuture;
use parking_lot::Mutex;
use tokio::sync::SetOnce;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::facts::info::{MAX_INFO_AGE, ServerInfo, threads_defer};
use crate::backend::redis::connection::facts::risks::RiskWarnings;
use crate::backend::redis::connection::replicas::state::LookNeed;
use crate::backend::redis::errors::class::{
    is_forbidden, is_loading, is_login_refused, is_rejection,
};
use crate::error::Fault;
use crate::util::panic::catch_panic;
use crate::util::task::spawn_boxed_on;

/// Whether the server at an address answers a command that a protection depends on.
#[derive(Default)]
pub(crate) struct Answered(AtomicBool);

impl Answered {
    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Records an error, and returns `true` if we have to do without the command. An unknown error from
    /// a server that has answered before is an outage, such as a proxy's that has lost its server.
    pub(crate) fn on_error(&self, fault: &Fault) -> bool {
        if is_forbidden(fault) {
            self.0.store(false, Ordering::Relaxed);
        }
        is_rejection(fault) && !is_login_refused(fault) && !self.get()
    }
}

/// What the looks of all connections to one address share.
pub(crate) struct Inspector {
    timeout: Duration,
    info_answered: Answered,
    warnings: RiskWarnings,
}

impl Inspector {
    pub(crate) fn new(timeout: Duration, has_checks: bool) -> Arc<Self> {
        Arc::new(Self {
            timeout,
            info_answered: Answered::default(),
            warnings: RiskWarnings::new(has_checks),
        })
    }
}

type Outcome = Arc<SetOnce<Result<(), Fault>>>;

/// The looks of one connection.
pub(crate) struct Looks {
    inspector: Arc<Inspector>,
    /// The last [mark](super::start_hint) that this process has left at the address.
    pub(super) last_mark: Arc<AtomicU64>,
    /// The newest answer, and when it arrived. There is no time if the connection does not look.
    newest: Mutex<(Arc<ServerInfo>, Option<Instant>)>,
    /// The outcome of the look that is in flight, or of the last one.
    outcome: Mutex<Option<Outcome>>,
}

impl Looks {
    pub(crate) fn new(
        inspector: Arc<Inspector>,
        last_mark: Arc<AtomicU64>,
        will_look: bool,
    ) -> Self {
        let unknown = ServerInfo {
            // The first look may probe for a replica before it has found this out.
            defers_acknowledgements: will_look,
            ..ServerInfo::default()
        };
        Self {
            inspector,
            last_mark,
            newest: Mutex::new((Arc::new(unknown), None)),
            outcome: Mutex::default(),
        }
    }
}

/// An answer that has not been recorded yet.
pub(crate) struct Look {
    info: ServerInfo,
    asked: std::time::Instant,
}

impl Connection {
    /// Returns what the server has last reported on this connection.
    pub(crate) fn info(&self) -> Arc<ServerInfo> {
        Arc::clone(&self.looks.newest.lock().0)
    }

    pub(crate) fn has_looked(&self) -> bool {
        self.looks.newest.lock().1.is_some()
    }

    /// Like [`info`](Self::info), but returns `None` if that is too old for a grant.
    pub(crate) fn recent_info(self: &Arc<Self>) -> Option<Arc<ServerInfo>> {
        let (info, arrived) = self.looks.newest.lock().clone();
        let is_old = arrived.is_some_and(|time| time.elapsed() >= MAX_INFO_AGE);
        // Another connection has got an answer since, so this was no refusal after all.
        let is_old = is_old || (info.refusal.is_some() && self.looks.inspector.info_answered.get());
        (!is_old && self.look_if_useful() != LookNeed::BeforeGrant).then_some(info)
    }

    /// Looks in the background if something about the replicas may have changed.
    pub(crate) fn look_if_useful(self: &Arc<Self>) -> LookNeed {
        let need = self.replicas.look_need();
        if need != LookNeed::None {
            self.spawn_look(Instant::now());
        }
        need
    }

    /// Looks again, and returns the new answer. Concurrent callers share one look.
    pub(crate) async fn look_again(
        self: &Arc<Self>,
        deadline: Instant,
    ) -> Result<Arc<ServerInfo>, Fault> {
        let outcome = self.spawn_look(deadline);
        let outcome = self.health.shared_outcome(outcome.wait(), deadline).await?;
        outcome.clone().map(|()| self.info())
    }

    /// Starts a look, unless one is in flight. It has its own task, so that no caller depends on another
    /// being polled (P9).
    fn spawn_look(self: &Arc<Self>, deadline: Instant) -> Outcome {
        let mut last = self.looks.outcome.lock();
        if let Some(in_flight) = last.as_ref().filter(|outcome| !outcome.initialized()) {
            return Arc::clone(in_flight);
        }
        let outcome = Arc::clone(last.insert(Arc::default()));
        drop(last);
        let deadline = deadline.max(Instant::now() + self.looks.inspector.timeout);
        let (this, sender) = (Arc::clone(self), Arc::clone(&outcome));
        spawn_boxed_on(&self.transport.runtime, async move {
            let outcome = this.look(deadline).await.map(|look| this.record(look));
            // The wakers may run user code, which can panic.
            catch_panic(|| sender.set(outcome));
        });
        outcome
    }

    /// Asks the server about itself. If it refuses, what it has reported earlier still holds.
    pub(crate) async fn look(&self, deadline: Instant) -> Result<Look, Fault> {
        let (old, arrived) = self.looks.newest.lock().clone();
        let (asked, is_first) = (std::time::Instant::now(), arrived.is_none());
        let clock = is_first || old.clock_error.is_some();
        let was_hidden = !is_first && !old.counts_replicas;
        let (info, clock, replicas) = tokio::join!(
            biased;
            self.require_info(deadline),
            OptionFuture::from(clock.then(|| self.compare_clocks(deadline))),
            OptionFuture::from(was_hidden.then(|| self.probe_replicas(deadline))),
        );
        let inspector = &self.looks.inspector;
        let mut info = match info.inspect(|_| inspector.info_answered.set()) {
            Err(fault) if inspector.info_answered.on_error(&fault) => old.after_refusal(fault),
            outcome => outcome?,
        };
        info.is_over_resp2 = !self.speaks_resp3;
        // Whatever the answer has left open takes another round trip.
        let deadline = deadline.max(Instant::now() + inspector.timeout);
        let compared = match clock.flatten() {
            None if info.has_other_time => self.compare_clocks(deadline).await,
            compared => compared,
        };
        info.clock_error = compared.unwrap_or(old.clock_error);
        let is_hidden = !info.counts_replicas;
        let needs_start = info.refusal.is_some() && (is_first || old.is_loading);
        let (start, late) = tokio::join!(
            biased;
            OptionFuture::from(needs_start.then(|| self.probe_start(&mut info, deadline))),
            OptionFuture::from((is_hidden && !was_hidden).then(|| self.probe_replicas(deadline))),
        );
        start.transpose()?;
        if let Some(replicas) = replicas.or(late).filter(|_| is_hidden) {
            info.replicas = replicas?;
        }
        Ok(Look { info, asked })
    }

    /// Finds out without `INFO` whether the server is still loading, and what it has been started as.
    async fn probe_start(&self, info: &mut ServerInfo, deadline: Instant) -> Result<(), Fault> {
        let (hello, ping) = (self.hello(deadline), self.ping(deadline));
        let (hello, ping, hint) = tokio::join!(biased; hello, ping, self.start_hint(deadline));
        info.start_hint = hint;
        info.is_loading = ping.is_err_and(|fault| is_loading(&fault));
        let hello = hello?;
        let text = |name| redis::from_redis_value_ref::<String>(hello.get(name)?).ok();
        info.is_cluster_node = text("mode").is_some_and(|mode| mode == "cluster");
        // We cannot tell whether it has I/O threads, and a ping costs much less than a tick.
        info.defers_acknowledgements = text("server").is_none_or(|name| name == "redis")
            && text("version").is_none_or(|version| threads_defer(&version));
        Ok(())
    }

    pub(crate) fn record(&self, Look { info, asked }: Look) {
        let info = Arc::new(info);
        self.looks.inspector.warnings.report(self.server(), &info);
        // A grant that finds the new answer must also find that it has to wait for a replica.
        self.on_replicas_seen(&info, asked);
        *self.looks.newest.lock() = (info, Some(Instant::now()));
    }

    /// Reads `INFO`, even if the connection does not look. Fails if the server refuses.
    pub(crate) async fn require_info(&self, deadline: Instant) -> Result<ServerInfo, Fault> {
        let reply = self.request(&redis::cmd("INFO"), deadline).await?;
        let info = redis::from_redis_value(reply);
        Ok(info.map_or_else(|_| ServerInfo::default(), |it| ServerInfo::parse(&it)))
    }
}
