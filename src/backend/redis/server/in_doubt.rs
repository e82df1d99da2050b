//! Tracks requests that are *in doubt*: we have not seen their reply, so they may still set a lock
//! key.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::backend::Claim;
use crate::backend::redis::connection::Connection;

/// How many connections are kept for one claim. A standby can keep its claim for months, and would
/// otherwise keep one open for every stall. If a request on an older connection still runs after its
/// claim has ended, its key is left to expire (P10).
const MAX_CONNECTIONS_PER_CLAIM: usize = 3;

/// Maps a claim's value to the connections on which it has requests in doubt, oldest first. A release
/// must be sent on each of them, so that no key is left behind (P10).
#[derive(Default)]
pub(super) struct InDoubtRequests(Mutex<HashMap<Arc<str>, Vec<Arc<Connection>>>>);

impl InDoubtRequests {
    /// Starts tracking a request that has not been sent yet. Once it is sent, it is in doubt until
    /// its reply has been parsed.
    pub(super) fn begin<'a>(&'a self, claims: &'a [Arc<Claim>]) -> InDoubtRequest<'a> {
        InDoubtRequest {
            all: self,
            claims,
            connection: None,
        }
    }

    /// Stops tracking a claim's requests, and returns the connections they were sent on, if any.
    pub(super) fn take(&self, claim: &Claim) -> Option<Vec<Arc<Connection>>> {
        let mut by_value = self.0.lock();
        // The map is usually empty, and hashing the value would dominate the cost of this call.
        if by_value.is_empty() {
            return None;
        }
        by_value.remove(&claim.value)
    }

    /// Records that a request for these claims was answered on `connection`, which means that all
    /// earlier requests on that connection have run. Requests on other connections stay in doubt.
    pub(super) fn mark_replied(&self, claims: &[Arc<Claim>], connection: &Arc<Connection>) {
        let mut by_value = self.0.lock();
        for claim in claims {
            if let Some(connections) = by_value.get_mut(&claim.value) {
                connections.retain(|known| !Arc::ptr_eq(known, connection));
                if connections.is_empty() {
                    by_value.remove(&claim.value);
                }
            }
        }
    }

    /// Returns `true` if any of these claims has a request in doubt.
    pub(super) fn contains_any(&self, claims: &[Arc<Claim>]) -> bool {
        let by_value = self.0.lock();
        claims
            .iter()
            .any(|claim| by_value.contains_key(&claim.value))
    }

    /// Records that a request for these claims may have run on `connection`, or may still run.
    pub(super) fn add(&self, claims: &[Arc<Claim>], connection: &Arc<Connection>) {
        // Declared first, so that these connections are closed after the mutex is unlocked.
        let mut forgotten = Vec::new();
        let mut by_value = self.0.lock();
        for claim in claims {
            let connections = by_value.entry(Arc::clone(&claim.value)).or_default();
            let is_this_one = |known| Arc::ptr_eq(known, connection);
            if !connections.iter().any(is_this_one) {
                connections.push(Arc::clone(connection));
            }
            if connections.len() > MAX_CONNECTIONS_PER_CLAIM {
                forgotten.push(connections.remove(0));
            }
        }
    }
}

/// A request that may set the keys of its claims. If it is dropped before the reply arrives, it is
/// recorded as in doubt.
pub(in crate::backend) struct InDoubtRequest<'a> {
    all: &'a InDoubtRequests,
    pub(super) claims: &'a [Arc<Claim>],
    /// The connection on which the request may still run.
    connection: Option<Arc<Connection>>,
}

impl InDoubtRequest<'_> {
    /// Records that the request is about to be sent over a connection.
    pub(super) fn on_send(&mut self, connection: &Arc<Connection>) {
        self.connection = Some(Arc::clone(connection));
    }

    /// Records that the server did not run the request. Earlier requests for the same claims may
    /// still be in doubt.
    pub(super) fn on_refusal(&mut self) {
        self.connection = None;
    }

    pub(in crate::backend) fn mark_replied(mut self) {
        if let Some(connection) = self.connection.take() {
            self.all.mark_replied(self.claims, &connection);
        }
    }
}

impl Drop for InDoubtRequest<'_> {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.take() {
            self.all.add(self.claims, &connection);
        }
    }
}
