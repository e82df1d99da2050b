//! What a guard owns: the lock on one key or on several. The code that releases it is in
//! `release/`.

mod transfer;

use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use redis::{Pipeline, Value};
use smallvec::SmallVec;

use crate::backend::reply::Committed;
use crate::backend::{Claim, Feature};
use crate::engine::LockerCore;
use crate::error::{Error, Lost};
use crate::lease::Lease;
use crate::table::{Group, LeaseRef, Requester};
use crate::types::kind::Kind;
use crate::types::options::margin;

/// The lock on one key, or the locks on a group of keys. Dropping this releases them in the
/// background, but a single key may be handed over to a local waiter instead.
#[derive(Debug)]
pub(crate) struct OwnedLock {
    pub(in crate::engine) core: Arc<LockerCore>,
    /// The claim on each key. Once all keys of a group are acquired, they are sorted by name and
    /// share one lease.
    ///
    /// Whatever takes a lease out of here becomes responsible for releasing it.
    pub(crate) leases: SmallVec<LeaseRef, 1>,
    /// Set if the keys are acquired as a group.
    pub(in crate::engine) group: Option<Arc<Group>>,
}

impl OwnedLock {
    /// Takes ownership of the lease on a single key.
    pub(crate) fn new(core: &Arc<LockerCore>, held: LeaseRef) -> Self {
        Self {
            core: Arc::clone(core),
            leases: SmallVec::from([held]),
            group: None,
        }
    }

    /// Creates the lock of a group that has not acquired any key yet.
    pub(crate) fn for_group(core: &Arc<LockerCore>, group: &Arc<Group>) -> Self {
        Self {
            core: Arc::clone(core),
            leases: SmallVec::new(),
            group: Some(Arc::clone(group)),
        }
    }

    /// Returns the lease and the claim of the first or only key.
    ///
    /// Panics if the leases have been taken out, or if a group has no key yet.
    pub(crate) fn first(&self) -> &LeaseRef {
        &self.leases[0]
    }

    pub(crate) fn lease(&self) -> &Arc<Lease> {
        &self.first().lease
    }

    pub(crate) fn claim(&self) -> &Arc<Claim> {
        &self.first().claim
    }

    pub(crate) fn name(&self) -> &Arc<str> {
        self.claim().key.name()
    }

    pub(crate) fn claims(&self) -> Vec<Arc<Claim>> {
        let claims = self.leases.iter().map(|held| Arc::clone(&held.claim));
        claims.collect()
    }

    /// Renews the lease now. The future does not borrow `self`, so it can run on the watchdog's
    /// thread.
    pub(crate) fn renew(&self) -> BoxFuture<'static, Result<(), Error>> {
        let (core, leases) = (Arc::clone(&self.core), self.leases.clone());
        Box::pin(async move {
            // A campaign may release its lock while a term is renewing it.
            let _on_end = DropGuard::new((), |()| {
                for held in &leases {
                    core.after_renewal(&held.claim);
                }
            });
            core.renew_now(&leases).await
        })
    }

    /// Renews the lease for at least `time`, both now and in all later renewals. The future does
    /// not borrow `self`, so it can run on the watchdog's thread.
    pub(crate) fn extend(&self, time: Duration) -> BoxFuture<'static, Result<(), Error>> {
        let (core, leases) = (Arc::clone(&self.core), self.leases.clone());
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
        let (core, held) = (Arc::clone(&self.core), self.first().clone());
        Box::pin(async move {
            if held.claim.kind != Kind::Writer {
                let problem = "only the guard of a writer can be downgraded";
                return Err(Error::invalid(Some(held.claim.key.name()), problem));
            }
            core.downgrade(&held).await
        })
    }

    /// Runs the commands if the lock is still ours. The future does not borrow `self`, so it can
    /// run on the watchdog's thread.
    pub(crate) fn commit(
        &self,
        pipeline: &Pipeline,
    ) -> BoxFuture<'static, Result<Vec<Value>, Error>> {
        let (core, leases) = (Arc::clone(&self.core), self.leases.clone());
        let pipeline = pipeline.clone();
        let claims = self.claims();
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
