//! Acquires a lock: from the first attempt until it is held.
//!
//! 1. A caller waits while too many releases of its locker are queued (`admission.rs`).
//! 2. It waits for its *turn*: of the tasks of one process that want a mutex, only one asks Redis at a time
//!    (`wait_in_process.rs`).
//! 3. It *contends*: it makes one attempt, and if that is refused, it waits in the queue in Redis
//!    (`wait_in_redis.rs`). If the wait times out after a split vote on a quorum, it makes one more attempt.
//!
//! If a call fails or is cancelled, its turn goes to the next task, and a request whose outcome is unknown is
//! undone in the background (P10).

mod admission;
pub(crate) mod adopt;
mod multi_key;
mod unconfirmed;
pub(crate) mod wait;
mod wait_in_process;
mod wait_in_redis;
mod wait_pace;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::slice;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::StreamExt;
use tokio::time::{Instant, sleep_until, timeout};

use crate::acquire::admission::wait_for_admission;
use crate::acquire::wait::Wait;
use crate::acquire::wait_in_process::{LocalWaiter, TurnOutcome, request_timeout, wait_for_turn};
use crate::backend::retry::RetryBudget;
use crate::backend::{Attempt, BackendFuture, Claim, Fences};
use crate::error::{Error, Fault, LostReason};
use crate::table::{GrantedClaim, KeyState, LocalUser, ReleasesUnderWay};
use crate::types::key::Key;
use crate::types::options::CheckedOptions;
use crate::util::clock::Moment;
use crate::util::wait_group::WaitGuard;
use crate::watchdog::{HeldLock, LockerCore, ReleaseAhead};

pub(crate) use crate::acquire::adopt::adopt;
pub(crate) use crate::acquire::multi_key::acquire_all;

const TOO_LATE: &str = "the answer took longer than the lease lasts";
/// How long a quorum may take to reply to the attempt that follows a split vote, after the caller's time
/// limit has expired.
const FINAL_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

/// Acquires a lock; `None` if others held it for the whole wait.
pub(crate) async fn acquire(
    core: &Arc<LockerCore>,
    key: &Arc<Key>,
    options: &CheckedOptions,
    wait: Wait,
) -> Result<Option<HeldLock>, Error> {
    let silent_since = wait_for_admission(core, key, options, wait).await?;
    // If a guard of this key was just dropped, its release goes out right before our request.
    let mut ahead = ReleaseAhead::take(core, slice::from_ref(key), options);
    let outcome = {
        let round = pin!(take_turn_and_contend(
            core,
            key,
            options,
            wait,
            silent_since
        ));
        ahead.precede(round).await?
    };
    match outcome {
        Outcome::Held(lock) => Ok(Some(lock)),
        Outcome::Taken => Ok(None),
        Outcome::TakenWhileReleasing(releases) => {
            // Boxed, because most acquisitions end before this.
            Box::pin(try_again_after(ahead, releases, core, key, options, wait)).await
        }
    }
}

/// How one round of an acquisition has ended.
enum Outcome {
    Held(HeldLock),
    Taken,
    /// The holder may have been a guard of this process whose release had not arrived yet.
    TakenWhileReleasing(ReleasesUnderWay),
}

/// One round: waits behind the other tasks of this process, and then asks Redis for the lock.
async fn take_turn_and_contend(
    core: &Arc<LockerCore>,
    key: &Arc<Key>,
    options: &CheckedOptions,
    wait: Wait,
    silent_since: Option<Instant>,
) -> Result<Outcome, Error> {
    let (local, since) = match wait_for_turn(core, key, options, wait, silent_since).await? {
        TurnOutcome::Contend(local, since) => (local, since),
        TurnOutcome::Hold(lock) => return Ok(Outcome::Held(lock)),
        TurnOutcome::Taken => return Ok(Outcome::Taken),
    };
    let releases = local.waiter.key_state.releases_under_way();
    let waiter = [Arc::clone(&local.waiter)];
    let mut contender = Contender::new(local, since, wait);
    let lock = with_polls_recorded(&waiter, pin!(contender.contend())).await?;
    Ok(match (lock, releases) {
        (Some(lock), _) => Outcome::Held(lock),
        (None, None) => Outcome::Taken,
        (None, Some(releases)) => Outcome::TakenWhileReleasing(releases),
    })
}

/// Waits for releases of this process, and then makes one more round. So a caller is not told that a lock is
/// taken by a guard that it has dropped (P13).
async fn try_again_after(
    mut ahead: ReleaseAhead,
    releases: ReleasesUnderWay,
    core: &Arc<LockerCore>,
    key: &Arc<Key>,
    options: &CheckedOptions,
    wait: Wait,
) -> Result<Option<HeldLock>, Error> {
    let released = async {
        ahead.finish().await;
        core.table.wait_for_releases(&releases).await;
    };
    let _ = timeout(request_timeout(core, options, wait), released).await;
    match take_turn_and_contend(core, key, options, wait, None).await? {
        Outcome::Held(lock) => Ok(Some(lock)),
        Outcome::Taken | Outcome::TakenWhileReleasing(_) => Ok(None),
    }
}

/// Runs the future of one or several contenders, and records each poll (K6). Fails when the locker is
/// closed.
fn with_polls_recorded<T>(
    waiters: &[Arc<LocalUser>],
    mut contend: Pin<&mut impl Future<Output = Result<T, Error>>>,
) -> impl Future<Output = Result<T, Error>> {
    poll_fn(move |context| {
        let mut is_open = true;
        for waiter in waiters {
            is_open &= waiter.on_poll(context);
        }
        if !is_open {
            return Poll::Ready(Err(Error::closed(waiters[0].key_state.key.name())));
        }
        contend.as_mut().poll(context)
    })
}

/// A user of a key that asks Redis for the lock. If it is dropped without the lock, its requests
/// are undone (P10).
struct Contender<'a> {
    core: &'a Arc<LockerCore>,
    claim: Arc<Claim>,
    /// The claim has, or may have, a place in the queue in Redis.
    is_queued: bool,
    /// The claim may have its key, although the last reply did not say so.
    may_have_key: bool,
    /// A claim that has since been replaced [had a split vote](Self::had_split_vote).
    had_earlier_split_vote: bool,
    /// Since when too few replicas confirm the grant, if the store has not replied otherwise since.
    unconfirmed_since: Option<Instant>,
    wait: Wait,
    retry_budget: RetryBudget,
    /// Closing the locker waits while this is set: Redis may grant the claim, and only
    /// this call can send a release behind its request.
    attempting: Option<WaitGuard>,
    /// Dropped last, so that the clean-up begins before the turn ends.
    local: LocalWaiter<'a>,
}

impl<'a> Contender<'a> {
    /// Creates a contender. As far as is known, the store has not replied since `since`.
    fn new(local: LocalWaiter<'a>, since: Instant, wait: Wait) -> Self {
        let core = local.core;
        let options = &local.waiter.options;
        let key = &local.waiter.key_state.key;
        let claim = core.fresh_claim(key, options);
        local.waiter.set_claim(&claim);
        Self {
            core,
            claim,
            is_queued: false,
            may_have_key: false,
            had_earlier_split_vote: false,
            unconfirmed_since: None,
            wait,
            retry_budget: wait.retry_budget(options.outage_limit, since),
            attempting: Some(core.attempts.enter()),
            local,
        }
    }

    /// Makes attempts until the server replies. If others have the lock, waits in the queue in Redis.
    async fn contend(&mut self) -> Result<Option<HeldLock>, Error> {
        // An attempt at a key that was contended a moment ago would probably be refused.
        if self.is_last_attempt() || !self.core.table.was_contended(self.state()) {
            if let Some(lock) = self.attempt_with_retries().await? {
                return Ok(Some(lock));
            }
            if self.is_last_attempt() {
                return self.give_up().await;
            }
        }
        // Boxed, because most acquisitions end before this.
        match Box::pin(self.wait_in_queue()).await? {
            Some(lock) => Ok(Some(lock)),
            None => self.give_up().await,
        }
    }

    /// Makes attempts until the server replies. Returns `None` if others have the lock.
    async fn attempt_with_retries(&mut self) -> Result<Option<HeldLock>, Error> {
        loop {
            match self.attempt().await {
                Ok(Some(granted)) => return self.hold(granted).await.map(Some),
                Ok(None) => break,
                Err(fault) => {
                    self.release_if_unconfirmed(&fault);
                    Box::pin(self.pause_after(fault)).await?;
                }
            }
        }
        self.replace_claim_if_spent();
        self.on_reply();
        Ok(None)
    }

    /// Ends a call whose wait has expired. After a split vote, the lock may be free and the other
    /// contenders may be giving up too, so this makes a final attempt that one of them wins (P13).
    async fn give_up(&mut self) -> Result<Option<HeldLock>, Error> {
        if !self.had_split_vote() {
            return Ok(None);
        }
        if self.is_queued {
            self.replace_claim();
        }
        self.retry_budget = RetryBudget::for_acquire(FINAL_ATTEMPT_TIMEOUT, Instant::now());
        Box::pin(self.attempt_with_retries()).await
    }

    /// Whether a quorum has refused one of this call's claims although the lock may have been free.
    fn had_split_vote(&self) -> bool {
        self.had_earlier_split_vote || self.core.backend.had_split_vote(&self.claim)
    }

    /// Whether the caller's wait is over, so that the call ends if others hold the lock.
    fn is_last_attempt(&self) -> bool {
        self.wait.is_over()
    }

    fn state(&self) -> &Arc<KeyState> {
        &self.local.waiter.key_state
    }

    fn waiter(&self) -> &Arc<LocalUser> {
        &self.local.waiter
    }

    /// Subscribes to grants to the claim and to changes of the key.
    fn listen(&self) {
        self.core.table.queue(self.waiter(), &self.claim);
    }

    /// Replaces a claim that was not granted, if the backend cannot use it again.
    fn replace_claim_if_spent(&mut self) {
        if self.core.backend.is_spent(&self.claim) {
            self.replace_claim();
        }
    }

    /// Releases a claim that was granted, and continues with another.
    fn discard_grant(&mut self) {
        self.may_have_key = true;
        self.replace_claim();
    }

    /// Undoes the requests of the claim, in the background.
    fn clean_up(&self) {
        if self.is_queued || self.may_have_key {
            self.core.undo_acquire(&self.claim);
        } else {
            self.core.undo_requests_in_doubt(&self.claim);
        }
    }

    /// Undoes the requests of the claim, and continues with a new claim.
    fn replace_claim(&mut self) {
        self.had_earlier_split_vote = self.had_split_vote();
        self.clean_up();
        let options = &self.waiter().options;
        self.claim = self.core.next_claim(&self.claim, options);
        self.waiter().set_claim(&self.claim);
        self.may_have_key = false;
        if self.is_queued {
            self.listen();
        }
    }

    /// Makes one attempt; `None` if others have the lock. After a fault, the attempt is in doubt.
    async fn attempt(&mut self) -> Result<Option<GrantedClaim>, Fault> {
        let timeout = self.connect().await?;
        let fences = Fences::floor(self.fences_wanted());
        let backend = &self.core.backend;
        let request = || match self.is_last_attempt() {
            true => backend.try_acquire(&self.claim, fences, timeout),
            false => backend.acquire(&self.claim, fences, timeout),
        };
        match self.send(request).await? {
            Attempt::Granted { fences, deadline } => self.check_grant(fences, deadline).map(Some),
            Attempt::NotGranted { .. } => Ok(None),
        }
    }

    /// Sends a request. That of a campaign waits until the watchdog has room for it (D4).
    fn send<'r, T: Send + 'r>(
        &'r self,
        request: impl FnOnce() -> BackendFuture<'r, T> + Send + 'r,
    ) -> BackendFuture<'r, T> {
        match self.wait {
            Wait::Campaign => Box::pin(self.core.send_paced(async { request().await })),
            _ => request(),
        }
    }

    /// Makes the checks of `Locker::connect` before the first request, so that they fail before
    /// anything is granted (P10), and waits for replicas that were missing. Returns how long the request
    /// may take.
    async fn connect(&mut self) -> Result<Duration, Fault> {
        let limit = self.core.settings.command_timeout;
        let timeout = self.retry_budget.begin_request(limit);
        if !self.core.is_connected() {
            Box::pin(self.core.connect(timeout)).await?;
        }
        if self.must_wait_for_replicas() {
            Box::pin(self.wait_for_replicas(timeout)).await?;
        }
        Ok(timeout)
    }

    /// How many fencing tokens to reserve: enough for a handover window, if others of this process
    /// wait.
    fn fences_wanted(&self) -> u64 {
        let options = &self.waiter().options;
        if options.hands_over() && self.state().has_waiters() {
            let max = self.core.backend.max_block();
            options.fences_per_handover_window().min(max)
        } else {
            1
        }
    }

    /// Waits before the next request to a server that did not reply, or gives up.
    async fn pause_after(&mut self, fault: Fault) -> Result<(), Error> {
        let next = self.next_try(fault)?;
        sleep_until(next).await;
        Ok(())
    }

    /// When to retry a server that did not reply, unless it is time to give up.
    fn next_try(&mut self, fault: Fault) -> Result<Instant, Error> {
        self.on_fault(&fault);
        self.wait
            .next_try(&mut self.retry_budget, fault, self.claim.key.name())
    }

    /// Records a failed request, and tells the waiters behind this contender of an outage (K5).
    fn on_fault(&mut self, fault: &Fault) {
        self.replace_claim_if_spent();
        if !fault.permanent {
            let since = self.retry_budget.on_fault();
            self.core.table.on_outage(self.waiter(), since, fault);
        }
    }

    /// Records that the store has replied.
    fn on_reply(&mut self) {
        self.retry_budget.reset();
        self.unconfirmed_since = None;
        self.core.table.on_reply(self.waiter());
    }

    /// Checks that a granted lease is not over yet. If it is, the claim is undone, and the next attempt
    /// uses another.
    fn check_grant(&mut self, fences: Fences, deadline: Moment) -> Result<GrantedClaim, Fault> {
        if let Some(granted) = self.granted(fences, deadline) {
            return Ok(granted);
        }
        self.discard_grant();
        Err(Fault::no_reply(&self.core.backend.server(), TOO_LATE))
    }

    /// What the claim was granted; `None` if the lease is already over.
    fn granted(&self, fences: Fences, deadline: Moment) -> Option<GrantedClaim> {
        let is_in_time = self.core.clock.now() < deadline;
        is_in_time.then(|| GrantedClaim {
            claim: Arc::clone(&self.claim),
            fences,
            deadline,
        })
    }

    /// Holds the lock. If the locker was closed meanwhile, releases the lock and fails.
    async fn hold(&mut self, granted: GrantedClaim) -> Result<HeldLock, Error> {
        let lock = self.local.hold(granted);
        if !is_closed(&lock) {
            return Ok(lock);
        }
        drop(lock);
        let claims = slice::from_ref(&self.claim);
        Err(Box::pin(release_after_close(self.core, claims)).await)
    }
}

impl Drop for Contender<'_> {
    fn drop(&mut self) {
        // Also after a refusal: an earlier request may be in doubt on another connection. The backend
        // keeps track of such requests.
        if !self.local.has_lock {
            self.clean_up();
        }
    }
}

/// Releases claims that were granted while the locker was being closed, and returns the error for
/// the caller. Releases them both in the background and here, because this call may be cancelled,
/// and the watchdog may have ended (P10).
async fn release_after_close(core: &Arc<LockerCore>, claims: &[Arc<Claim>]) -> Error {
    for claim in claims {
        core.queue_leave(Arc::clone(claim));
    }
    let timeout = core.settings.command_timeout;
    core.backend.release(claims, timeout).count().await;
    Error::closed(claims[0].key.name())
}

/// Whether the locker has ended, and the lease with it.
fn is_closed(lock: &HeldLock) -> bool {
    matches!(lock.lease().lost_reason(), Some(LostReason::Closed))
}

#[cfg(test)]
mod tests;
