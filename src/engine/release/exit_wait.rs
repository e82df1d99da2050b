//! Tracks the releases that the process waits for when it exits (`exit.rs`).
//!
//! `LockerCore::releases` is not suitable for this. It also counts renewals and the releases of
//! expired leases, and a plain count cannot tell which releases were requested before the exit
//! began.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::backend::Claim;
use crate::util::fork::Process;

/// The awaited claims, keyed by address, each with a count of its [`ExitWaitGuard`] guards.
#[derive(Debug)]
pub(crate) struct ExitWaitSet {
    claims: Mutex<BTreeMap<usize, (Arc<Claim>, usize)>>,
    process: Process,
}

/// An RAII guard for one step of a release. The claim is awaited until all of its guards are
/// dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct ExitWaitGuard {
    releases: Arc<ExitWaitSet>,
    address: usize,
}

impl ExitWaitSet {
    pub(in crate::engine) fn new() -> Arc<Self> {
        Arc::new(Self {
            claims: Mutex::default(),
            process: Process::current(),
        })
    }

    pub(crate) fn add(self: &Arc<Self>, claim: &Arc<Claim>) -> ExitWaitGuard {
        let address = address_of(claim);
        let mut claims = self.claims.lock();
        let entry = claims.entry(address);
        let (_, steps) = entry.or_insert_with(|| (Arc::clone(claim), 0));
        *steps += 1;
        ExitWaitGuard {
            releases: Arc::clone(self),
            address,
        }
    }

    pub(super) fn contains(&self, claim: &Arc<Claim>) -> bool {
        self.claims.lock().contains_key(&address_of(claim))
    }

    /// The claims that are awaited now.
    pub(super) fn claims(&self) -> Vec<Arc<Claim>> {
        let claims = self.claims.lock();
        let claims = claims.values().map(|(claim, _)| Arc::clone(claim));
        claims.collect()
    }
}

impl Drop for ExitWaitGuard {
    fn drop(&mut self) {
        // In a forked child, the mutex may stay locked forever.
        if self.releases.process.is_forked() {
            return;
        }
        let mut claims = self.releases.claims.lock();
        if let Some((_, steps)) = claims.get_mut(&self.address) {
            *steps -= 1;
            if *steps == 0 {
                claims.remove(&self.address);
            }
        }
    }
}

fn address_of(claim: &Arc<Claim>) -> usize {
    Arc::as_ptr(claim).addr()
}
