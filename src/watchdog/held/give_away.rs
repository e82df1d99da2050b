//! Gives a lock away, so that another process can adopt it: the lock gets a value that no guard has.

use std::sync::Arc;
use std::time::Duration;

use scopeguard::ScopeGuard;
use tokio::time::{Instant, sleep};

use crate::backend::retry::Retry;
use crate::backend::{Adoption, BackendFuture, Claim, Feature, InGrace};
use crate::error::{Error, Fault, Lost};
use crate::table::ReleaseStep;
use crate::types::holder::Owner;
use crate::types::kind::Kind;
use crate::watchdog::held::single_key::HeldLock;

/// Short, because `close` waits for a transfer to notice it. No request is sent during a grace.
const PAUSE_IN_GRACE: Duration = Duration::from_millis(50);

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
        let mut release = self.begin_release(ReleaseStep::Release(removed));
        // Checked again, because the lease may have been lost just before it was removed.
        self.lease().ensure_held()?;
        let old = self.claim();
        let value = Owner::new(old.owner().to_owned()).fresh_value(kind);
        let new = Arc::new(Claim::new(Arc::clone(&old.key), value, kind, old.ttl));
        // Before the request, so that it also applies if the new claim is released.
        new.take_over_from(old);
        self.transfer_to(&new, outage_limit).await?;
        self.watchdog.backend.forget(&new);
        release.set_passed_on();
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
            self.watchdog.queue_release(claim);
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
