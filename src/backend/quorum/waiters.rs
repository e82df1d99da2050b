//! Tracks the callers in this process that are waiting in a quorum's queue, and wakes one when a
//! server nominates it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::backend::{Grant, PushListener};

/// The prefix on the value in a message that only asks the first waiter for a heartbeat, rather
/// than nominating it. See `lua/include/wake_first.lua`.
const WAKE_PREFIX: &str = "first:";

/// The waiting claims, keyed by value. A claim is *notified* once its nomination is announced.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    /// Whether each claim has been notified.
    waiting: Mutex<HashMap<Arc<str>, bool>>,
}

impl Waiters {
    /// Adds a claim that has not been notified yet.
    pub(super) fn add(self: &Arc<Self>, value: &Arc<str>) -> WaiterEntry {
        self.waiting.lock().insert(Arc::clone(value), false);
        WaiterEntry {
            waiters: Arc::clone(self),
            value: Arc::clone(value),
        }
    }

    /// Records that a server has nominated the claim with this value. Returns whether
    /// to report the grant, which is `false` if the waiter has already been notified.
    pub(super) fn notify(&self, value: &str) -> bool {
        match self.waiting.lock().get_mut(value) {
            Some(is_notified) => !std::mem::replace(is_notified, true),
            // The claim is no longer waiting. Report the grant anyway, so that the lock is passed
            // on to the next waiter.
            None => true,
        }
    }
}

/// A claim's entry in [`Waiters`]. Dropping it removes the claim.
pub(super) struct WaiterEntry {
    waiters: Arc<Waiters>,
    value: Arc<str>,
}

impl WaiterEntry {
    /// While this is set, announcements of the claim's nomination do not wake the waiter.
    pub(super) fn set_notified(&self, is_notified: bool) {
        let mut waiting = self.waiters.waiting.lock();
        waiting.insert(Arc::clone(&self.value), is_notified);
    }

    pub(super) fn is_notified(&self) -> bool {
        self.waiters.waiting.lock().get(&self.value) == Some(&true)
    }
}

impl Drop for WaiterEntry {
    fn drop(&mut self) {
        self.waiters.waiting.lock().remove(&self.value);
    }
}

/// Receives the pushes from all servers and forwards them to the locker's listener. A grant from a
/// single server only wakes the waiter, because it takes a majority to grant the lock (T1).
#[derive(Debug)]
pub(crate) struct QuorumPushListener {
    locker: Arc<dyn PushListener>,
    pub(super) waiters: Arc<Waiters>,
}

impl QuorumPushListener {
    pub(crate) fn new(locker: Arc<dyn PushListener>) -> Arc<Self> {
        let waiters = Arc::default();
        Arc::new(Self { locker, waiters })
    }
}

impl PushListener for QuorumPushListener {
    fn changed(&self, key: &str) {
        self.locker.changed(key);
    }

    /// Reports missed pushes on all connections, because pushes about a claim arrive on several
    /// connections and the claim only remembers one of them.
    fn pushes_missed(&self, _connection: Option<u64>) {
        self.locker.pushes_missed(None);
    }

    /// Forwards the grant as if it had already expired, which makes the waiter wake up and send its
    /// next heartbeat immediately.
    fn granted(&self, grant: Grant) {
        if let Some(value) = grant.value.strip_prefix(WAKE_PREFIX) {
            self.locker.granted(Grant {
                value: value.to_owned(),
                life: Duration::ZERO,
                ..grant
            });
        } else if self.waiters.notify(&grant.value) {
            self.locker.granted(Grant {
                life: Duration::ZERO,
                ..grant
            });
        }
    }
}
