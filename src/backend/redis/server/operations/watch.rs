//! Reads the holders of a watched lock, and asks the server to notify us when they change.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::backend::redis::router::ConnectionChoice;
use crate::backend::redis::script::Script;
use crate::backend::redis::server::Server;
use crate::backend::redis::server::call::{CallProgress, ScriptCall};
use crate::backend::redis::server::operations::holders::parse_holders;
use crate::backend::reply::WatchReply;
use crate::error::Fault;
use crate::types::key::Key;
use crate::types::kind::Kind;

impl Server {
    pub(crate) async fn watch(
        &self,
        key: &Arc<Key>,
        kind: Kind,
        timeout: Duration,
    ) -> Result<WatchReply, Fault> {
        let keys = key.shared();
        let call = match kind {
            Kind::Mutex => ScriptCall {
                wants_tracking: true,
                ..ScriptCall::new(Script::Watch, &keys[..1], &[])
            },
            // Don't track shared locks. Every renewal by any holder would make the guards in this
            // process check their leases.
            _ => ScriptCall::new(Script::SharedWatch, &keys, &[]),
        };
        // A request that is redirected during a slot migration cannot ask for a notification.
        let was_redirected = AtomicBool::new(false);
        let on_progress = |progress: CallProgress<'_>| {
            was_redirected.fetch_or(matches!(progress, CallProgress::Refused), Ordering::Relaxed);
        };
        let reply = match self.call_with(call, timeout, on_progress).await {
            Ok(reply) => reply,
            Err(failure) => {
                return Err(self
                    .explain_wrong_type(&[key], kind, failure, timeout)
                    .await);
            }
        };
        Ok(WatchReply {
            holders: parse_holders(&reply)?,
            is_tracked: call.wants_tracking
                && reply.connection.has_tracking
                && !was_redirected.into_inner()
                && !self.missing_pushes.are_unreliable(),
        })
    }

    pub(crate) async fn unwatch(
        &self,
        key: &Key,
        kind: Kind,
        timeout: Duration,
    ) -> Result<(), Fault> {
        if kind != Kind::Mutex {
            return Ok(());
        }
        let choice = ConnectionChoice::Any { timeout };
        let connection = self
            .router
            .get(key.name(), choice, Instant::now() + timeout);
        if connection.await?.has_tracking {
            self.call(Script::Unwatch, &[key.name()], &[], timeout)
                .await?;
        }
        Ok(())
    }
}
