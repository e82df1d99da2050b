//! Detects whether the server requires all of a script's keys to be in the same slot.
//!
//! A cluster node rejects a script whose keys span several slots, even if it owns all of them. Many
//! services that look like a single server do the same. We check for this at connect time, and
//! again whenever a script is rejected for this reason.

use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::errors::class::is_cross_slot;
use crate::backend::redis::errors::failure::Failure;
use crate::backend::redis::router::{Router, cluster_node_fault};
use crate::backend::redis::server::Server;
use crate::backend::redis::vetting::layout::Layout;
use crate::error::Fault;
use crate::types::key::{probe_keys, slot};
use crate::util::abbreviate::list_keys;

impl Server {
    /// Determines whether a script can use keys in several slots.
    ///
    /// Fails if a single-server locker is connected to one of several cluster masters, which owns
    /// only some of the keys.
    pub(crate) async fn check_slots(
        &self,
        connection: &Connection,
        deadline: Instant,
    ) -> Result<(), Fault> {
        if let Router::Cluster(_) = self.router {
            return Ok(());
        }
        let [first, middle, last] = &probe_keys(&self.prefix);
        let ensure_served = async |key: &str| {
            let outcome = connection
                .send(redis::cmd("EXISTS").arg(key), deadline)
                .await;
            match outcome {
                Err(Failure::Redirected(to, _)) if !to.is_ask => {
                    Err(cluster_node_fault(connection))
                }
                // Any other error will be reported by the permission check or by an acquire.
                _ => Ok(()),
            }
        };
        let try_two_slots = async {
            // Test with a script, because some services allow cross-slot keys in other commands.
            let mut script = redis::cmd("EVAL");
            script.arg("return 1").arg(2).arg(first).arg(last);
            match connection.send(&script, deadline).await {
                Err(Failure::Fault(fault)) => {
                    self.on_cross_slot_error(connection, &[first, last], &fault)
                }
                _ => Ok(()),
            }
        };
        tokio::try_join!(
            ensure_served(first),
            ensure_served(middle),
            ensure_served(last),
            try_two_slots
        )
        .map(drop)
    }

    /// If the server rejected a script because its keys span several slots, remembers that the
    /// server has slots.
    ///
    /// Fails if Redis Cluster would put all of these keys in one slot, which means that the server
    /// hashes keys differently.
    pub(crate) fn on_cross_slot_error(
        &self,
        connection: &Connection,
        keys: &[&str],
        fault: &Fault,
    ) -> Result<(), Fault> {
        if !is_cross_slot(fault) {
            return Ok(());
        }
        if keys.iter().any(|key| slot(key) != slot(keys[0])) {
            self.options.layout.raise_to(Layout::Slots);
            return Ok(());
        }
        let text = format!(
            "the server's hashing policy differs from Redis Cluster's (for example, \"standard\" \
             in Redis Software and Redis Cloud), and puts {} into several slots. Use lock names \
             and prefixes without braces",
            list_keys(keys, " and ")
        );
        Err(connection.refusal(text))
    }
}
