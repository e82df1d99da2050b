//! Checks whether replicas are confirming writes again, without acquiring a lock.

use std::time::Duration;

use tokio::time::Instant;

use crate::backend::Claim;
use crate::backend::redis::script::{Argument, Script};
use crate::backend::redis::server::Server;
use crate::error::Fault;

impl Server {
    /// Waits for the required replicas.
    ///
    /// This checks the lock first and ignores the result, because `WAIT` alone would not detect
    /// that the server is no longer the key's master.
    pub(crate) async fn wait_for_replicas(
        &self,
        claim: &Claim,
        timeout: Duration,
    ) -> Result<(), Fault> {
        let deadline = Instant::now() + timeout;
        let keys = [&**claim.key.name()];
        let arguments = [Argument::Text(&claim.value)];
        let reply = self.call(Script::Check, &keys, &arguments, timeout).await?;
        // Nothing was written, so this confirms no lease (V2).
        let waiting = reply
            .connection
            .wait_for_replicas(None, reply.deadlines(deadline));
        waiting.await.map(drop)
    }
}
