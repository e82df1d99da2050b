//! Gives a lock away so that another process can adopt it. The lock gets a new value that belongs
//! to no guard.

use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep_until};

use crate::backend::retry::RetryBudget;
use crate::backend::{Adoption, Claim, Feature, InGrace};
use crate::engine::{LockerCore, OwnedLock};
use crate::error::{Error, Lost};
use crate::table::{LeaseRef, ReleaseStep};
use crate::types::kind::Kind;
use crate::types::value::Owner;

/// The longest pause between two attempts at a transfer. It is short because `close` waits until
/// the transfer notices that the locker is closed. No request is sent during a restart grace
/// period.
const MAX_TRANSFER_PAUSE: Duration = Duration::from_millis(100);

impl OwnedLock {
    /// Transfers the lock to a new claim with a full TTL, and returns that claim.
    ///
    /// The old claim then ends as if it had been released. Its value no longer matches the key, so
    /// neither its late requests nor the releases sent behind them can affect the lock (P6).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lock is released in the background.
    pub(crate) fn transfer(self) -> BoxFuture<'static, Result<Arc<Claim>, Error>> {
        Box::pin(async move {
            if self.group.is_some() {
                let problem = "a guard for several keys cannot be moved to another process";
                return Err(Error::invalid(Some(self.name()), problem));
            }
            self.lease().ensure_held()?;
            // This is dropped after the lock, which is released in the background if this call
            // fails or is cancelled.
            let _call = self.core.calls.enter();
            self.replace_claim().await
        })
    }

    /// Removes the lease and replaces the old claim with a new one.
    async fn replace_claim(mut self) -> Result<Arc<Claim>, Error> {
        let held = self.first().clone();
        // Remove the lease before sending the request. Otherwise, a renewal could find the new
        // value and report a loss (K7).
        let removed = self.core.table.remove_lease(&held);
        let kind = if removed.is_downgraded {
            Kind::Reader
        } else {
            held.claim.kind
        };
        let outage_limit = match &removed.holder {
            Some(holder) => holder.options.outage_limit,
            None => Duration::ZERO,
        };
        let mut release = self.begin_release(ReleaseStep::Release(removed));
        // Check again, because the lease may have been lost just before it was removed.
        held.lease.ensure_held()?;
        let old = &held.claim;
        let value = Owner::new(old.owner().to_owned()).fresh_value(kind);
        let new = Arc::new(Claim::new(Arc::clone(&old.key), value, kind, old.ttl));
        // Do this before the request, so that it also applies if the new claim has to be released.
        new.inherit_from(old);
        transfer_to(&self.core, &held, &new, outage_limit).await?;
        self.core.backend.forget(&new);
        release.set_passed_on();
        Ok(new)
    }
}

/// Transfers the lock from `held` to `claim`. Retries for up to `outage_limit`, as long as the lease
/// is valid and the locker is open.
async fn transfer_to(
    core: &Arc<LockerCore>,
    held: &LeaseRef,
    claim: &Arc<Claim>,
    outage_limit: Duration,
) -> Result<(), Error> {
    let name = claim.key.name();
    let support = core.backend.supports(Feature::Transfer);
    support.map_err(|why| Error::invalid(Some(name), why))?;
    // The new claim may hold the lock even if this call fails or is cancelled.
    let undo = DropGuard::new(Arc::clone(claim), |claim| core.queue_release(claim));
    let lease_end = Instant::now() + held.lease.remaining();
    let mut budget = RetryBudget::for_caller(outage_limit).with_deadline(Some(lease_end));
    loop {
        let timeout = budget.begin_request(core.settings.command_timeout);
        let fault = match core.backend.adopt(claim, &held.claim.value, timeout).await {
            Ok(Adoption::Adopted { .. }) => {
                DropGuard::dismiss(undo);
                return Ok(());
            }
            Ok(Adoption::Lost(reason)) => {
                return Err(Lost::new(Arc::clone(name), reason, None).into());
            }
            Err(fault) => fault,
        };
        let outlasts_lease = InGrace::of(&fault).is_some_and(|grace| grace.end >= lease_end);
        let Some(retry_at) = budget.next_try(&fault).filter(|_| !outlasts_lease) else {
            return Err(fault.into_error(Some(name)));
        };
        sleep_until(retry_at.min(Instant::now() + MAX_TRANSFER_PAUSE)).await;
        if core.table.is_closed() {
            return Err(Error::closed(name));
        }
    }
}
