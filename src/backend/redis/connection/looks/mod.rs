//! Gathers the [`Facts`] about a connection's server. `vetting/` decides what follows from them.
//!
//! A connection for locks *looks* at `INFO` when it opens, and again when a verdict or the state of its
//! replicas asks for that. `dial/resp2.rs` has the exceptions.
//!
//! The common ACL rule `-@dangerous` forbids `INFO`. We then find out what we can with other commands.

mod role;
pub(crate) mod same_server;
pub(crate) mod server_time;

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{OptionFuture, join4};
use parking_lot::Mutex;
use redis::InfoDict;
use tokio::sync::SetOnce;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::replicas::state::LookNeed;
use crate::backend::redis::errors::class::{
    is_forbidden, is_loading, is_login_refused, is_rejection,
};
use crate::backend::redis::vetting::address::Meeting;
use crate::backend::redis::vetting::facts::{Fact, Facts, Why};
use crate::backend::redis::vetting::info::threads_defer;
use crate::backend::redis::vetting::layout::KnownLayout;
use crate::backend::redis::vetting::verdict::{Grace, choose_grace, protections_off};
use crate::backend::redis::vetting::warnings::{Warnings, report_grace};
use crate::config::safety::Safety;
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

/// What the looks of one locker's connections to one address share.
#[derive(Default)]
pub(crate) struct Inspector {
    pub(crate) timeout: Duration,
    pub(crate) safety: Safety,
    pub(crate) layout: Arc<KnownLayout>,
    pub(crate) info_answered: Answered,
    pub(crate) warnings: Warnings,
}

type Outcome = Arc<SetOnce<Result<(), Fault>>>;

/// The looks of one connection.
pub(crate) struct Looks {
    inspector: Arc<Inspector>,
    /// The newest facts, and when they arrived. There is no time if the connection does not look.
    newest: Mutex<(Arc<Facts>, Option<Instant>)>,
    /// The outcome of the look that is in flight, or of the last one.
    outcome: Mutex<Option<Outcome>>,
}

impl Looks {
    pub(crate) fn new(inspector: Arc<Inspector>, will_look: bool) -> Self {
        let mut unknown = Facts::hidden(&Why::NotAsked);
        // The first look may probe for a replica before it has found this out.
        unknown.signs.defers_acknowledgements = will_look;
        Self {
            inspector,
            newest: Mutex::new((Arc::new(unknown), None)),
            outcome: Mutex::default(),
        }
    }
}

/// An answer that has not been recorded yet, and when it was requested.
pub(crate) type Look = (Facts, std::time::Instant);

impl Connection {
    pub(crate) fn facts(&self) -> Arc<Facts> {
        Arc::clone(&self.looks.newest.lock().0)
    }

    /// Returns the facts, and when they arrived unless the connection has not looked.
    pub(crate) fn dated_facts(&self) -> (Arc<Facts>, Option<Instant>) {
        self.looks.newest.lock().clone()
    }

    pub(crate) fn has_looked(&self) -> bool {
        self.looks.newest.lock().1.is_some()
    }

    /// Returns how urgently the facts should be fetched again, whatever their age.
    pub(crate) fn look_need(&self, facts: &Facts) -> LookNeed {
        // Another connection has got an answer since, so this was no refusal after all.
        match facts.info_refusal() {
            Some(_) if self.looks.inspector.info_answered.get() => LookNeed::BeforeGrant,
            _ => self.replicas.look_need(),
        }
    }

    /// Looks in the background if something about the replicas may have changed.
    pub(crate) fn look_if_useful(self: &Arc<Self>) {
        if self.replicas.look_need() != LookNeed::None {
            self.spawn_look(Instant::now());
        }
    }

    /// Looks again. Concurrent callers share one look.
    pub(crate) async fn look_again(self: &Arc<Self>, deadline: Instant) -> Result<(), Fault> {
        let outcome = self.spawn_look(deadline);
        (self.health.shared_outcome(outcome.wait(), deadline).await?).clone()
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
            if this.grace.get().is_none() && !this.facts().signs.is_loading {
                this.begin_grace(None);
            }
            // The wakers may run user code, which can panic.
            catch_panic(|| sender.set(outcome));
        });
        outcome
    }

    /// Asks the server about itself. If it refuses, what it has reported earlier still holds.
    pub(crate) async fn look(&self, deadline: Instant) -> Result<Look, Fault> {
        let (asked, (old, arrived)) = (std::time::Instant::now(), self.dated_facts());
        let old = arrived.map(|_| &*old);
        // Save a round trip if the last look needed a probe too.
        let was_counted = |old: &Facts| old.replicas.known().is_some_and(|it| !it.is_probed());
        let probe = (!old.is_none_or(was_counted)).then(|| self.probe_replicas(deadline));
        let (info, clock) = (self.read_info(deadline), self.compare_clocks(deadline));
        let (info, clock, probed) = tokio::join!(biased; info, clock, OptionFuture::from(probe));
        let answered = &self.looks.inspector.info_answered;
        let mut facts = match (info.inspect(|_| answered.set()), old) {
            (Ok(facts), _) => facts,
            (Err(fault), _) if !answered.on_error(&fault) => return Err(fault),
            (Err(fault), Some(old)) => old.after_refusal(&Why::Refused(fault)),
            (Err(fault), None) => Facts::hidden(&Why::Refused(fault)),
        };
        facts.signs.is_over_resp2 = !self.speaks_resp3;
        facts.clock_error = match (clock, old) {
            (Fact::Hidden(_), Some(old)) => old.clock_error.clone(),
            (clock, _) => clock,
        };
        if facts.replicas.known().is_none() {
            let deadline = deadline.max(Instant::now() + self.looks.inspector.timeout);
            match probed {
                Some(it) if old.is_some_and(|old| !old.signs.is_loading) => facts.replicas = it?,
                _ => self.fill_in(&mut facts, deadline).await?,
            }
        }
        Ok((facts, asked))
    }

    /// Asks in one more round trip for what `INFO` has left open.
    async fn fill_in(&self, facts: &mut Facts, deadline: Instant) -> Result<(), Fault> {
        let replicas = self.probe_replicas(deadline);
        if facts.info_refusal().is_none() {
            return replicas.await.map(|it| facts.replicas = it);
        }
        let (hello, ping) = (self.hello(deadline), self.ping(deadline));
        let (hello, ping, hint, replicas) = join4(hello, ping, self.hint(deadline), replicas).await;
        (facts.identity.hint, facts.replicas) = (hint, replicas?);
        facts.signs.is_loading = ping.is_err_and(|fault| is_loading(&fault));
        let hello = hello?;
        let text = |name| redis::from_redis_value_ref::<String>(hello.get(name)?).ok();
        facts.signs.is_cluster_node = text("mode").is_some_and(|mode| mode == "cluster");
        // We cannot tell whether it has I/O threads, and a ping costs much less than a tick.
        facts.signs.defers_acknowledgements = text("server").is_none_or(|name| name == "redis")
            && text("version").is_none_or(|version| threads_defer(&version));
        Ok(())
    }

    /// Reads `INFO`, even if the connection does not look. Fails if the server refuses.
    pub(crate) async fn read_info(&self, deadline: Instant) -> Result<Facts, Fault> {
        let reply = self.request(&redis::cmd("INFO"), deadline).await?;
        let info = redis::from_redis_value(reply).unwrap_or_else(|_| InfoDict::new(""));
        Ok(Facts::parse(&info))
    }

    pub(crate) fn record(&self, (facts, asked): Look) {
        self.warn_about(&facts);
        // A grant that finds the new answer must also find that it has to wait for a replica.
        let may_have_missed_failover = self.on_replicas_seen(&facts, asked);
        // Unlike a read-only replica, a writable one never tells us to reconnect (C7).
        if facts.signs.is_writable_replica || (may_have_missed_failover && self.receives_grants) {
            self.health.set_may_be_demoted(true);
        }
        *self.looks.newest.lock() = (Arc::new(facts), Some(Instant::now()));
    }

    /// Logs the risks and the missing protections that follow from `facts`, unless that has been done.
    pub(crate) fn warn_about(&self, facts: &Facts) {
        let inspector = &self.looks.inspector;
        let off = protections_off(&inspector.safety, facts, inspector.layout.get());
        inspector.warnings.report(self.server(), facts, off);
    }

    /// Adds the server to the record of its address, unless the connection does not look, and sets the
    /// connection's grace period.
    pub(crate) fn begin_grace(&self, explicit: Grace) -> Option<Meeting> {
        let (safety, facts) = (&self.looks.inspector.safety, self.facts());
        let (has_looked, mut address) = (self.has_looked(), self.address.lock());
        // Read the clock under the lock, or another connection's empty period could end after `now`.
        let now = std::time::Instant::now();
        let meeting = has_looked.then(|| address.meet(&facts, now));
        let grace = choose_grace(safety, address.grace(now).filter(|_| has_looked), explicit);
        let news =
            grace.filter(|it| !it.is_explicit && !mem::replace(&mut address.is_reported, true));
        drop(address);
        if let Some(grace) = news {
            report_grace(Arc::clone(self.server()), grace);
        }
        // Holders cannot ask a server that is loading either, so the default period starts later.
        if safety.restart_grace.is_some() || !facts.signs.is_loading {
            self.grace.get_or_init(|| grace);
        }
        meeting
    }
}
