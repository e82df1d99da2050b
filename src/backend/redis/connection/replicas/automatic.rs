//! Waits for one replica if `wait_for_replicas` is not set, and decides when to continue without it.
//!
//! A master cannot tell a replica that is down from one that has replaced it, so a count of zero must
//! not end the waiting by itself. A write that no replica has confirmed only counts if a [`Witness`]
//! has just said that the server is still the master.
//!
//! ```text
//!          INFO lists a replica             WAIT times out
//! Absent ----------------------> Confirming --------------> Missing
//!   ^                                       <--------------   |
//!   |                                        WAIT succeeds    |
//!   +---------------------------------------------------------+
//!            the backlog has ended, and the witness vouches
//! ```
//!
//! If the server rejects `WAIT`, the replicas count as absent until the next look at `INFO`.

use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::error_class::is_rejection;
use crate::backend::redis::connection::info::Replication;
use crate::backend::redis::connection::replicas::report::Reports;
use crate::backend::redis::connection::replicas::{ReplicaWait, RequiredReplicas, WaitCaller};
use crate::error::{Fault, TooFewReplicas};
use crate::telemetry::metrics::measurement::MissingReplicas;
use crate::util::task::spawn_boxed_on;

/// How long the word of a witness holds.
const VOUCHED_FOR: Duration = Duration::from_secs(1);
/// How often a connection that is in use asks whether its master has gained a replica.
const LOOK_EVERY: Duration = Duration::from_secs(60);
/// Replaces [`LOOK_EVERY`] during a connection's first minute if replicas are likely to appear, for
/// example because the master has restarted.
const LOOK_SOON: Duration = Duration::from_secs(3);
/// The longest pause between two `WAIT`s that time out. Each of them stalls the whole connection.
const MAX_WAIT_PAUSE: Duration = Duration::from_secs(30);
/// This many `WAIT`s span at least 3 s. By then, a replica that has been cut off no longer counts as
/// [online](Replication::is_online).
const TIMEOUTS_IF_DISTANT: u32 = 3;

/// Whoever decides on failovers.
pub(crate) trait Witness: Send + Sync {
    /// Returns `true` if the connection's server is still the master.
    fn vouches_for<'a>(&'a self, connection: &'a Connection) -> BoxFuture<'a, bool>;
}

/// What all connections to one master share.
pub(crate) struct Master {
    witness: Weak<dyn Witness>,
    /// Whether sentinels or a cluster can replace the master.
    is_monitored: bool,
    /// Whether the master has had a replica since it last had no backlog.
    had_replica: AtomicBool,
    /// Whether a proxy spreads the requests over several masters, so that `WAIT` means nothing.
    is_sharded: AtomicBool,
    /// When the master was first found to be [abandoned](Replication::is_abandoned), if it still is.
    abandoned_since: Mutex<Option<Instant>>,
    reports: Reports,
}

impl Master {
    pub(crate) fn new(witness: Weak<dyn Witness>, is_monitored: bool) -> Self {
        Self {
            witness,
            is_monitored,
            had_replica: AtomicBool::new(false),
            is_sharded: AtomicBool::new(false),
            abandoned_since: Mutex::default(),
            reports: Reports::new(),
        }
    }

    /// Returns `true` if we have known for less than a minute that the master is abandoned. After
    /// that, the likely cause is a backup or a replica that was removed, rather than a failover.
    fn is_newly_abandoned(&self, replication: &Replication) -> bool {
        let mut since = self.abandoned_since.lock();
        let first = since.unwrap_or_else(Instant::now);
        *since = replication.is_abandoned.then_some(first);
        replication.is_abandoned && first.elapsed() < LOOK_EVERY
    }

    /// Returns `true` if a replica could take over from a master that reports `replication`.
    ///
    /// A master keeps its backlog for an hour after its last replica has left. A backup with
    /// `redis-cli --rdb` also leaves one, so on a single server it proves nothing by itself.
    fn expects_replica(&self, replication: &Replication) -> bool {
        replication.has_backlog
            && (replication.is_listed
                || self.is_monitored
                || self.had_replica.load(Ordering::Relaxed))
    }
}

/// What one connection knows about its master's replicas.
pub(crate) struct Automatic {
    master: Arc<Master>,
    required: RequiredReplicas,
    opened: Instant,
    status: Mutex<Status>,
    is_asking_witness: AtomicBool,
}

#[derive(Clone, Copy)]
enum Status {
    /// There is no replica to wait for, or no way to wait for one.
    Absent {
        look_at: Instant,
    },
    Confirming,
    Missing(Gap),
}

/// A period in which no replica confirms.
#[derive(Clone, Copy)]
struct Gap {
    since: Instant,
    vouched_until: Instant,
    /// When `WAIT` may be tried again.
    wait_at: Instant,
    /// How many of them have timed out.
    timeouts: u32,
}

impl Gap {
    fn new() -> Self {
        let now = Instant::now();
        Self {
            since: now,
            vouched_until: now,
            wait_at: now,
            timeouts: 0,
        }
    }

    fn after_timeout(self) -> Self {
        let pause = VOUCHED_FOR * 2_u32.saturating_pow(self.timeouts);
        Self {
            wait_at: Instant::now() + pause.min(MAX_WAIT_PAUSE),
            timeouts: self.timeouts.saturating_add(1),
            ..self
        }
    }
}

impl Automatic {
    pub(crate) fn new(master: &Arc<Master>, command_timeout: Duration) -> Arc<Self> {
        let opened = Instant::now();
        Arc::new(Self {
            master: Arc::clone(master),
            required: RequiredReplicas {
                count: 1,
                command_timeout,
            },
            opened,
            status: Mutex::new(Status::Absent { look_at: opened }),
            is_asking_witness: AtomicBool::new(false),
        })
    }

    /// Returns the replica that a lease currently waits for, if any.
    pub(super) fn required(&self) -> Option<RequiredReplicas> {
        let is_absent = matches!(*self.status.lock(), Status::Absent { .. });
        (!is_absent && !self.master.is_sharded.load(Ordering::Relaxed)).then_some(self.required)
    }

    pub(super) fn is_asking_witness(&self) -> bool {
        self.is_asking_witness.load(Ordering::Relaxed)
    }

    /// Sets the status from what `INFO` has reported while no replica was expected.
    fn look(&self, connection: &Connection, replication: &Replication) {
        let had_replica = &self.master.had_replica;
        if self.master.expects_replica(replication) {
            had_replica.store(true, Ordering::Relaxed);
            *self.status.lock() = match replication.is_online {
                true => Status::Confirming,
                false => Status::Missing(Gap::new()),
            };
            return;
        }
        if replication.is_listed {
            let why = "its INFO reports no replication backlog, and wait_for_replicas is not set";
            self.cannot_wait(connection, why);
            return;
        }
        let is_new = self.opened.elapsed() < LOOK_EVERY;
        let was_expected = had_replica.fetch_and(is_new, Ordering::Relaxed);
        let is_abandoned = self.master.is_newly_abandoned(replication);
        if is_abandoned {
            // Its replica may have been promoted before we connected, so follow the address (C7).
            connection
                .health
                .set_may_be_demoted(connection.receives_grants);
        }
        let is_soon = is_new && (was_expected || is_abandoned);
        let look_at = Instant::now() + if is_soon { LOOK_SOON } else { LOOK_EVERY };
        *self.status.lock() = Status::Absent { look_at };
    }

    fn cannot_wait(&self, connection: &Connection, why: impl ToString) {
        let look_at = Instant::now() + LOOK_EVERY;
        *self.status.lock() = Status::Absent { look_at };
        self.master.reports.cannot_wait(connection, why.to_string());
    }

    /// Returns the shortfall, unless a replica confirms the callers' writes or the master is vouched for.
    pub(super) async fn confirm(
        &self,
        connection: &Connection,
        callers: &mut [WaitCaller],
    ) -> Result<Option<TooFewReplicas>, Fault> {
        let status = *self.status.lock();
        let (mut gap, replication) = match status {
            Status::Absent { .. } => return Ok(None),
            Status::Missing(gap) if Instant::now() < gap.vouched_until => return Ok(None),
            // `INFO` would time out on such a slow link, so just try whether a replica is back.
            Status::Missing(Gap { since, .. }) if callers.iter().any(WaitCaller::is_patient) => (
                Gap {
                    since,
                    ..Gap::new()
                },
                Replication::ONLINE,
            ),
            Status::Missing(gap) => {
                let deadline = Instant::now() + self.required.command_timeout;
                (gap, connection.fetch_info(deadline).await?.replication)
            }
            Status::Confirming => (Gap::new(), Replication::ONLINE),
        };
        // A replica that is still online follows this master, and is merely too distant to confirm.
        let is_followed = replication.is_online && gap.timeouts >= TIMEOUTS_IF_DISTANT;
        if replication.is_online && gap.wait_at <= Instant::now() {
            match connection.send_wait(self.required, callers).await {
                Ok(None) => {
                    *self.status.lock() = Status::Confirming;
                    return Ok(None);
                }
                Ok(Some(_)) => gap = gap.after_timeout(),
                Err(fault) if is_rejection(&fault) => {
                    self.cannot_wait(connection, fault.cause);
                    return Ok(None);
                }
                Err(fault) => return Err(fault),
            }
            *self.status.lock() = Status::Missing(gap);
        }
        if !is_followed && !self.ask_witness(connection).await {
            return Ok(Some(TooFewReplicas::NoWitness));
        }
        connection.health.set_may_be_demoted(false);
        self.continue_without_replica(connection, gap, &replication);
        Ok(None)
    }

    async fn ask_witness(&self, connection: &Connection) -> bool {
        let Some(witness) = self.master.witness.upgrade() else {
            return false;
        };
        self.is_asking_witness.store(true, Ordering::Relaxed);
        let _done = DropGuard::new(&self.is_asking_witness, |flag| {
            flag.store(false, Ordering::Relaxed)
        });
        witness.vouches_for(connection).await
    }

    fn continue_without_replica(
        &self,
        connection: &Connection,
        gap: Gap,
        replication: &Replication,
    ) {
        if !replication.has_backlog {
            self.master.had_replica.store(false, Ordering::Relaxed);
            return self.look(connection, replication);
        }
        *self.status.lock() = Status::Missing(Gap {
            vouched_until: Instant::now() + VOUCHED_FOR,
            ..gap
        });
        let replicas = match replication.is_listed || self.master.is_monitored {
            true => MissingReplicas::Failing,
            false => MissingReplicas::Gone,
        };
        self.master
            .reports
            .no_replica(connection, replicas, gap.since.elapsed());
    }
}

impl Connection {
    /// Starts waiting for a replica if the new connection's `INFO` suggests one. Fails if a proxy hangs
    /// up on `WAIT`, so that the caller falls back to RESP2, which never sends it.
    pub(crate) async fn expect_replicas(&self, deadline: Instant) -> Result<(), Fault> {
        let ReplicaWait::Automatic(automatic) = &self.replicas else {
            return Ok(());
        };
        automatic.look(self, &self.info.replication);
        if automatic.required().is_none() {
            return Ok(());
        }
        // This returns immediately, and any reply will do.
        let wait = redis::cmd("WAIT").arg(0).arg(1).take();
        match self.request(&wait, deadline).await {
            Err(fault) if !fault.is_error_reply() => Err(fault),
            _ => Ok(()),
        }
    }

    /// Asks in the background whether the master has gained a replica, if that is due.
    pub(crate) fn look_for_replicas(self: &Arc<Self>) {
        let ReplicaWait::Automatic(automatic) = &self.replicas else {
            return;
        };
        let now = Instant::now();
        match &mut *automatic.status.lock() {
            Status::Absent { look_at } if *look_at <= now => *look_at = now + LOOK_SOON,
            _ => return,
        }
        let (this, automatic) = (Arc::clone(self), Arc::clone(automatic));
        spawn_boxed_on(&self.transport.runtime, async move {
            let deadline = now + automatic.required.command_timeout;
            if let Ok(info) = this.fetch_info(deadline).await {
                automatic.look(&this, &info.replication);
            }
        });
    }

    /// Stops waiting for replicas on all connections to this address, because it leads to several masters.
    pub(crate) fn set_sharded(&self) {
        if let ReplicaWait::Automatic(automatic) = &self.replicas {
            if automatic.required().is_some() {
                automatic.cannot_wait(self, "a proxy spreads the keys over several servers");
            }
            automatic.master.is_sharded.store(true, Ordering::Relaxed);
        }
    }
}
