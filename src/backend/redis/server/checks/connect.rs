//! Connects to the server, and checks once that it is suitable for locks.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::Instant;
use uuid::Uuid;

use crate::backend::redis::server::Server;
use crate::backend::redis::vetting::facts::Role;
use crate::error::Fault;

impl Server {
    /// Connects from both the current runtime and the watchdog's runtime, and runs the checks
    /// unless they have already passed.
    pub(crate) async fn connect(&self, watchdog: &Handle, timeout: Duration) -> Result<(), Fault> {
        let deadline = Instant::now() + timeout;
        self.options.watchdog.get_or_init(|| watchdog.clone());
        self.router.connect(watchdog, deadline).await?;
        if self.is_checked.load(Ordering::Relaxed) {
            return Ok(());
        }
        let unused_key = self.unused_key();
        let connection = self.router.any(&unused_key, deadline).await?;
        let (permissions, slots, identifiers) = tokio::join!(
            self.check_permissions(&connection, &unused_key, deadline),
            self.check_slots(&connection, deadline),
            self.identify_shards(&connection, deadline),
        );
        slots?;
        permissions?;
        self.check_shards(&connection, &identifiers?, deadline)
            .await?;
        if self.layout().is_proxied() && connection.has_looked() {
            connection.warn_about(&connection.facts());
        }
        connection.ensure_has_wait(self.layout(), deadline).await?;
        if !self.is_checked.swap(true, Ordering::Relaxed)
            && let Some(endpoint) = self.router.endpoint()
        {
            endpoint.on_locker_connected();
        }
        Ok(())
    }

    pub(crate) async fn is_replica(&self, deadline: Instant) -> Result<bool, Fault> {
        let connection = self.router.any(&self.prefix, deadline).await?;
        Ok(connection.fetch_role(deadline).await? == Some(Role::Replica))
    }

    /// Generates a key name that no lock uses, for the checks at connect time.
    pub(super) fn unused_key(&self) -> String {
        format!("{}redlease-probe:{}", self.prefix, Uuid::new_v4())
    }
}
