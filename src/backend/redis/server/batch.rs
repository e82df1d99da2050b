//! Adds an acquire or a release to its connection's next batch, and interprets its part of the reply.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use redis::Value;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::backend::Claim;
use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::batch::{BatchOp, Caller, is_refusal};
use crate::backend::redis::errors::class::is_cross_slot;
use crate::backend::redis::script::Script;
use crate::backend::redis::server::Server;
use crate::backend::redis::server::reply::{Patience, Reply};
use crate::backend::redis::vetting::layout::Layout;
use crate::error::Fault;

impl Server {
    /// Acquires or releases a mutex as part of a batch. Returns `None` if the caller has to fall
    /// back to its own script (R4).
    pub(super) async fn run_in_batch(
        &self,
        connection: &Arc<Connection>,
        claim: &Arc<Claim>,
        op: BatchOp,
        deadline: Instant,
    ) -> Result<Option<Reply>, Fault> {
        // A server without RESP3 is probably a proxy, which may shard keys even if the check at
        // connect time didn't detect it.
        if self.layout().has_slots() || !connection.speaks_resp3 || self.is_held_back(Script::Batch)
        {
            return Ok(None);
        }
        // Count the lease from before the request is sent (P3).
        let sent = self.clock.now();
        let (sender, reply) = oneshot::channel();
        let is_acquire = op != BatchOp::Release;
        let early_wait = is_acquire.then(|| connection.early_wait(Some(claim.key.name()), false));
        let (wait, early_wait) = early_wait.flatten().unzip();
        let caller = Caller {
            claim: Arc::clone(claim),
            op,
            mode: self.mode,
            scripts: Arc::clone(&self.scripts),
            deadline,
            reply: sender,
            wait,
        };
        match connection.batches.call(caller, reply).await {
            Ok(Value::Nil) => Ok(None),
            Ok(value) => Ok(Some(Reply {
                connection: Arc::clone(connection),
                sent,
                extra_time: Duration::ZERO,
                patience: Patience::Deadline,
                value,
                early_wait: early_wait.into(),
            })),
            // An acquire is safe to run twice, so it can be resent even if the batch may have run (R4).
            Err(fault) if is_refusal(&fault) || (is_acquire && fault.is_error_reply()) => {
                if is_cross_slot(&fault) {
                    self.options.layout.raise_to(Layout::Slots);
                }
                if !is_refusal(&fault) {
                    // The batch may have set the key, even if the caller's own script is refused.
                    self.in_doubt.add(slice::from_ref(claim), connection);
                }
                Ok(None)
            }
            Err(fault) => {
                // A proxy may reject every script with this many keys, so keep the retry out of the
                // next batch.
                if fault.is_error_reply() {
                    claim.set_failed_in_batch();
                }
                Err(fault)
            }
        }
    }
}
