//! An in-memory backend with the same semantics as Redis.

mod faults;
mod store;
mod stored_key;
#[cfg(test)]
mod tests;

use std::future::ready;
use std::ptr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;

use crate::backend::memory::faults::{Faults, NAME};
use crate::backend::memory::store::{KeyAccess, Store};
use crate::backend::reply::WatchReply;
use crate::backend::{
    Adoption, Attempt, Backend, BackendFuture, Claim, Feature, Fences, FollowUpRelease, Freed,
    HeartbeatReply, IfWaiters, InheritedPlace, KeepReply, LeaseRequest, LeaseStatus, Listing,
    PushListener, Replies,
};
use crate::error::Fault;
use crate::types::holder::Holders;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::util::clock::Clock;

pub(crate) use crate::backend::memory::faults::SimulatedFault;

/// A connection to an in-memory store that any number of lockers can share.
#[derive(Debug)]
pub(crate) struct Memory {
    clock: Clock,
    state: Arc<Mutex<MemoryState>>,
    /// Whether this connection's requests fail. Only accessed while `state` is locked.
    is_cut_off: Arc<AtomicBool>,
}

/// The store's end of a locker's connection.
#[derive(Debug)]
struct Link {
    listener: Weak<dyn PushListener>,
    is_cut_off: Arc<AtomicBool>,
}

#[derive(Debug, Default)]
struct MemoryState {
    store: Store,
    faults: Faults,
    /// Every locker receives all notifications, and ignores those for keys and claims it doesn't
    /// know.
    lockers: Vec<Link>,
    /// Whether any key has ever been watched. Until then, acquires and releases skip notifying
    /// watchers.
    is_watched: bool,
}

impl Memory {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            clock,
            state: Arc::default(),
            is_cut_off: Arc::default(),
        }
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Registers a locker to receive notifications, and returns its own connection to the store.
    pub(crate) fn add_locker(&self, listener: Weak<dyn PushListener>) -> Self {
        let is_cut_off = Arc::default();
        let lockers = &mut self.state.lock().lockers;
        lockers.retain(|link| link.listener.strong_count() > 0);
        lockers.push(Link {
            listener,
            is_cut_off: Arc::clone(&is_cut_off),
        });
        Self {
            clock: self.clock.clone(),
            state: Arc::clone(&self.state),
            is_cut_off,
        }
    }

    /// Starts or ends an outage for one locker. Returns `false` if it is not on this store.
    pub(crate) fn set_cut_off(&self, locker: &dyn PushListener, is_cut_off: bool) -> bool {
        let state = self.state.lock();
        let mut links = state.lockers.iter();
        let Some(link) = links.find(|link| ptr::addr_eq(link.listener.as_ptr(), locker)) else {
            return false;
        };
        link.is_cut_off.store(is_cut_off, Ordering::Relaxed);
        let is_reachable = !is_cut_off && !state.faults.is_outage;
        drop(state);
        if is_reachable {
            locker.pushes_missed(None);
        }
        true
    }

    /// Makes the next `count` requests fail without being executed.
    pub(crate) fn add_faults(&self, fault: SimulatedFault, count: usize) {
        self.state.lock().faults.add(fault, count);
    }

    /// Starts or ends an outage. During an outage, all requests fail and no notifications are sent.
    pub(crate) fn set_outage(&self, is_outage: bool) {
        self.state.lock().faults.is_outage = is_outage;
        self.notify(|locker| locker.pushes_missed(None));
    }

    /// Removes a key, like `DEL`. Returns `true` if the lock was held.
    pub(crate) fn remove(&self, key: &Key) -> bool {
        self.with_key(self.state.lock(), key, |key| key.remove())
    }

    /// Overwrites a key with a foreign value, like `SET`. Returns `true` if the lock was held.
    pub(crate) fn steal(&self, key: &Key) -> bool {
        self.with_key(self.state.lock(), key, |key| key.steal())
    }

    /// Runs `step` on a key immediately, unless this request is due to hit a simulated fault.
    fn request<'a, T: Send + 'a>(
        &self,
        key: &Key,
        timeout: Duration,
        step: impl FnOnce(&mut KeyAccess<'_>) -> Result<T, Fault>,
    ) -> BackendFuture<'a, T> {
        let mut state = self.state.lock();
        match self.next_fault(&mut state) {
            None => Box::pin(ready(self.with_key(state, key, step))),
            Some(fault) => Box::pin(fault.fail(timeout)),
        }
    }

    /// A request that never reaches the store leaves the injected faults to the other lockers.
    fn next_fault(&self, state: &mut MemoryState) -> Option<SimulatedFault> {
        if self.is_cut_off.load(Ordering::Relaxed) {
            return Some(SimulatedFault::Fail);
        }
        state.faults.next()
    }

    /// Runs `step` on a key, unlocks `state`, and then notifies the lockers of any changes.
    fn with_key<T>(
        &self,
        mut state: MutexGuard<'_, MemoryState>,
        key: &Key,
        step: impl FnOnce(&mut KeyAccess<'_>) -> T,
    ) -> T {
        let (result, notifications) = state.store.with_key(key, self.clock.now(), step);
        let is_watched = state.is_watched;
        drop(state);
        for grant in notifications.grants {
            self.notify(|locker| locker.granted(grant.clone()));
        }
        if notifications.is_changed {
            self.notify(|locker| locker.changed(key.name()));
        } else if notifications.holders_changed && is_watched {
            self.notify(|locker| locker.holders_changed(key.name()));
        }
        result
    }

    /// Sends a notification to every locker that is not cut off, unless there is an outage.
    fn notify(&self, notification: impl Fn(&dyn PushListener)) {
        let state = self.state.lock();
        if state.faults.is_outage {
            return;
        }
        let links = state.lockers.iter();
        let links = links.filter(|link| !link.is_cut_off.load(Ordering::Relaxed));
        let lockers: Vec<_> = links.filter_map(|link| link.listener.upgrade()).collect();
        drop(state);
        for locker in &lockers {
            notification(&**locker);
        }
    }
}

impl Backend for Memory {
    fn server(&self) -> Arc<str> {
        NAME.into()
    }

    fn supports(&self, feature: Feature) -> Result<(), &'static str> {
        match feature {
            Feature::Kind(_) | Feature::Transfer | Feature::Adopt | Feature::PipelinedRelease => {
                Ok(())
            }
            Feature::Commit => Err(
                "locks in memory do not support commits, because there is no Redis to run the \
                 commands: test against a real redis-server, or stub out the code that commits",
            ),
        }
    }

    fn connect<'a>(&'a self, _watchdog: &'a Handle, _timeout: Duration) -> BackendFuture<'a, ()> {
        Box::pin(ready(Ok(())))
    }

    fn acquire<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, Attempt> {
        self.request(&claim.key, timeout, |key| key.acquire(claim, fences.count))
    }

    /// There is nothing to raise. All keys share one counter, which is already at least as high as
    /// every granted token.
    fn raise_all<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        _fence: u64,
        _timeout: Duration,
    ) -> Replies<'a, bool> {
        Replies::individually(claims, |_| Box::pin(ready(Ok(true))))
    }

    /// Requests are executed either immediately or not at all, so none is ever in doubt.
    fn release_in_doubt(&self, _claim: &Arc<Claim>) -> Option<Vec<FollowUpRelease>> {
        None
    }

    fn renew_or_check<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        request: LeaseRequest,
        timeout: Duration,
    ) -> Replies<'a, LeaseStatus> {
        Replies::individually(claims, |claim| {
            self.request(&claim.key, timeout, |key| match request {
                LeaseRequest::Renew | LeaseRequest::RenewUntracked => Ok(key.renew(claim)),
                LeaseRequest::Check => Ok(key.check(claim)),
            })
        })
    }

    fn release<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed> {
        Replies::individually(claims, |claim| {
            self.request(&claim.key, timeout, |key| Ok(key.release(claim)))
        })
    }

    fn enqueue<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        place: Option<&'a InheritedPlace>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, HeartbeatReply> {
        // Don't run the heartbeat until it is polled, because the caller drops the future if the
        // lock has been granted in the meantime.
        Box::pin(async move {
            let heartbeat = self.request(&claim.key, timeout, |key| {
                key.enqueue(claim, place, fences.count)
            });
            heartbeat.await
        })
    }

    fn leave<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed> {
        Replies::individually(claims, |claim| {
            self.request(&claim.key, timeout, |key| Ok(key.leave(claim)))
        })
    }

    fn keep<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        if_waiters: IfWaiters,
        timeout: Duration,
    ) -> BackendFuture<'a, KeepReply> {
        self.request(&claim.key, timeout, |key| {
            Ok(key.keep(claim, fences.count, if_waiters))
        })
    }

    fn adopt<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        from: &'a str,
        timeout: Duration,
    ) -> BackendFuture<'a, Adoption> {
        self.request(&claim.key, timeout, |key| Ok(key.adopt(claim, from)))
    }

    /// No request is ever in doubt.
    fn forget(&self, _claim: &Claim) {}

    fn downgrade<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        timeout: Duration,
    ) -> BackendFuture<'a, LeaseStatus> {
        self.request(&claim.key, timeout, |key| Ok(key.downgrade(claim)))
    }

    fn holders<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        _max_waiters: usize,
        timeout: Duration,
    ) -> BackendFuture<'a, Holders> {
        self.request(key, timeout, |key| key.holders(kind))
    }

    fn watch<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        timeout: Duration,
    ) -> BackendFuture<'a, WatchReply> {
        self.state.lock().is_watched = true;
        self.request(key, timeout, |key| {
            Ok(WatchReply {
                holders: key.holders(kind)?,
                is_tracked: true,
            })
        })
    }

    fn unwatch<'a>(
        &'a self,
        _key: &'a Arc<Key>,
        _kind: Kind,
        _timeout: Duration,
    ) -> BackendFuture<'a, ()> {
        Box::pin(ready(Ok(())))
    }

    fn force_release<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        owner: Option<&'a str>,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        self.request(key, timeout, |key| match owner {
            None => Ok(key.remove()),
            Some(owner) => key.remove_owner(kind, owner),
        })
    }

    fn list<'a>(&'a self, prefix: &'a str, timeout: Duration) -> BackendFuture<'a, Listing> {
        let mut state = self.state.lock();
        match self.next_fault(&mut state) {
            None => Box::pin(ready(Ok(state.store.list(prefix, self.clock.now())))),
            Some(fault) => Box::pin(fault.fail(timeout)),
        }
    }
}
