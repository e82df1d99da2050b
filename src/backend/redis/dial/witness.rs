//! Makes the connector the witness for its master. The rules are in `connection/replicas/`.

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::replicas::state::Answer;
use crate::backend::redis::connection::replicas::witness::{Witness, ask_address};
use crate::backend::redis::dial::connector::Connector;
use crate::error::Fault;

impl Witness for Connector {
    fn ask<'a>(&'a self, connection: &'a Connection) -> BoxFuture<'a, Result<Answer, Fault>> {
        let timeout = self.options.command_timeout;
        Box::pin(async move {
            if let Some(monitors) = self.endpoint.monitors() {
                let vouched = monitors.vouch_for(connection.server(), timeout).await;
                return vouched.map(Answer::Master);
            }
            let new = self.open().await?;
            ask_address(&new, connection, Instant::now() + timeout).await
        })
    }

    fn watchdog(&self) -> Option<Handle> {
        self.options.watchdog.get().cloned()
    }
}
