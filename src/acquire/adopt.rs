//! Adopts a lease that another process gave away, by replacing its value with one of our own.

use std::pin::pin;
use std::sync::Arc;

use tokio::time::Instant;

use crate::acquire::admission::wait_for_admission;
use crate::acquire::wait::Wait;
use crate::acquire::wait_in_process::LocalWaiter;
use crate::acquire::{Contender, with_polls_recorded};
use crate::backend::{Adoption, Feature};
use crate::engine::{LockerCore, OwnedLock};
use crate::error::{Error, Fault, Lost};
use crate::table::{Arrival, Entry};
use crate::types::key::Key;
use crate::types::options::CheckedOptions;

/// Takes over the lock from the value `from`, provided that this value still holds it.
pub(crate) async fn adopt(
    core: &Arc<LockerCore>,
    key: &Arc<Key>,
    from: &str,
    options: &CheckedOptions,
) -> Result<OwnedLock, Error> {
    if let Err(why) = core.backend.supports(Feature::Adopt) {
        return Err(Error::invalid(Some(key.name()), why));
    }
    let silent_since = wait_for_admission(core, key, options, Wait::Unbounded).await?;
    let Arrival::Turn(waiter) = core.table.enter(key, options, Entry::Adopt) else {
        return Err(Error::closed(key.name()));
    };
    let local = LocalWaiter::new(core, Arc::clone(&waiter));
    let since = silent_since.unwrap_or_else(Instant::now);
    let contender = Contender::new(local, since, Wait::Unbounded);
    with_polls_recorded(&[waiter], pin!(contender.adopt(from))).await
}

impl Contender<'_> {
    async fn adopt(mut self, from: &str) -> Result<OwnedLock, Error> {
        loop {
            let fault = match self.adopt_once(from).await {
                Ok(Adoption::Adopted { fences, deadline }) => {
                    match self.check_grant(fences, deadline) {
                        Ok(granted) => return self.hold(granted).await,
                        Err(fault) => fault,
                    }
                }
                Ok(Adoption::Lost(reason)) => {
                    let name = Arc::clone(self.claim.key.name());
                    return Err(Lost::new(name, reason, None).into());
                }
                Err(fault) => fault,
            };
            self.pause_after(fault).await?;
        }
    }

    /// Sends a single request. If it fails, the outcome is unknown, but a retry will discover it
    /// because it uses the same value.
    async fn adopt_once(&mut self, from: &str) -> Result<Adoption, Fault> {
        let timeout = self.prepare_request().await?;
        self.core.backend.adopt(&self.claim, from, timeout).await
    }
}
