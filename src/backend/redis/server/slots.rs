//! Finds out whether a script may take any keys, or only keys of one slot.
//!
//! A server of a cluster refuses keys of several slots in one script, even if it has all of them. So do
//! many services that look like a single server. This is checked on connecting, and again whenever a
//! script is refused for that reason.

use std::sync::atomic::Ordering;

use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::error_class::is_about_slots;
use crate::backend::redis::connection::failure::Failure;
use crate::backend::redis::router::{Router, one_of_a_cluster};
use crate::backend::redis::server::Server;
use crate::error::Fault;
use crate::types::key::{slot, spread};

impl Server {
    /// Whether a script may not take just any keys: only keys of one slot, or behind a proxy that
    /// spreads keys, only the keys of one lock.
    pub(crate) fn has_slots(&self) -> bool {
        self.has_slots.load(Ordering::Relaxed) || self.sharding.get().is_some()
    }

    /// Fails if a locker for one server was connected to one of several masters of a cluster, of which
    /// each has some of the keys. Finds out whether a script may take keys of several slots.
    pub(super) async fn check_slots(
        &self,
        connection: &Connection,
        deadline: Instant,
    ) -> Result<(), Fault> {
        if let Router::Cluster(_) = self.router {
            return Ok(());
        }
        let [first, middle, last] = &spread(&self.prefix);
        let ensure_served = async |key: &str| {
            let outcome = connection
                .send(redis::cmd("EXISTS").arg(key), deadline)
                .await;
            match outcome {
                Err(Failure::Redirected(to, _)) if !to.is_ask => Err(one_of_a_cluster(connection)),
                // Any other error is reported by the check of the permissions, or by an acquire.
                _ => Ok(()),
            }
        };
        let try_two_slots = async {
            // By a script, because services may accept keys of several slots in other commands.
            let mut script = redis::cmd("EVAL");
            script.arg("return 1").arg(2).arg(first).arg(last);
            match connection.send(&script, deadline).await {
                Err(Failure::Fault(fault)) => {
                    self.learn_of_slots(connection, &[first, last], &fault)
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

    /// Remembers that keys have slots, if that is why the server refused a script with these keys.
    /// Fails if the keys are in one slot by the rules of Redis Cluster: then the server hashes them
    /// differently.
    pub(super) fn learn_of_slots(
        &self,
        connection: &Connection,
        keys: &[&str],
        fault: &Fault,
    ) -> Result<(), Fault> {
        if !is_about_slots(fault) {
            return Ok(());
        }
        if keys.iter().any(|key| slot(key) != slot(keys[0])) {
            self.has_slots.store(true, Ordering::Relaxed);
            return Ok(());
        }
        let text = format!(
            "the server has another hashing policy than Redis Cluster, such as \"standard\" in Redis \
             Software and Redis Cloud: it puts {} into several slots. Use locks and prefixes without \
             braces in their names",
            keys.join(" and ")
        );
        Err(connection.refusal(text))
    }
}
