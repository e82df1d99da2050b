//! Keeps track of requests in doubt: they have no reply, and may still set a lock key.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::backend::Claim;
use crate::backend::redis::connection::Connection;

/// The connections over which requests in doubt were sent, by the value of their claim (P10).
#[derive(Default)]
pub(super) struct InDoubtRequests(Mutex<HashMap<Arc<str>, Vec<Arc<Connection>>>>);

impl InDoubtRequests {
    /// Creates a request that was not sent yet. Once sent, it is in doubt until its reply has been parsed.
    pub(super) fn begin<'a>(&'a self, claims: &'a [Arc<Claim>]) -> InDoubtRequest<'a> {
        InDoubtRequest {
            all: self,
            claims,
            connection: None,
        }
    }

    /// Removes the requests of a claim. Returns the connections over which they were sent, if there are
    /// any.
    pub(super) fn take(&self, claim: &Claim) -> Option<Vec<Arc<Connection>>> {
        let mut by_value = self.0.lock();
        // Usually there are none, and hashing the value would take longer than all the rest.
        if by_value.is_empty() {
            return None;
        }
        by_value.remove(&claim.value)
    }

    /// Records that a request of the claims had its reply over a connection, so all earlier ones on that
    /// connection have run. Requests over other connections stay in doubt.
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

    fn add(&self, claims: &[Arc<Claim>], connection: &Arc<Connection>) {
        let mut by_value = self.0.lock();
        for claim in claims {
            let connections = by_value.entry(Arc::clone(&claim.value)).or_default();
            let is_this_one = |known| Arc::ptr_eq(known, connection);
            if !connections.iter().any(is_this_one) {
                connections.push(Arc::clone(connection));
            }
        }
    }
}

/// A request that may set the keys of its claims. If it is dropped before it has its reply, it stays in
/// doubt.
pub(in crate::backend) struct InDoubtRequest<'a> {
    all: &'a InDoubtRequests,
    pub(super) claims: &'a [Arc<Claim>],
    /// The connection over which the request may yet run.
    connection: Option<Arc<Connection>>,
}

impl InDoubtRequest<'_> {
    /// Records that the request is about to be sent over a connection.
    pub(super) fn on_send(&mut self, connection: &Arc<Connection>) {
        self.connection = Some(Arc::clone(connection));
    }

    /// Records that the server did not run the request. Earlier ones of the claims may still be in doubt.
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
