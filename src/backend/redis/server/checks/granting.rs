//! Asks `vetting/verdict.rs` before each request that can grant a lock, and obeys it.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::backend::InGrace;
use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::replicas::state::LookNeed;
use crate::backend::redis::script::{Script, ServerMode};
use crate::backend::redis::server::Server;
use crate::backend::redis::vetting::verdict::{Case, Verdict, verdict};
use crate::error::Fault;

impl Server {
    /// Fails if the script could grant a lock and this connection's server is unsuitable or still
    /// in its grace period.
    ///
    /// Nothing is sent during the grace period, so no redirection tells us if a cluster master has been
    /// demoted. Its callers can therefore keep waiting until the period ends.
    ///
    /// Returns how long a look has taken. Add that to the deadline, or the script times out on a slow link.
    pub(crate) async fn ensure_may_send(
        &self,
        script: Script,
        connection: &Arc<Connection>,
        deadline: Instant,
    ) -> Result<Duration, Fault> {
        let only_keeps = matches!(script, Script::Keep | Script::SharedKeep);
        if !only_keeps && !self.can_grant(script) {
            return Ok(Duration::ZERO);
        }
        let (server, mut looked_at) = (connection.server(), None);
        loop {
            let (now, (facts, arrived)) = (Instant::now(), connection.dated_facts());
            let need = connection.look_need(&facts);
            if need == LookNeed::Background {
                connection.look_if_useful();
            }
            let case = Case {
                server,
                facts: &facts,
                age: arrived.map(|time| now - time),
                has_just_looked: looked_at.is_some(),
                is_in_doubt: need == LookNeed::BeforeGrant,
                layout: self.layout(),
                grace: connection.grace.get().copied(),
                only_keeps,
                counter_ttl: self.scripts.counter_ttl,
            };
            match verdict(&self.options.safety, &case, now) {
                Verdict::LookFirst => looked_at = Some(now),
                Verdict::Refuse(fault) => return Err(fault),
                Verdict::Hold(grace) => return Err(Fault::temporary(server, grace.or_sooner())),
                Verdict::Send => return Ok(now - looked_at.unwrap_or(now)),
            }
            Box::pin(connection.look_again(deadline)).await?;
        }
    }

    /// Waits out the default grace period of the masters that the current runtime is connected to.
    /// Fails if one of them is unsuitable.
    pub(crate) async fn wait_until_usable(&self, timeout: Duration) -> Result<(), Fault> {
        let deadline = Instant::now() + timeout;
        let mut end = None;
        for connection in self.router.connected_masters(deadline).await? {
            let outcome = self
                .ensure_may_send(Script::Acquire, &connection, deadline)
                .await;
            if let Err(fault) = outcome {
                let grace = InGrace::of(&fault).ok_or(fault)?;
                end = end.max((!grace.is_explicit).then_some(grace.end));
            }
        }
        if let Some(end) = end {
            sleep_until(end).await;
        }
        Ok(())
    }

    /// Returns `true` if the script can grant a lock on this server.
    fn can_grant(&self, script: Script) -> bool {
        match script {
            // In a quorum, the queue only nominates a waiter (T1). It has to stay on the same
            // server, because that is where other processes expect it.
            Script::Enqueue | Script::SharedEnqueue if self.mode == ServerMode::Quorum => false,
            _ => script.can_grant(),
        }
    }
}
