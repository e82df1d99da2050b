//! The watchdog: renews leases, ends them at their deadlines, and releases the locks of dropped guards.
//!
//! Each locker has one watchdog: a thread with a runtime and a connection of its own, which also
//! serves the blocking API. So a caller whose runtime is busy, blocked or gone does not lose its
//! leases because of that, and is told of a loss in time (P4, P12). Only in a test with a paused clock
//! is the watchdog a task of the caller's runtime.
//!
//! | to follow | read |
//! |---|---|
//! | the loop of the watchdog | `task.rs` |
//! | a renewal | `renew.rs` |
//! | a release, on drop or by `unlock` | `release/` |
//! | a loss | `loss.rs` |
//! | `into_lease` | `held/give_away.rs` |
//! | `close` | `close.rs` |
//! | the events about long waits | `long_waits.rs` |
//! | the requests of a `Watch` | `watch.rs` |
//!
//! # Invariants
//!
//! * **D1** The watchdog sleeps no longer than until the earliest moment in the schedule of the lock
//!   table. While a lease is held, it sleeps no longer than a second, because its timer stops while
//!   the machine is suspended.
//! * **D2** However the watchdog ends, the held leases are then lost, and the locker is closed. So no
//!   lease is held that is not renewed, and no caller waits for the watchdog.
//! * **D3** No subscriber of `tracing` is called on the watchdog's thread. Nor is one called for a loss
//!   before the lease is lost, its token has fired and its turn has ended (P4).
//! * **D4** Callers cannot pile up work ahead of deadlines and renewals. Releases and clean-ups go
//!   through a queue that sends a bounded number at a time (`release/queue.rs`). Watches and campaigns
//!   together have a bounded number of requests in flight, and each thread has at most one blocking call
//!   here.

mod close;
mod held;
mod in_flight;
mod long_waits;
mod loss;
mod release;
mod renew;
mod reports;
mod settings;
mod task;
mod watch;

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
use crate::error::{Error, Fault, LostReason};
use crate::table::LockTable;
use crate::telemetry::metrics;
use crate::types::key::Key;
use crate::types::options::CheckedOptions;
use crate::types::value::Rank;
use crate::util::clock::{Clock, Moment};
use crate::util::fork::Process;
use crate::util::wait_group::WaitGroup;
use crate::watchdog::in_flight::InFlight;
use crate::watchdog::release::awaited::AwaitedReleases;
use crate::watchdog::release::queue::ReleaseQueue;
use crate::watchdog::release::unfinished::UnfinishedReleases;

pub(crate) use crate::watchdog::held::Held;
pub(crate) use crate::watchdog::held::multi_key::HeldKeys;
pub(crate) use crate::watchdog::held::single_key::HeldLock;
pub(crate) use crate::watchdog::release::ahead::ReleaseAhead;
pub(crate) use crate::watchdog::release::awaited::Awaited;
pub(crate) use crate::watchdog::release::exit::{CoreHandle, is_exiting};
pub(crate) use crate::watchdog::reports::{GuardLifetime, report_handed_over, report_outage};
pub(crate) use crate::watchdog::settings::Settings;

/// How many requests of watches and campaigns a renewal can find ahead of it (D4).
const MAX_PACED_IN_FLIGHT: usize = 64;

thread_local! {
    static IS_WATCHDOG_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// The inside of a locker, which its handles share with its watchdog. The files of this folder add its
/// methods.
pub(crate) struct LockerCore {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) clock: Clock,
    pub(crate) settings: Settings,
    pub(crate) table: Arc<LockTable>,
    /// The releases in the background, and the renewals that a release may have to follow.
    pub(crate) releases: Arc<WaitGroup>,
    pub(crate) awaited: Arc<AwaitedReleases>,
    /// When a lease was last lost for want of replies.
    cut_off_at: Mutex<Option<Moment>>,
    /// The calls that release a lock, or give it away.
    calls: Arc<WaitGroup>,
    /// The calls that Redis may have granted a lock.
    pub(crate) attempts: Arc<WaitGroup>,
    release_queue: ReleaseQueue,
    /// The requests of watches and campaigns. They have a limit of their own, because there may always be
    /// thousands in line, and a release must not wait behind those (P9).
    paced: InFlight,
    unfinished: UnfinishedReleases,
    runtime: Handle,
    /// The thread of the user's runtime, if the watchdog runs there: see [`Self::start_on`].
    shared_thread: OnceLock<ThreadId>,
    is_connected: AtomicBool,
    incidents: Incidents,
    /// Notified when the last handle is dropped.
    stop: Notify,
    /// The process in which the watchdog runs.
    process: Process,
}

impl LockerCore {
    /// Starts nothing: the caller has to call [`run`](Self::run) on `runtime`.
    fn new(
        runtime: Handle,
        backend: Arc<dyn Backend>,
        table: Arc<LockTable>,
        clock: Clock,
        settings: Settings,
    ) -> Arc<Self> {
        metrics::describe();
        Arc::new(Self {
            backend,
            clock,
            settings,
            table,
            releases: WaitGroup::new(),
            awaited: AwaitedReleases::new(),
            cut_off_at: Mutex::default(),
            calls: WaitGroup::new(),
            attempts: WaitGroup::new(),
            release_queue: ReleaseQueue::new(),
            paced: InFlight::new(MAX_PACED_IN_FLIGHT),
            unfinished: UnfinishedReleases::default(),
            runtime,
            shared_thread: OnceLock::new(),
            is_connected: AtomicBool::new(false),
            incidents: Incidents::default(),
            stop: Notify::new(),
            process: Process::current(),
        })
    }

    /// Whether [`connect`](Self::connect) has succeeded.
    pub(crate) fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::Relaxed)
    }

    /// Makes sure that the store can be reached and is usable.
    pub(crate) async fn connect(&self, timeout: Duration) -> Result<(), Fault> {
        // P4, P13: without the watchdog's connection a lock would be lost one TTL later.
        self.backend.connect(&self.runtime, timeout).await?;
        self.is_connected.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Creates a claim, with a value that no other claim has (P6).
    pub(crate) fn fresh_claim(&self, key: &Arc<Key>, options: &CheckedOptions) -> Arc<Claim> {
        self.new_claim(key, options, self.backend.new_rank())
    }

    /// Creates the claim that replaces `previous` within one call. It has a new value and the same rank.
    pub(crate) fn next_claim(&self, previous: &Claim, options: &CheckedOptions) -> Arc<Claim> {
        self.new_claim(&previous.key, options, Rank::of(previous.value.as_bytes()))
    }

    fn new_claim(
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

    /// Sends a request of a watch or a campaign, as soon as few enough of those are in flight (D4).
    pub(crate) async fn send_paced<T>(
        &self,
        request: impl Future<Output = Result<T, Fault>>,
    ) -> Result<T, Fault> {
        let permit = self.paced.wait_for_room(1).await;
        let reply = self.paced.hold_until_silence(permit, request).await?;
        self.paced.note_reply();
        Ok(reply)
    }

    /// Runs a future on the watchdog's thread and blocks until it is done. Returns an error about `key`
    /// if that thread has ended, or is the caller's own.
    pub(crate) fn block_on<T: Send + 'static>(
        &self,
        key: Option<&Arc<str>>,
        future: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        self.check_may_block(key)?;
        let (sender, receiver) = mpsc::sync_channel(1);
        self.spawn(async move {
            // The future is dropped before the caller continues, so that the last handle of a
            // locker is never dropped on this thread, which cannot wait for itself.
            let output = future.await;
            let _ = sender.send(output);
        });
        let output = receiver.recv();
        output.unwrap_or_else(|_| Err(Error::Closed { key: key.cloned() }))
    }

    /// Puts an acquisition in line if releases are behind: see [`ReleaseQueue::line_up`].
    pub(crate) fn line_up(&self) -> Option<oneshot::Receiver<()>> {
        self.release_queue.line_up()
    }

    /// When Redis last replied to a release in the background.
    pub(crate) fn last_release_reply(&self) -> Option<Instant> {
        self.release_queue.in_flight.last_reply()
    }

    /// Refuses a blocking call on the watchdog's thread of any locker, where a user's waker can
    /// run, for instance. Meanwhile the watchdog would not renew its leases, and two watchdogs
    /// could wait for each other.
    pub(crate) fn check_may_block(&self, key: Option<&Arc<str>>) -> Result<(), Error> {
        self.check_process(key)?;
        let problem = if IS_WATCHDOG_THREAD.get() {
            "a blocking call is not possible on the background thread of a locker"
        } else if let Some(shared) = self.shared_thread.get()
            // Not asked otherwise: on macOS, it panics while the process exits.
            && *shared == thread::current().id()
        {
            "a blocking call is not possible where the clock of the runtime is paused"
        } else {
            return Ok(());
        };
        Err(Error::invalid(key, problem))
    }

    /// Refuses a call in a fork, which does not have the watchdog's thread.
    pub(crate) fn check_process(&self, key: Option<&Arc<str>>) -> Result<(), Error> {
        if self.is_forked() {
            let problem = "the locker was made before this process was forked, and works only in \
                           the parent: make another one here";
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

/// What can happen to many locks at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Incident {
    Lost(LostReason),
    Unconfirmed,
}

/// For each incident, the locks that it has affected since the first one was reported.
type Incidents = Arc<Mutex<HashMap<Incident, Vec<Arc<str>>>>>;

#[cfg(test)]
mod tests;
