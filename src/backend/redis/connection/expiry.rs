//! Keeps a commit that got no reply from running later, when it could undo a newer one.
//!
//! The kernel or a proxy can deliver a request long after we have given up on it. A commit
//! therefore carries the time at which it expires, on the server's clock, and its call does not
//! return before then unless the server has replied. A cancelled call cannot wait, so the claim's
//! next commit waits instead, unless it follows on the same connection.

use std::mem::DropGuard;

use redis::{Cmd, Value};
use tokio::time::{Instant, sleep_until};

use crate::backend::Claim;
use crate::backend::claim::CancelledCommits;
use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::health::MAX_BACKLOG_WAIT;
use crate::backend::redis::connection::replicas::wait::WaitRequest;
use crate::backend::redis::errors::class::server_error;
use crate::backend::redis::errors::failure::Failure;
use crate::backend::redis::errors::server_error::ServerError;

/// Appends the arguments that depend on the connection, given the time of expiry on its server.
type Complete = fn(&mut Cmd, &Connection, u128);

/// Sets the expiry of the requests of one call to `commit`.
pub(crate) struct Expiry<'a> {
    claim: &'a Claim,
    complete: Complete,
    /// The commits that were cancelled before this call. Later ones must not starve it.
    cancelled: Option<CancelledCommits>,
}

impl<'a> Expiry<'a> {
    pub(crate) fn new(claim: &'a Claim, complete: Complete) -> Self {
        let cancelled = *claim.cancelled_commits.lock();
        Self {
            claim,
            complete,
            cancelled,
        }
    }

    /// Returns until when a commit on `connection` could overtake a cancelled one, if it still can.
    pub(crate) fn blocked_until(&self, connection: &Connection) -> Option<Instant> {
        self.cancelled?.overtaken_until(connection.id())
    }

    /// Completes the command and sends it. Once this returns, it cannot run.
    pub(crate) async fn send(
        &self,
        connection: &Connection,
        prefix: Option<Cmd>,
        mut command: Cmd,
        wait: Option<WaitRequest>,
        deadline: Instant,
    ) -> Result<Value, Failure> {
        let deadline = deadline.max(connection.health.earliest_deadline());
        // Allow for a backlog, or resending the expired commits would keep it from shrinking.
        let backlog = (2 * connection.health.round_trip()).min(MAX_BACKLOG_WAIT);
        let deadline = deadline.max(Instant::now() + backlog);
        let expiry = connection.server_time_by(deadline);
        let (Some(expiry), None) = (expiry, self.blocked_until(connection)) else {
            // This has already expired, so the script only checks the locks and returns the time.
            (self.complete)(&mut command, connection, 0);
            return connection.send_after(prefix, command, None, deadline).await;
        };
        (self.complete)(&mut command, connection, expiry);
        let on_cancel = DropGuard::new((), |()| {
            self.claim.on_commit_cancelled(connection.id(), deadline);
        });
        let outcome = connection.send_after(prefix, command, wait, deadline).await;
        // Only an error that we recognize is sure to come from the server rather than a proxy.
        if matches!(&outcome, Err(Failure::Fault(it)) if server_error(it) == ServerError::Unknown) {
            sleep_until(deadline).await;
        }
        DropGuard::dismiss(on_cancel);
        outcome
    }
}
