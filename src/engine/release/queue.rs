//! The queue of releases that are waiting to be sent, and the limits on sending them.
//!
//! `on_drop.rs` fills the queue and `sender.rs` drains it. A long queue applies backpressure to new
//! acquisitions (`acquire/admission.rs`), since each of them eventually adds a release.
//!
//! # Invariants
//!
//! * **Q1** Releases never crowd out deadlines and renewals (D4). The sender yields after every
//!   [`MAX_PER_WAVE`] releases and has at most [`MAX_IN_FLIGHT`] in flight. Retries are
//!   rate-limited.
//! * **Q2** The queue drains whether or not Redis replies, so a server that is down does not block
//!   releases or acquisitions on the other servers in a cluster.
//! * **Q3** While any release is queued or any caller is waiting for admission, the sender is
//!   running and counts as a pending release.
//! * **Q4** Callers are admitted in FIFO order, and each is woken once. No caller depends on
//!   another being polled (P9).

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::sleep;

use crate::backend::{Claim, MAX_KEYS_PER_REQUEST};
use crate::engine::in_flight::InFlight;
use crate::engine::release::exit_wait::{ExitWaitGuard, ExitWaitSet};
use crate::table::{LocalUser, LockTable};
use crate::util::panic::catch_panic;
use crate::util::wait_group::{WaitGroup, WaitGuard};

/// How many releases the sender sends, and how many callers it admits, before yielding to other
/// tasks.
const MAX_PER_WAVE: usize = MAX_KEYS_PER_REQUEST;
/// The maximum number of releases that can be ahead of a renewal on the connection to a responsive
/// server.
const MAX_IN_FLIGHT: usize = 1024;
/// At most [`MAX_PER_WAVE`] releases are retried per interval.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// Acquisitions wait while at least this many releases are queued.
const MAX_QUEUED: usize = 512;

/// The unsent releases, and the callers that are waiting for that backlog to shrink.
pub(in crate::engine) struct ReleaseQueue {
    state: Mutex<State>,
    pub(in crate::engine) in_flight: InFlight,
    /// One permit for each release that may be retried in one [`RETRY_INTERVAL`].
    retries: Semaphore,
}

#[derive(Default)]
struct State {
    releases: VecDeque<PendingRelease>,
    callers: VecDeque<oneshot::Sender<()>>,
    has_sender: bool,
}

// Releases.
impl ReleaseQueue {
    pub(in crate::engine) fn new() -> Self {
        Self {
            state: Mutex::default(),
            in_flight: InFlight::new(MAX_IN_FLIGHT),
            retries: Semaphore::new(MAX_PER_WAVE),
        }
    }

    /// Appends releases to the queue. If no sender is running, returns a guard that counts the
    /// sender in `pending`, and the caller must start one (Q3).
    pub(super) fn push(
        &self,
        releases: impl IntoIterator<Item = PendingRelease>,
        pending: &Arc<WaitGroup>,
    ) -> Option<WaitGuard> {
        let mut state = self.state.lock();
        state.releases.extend(releases);
        if state.has_sender {
            return None;
        }
        state.has_sender = true;
        // Enter while holding the lock, so that any thread that sees a sender also sees it counted.
        Some(pending.enter())
    }

    /// Takes the next releases, and admits the next callers if there is room for them. Returns
    /// `None` if there are no releases and no callers, in which case the sender must stop.
    pub(super) fn next_wave(&self) -> Option<Vec<PendingRelease>> {
        let mut state = self.state.lock();
        if state.releases.is_empty() && state.callers.is_empty() {
            state.has_sender = false;
            // Don't hold on to the memory from a burst for the rest of the locker's life.
            state.releases.shrink_to(MAX_QUEUED);
            state.callers.shrink_to_fit();
            return None;
        }
        let count = state.releases.len().min(MAX_PER_WAVE);
        let releases = state.releases.drain(..count).collect();
        let mut callers = Vec::new();
        while state.releases.len() < MAX_QUEUED
            && callers.len() < MAX_PER_WAVE
            && let Some(caller) = state.callers.pop_front()
        {
            if !caller.is_closed() {
                callers.push(caller);
            }
        }
        drop(state);
        admit(callers);
        Some(releases)
    }

    /// Admits all callers and returns all releases, because the sender was dropped.
    pub(super) fn abandon(&self) -> VecDeque<PendingRelease> {
        let state = mem::take(&mut *self.state.lock());
        admit(state.callers);
        state.releases
    }
}

// The limit on retries (Q1).
impl ReleaseQueue {
    /// Waits until `count` releases may be retried.
    pub(super) async fn pace_retry(&self, count: u32) {
        let _permit = self.retries.acquire_many(count).await;
        sleep(RETRY_INTERVAL).await;
    }
}

// Admission of acquisitions, in FIFO order (Q4).
impl ReleaseQueue {
    /// Queues a caller if there is a backlog of releases or other callers are already waiting. The
    /// receiver completes when the caller may acquire. Dropping it leaves the queue.
    pub(in crate::engine) fn enqueue_for_admission(&self) -> Option<oneshot::Receiver<()>> {
        let mut state = self.state.lock();
        if state.releases.len() < MAX_QUEUED && state.callers.is_empty() {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        state.callers.push_back(sender);
        Some(receiver)
    }

    /// Admits all waiting callers, so that they notice a close immediately.
    pub(in crate::engine) fn admit_all(&self) {
        let callers = mem::take(&mut self.state.lock().callers);
        admit(callers);
    }
}

/// Wakes callers. Don't call this while holding the lock, because a waker may run user code.
fn admit(callers: impl IntoIterator<Item = oneshot::Sender<()>>) {
    for caller in callers {
        catch_panic(|| caller.send(()));
    }
}

/// A claim to release.
pub(super) struct PendingRelease {
    pub(super) claim: Arc<Claim>,
    pub(super) action: Action,
    /// The holder whose turn ends with the release.
    pub(super) holder: Option<Arc<LocalUser>>,
    /// Whether the lease has expired, so the key is gone or about to be. After any other kind of
    /// loss, the key may remain for a full TTL.
    pub(super) has_expired: bool,
    /// Set while the exit of the process would wait for this release.
    exit_wait: Option<ExitWaitGuard>,
    is_finished: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Frees a lock that was held.
    Release,
    /// Also leaves the queue in Redis, where the claim may be waiting and could still be granted.
    Leave,
}

impl PendingRelease {
    pub(super) fn new(claim: Arc<Claim>, action: Action) -> Self {
        Self {
            claim,
            action,
            holder: None,
            has_expired: false,
            exit_wait: None,
            is_finished: false,
        }
    }

    pub(super) fn ending_turn_of(self, holder: Option<Arc<LocalUser>>) -> Self {
        Self { holder, ..self }
    }

    /// Makes the process wait for this release when it exits, unless the lease has expired.
    pub(super) fn with_exit_wait(mut self, releases: &Arc<ExitWaitSet>) -> Self {
        if !self.has_expired {
            self.exit_wait = Some(releases.add(&self.claim));
        }
        self
    }

    /// Records the reply, and ends the turn.
    pub(super) fn finish(&mut self, table: &LockTable) {
        self.is_finished = true;
        self.exit_wait = None;
        match self.holder.take() {
            Some(holder) => table.end_turn(&holder),
            // `end_turn` refreshes the watches in the other case.
            None => table.watched.refresh(self.claim.key.name()),
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.is_finished
    }

    pub(super) fn end_turn(&mut self, table: &LockTable) {
        if let Some(holder) = self.holder.take() {
            table.end_turn(&holder);
        }
    }
}
