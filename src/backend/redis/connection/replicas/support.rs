//! Refuses a server or a proxy on which `WAIT` does not work, if the user has set a count.

use redis::Value;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::replicas::wait::MIN_WAIT;
use crate::backend::redis::errors::class::{
    is_protocol_mismatch, is_rejection, is_wait_on_a_replica,
};
use crate::backend::redis::vetting::layout::Layout;
use crate::error::{Fault, RefusalReason};

/// More replicas than any master has, but few enough to be a valid argument everywhere.
const IMPOSSIBLE_REPLICAS: u32 = 1000;

impl Connection {
    /// Fails if the server does not support `WAIT`. This is checked once, when the locker connects. It is
    /// not an error if the server currently has too few replicas.
    pub(crate) async fn ensure_has_wait(
        &self,
        layout: Layout,
        deadline: Instant,
    ) -> Result<(), Fault> {
        if !self.replicas.is_explicit() {
            return Ok(());
        }
        if layout.is_proxied() {
            return Err(self.missing_wait("a proxy spreads the keys over several servers"));
        }
        // Waiting for zero replicas would be quicker, but Kvrocks rejects that.
        match self.probe_wait(1, MIN_WAIT, deadline).await {
            Err(fault) if is_rejection(&fault) && fault.permanent => {
                Err(self.missing_wait(&format!("it is refused: {}", fault.cause)))
            }
            // The replica may be promoted later.
            Err(fault) if is_wait_on_a_replica(&fault) => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    /// Fails if a proxy hangs up on `WAIT n`, or replies with `n` regardless of the replicas (P14). Every
    /// connection for locks is checked, because an address can lead to a different proxy each time.
    /// `was_reached` is whether an earlier connection has passed.
    pub(crate) async fn refuse_fake_wait(
        &self,
        was_reached: bool,
        deadline: Instant,
    ) -> Result<(), Fault> {
        match self
            .probe_wait(IMPOSSIBLE_REPLICAS, MIN_WAIT, deadline)
            .await
        {
            Ok(Value::Int(confirmed)) if confirmed >= IMPOSSIBLE_REPLICAS.into() => {
                let text = format!(
                    "WAIT claims that {confirmed} replicas have confirmed, so a proxy is replying \
                     without asking the server: connect to the server directly"
                );
                Err(self.refusal(text).because(RefusalReason::FakeWait))
            }
            // An error confirms nothing, and the connection can still release locks.
            Err(fault) if fault.is_error_reply() && !self.is_broken() => Ok(()),
            // Once a connection has passed, a closed one is an ordinary outage (P13).
            Err(fault) if !was_reached && !self.speaks_resp3 && is_protocol_mismatch(&fault) => {
                let why = "sending it closed the connection, which happens with some proxies";
                Err(self.missing_wait(why))
            }
            outcome => outcome.map(drop),
        }
    }

    fn missing_wait(&self, why: &str) -> Fault {
        let text = format!("wait_for_replicas needs the command WAIT, but {why}");
        self.refusal(text).because(RefusalReason::MissingCommand)
    }
}
