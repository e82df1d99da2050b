//! `HeldLock`: the lock of one key, and the three ways in which its holder ends it: dropping it,
//! releasing it, and giving it away.

use std::mem;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use scopeguard::ScopeGuard;
use tokio::time::{Instant, sleep};

use crate::backend::retry::Retry;
use crate::backend::{Adoption, BackendFuture, Claim, Feature, Fences, Freed, InGrace, KeepReply};
use crate::error::{Error, Fault, Lost};
use crate::lease::Lease;
use crate::table::{HeldLease, ReleaseStep, RemovedLease};
use crate::types::holder::Owner;
use crate::types::kind::Kind;
use crate::watchdog::Watchdog;
use crate::watchdog::loss::ReleaseAttempt;

/// Short, because `close` waits for a transfer to notice it. No request is sent during a grace.
const PAUSE_IN_GRACE: Duration = Duration::from_millis(50);

/// A held lock. Dropping it hands it over within the process, or releases it in the background.
#[derive(Debug)]
pub(crate) struct HeldLock {
    pub(super) watchdog: Arc<Watchdog>,
    pub(in crate::watchdog) held: HeldLease,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Held,
    /// The lease was removed from the lock table, and the claim has to be released in Redis.
    Releasing(RemovedLease),
    Ended,
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        if self.watchdog.is_forked() {
            return;
        }
        match mem::replace(&mut self.stage, Stage::Ended) {
            Stage::Held => self.watchdog.release_in_background(&self.held),
            Stage::Releasing(removed) => self.watchdog.queue_release(&self.held, removed),
            Stage::Ended => {}
        }
    }
}

impl HeldLock {
    pub(crate) fn new(watchdog: &Arc<Watchdog>, held: HeldLease) -> Self {
        Self {
            watchdog: Arc::clone(watchdog),
            held,
            stage: Stage::Held,
        }
    }

    pub(crate) fn lease(&self) -> &Arc<Lease> {
        &self.held.lease
    }

    pub(crate) fn claim(&self) -> &Arc<Claim> {
        &self.held.claim
    }

    /// Returns the lease, which the caller then has to release.
    pub(super) fn into_held(mut self) -> HeldLease {
        self.stage = Stage::Ended;
        self.held.clone()
    }

    /// Renews the lease now. The future does not borrow, so that it can run on the watchdog's thread.
    pub(in crate::watchdog) fn renew(
        &self,
    ) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let watchdog = Arc::clone(&self.watchdog);
        let held = self.held.clone();
        async move { watchdog.renew_now(&[held]).await }
    }

    /// Makes a writer a reader. The future does not borrow, so that it can run on the watchdog's thread.
    pub(super) fn downgrade(&self) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let watchdog = Arc::clone(&self.watchdog);
        let held = self.held.clone();
        async move { watchdog.downgrade(&held).await }
    }
}

/// How far a release has come.
pub(in crate::watchdog) enum Progress {
    Done(Freed),
    /// The claim still has to be released in Redis.
    MustRelease,
}

// The release that a holder waits for.
impl HeldLock {
    /// Releases the lock and waits for the reply. [`Error::Lost`] if it was no longer ours.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the release continues in the background.
    pub(crate) async fn release(self) -> Result<(), Error> {
        // Dropped after the lock, which continues the release in the background if this is cancelled.
        let _call = self.watchdog.calls.enter();
        let mut lock = self;
        let progress = match lock.watchdog.table.release(&lock.held) {
            // Boxed to keep the future small, because most releases do not need this.
            ReleaseStep::KeepOrPassOn { fences } => Box::pin(lock.keep_or_pass_on(fences)).await,
            step => lock.take_step(step),
        };
        let (freed, attempt) = match progress {
            Progress::Done(freed) => (freed, ReleaseAttempt::First),
            Progress::MustRelease => lock.release_in_redis().await?,
        };
        match freed {
            Freed::Freed => Ok(()),
            // Boxed for the same reason.
            Freed::NotOurs => {
                let loss = lock
                    .watchdog
                    .check_loss(lock.lease(), lock.claim(), attempt);
                Box::pin(loss).await
            }
        }
    }

    /// At the end of a handover window, has Redis pass the lock on if another process waits. If none
    /// does, the next waiter of this process gets the lock, with `fences` new fencing tokens.
    pub(in crate::watchdog) async fn keep_or_pass_on(&mut self, fences: u64) -> Progress {
        let backend = &self.watchdog.backend;
        let timeout = self.watchdog.settings.command_timeout;
        let reply = backend
            .keep(self.claim(), Fences::floor(fences), timeout)
            .await;
        let step = release_if_closed_meanwhile(self.step_after(&reply));
        let progress = self.take_step(step);
        match reply {
            Ok(KeepReply::PassedOn) => Progress::Done(Freed::Freed),
            _ => progress,
        }
    }

    /// Records the reply to a request to keep the lock, and returns what is left to do.
    fn step_after(&self, reply: &Result<KeepReply, Fault>) -> ReleaseStep {
        let table = &self.watchdog.table;
        match reply {
            Ok(KeepReply::Ours { fences, deadline }) => table.kept(&self.held, *fences, *deadline),
            Ok(KeepReply::NotOurs | KeepReply::PassedOn) => {
                self.watchdog.follow_up_holder_release(self.claim());
                ReleaseStep::Nothing(table.remove_lease(&self.held))
            }
            // Without a reply, the lock may have been passed on. The release finds that out.
            Err(_) => ReleaseStep::Release(table.remove_lease(&self.held)),
        }
    }

    /// Carries out as much of a step as needs no request.
    fn take_step(&mut self, step: ReleaseStep) -> Progress {
        match step {
            ReleaseStep::HandedOver => {
                self.stage = Stage::Ended;
                Progress::Done(Freed::Freed)
            }
            ReleaseStep::Nothing(removed) => {
                self.stage = Stage::Releasing(removed);
                self.finish();
                Progress::Done(Freed::NotOurs)
            }
            ReleaseStep::Release(removed) => {
                self.stage = Stage::Releasing(removed);
                Progress::MustRelease
            }
            ReleaseStep::KeepOrPassOn { .. } => unreachable!("a handover window has just begun"),
        }
    }

    /// Releases the claim in Redis. After an error, dropping the lock continues the release in the
    /// background.
    async fn release_in_redis(&mut self) -> Result<(Freed, ReleaseAttempt), Error> {
        let timeout = self.watchdog.settings.command_timeout;
        let mut attempt = match &self.stage {
            // The request to keep the lock may have passed it on (K8).
            Stage::Releasing(removed) if removed.was_keep_requested => ReleaseAttempt::Repeated,
            _ => ReleaseAttempt::First,
        };
        let mut reply = self
            .watchdog
            .backend
            .release(slice::from_ref(self.claim()), timeout)
            .only()
            .await;
        if let Err(fault) = reply {
            attempt = ReleaseAttempt::Repeated;
            let retry = Retry::for_caller(self.claim().ttl.min(timeout));
            let retries = retry.repeat(fault, self, |lock| {
                lock.watchdog
                    .backend
                    .release(slice::from_ref(lock.claim()), timeout)
                    .only()
            });
            // Boxed, because most releases need no second attempt.
            reply = Box::pin(retries).await;
        }
        let freed = reply.map_err(|fault| fault.into_error(Some(self.claim().key.name())))?;
        self.watchdog.follow_up_holder_release(self.claim());
        self.finish();
        Ok((freed, attempt))
    }

    /// Ends the holder's turn, now that Redis no longer has the claim.
    fn finish(&mut self) {
        if let Stage::Releasing(removed) = mem::replace(&mut self.stage, Stage::Ended) {
            self.watchdog.finish_release(&self.held, &removed);
        }
    }
}

/// A lease without a holder was removed by `close` during the request to keep the lock. `close`
/// releases the claim, too, so a release that finds no key is no loss.
fn release_if_closed_meanwhile(step: ReleaseStep) -> ReleaseStep {
    match step {
        ReleaseStep::Nothing(removed) | ReleaseStep::Release(removed)
            if removed.holder.is_none() =>
        {
            ReleaseStep::Release(RemovedLease {
                was_keep_requested: true,
                ..removed
            })
        }
        step => step,
    }
}

// Giving the lock away, so that another process can adopt it: the lock gets a value that no guard has.
impl HeldLock {
    /// Transfers the lock to a new claim, for a full TTL, and returns that claim.
    ///
    /// The old claim then ends as if it was released. So neither its requests that may yet run nor the
    /// releases that are sent behind them affect the lock (P6).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lock is released in the background.
    pub(crate) async fn give_away(self) -> Result<Arc<Claim>, Error> {
        self.lease().ensure_held()?;
        // Dropped after the lock, which is released in the background if this fails or is cancelled.
        let _call = self.watchdog.calls.enter();
        self.replace_claim().await
    }

    /// Removes the lease, and puts a new claim in the place of the old one.
    async fn replace_claim(mut self) -> Result<Arc<Claim>, Error> {
        // Before the request: a renewal that found the new value would report a loss (K7).
        let removed = self.watchdog.table.remove_lease(&self.held);
        let kind = if removed.is_downgraded {
            Kind::Reader
        } else {
            self.claim().kind
        };
        let outage_limit = match &removed.holder {
            Some(holder) => holder.options.outage_limit,
            None => Duration::ZERO,
        };
        self.stage = Stage::Releasing(removed);
        // Checked again, because the lease may have been lost just before it was removed.
        self.lease().ensure_held()?;
        let old = self.claim();
        let value = Owner::new(old.owner().to_owned()).fresh_value(kind);
        let new = Arc::new(Claim::new(Arc::clone(&old.key), value, kind, old.ttl));
        // Before the request, so that it also applies if the new claim is released.
        new.take_over_from(old);
        self.transfer_to(&new, outage_limit).await?;
        self.watchdog.backend.forget(&new);
        self.finish();
        Ok(new)
    }

    /// Transfers the lock to `claim`. Retries for at most `outage_limit`, and sits out a restart grace,
    /// while the lease lasts and the locker is open.
    async fn transfer_to(&self, claim: &Arc<Claim>, outage_limit: Duration) -> Result<(), Error> {
        let name = self.claim().key.name();
        let mut retry = Retry::for_caller(outage_limit.min(self.lease().remaining()));
        let support = self.watchdog.backend.supports(Feature::GiveAway);
        support.map_err(|why| Error::invalid(Some(name), why))?;
        // If this call fails or is cancelled, the new claim may have got the lock.
        let undo = scopeguard::guard(Arc::clone(claim), |claim| {
            self.watchdog.release_claim(claim);
        });
        let mut adoption = self.send_transfer(claim).await.map(Some);
        while let Err(fault) = &adoption {
            let remaining = self.lease().remaining();
            match InGrace::of(fault) {
                Some(grace) if grace.end >= Instant::now() + remaining => break,
                Some(_) => {
                    // A grace is no outage (P15).
                    sleep(PAUSE_IN_GRACE).await;
                    retry = Retry::for_caller(outage_limit.min(self.lease().remaining()));
                }
                None if retry.pause_after(fault).await => {}
                None => break,
            }
            adoption = self.retry_unless_closed(claim).await;
        }
        match adoption {
            Ok(Some(Adoption::Adopted { .. })) => {
                ScopeGuard::into_inner(undo);
                Ok(())
            }
            Ok(Some(Adoption::Lost(reason))) => {
                Err(Lost::new(Arc::clone(name), reason, None).into())
            }
            Ok(None) => Err(Error::closed(name)),
            Err(fault) => Err(fault.into_error(Some(name))),
        }
    }

    /// Repeats the transfer. Returns `None` if the locker is closed, because `close` does not wait
    /// for retries.
    async fn retry_unless_closed(&self, claim: &Arc<Claim>) -> Result<Option<Adoption>, Fault> {
        if self.watchdog.table.is_closed() {
            return Ok(None);
        }
        self.send_transfer(claim).await.map(Some)
    }

    /// Sends one transfer request.
    fn send_transfer<'a>(&'a self, claim: &'a Arc<Claim>) -> BackendFuture<'a, Adoption> {
        let timeout = self.watchdog.settings.command_timeout;
        let from = &self.claim().value;
        self.watchdog.backend.adopt(claim, from, timeout)
    }
}
