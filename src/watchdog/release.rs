//! The release on drop, from the guard to the reply of Redis.
//!
//! 1. A guard is dropped. Its lock goes to the next waiter of this process, or has to be released.
//! 2. The release is appended to the queue (`release_queue.rs`). `Drop` does no more than that (P12).
//!    The clean-ups of cancelled calls join the same queue.
//! 3. One task, the *sender*, takes releases from the queue and sends them, many in one request.
//! 4. The reply or the first failure ends the turn of the holder. A request that fails is repeated
//!    until the TTL is over.
//!
//! A holder that calls `unlock` sends its release itself (`held/`), and comes here only if that
//! fails or is cancelled.

use std::sync::Arc;

use futures_util::StreamExt;
use scopeguard::ScopeGuard;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::yield_now;
use tokio::time::Instant;

use crate::backend::Claim;
use crate::backend::retry::Retry;
use crate::error::Fault;
use crate::table::{HeldLease, ReleaseStep, RemovedLease};
use crate::util::wait_group::WaitGuard;
use crate::watchdog::Watchdog;
use crate::watchdog::held::single_key::HeldLock;
use crate::watchdog::release_queue::{Action, QueuedRelease};

// Step 1: a guard is dropped.
impl Watchdog {
    /// Releases a lease without waiting for Redis.
    pub(crate) fn release_in_background(self: &Arc<Self>, held: &HeldLease) {
        // `close` does not find a lease that was removed, and has to wait until its release is queued.
        let _call = self.calls.enter();
        match self.table.release(held) {
            ReleaseStep::HandedOver => {}
            ReleaseStep::KeepOrPassOn { fences } => self.spawn_keep_or_pass_on(held, fences),
            ReleaseStep::Release(removed) => self.queue_release(held, removed),
            ReleaseStep::Nothing(removed) => self.finish_release(held, &removed),
        }
    }

    /// Has Redis decide whether this process keeps the lock for another handover window.
    fn spawn_keep_or_pass_on(self: &Arc<Self>, held: &HeldLease, fences: u64) {
        let mut lock = HeldLock::new(self, held.clone());
        let pending = self.releases.enter();
        self.spawn(async move {
            lock.keep_or_pass_on(fences).await;
            // Queues the release, if one is still needed.
            drop(lock);
            drop(pending);
        });
    }

    /// Queues the release of a lease that was removed from the lock table.
    pub(super) fn queue_release(self: &Arc<Self>, held: &HeldLease, removed: RemovedLease) {
        let release = QueuedRelease::new(Arc::clone(&held.claim), Action::Release);
        self.enqueue([release.ending_turn_of(removed.holder)]);
        if removed.is_lost {
            self.report_lease_lost(held);
        }
    }

    /// Ends the turn of a removed lease whose key needs no release, or no further one.
    pub(super) fn finish_release(self: &Arc<Self>, held: &HeldLease, removed: &RemovedLease) {
        // P10: an earlier request of this value may still be in flight on another connection.
        self.undo_requests_in_doubt(&held.claim);
        if let Some(holder) = &removed.holder {
            self.table.end_turn(holder);
        }
        if removed.is_lost {
            self.report_lease_lost(held);
        }
    }
}

// Step 2: queueing.
impl Watchdog {
    /// Releases, in the background, a claim that was held, and on which no turn depends.
    pub(super) fn release_claim(self: &Arc<Self>, claim: Arc<Claim>) {
        self.enqueue([QueuedRelease::new(claim, Action::Release)]);
    }

    /// Releases, in the background, a claim that may be in the queue in Redis, and may yet be
    /// granted there.
    pub(crate) fn leave(self: &Arc<Self>, claim: Arc<Claim>) {
        self.enqueue([QueuedRelease::new(claim, Action::Leave)]);
    }

    /// Appends releases to the queue, and starts the sender unless it runs (Q3). Does nothing in a
    /// fork, whose locks belong to the parent.
    pub(super) fn enqueue(self: &Arc<Self>, releases: impl IntoIterator<Item = QueuedRelease>) {
        if self.is_forked() {
            return;
        }
        let Some(sender) = self.release_queue.push(releases, &self.releases) else {
            return;
        };
        // The task is dropped before its end only if the watchdog has ended.
        let watchdog = scopeguard::guard(Arc::clone(self), |watchdog| watchdog.abandon_queue());
        self.spawn(async move {
            watchdog.send_queued().await;
            ScopeGuard::into_inner(watchdog);
            drop(sender);
        });
    }

    /// Empties the queue without sending anything, so that nobody waits for a watchdog that has ended
    /// (D2).
    fn abandon_queue(&self) {
        for mut release in self.release_queue.abandon() {
            release.end_turn(&self.table);
        }
    }
}

// Step 3: sending.
impl Watchdog {
    /// The sender. Returns when no release is queued and no caller waits in line.
    async fn send_queued(self: &Arc<Self>) {
        while let Some(releases) = self.release_queue.next_round() {
            for request in self.group_into_requests(releases) {
                let permit = self
                    .release_queue
                    .in_flight
                    .wait_for_room(request.size())
                    .await;
                self.spawn(request.run(permit));
            }
            yield_now().await;
        }
    }

    /// Puts releases into as few requests as possible.
    fn group_into_requests(self: &Arc<Self>, releases: Vec<QueuedRelease>) -> Vec<Request> {
        let (shared, apart): (Vec<_>, Vec<_>) = releases
            .into_iter()
            .partition(QueuedRelease::can_share_request);
        let mut groups: Vec<_> = apart.into_iter().map(|release| vec![release]).collect();
        if !shared.is_empty() {
            groups.push(shared);
        }
        let requests = groups.into_iter().map(|releases| Request {
            watchdog: Arc::clone(self),
            releases,
            _pending: self.releases.enter(),
        });
        requests.collect()
    }
}

/// Releases that are sent together. All have the same [`Action`].
struct Request {
    watchdog: Arc<Watchdog>,
    /// The releases without a reply so far.
    releases: Vec<QueuedRelease>,
    _pending: WaitGuard,
}

// Step 4: replies and retries.
impl Request {
    fn size(&self) -> u32 {
        u32::try_from(self.releases.len()).expect("a round is small")
    }

    /// Makes attempts until all releases have a reply, or the TTL of their keys is over.
    async fn run(mut self, in_flight: OwnedSemaphorePermit) {
        let began = Instant::now();
        let retry = self.retry_policy();
        let watchdog = Arc::clone(&self.watchdog);
        let limit = &watchdog.release_queue.in_flight;
        let first_attempt = limit.hold_until_silence(in_flight, self.attempt());
        let Err(fault) = first_attempt.await else {
            return;
        };
        let retries = retry.repeat(fault, &mut self, |request| Box::pin(request.retry()));
        if let Err(fault) = retries.await {
            self.give_up(began, &fault);
        }
    }

    fn retry_policy(&self) -> Retry {
        let ttls = self
            .releases
            .iter()
            .map(|release| release.claim.longest_ttl());
        let retry = Retry::in_background(ttls.max().unwrap_or_default());
        match self.releases[0].action {
            Action::Release => retry.despite_refusals(),
            Action::Leave => retry,
        }
    }

    async fn retry(&mut self) -> Result<(), Fault> {
        self.watchdog.release_queue.pace_retry(self.size()).await;
        self.attempt().await
    }

    /// Sends the releases, and keeps those that failed.
    async fn attempt(&mut self) -> Result<(), Fault> {
        let watchdog = &self.watchdog;
        let timeout = watchdog.settings.command_timeout;
        let claims = self.releases.iter().map(|release| &release.claim);
        let claims: Vec<_> = claims.cloned().collect();
        let mut replies = match self.releases[0].action {
            Action::Release => watchdog.backend.release(&claims, timeout),
            Action::Leave => watchdog.backend.leave(&claims, timeout),
        };
        let mut faults = vec![None; claims.len()];
        while let Some((index, reply)) = replies.next().await {
            match reply {
                Ok(_) => Self::finish(watchdog, &mut self.releases[index]),
                Err(fault) => {
                    // Another waiter of this process can now find out itself whether Redis responds.
                    self.releases[index].end_turn(&watchdog.table);
                    faults[index] = Some(fault);
                }
            }
        }
        let mut has_failed = faults.iter().map(Option::is_some);
        self.releases.retain(|_| has_failed.next() == Some(true));
        // A fault that may pass is preferred, so that one refusal does not end the retries of all.
        let faults = faults.into_iter().flatten();
        faults
            .min_by_key(|fault| fault.permanent)
            .map_or(Ok(()), Err)
    }

    /// Follows up a release that has its reply, and ends its turn.
    fn finish(watchdog: &Arc<Watchdog>, release: &mut QueuedRelease) {
        // P10: an earlier request of this value may still be in flight on another connection.
        watchdog.send_behind(&release.claim);
        watchdog.follow_up_background_release(&release.claim);
        release.end_turn(&watchdog.table);
        // Also for a release whose turn has ended before, or that had none.
        watchdog.table.observed.refresh(release.claim.key.name());
        watchdog.release_queue.in_flight.note_reply();
    }

    /// Leaves the remaining keys to their TTL. `began` is the time of the first attempt.
    fn give_up(&self, began: Instant, fault: &Fault) {
        let watchdog = &self.watchdog;
        for release in &self.releases {
            let claim = &release.claim;
            watchdog.send_behind(claim);
            if release.action == Action::Release {
                watchdog.failed_releases.insert(claim, began, fault);
            }
            watchdog.report_unconfirmed(claim, fault);
        }
    }

    fn end_turns(&mut self) {
        for release in &mut self.releases {
            release.end_turn(&self.watchdog.table);
        }
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        // Turns are left only if the watchdog has ended.
        self.end_turns();
    }
}
