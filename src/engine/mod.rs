//! `LockerCore`, the state behind a locker, and everything that happens to a lock once it is held.
//!
//! | topic | where |
//! |---|---|
//! | what a guard owns, and `into_lease` | `held/` |
//! | the background thread: renewals, losses and watches | `watchdog/` |
//! | release, on drop or by `unlock` | `release/` |
//! | `close` | `close.rs` |
//! | events and metrics | `reports.rs`, `wait_reports.rs` |

mod close;
mod held;
mod in_flight;
mod outages;
mod release;
mod reports;
mod settings;
mod wait_reports;
mod watchdog;

use std::cell::Cell;
use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread::{self, ThreadId};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::backend::{Backend, Claim};
use crate::engine::in_flight::InFlight;
use crate::engine::release::exit_wait::ExitWaitSet;
use crate::engine::release::late_unlocks::Unlocks;
use crate::engine::release::offered_votes::OfferedVotes;
use crate::engine::release::outage_losses::OutageLosses;
use crate::engine::release::queue::ReleaseQueue;
use crate::engine::release::unfinished::UnfinishedReleases;
use crate::error::{Error, Fault, LostReason};
use crate::table::LockTable;
use crate::telemetry::metrics;
use crate::types::key::Key;
use crate::types::options::CheckedOptions;
use crate::types::value::Rank;
use crate::util::clock::Clock;
use crate::util::fork::Process;
use crate::util::task::spawn_boxed_on;
use crate::util::wait_group::WaitGroup;

pub(crate) use crate::engine::held::OwnedLock;
pub(crate) use crate::engine::release::exit::{CoreHandle, is_exiting};
pub(crate) use crate::engine::release::exit_wait::ExitWaitGuard;
pub(crate) use crate::engine::release::offered_votes::{OfferedVote, QuorumHeartbeat};
pub(crate) use crate::engine::release::pipelined::PipelinedRelease;
pub(crate) use crate::engine::reports::{GuardLifetime, report_handed_over};
pub(crate) use crate::engine::settings::Settings;

/// The maximum number of watch and campaign requests in flight, which bounds how many can be ahead
/// of a renewal (D4).
const MAX_PACED_IN_FLIGHT: usize = 64;

thread_local! {
    static IS_WATCHDOG_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// The internal state of a locker, shared between its handles and its watchdog. Its methods are
/// spread over the files in this directory.
pub(crate) struct LockerCore {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) clock: Clock,
    pub(crate) settings: Settings,
    pub(crate) table: Arc<LockTable>,
    /// Background releases, and renewals that may need to be followed by a release.
    pub(crate) releases: Arc<WaitGroup>,
    pub(crate) exit_wait: Arc<ExitWaitSet>,
    outage_losses: Mutex<OutageLosses>,
    /// Calls that are releasing a lock or giving it away.
    calls: Arc<WaitGroup>,
    /// Calls that are acquiring a lock, which Redis may already have granted.
    pub(crate) attempts: Arc<WaitGroup>,
    release_queue: ReleaseQueue,
    /// Requests from watches and campaigns. They have their own limit because thousands of them may
    /// be queued at all times, and a release must not wait behind them (P9).
    paced: InFlight,
    unfinished: UnfinishedReleases,
    unlocks: Mutex<Unlocks>,
    offered_votes: OfferedVotes,
    runtime: Handle,
    /// The thread of the user's runtime, if the watchdog runs there. See [`Self::start_on`].
    shared_thread: OnceLock<ThreadId>,
    is_connected: AtomicBool,
    incidents: Incidents,
    outages: Mutex<Vec<outages::Outage>>,
    #[cfg(feature = "metrics")]
    pub(crate) abandoned_waits: metrics::abandoned_waits::AbandonedWaits,
    /// Notified when the last handle is dropped.
    stop: Notify,
    /// The process in which the watchdog runs.
    process: Process,
}

impl LockerCore {
    /// Creates the core without starting it. The caller must spawn [`run`](Self::run) on `runtime`.
    fn new(
        runtime: Handle,
        backend: Arc<dyn Backend>,
        table: Arc<LockTable>,
        clock: Clock,
        settings: Settings,
    ) -> Arc<Self> {
        metrics::register();
        Arc::new(Self {
            backend,
            clock,
            settings,
            table,
            releases: WaitGroup::new(),
            exit_wait: ExitWaitSet::new(),
            outage_losses: Mutex::default(),
            calls: WaitGroup::new(),
            attempts: WaitGroup::new(),
            release_queue: ReleaseQueue::new(),
            paced: InFlight::new(MAX_PACED_IN_FLIGHT),
            unfinished: UnfinishedReleases::default(),
            unlocks: Mutex::default(),
            offered_votes: OfferedVotes::default(),
            runtime,
            shared_thread: OnceLock::new(),
            is_connected: AtomicBool::new(false),
            incidents: Incidents::default(),
            outages: Mutex::default(),
            #[cfg(feature = "metrics")]
            abandoned_waits: metrics::abandoned_waits::AbandonedWaits::default(),
            stop: Notify::new(),
            process: Process::current(),
        })
    }

    /// Whether [`wait_until_usable`](Self::wait_until_usable) has succeeded.
    pub(crate) fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::Relaxed)
    }

    /// Checks that the store is reachable, and supports our requests.
    pub(crate) async fn connect(&self, timeout: Duration) -> Result<(), Fault> {
        // Without the watchdog's connection, a lock would be lost one TTL after it was acquired
        // (P4, P13).
        self.backend.connect(&self.runtime, timeout).await
    }

    /// After [`connect`](Self::connect), checks that the store may grant locks. This waits for a new
    /// server, which would otherwise fail the first calls that have a short limit.
    pub(crate) async fn wait_until_usable(&self, timeout: Duration) -> Result<(), Fault> {
        self.backend.wait_until_usable(timeout).await?;
        self.is_connected.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Creates a claim with a unique value (P6).
    pub(crate) fn new_claim(
        &self,
        key: &Arc<Key>,
        options: &CheckedOptions,
        rank: Option<Rank>,
    ) -> Arc<Claim> {
        let owner = options.owner.as_deref().unwrap_or(&self.settings.owner);
        let value = match rank {
            Some(rank) => owner.ranked_value(options.kind, rank),
            None => owner.fresh_value(options.kind),
        };
        Arc::new(Claim::new(
            Arc::clone(key),
            value,
            options.kind,
            options.ttl,
        ))
    }

    /// Runs a future on the watchdog's thread.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(future);
    }

    /// Like [`spawn`](Self::spawn), for [a task that starts rarely](crate::util::task).
    pub(crate) fn spawn_boxed(&self, future: impl Future<Output = ()> + Send + 'static) {
        spawn_boxed_on(&self.runtime, future);
    }

    /// Sends a watch or campaign request as soon as the limit on requests in flight allows it (D4).
    pub(crate) async fn send_paced<T>(
        &self,
        request: impl Future<Output = Result<T, Fault>>,
    ) -> Result<T, Fault> {
        let permit = self.paced.wait_for_capacity(1).await;
        let reply = self.paced.hold_while_responsive(permit, request).await?;
        self.paced.record_reply();
        Ok(reply)
    }

    /// Runs a future on the watchdog's thread and blocks until it completes. Fails with an error
    /// about `key` if that thread has stopped or is the calling thread.
    pub(crate) fn block_on<T: Send + 'static>(
        &self,
        key: Option<&Arc<str>>,
        future: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        self.check_may_block(key)?;
        let (sender, receiver) = mpsc::sync_channel(1);
        self.spawn(async move {
            // Drop the future before the caller resumes. Otherwise the locker's last handle could
            // be dropped on this thread, which cannot wait for itself.
            let output = future.await;
            let _ = sender.send(output);
        });
        let output = receiver.recv();
        output.unwrap_or_else(|_| Err(Error::Closed { key: key.cloned() }))
    }

    /// Makes an acquisition wait if there is a backlog of releases. See
    /// [`ReleaseQueue::enqueue_for_admission`].
    pub(crate) fn enqueue_for_admission(&self) -> Option<oneshot::Receiver<()>> {
        self.release_queue.enqueue_for_admission()
    }

    /// Returns when Redis last replied to a background release.
    pub(crate) fn last_release_reply(&self) -> Option<Instant> {
        self.release_queue.in_flight.last_reply()
    }

    /// Rejects a blocking call on any locker's watchdog thread, which can happen inside a user's
    /// waker, for example. Blocking there would stop the watchdog from renewing its leases, and two
    /// watchdogs could deadlock.
    pub(crate) fn check_may_block(&self, key: Option<&Arc<str>>) -> Result<(), Error> {
        self.check_process(key)?;
        let problem = if IS_WATCHDOG_THREAD.get() {
            "cannot make a blocking call on a locker's background thread"
        } else if let Some(shared) = self.shared_thread.get()
            // Only call `thread::current` when needed, because it panics on macOS while the process
            // is exiting.
            && *shared == thread::current().id()
        {
            "cannot make a blocking call in a runtime whose clock is paused"
        } else {
            return Ok(());
        };
        Err(Error::invalid(key, problem))
    }

    /// Rejects a call in a forked child process, where the watchdog's thread does not exist.
    pub(crate) fn check_process(&self, key: Option<&Arc<str>>) -> Result<(), Error> {
        if self.is_forked() {
            let problem = "this locker was created before the process forked and only works in \
                           the parent; create a new locker in the child";
            return Err(Error::invalid(key, problem));
        }
        Ok(())
    }

    /// Whether this process is a fork of the process in which the watchdog runs.
    pub(crate) fn is_forked(&self) -> bool {
        self.process.is_forked()
    }
}

impl fmt::Debug for LockerCore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Watchdog({:?})", self.backend)
    }
}

/// A problem that can affect many locks at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Incident {
    Lost(LostReason),
    Unconfirmed,
}

/// For each incident, the locks that it has affected since the first one was reported.
type Incidents = Arc<Mutex<HashMap<Incident, Vec<Arc<str>>>>>;

#[cfg(test)]
mod tests;
