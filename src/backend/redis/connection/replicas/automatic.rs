//! Performs the I/O that [`State`] asks for, if `wait_for_replicas` is not set.

use std::future::pending;
use std::mem::DropGuard;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
// Connections on different runtimes share the state, and tests can pause the clock of one of them.
use std::time::{Duration, Instant};

use futures_util::future::{Fuse, FusedFuture, FutureExt};
use parking_lot::Mutex;
use redis::Value;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{Instant as Deadline, sleep};

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::looks::Answered;
use crate::backend::redis::connection::replicas::report::Reports;
use crate::backend::redis::connection::replicas::state::{Answer, LookNeed, State, Step};
use crate::backend::redis::connection::replicas::wait::{
    Outcome, RequiredReplicas, WaitResult, Waited,
};
use crate::backend::redis::connection::replicas::witness::Witness;
use crate::backend::redis::connection::replicas::{Deadlines, Proof};
use crate::backend::redis::errors::class::{is_loading, is_wait_on_a_replica};
use crate::backend::redis::vetting::facts::{Fact, Facts, Replicas, Role, Why};
use crate::backend::redis::vetting::identity::{Identity, Sameness};
use crate::backend::redis::vetting::layout::KnownLayout;
use crate::backend::timeout::pause_aware_sleep;
use crate::error::{Fault, TooFewReplicas};
use crate::telemetry::metrics::measurement::MissingReplicas;
use crate::util::panic::catch_panic;
use crate::util::task::spawn_boxed_on;

/// How long a replica gets to show itself if `INFO` does not count them. Without one, each look
/// blocks the connection for this long.
const PROBE_TIMEOUT: Duration = Duration::from_millis(50);

/// The servers that one address, or one name of a Sentinel master, leads to over time.
pub(crate) struct Masters {
    witness: Weak<dyn Witness>,
    /// Whether sentinels or a cluster can replace the master.
    is_monitored: bool,
    pub(super) required: RequiredReplicas,
    /// The processes that we have a connection to.
    processes: Mutex<Vec<(Identity, Weak<Master>)>>,
    /// The last change of [`State::had_replica`] in any of them.
    had_replica: AtomicBool,
    wait_answered: Answered,
    layout: Arc<KnownLayout>,
    reports: Reports,
}

/// What all connections to one server process share.
struct Master {
    state: Mutex<State>,
    changed: Notify,
}

/// A connection's access to the state of its server.
pub(crate) struct Automatic {
    masters: Arc<Masters>,
    /// Set by the connection's first look.
    master: OnceLock<Arc<Master>>,
}

impl Masters {
    pub(crate) fn new(
        witness: Weak<dyn Witness>,
        is_monitored: bool,
        command_timeout: Duration,
        layout: Arc<KnownLayout>,
    ) -> Self {
        Self {
            witness,
            is_monitored,
            required: RequiredReplicas {
                count: 1,
                command_timeout,
            },
            processes: Mutex::default(),
            had_replica: AtomicBool::new(false),
            wait_answered: Answered::default(),
            layout,
            reports: Reports::new(),
        }
    }

    /// Returns the process with this identity. Without proof that it is the same, a connection shares nothing.
    fn process(&self, identity: &Identity, now: Instant) -> Arc<Master> {
        let mut processes = self.processes.lock();
        processes.retain(|(_, master)| master.strong_count() > 0);
        let is_same = |other| identity.compare(other) == Sameness::Proven(true);
        let mut known = processes.iter().filter(|(other, _)| is_same(other));
        if let Some(master) = known.find_map(|(_, master)| master.upgrade()) {
            return master;
        }
        let had_replica = self.had_replica.load(Ordering::Relaxed);
        let state = State::new(self.is_monitored, self.required.timeout(), had_replica, now);
        let master = Arc::new(Master {
            state: Mutex::new(state),
            changed: Notify::new(),
        });
        processes.push((identity.clone(), Arc::downgrade(&master)));
        master
    }
}

impl Automatic {
    pub(crate) fn new(masters: &Arc<Masters>) -> Arc<Self> {
        Arc::new(Self {
            masters: Arc::clone(masters),
            master: OnceLock::new(),
        })
    }

    /// Returns the server's process, unless a proxy hides several masters, so that `WAIT` means nothing.
    fn master(&self) -> Option<&Master> {
        let is_sharded = self.masters.layout.get().is_proxied();
        self.master.get().filter(|_| !is_sharded).map(|it| &**it)
    }

    fn read<T>(&self, read: impl FnOnce(&State) -> T) -> Option<T> {
        Some(read(&self.master()?.state.lock()))
    }

    /// Changes the state, and wakes the callers that are waiting for that.
    fn update(&self, connection: &Connection, change: impl FnOnce(&mut State)) {
        let Some(master) = self.master() else {
            return;
        };
        let mut state = master.state.lock();
        let (had_replica, was_missing) = (state.had_replica(), state.missing_since().is_some());
        change(&mut state);
        if state.had_replica() != had_replica {
            (self.masters.had_replica).store(!had_replica, Ordering::Relaxed);
        }
        let has_stopped_waiting = was_missing && !state.expects_replica();
        drop(state);
        // The wakers may run user code, which can panic.
        catch_panic(|| master.changed.notify_waiters());
        if has_stopped_waiting {
            self.masters.reports.gap_ended(connection, "none");
        }
    }

    pub(super) fn expects_replica(&self) -> bool {
        self.read(State::expects_replica).unwrap_or(false)
    }

    /// Returns `true` if the master has lost a replica that its address could lead to next.
    pub(super) fn may_have_been_promoted(&self) -> bool {
        let has_left = |it: &State| it.expects_replica() || it.may_have_missed_failover();
        !self.masters.is_monitored && self.read(has_left) == Some(true)
    }

    pub(super) fn confirming(&self) -> Option<RequiredReplicas> {
        (self.read(State::is_confirming)?).then_some(self.masters.required)
    }

    pub(super) fn look_need(&self) -> LookNeed {
        let need = self.read(|state| state.look_need(Instant::now()));
        need.unwrap_or(LookNeed::None)
    }

    /// Records the outcome of a `WAIT`, and returns what its callers are told.
    pub(super) fn on_waited(&self, connection: &Connection, outcome: Outcome) -> Outcome {
        match &outcome {
            Ok(waited) => {
                self.masters.wait_answered.set();
                if let Waited::TooFew(_) = waited {
                    self.update(connection, |state| state.on_timeout(Instant::now()));
                }
            }
            Err(fault) if self.masters.wait_answered.on_error(fault) => {
                let mut facts = Facts::clone(&connection.facts());
                facts.replicas = Fact::Hidden(Why::Refused(fault.clone()));
                connection.warn_about(&facts);
                self.update(connection, State::on_wait_refused);
                return Ok(Waited::Skipped(None));
            }
            Err(fault) if is_wait_on_a_replica(fault) => connection.health.set_may_be_demoted(true),
            Err(_) => {}
        }
        outcome
    }

    /// Records that a replica has confirmed a new write.
    pub(super) fn on_confirmed(&self, connection: &Connection) {
        if self.read(State::missing_since).flatten().is_some() {
            self.update(connection, State::on_confirmed);
        }
        // The gap may have been that of an earlier master.
        self.masters.reports.gap_ended(connection, "confirming");
    }

    /// Waits until the writes that have been answered on the connection count.
    pub(super) async fn confirm(
        self: &Arc<Self>,
        connection: &Arc<Connection>,
        early: Option<WaitResult>,
        deadlines: Option<Deadlines>,
    ) -> Result<Proof, Fault> {
        let Some(master) = self.master() else {
            return Ok(Proof::NoReplica);
        };
        let (answered, required) = (Instant::now(), self.masters.required);
        let give_up_at = deadlines.map(|it| connection.allow_for_wait(required, it.witness));
        let mut timed_out = pin!(when(give_up_at.map(pause_aware_sleep)));
        let deadline = deadlines.map(|it| it.replicas);
        let start_wait = |early| connection.wait(required, early, deadline).fuse();
        let mut wait = pin!(early.map_or_else(Fuse::terminated, |it| start_wait(Some(it))));
        loop {
            let changed = master.changed.notified();
            let step = master.state.lock().next_step(answered, Instant::now());
            let is_race = !matches!(step, Step::Wait);
            let (should_wait, until) = match step {
                Step::Accept => {
                    self.report_unreplicated(connection);
                    return Ok(Proof::NoReplica);
                }
                Step::Wait => (true, None),
                Step::Race {
                    should_wait,
                    should_ask,
                    until,
                } => {
                    if should_ask {
                        // The address may have moved since others had such a write accepted. The witness's
                        // connection would then be the first to meet the new master.
                        connection.on_lease_written(Proof::NoReplica);
                        self.ask_witness(connection);
                    }
                    (should_wait, until)
                }
                Step::Reject(fault) if wait.is_terminated() => {
                    return Err(self.no_witness(connection, Some(fault)));
                }
                Step::Reject(_) => (false, None),
            };
            if is_race {
                connection.look_if_useful();
            }
            if should_wait && wait.is_terminated() {
                wait.set(start_wait(None));
            }
            let pause = until.map(|time| sleep(time - Instant::now()));
            tokio::select! {
                biased;
                waited = &mut wait, if !wait.is_terminated() => {
                    if let Waited::Confirmed = waited? {
                        return Ok(Proof::Replica);
                    }
                }
                () = changed, if is_race => {}
                () = &mut timed_out, if is_race => {
                    let fault = self.read(|state| state.last_no().cloned());
                    return Err(self.no_witness(connection, fault.flatten()));
                }
                () = when(pause) => {}
            }
        }
    }

    /// Puts the question on the watchdog, because the caller's runtime may be blocked before the answer
    /// arrives, and renewals depend on it too (P4).
    fn ask_witness(self: &Arc<Self>, connection: &Arc<Connection>) {
        let closed = Answer::Unknown(connection.health.no_reply("the server is no longer in use"));
        let (this, asking) = (Arc::clone(self), Arc::clone(connection));
        // The state also needs an answer if the task panics or never runs.
        let mut answer = DropGuard::new(closed, move |answer| {
            if let Answer::Replaced(_) = answer {
                asking.health.set_may_be_demoted(true);
            }
            this.update(&asking, |state| state.on_answer(answer, Instant::now()));
        });
        let Some(witness) = self.masters.witness.upgrade() else {
            return;
        };
        let (runtime, connection) = (witness.watchdog(), Arc::clone(connection));
        spawn_boxed_on(&runtime.unwrap_or_else(Handle::current), async move {
            *answer = witness
                .ask(&connection)
                .await
                .unwrap_or_else(Answer::Unknown);
        });
    }

    /// Creates the fault for a write that does not count. `no` is why the witness did not vouch.
    fn no_witness(&self, connection: &Connection, no: Option<Fault>) -> Fault {
        let why = match no {
            Some(fault) => fault.cause.to_string(),
            None if self.masters.is_monitored => "too few other servers answered in time".into(),
            None => "no new connection to its address opened in time".into(),
        };
        connection.unconfirmed(TooFewReplicas::NoWitness(why))
    }

    fn report_unreplicated(&self, connection: &Arc<Connection>) {
        let gap = |state: &State| {
            let since = state.missing_since()?;
            Some((since, state.is_listed(), state.had_replica()))
        };
        let Some((since, is_listed, had_replica)) = self.read(gap).flatten() else {
            return;
        };
        // An atomic slot migration leaves a backlog on a master that never had a replica.
        let replicas = if !had_replica && !connection.facts().signs.has_replicated {
            None
        } else if is_listed || self.masters.is_monitored {
            Some(MissingReplicas::Failing)
        } else {
            Some(MissingReplicas::Gone)
        };
        self.masters.reports.no_replica(connection, replicas, since);
    }
}

impl Connection {
    /// Records a look that was requested at `asked`. Returns `true` if a failover may just have happened.
    pub(crate) fn on_replicas_seen(&self, facts: &Facts, asked: Instant) -> bool {
        self.replicas.automatic().is_some_and(|it| {
            (it.master).get_or_init(|| it.masters.process(&facts.identity, asked));
            let replicas = facts.replicas.known().copied();
            it.update(self, |state| state.on_look(replicas, asked));
            it.read(State::may_have_missed_failover) == Some(true)
        })
    }

    /// Asks with `WAIT` whether the server has a replica, if the connection waits for one by default.
    pub(crate) async fn probe_replicas(&self, deadline: Deadline) -> Result<Fact<Replicas>, Fault> {
        let masters = match self.replicas.automatic() {
            None => return Ok(Fact::Hidden(Why::NotAsked)),
            Some(it) if it.confirming().is_none() => &it.masters,
            Some(_) => return Ok(Fact::Known(Replicas::Probed { has_answered: true })),
        };
        let timeout = PROBE_TIMEOUT.min(masters.required.timeout());
        let reply = self.probe_wait(1, timeout, deadline).await;
        let has_answered = match reply.inspect(|_| masters.wait_answered.set()) {
            Ok(count) => matches!(count, Value::Int(1..)),
            Err(fault) if is_loading(&fault) => false,
            Err(fault) if is_wait_on_a_replica(&fault) => {
                return Ok(Fact::Known(Replicas::Demoted));
            }
            Err(fault) if !masters.wait_answered.on_error(&fault) => return Err(fault),
            Err(fault) => return Ok(Fact::Hidden(Why::Refused(fault))),
        };
        Ok(Fact::Known(Replicas::Probed { has_answered }))
    }

    /// Sends a `WAIT` that returns immediately, if the connection waits for replicas by default. Only a
    /// master accepts it. Fails if a proxy hangs up on it.
    pub(crate) async fn role_from_wait(&self, deadline: Deadline) -> Result<Option<Role>, Fault> {
        let Some(automatic) = self.replicas.automatic() else {
            return Ok(None);
        };
        let wait = redis::cmd("WAIT").arg(0).arg(1).take();
        match self.request(&wait, deadline).await {
            Ok(_) => automatic.masters.wait_answered.set(),
            Err(fault) if is_wait_on_a_replica(&fault) => return Ok(Some(Role::Replica)),
            Err(fault) if fault.is_error_reply() => return Ok(None),
            Err(fault) => return Err(fault),
        }
        Ok(Some(Role::Master))
    }
}

/// Waits for the timer, or forever if there is none.
async fn when(timer: Option<impl Future<Output = ()>>) {
    match timer {
        Some(timer) => timer.await,
        None => pending().await,
    }
}
