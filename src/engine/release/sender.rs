//! The *sender*, which is the watchdog task that drains the release queue.
//!
//! The sender takes releases in waves, and the store packs each wave into as few requests as it
//! can. The next local task may ask for the key after the reply or the first failure. A failed
//! release is retried until the TTL expires.

use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use crate::backend::Claim;
use crate::backend::cleanup_plan::Dispatch;
use crate::backend::retry::RetryBudget;
use crate::engine::LockerCore;
use crate::engine::release::Release;
use crate::engine::release::queue::{Action, PendingRelease};
use crate::error::Fault;
use crate::table::Requester;
use crate::util::wait_group::WaitGuard;

/// How long the watchdog holds back a release that an acquire has pipelined. If the caller's
/// runtime is blocked, the release is delayed by this much (P9). If the reply takes longer, the
/// release is sent a second time.
const PIPELINED_RELEASE_DELAY: Duration = Duration::from_millis(20);

// Queueing.
impl LockerCore {
    /// Queues the release of a previously held claim that has no turn to end.
    pub(in crate::engine) fn queue_release(self: &Arc<Self>, claim: Arc<Claim>) {
        self.enqueue([PendingRelease::new(claim, Action::Release)]);
    }

    /// Queues the release of a claim that may be waiting in the queue in Redis and could still be
    /// granted.
    pub(crate) fn queue_leave(self: &Arc<Self>, claim: Arc<Claim>) {
        self.enqueue([PendingRelease::new(claim, Action::Leave)]);
    }

    /// Appends the unfinished releases to the queue, and starts the sender if it is not running
    /// (Q3). Does nothing in a forked child, because the locks belong to the parent.
    pub(super) fn enqueue(self: &Arc<Self>, releases: impl IntoIterator<Item = PendingRelease>) {
        if self.is_forked() {
            return;
        }
        let releases = releases.into_iter();
        let mut releases = releases.filter(|release| !release.is_finished()).peekable();
        if releases.peek().is_none() {
            return;
        }
        let releases = releases.map(|release| release.with_exit_wait(&self.exit_wait));
        if let Some(sender) = self.release_queue.push(releases, &self.releases) {
            self.spawn_sender(sender);
        }
    }

    fn spawn_sender(self: &Arc<Self>, sender: WaitGuard) {
        // The task is only dropped early if the watchdog has stopped.
        let core = DropGuard::new(Arc::clone(self), |core| core.abandon_queue());
        self.spawn(async move {
            core.send_queued().await;
            DropGuard::dismiss(core);
            drop(sender);
        });
    }

    /// Empties the queue without sending anything, so that no caller waits for a watchdog that has
    /// stopped (D2).
    fn abandon_queue(&self) {
        for mut release in self.release_queue.abandon() {
            release.end_turn(&self.table);
        }
    }
}

// Sending.
impl LockerCore {
    /// Runs the sender. Returns when no releases are queued and no callers are waiting.
    async fn send_queued(self: &Arc<Self>) {
        loop {
            // Yield before the first wave too. A blocking call that follows a drop runs on this
            // thread, and this gives it a chance to pipeline the release.
            yield_now().await;
            let Some(wave) = self.release_queue.next_wave() else {
                return;
            };
            for release in self.partition_wave(wave) {
                if release.action().is_none() {
                    continue;
                }
                let in_flight = &self.release_queue.in_flight;
                let permits = in_flight.wait_for_capacity(claim_count(&release)).await;
                let pending = self.releases.enter();
                let core = Arc::clone(self);
                self.spawn(async move {
                    core.send_with_retries(release, permits).await;
                    drop(pending);
                });
            }
        }
    }

    /// Returns the releases of a wave that should be sent now, grouped by [`Action`].
    fn partition_wave(self: &Arc<Self>, wave: Vec<PendingRelease>) -> [Release; 2] {
        let (mut releases, mut leaves) = (SmallVec::new(), SmallVec::new());
        let mut deferred = Vec::new();
        for mut release in wave {
            if release.action == Action::Leave {
                leaves.push(release);
                continue;
            }
            let dispatch = release.claim.cleanup.lock().dispatch();
            match dispatch {
                Dispatch::Send => releases.push(release),
                Dispatch::Defer => deferred.push(release),
                Dispatch::Skip => release.end_turn(&self.table),
            }
        }
        if !deferred.is_empty() {
            self.requeue_after_delay(deferred);
        }
        [releases, leaves].map(|pending| Release::of(self, Requester::Watchdog, pending))
    }

    /// Requeues pipelined releases after a delay, in case their acquires fail to send them (A1).
    fn requeue_after_delay(self: &Arc<Self>, releases: Vec<PendingRelease>) {
        let owned = (Arc::clone(self), releases, self.releases.enter());
        // This also runs if the watchdog stops first, so that the turns still end (D2).
        let queue_again = DropGuard::new(owned, |(core, releases, _pending)| {
            core.enqueue(releases);
        });
        self.spawn(async move {
            sleep(PIPELINED_RELEASE_DELAY).await;
            drop(queue_again);
        });
    }

    /// Sends a release, retrying until every claim has a reply or the keys have expired.
    async fn send_with_retries(
        self: &Arc<Self>,
        mut release: Release,
        permits: OwnedSemaphorePermit,
    ) {
        let began = Instant::now();
        let in_flight = &self.release_queue.in_flight;
        // A wave may span several servers. Return permits as the replies arrive, so that one hung
        // server does not hold the permits of the others (Q2).
        let permits = Mutex::new(Some(permits));
        let attempt = release.send(|| {
            in_flight.record_reply();
            drop(permits.lock().as_mut().and_then(|left| left.split(1)));
        });
        let remaining_permits = DropGuard::new((), |()| drop(permits.lock().take()));
        let attempt = in_flight.hold_while_responsive(remaining_permits, attempt);
        if let Err(fault) = attempt.await {
            // Boxed, because most releases need no second attempt.
            Box::pin(self.retry(release, began, fault)).await;
        }
    }

    /// Retries a release whose first attempt was made at `began`.
    async fn retry(self: &Arc<Self>, mut release: Release, began: Instant, fault: Fault) {
        let was_held = release.action() == Some(Action::Release);
        let expiries = release.claims().map(|claim| claim.expiry_after(began));
        let expiry = expiries.max().unwrap_or(began);
        let mut retry = RetryBudget::in_background(expiry.duration_since(Instant::now()));
        if was_held {
            retry = retry.retrying_refusals();
        }
        let context = &mut (&self.release_queue, &mut release);
        let retries = retry.retry_request(fault, context, |(queue, release)| {
            Box::pin(async {
                queue.pace_retry(claim_count(release)).await;
                release.send(|| queue.in_flight.record_reply()).await
            })
        });
        let Err(fault) = retries.await else {
            return;
        };
        for claim in release.claims() {
            self.after_giving_up(claim, was_held, began, &fault);
        }
        release.give_up();
    }
}

fn claim_count(release: &Release) -> u32 {
    u32::try_from(release.claims().len()).expect("a wave is small")
}
