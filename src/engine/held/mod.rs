//! What a guard owns: the lock on one key or on several. The code that releases it is in
//! `release/`.

pub(crate) mod multi_key;
pub(crate) mod single_key;
mod transfer;

use std::mem::DropGuard;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either};
use redis::{Pipeline, Value};

use crate::backend::reply::Committed;
use crate::backend::{Claim, Feature};
use crate::engine::LockerCore;
use crate::engine::held::multi_key::MultiKeyLock;
use crate::engine::held::single_key::SingleKeyLock;
use crate::error::{Error, Lost};
use crate::lease::Lease;
use crate::table::{LeaseRef, Requester};
use crate::types::kind::Kind;
use crate::types::options::margin;
use crate::util::precompiled::Precompiled;

/// One or more locks that share a lease. Dropping this releases them.
#[derive(Debug)]
pub(crate) enum OwnedLock {
    SingleKey(SingleKeyLock),
    MultiKey(Box<MultiKeyLock>),
}

impl OwnedLock {
    /// Returns the common lease, paired with the claim on each key.
    pub(crate) fn leases(&self) -> &[LeaseRef] {
        match self {
            Self::SingleKey(lock) => slice::from_ref(&lock.held),
            Self::MultiKey(keys) => &keys.leases,
        }
    }

    pub(crate) fn lease(&self) -> &Arc<Lease> {
        &self.leases()[0].lease
    }

    pub(crate) fn name(&self) -> &Arc<str> {
        self.leases()[0].claim.key.name()
    }

    pub(crate) fn value(&self) -> &str {
        &self.leases()[0].claim.value
    }

    fn core(&self) -> &Arc<LockerCore> {
        match self {
            Self::SingleKey(lock) => &lock.core,
            Self::MultiKey(keys) => &keys.core,
        }
    }

    /// Renews the lease now. The future does not borrow `self`, so it can run on the watchdog's
    /// thread.
    pub(crate) fn renew(&self) -> BoxFuture<'static, Result<(), Error>> {
        let renewal = match self {
            Self::SingleKey(lock) => Either::Left(lock.renew()),
            Self::MultiKey(keys) => Either::Right(Box::pin(keys.renew())),
        };
        let (core, leases) = (Arc::clone(self.core()), self.leases().to_vec());
        Box::pin(async move {
            // A campaign may release its lock while a term is renewing it.
            let _on_end = DropGuard::new((), |()| {
                for held in &leases {
                    core.after_renewal(&held.claim);
                }
            });
            renewal.await
        })
    }

    /// Renews the lease for at least `time`, both now and in all later renewals. The future does
    /// not borrow `self`, so it can run on the watchdog's thread.
    pub(crate) fn extend(&self, time: Duration) -> BoxFuture<'static, Result<(), Error>> {
        let (core, leases) = (Arc::clone(self.core()), self.leases().to_vec());
        let renewal = self.renew();
        Box::pin(async move {
            let lease = &leases[0].lease;
            let options = &core.settings.options;
            options.check_extension(lease.key().name(), time)?;
            lease.ensure_held()?;
            // If the holder hangs, its key must not outlive `max_hold` by much. Adding twice the
            // margin is enough for the lease to last until `max_hold`.
            let left = lease.max_hold_left();
            let time = time.min(left + 2 * margin(left));
            let now = core.clock.now();
            for held in &leases {
                held.claim.extend(now, time);
            }
            renewal.await
        })
    }

    /// Downgrades a writer to a reader. The future does not borrow `self`, so it can run on the
    /// watchdog's thread.
    pub(crate) fn downgrade(&self) -> BoxFuture<'static, Result<(), Error>> {
        let downgrade = match self {
            Self::SingleKey(lock) if lock.claim().kind == Kind::Writer => Ok(lock.downgrade()),
            _ => Err(Error::invalid(
                Some(self.name()),
                "only the guard of a writer can be downgraded",
            )),
        };
        Box::pin(async move { downgrade?.await })
    }

    /// Transfers the lock to a new claim that no guard holds, and returns that claim.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lock is released in the background.
    pub(crate) fn transfer(self) -> BoxFuture<'static, Result<Arc<Claim>, Error>> {
        Box::pin(async move {
            match self {
                Self::SingleKey(lock) => lock.transfer().await,
                Self::MultiKey(keys) => {
                    let name = keys.leases[0].claim.key.name();
                    let problem = "a guard for several keys cannot be moved to another process";
                    Err(Error::invalid(Some(name), problem))
                }
            }
        })
    }

    /// Releases the locks and waits for the reply. Fails with [`Error::Lost`] if any of them was no
    /// longer ours.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the release continues in the background.
    #[inline(never)]
    pub(crate) fn release(self) -> impl Future<Output = Result<(), Error>> + Send {
        Precompiled::new(async move {
            match self {
                Self::SingleKey(lock) => lock.release().await,
                Self::MultiKey(keys) => Box::pin(keys.release()).await,
            }
        })
    }

    /// Runs the commands if the lock is still ours. The future does not borrow `self`, so it can
    /// run on the watchdog's thread.
    pub(crate) fn commit(
        &self,
        pipeline: &Pipeline,
    ) -> BoxFuture<'static, Result<Vec<Value>, Error>> {
        let core = Arc::clone(self.core());
        let pipeline = pipeline.clone();
        let leases = self.leases().to_vec();
        let claims: Vec<_> = leases.iter().map(|held| Arc::clone(&held.claim)).collect();
        Box::pin(async move {
            let lease = &leases[0].lease;
            lease.ensure_held()?;
            let key = claims[0].key.name();
            let support = core.backend.supports(Feature::Commit);
            support.map_err(|why| Error::invalid(Some(key), why))?;
            // If this future is dropped, its commit may still run while the key has our value. A
            // local handover would keep the value, so prevent handovers until the reply arrives
            // (K8).
            for held in &leases {
                core.table.begin_commit(held);
            }
            // A campaign may release its lock while a term is committing. If the release came
            // first, the value may now belong to the next holder (P6).
            if lease.was_released() {
                return Err(lease.released().into());
            }
            let timeout = core.settings.command_timeout;
            // Don't cancel this if a loss is noticed in the meantime, because the commands may
            // already have run.
            let committed = core.backend.commit(&claims, &pipeline, timeout).await;
            let committed = committed.map_err(|fault| fault.into_error(Some(key)))?;
            for held in &leases {
                core.table.end_commit(held);
            }
            match committed {
                Committed::Executed(replies) => Ok(replies),
                Committed::Invalid(problem) => Err(Error::invalid(Some(key), problem)),
                // The campaign's own release overtook the commit.
                Committed::NotOurs(..) if lease.was_released() => Err(lease.released().into()),
                Committed::NotOurs(index, reason) => {
                    core.lose(&leases[index], reason, Requester::Holder);
                    lease.ensure_held()?;
                    // The lease may not be marked as lost yet, if the watchdog is about to report
                    // the same loss.
                    Err(Lost::new(Arc::clone(key), reason, None).into())
                }
            }
        })
    }
}
