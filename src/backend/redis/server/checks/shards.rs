//! Detects, at connect time, whether there are several servers behind one address.
//!
//! Proxies such as twemproxy and Envoy route a script by its first key and ignore its other keys. A
//! script for a single lock passes the lock key first, so all of that lock's keys end up on one
//! server. A script for several locks would put some of them on a server where no other client
//! looks for them.
//!
//! To detect this, we send scripts with many different first keys, each of which returns an
//! identifier for its server. Usually they all return the same one, and nothing is written.
//! Different identifiers are not proof, however, because a single server can have several Lua
//! interpreters or replace its interpreter. We confirm a difference by sending scripts that all
//! increment the same second key. We also do so if the identifiers are blank, as on Redis 8.12 for a
//! user without `INFO`.
//!
//! Services such as Redis Software reject a script that declares keys in several slots, which keeps
//! locks safe. They do not check undeclared keys, though, so commits still need to know whether
//! such a service is sharded.

use futures_util::future::try_join_all;
use redis::{Cmd, Value};
use tokio::time::Instant;
use uuid::Uuid;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::looks::same_server::is_blank;
use crate::backend::redis::errors::failure::Failure;
use crate::backend::redis::router::Router;
use crate::backend::redis::script::{Argument, Script};
use crate::backend::redis::server::Server;
use crate::backend::redis::vetting::layout::Layout;
use crate::error::Fault;
use crate::types::key::Key;

/// The number of scripts to send. With two equally weighted servers, the chance that they all go to
/// the same one is 1 in 2^31.
const VISITS: u8 = 32;

impl Server {
    /// Returns the identifiers of the servers that scripts run on, without writing. They are all `Nil` if
    /// none of the scripts can run, for example because the user cannot access their keys.
    pub(super) async fn identify_shards(
        &self,
        connection: &Connection,
        deadline: Instant,
    ) -> Result<Vec<Value>, Fault> {
        if let Router::Cluster(_) = self.router {
            return Ok(vec![Value::Nil]);
        }
        let code = self.scripts.get(Script::Identity);
        let identify = || code.eval(&[&self.unused_key()], &[], "");
        visit(connection, identify, deadline).await
    }

    /// Determines whether the keys are sharded, and how.
    pub(super) async fn check_shards(
        &self,
        connection: &Connection,
        identifiers: &[Value],
        deadline: Instant,
    ) -> Result<(), Fault> {
        let are_equal = identifiers.iter().all(|one| *one == identifiers[0]);
        let first = redis::from_redis_value_ref::<String>(&identifiers[0]);
        if are_equal && !first.is_ok_and(|first| is_blank(&first)) {
            return Ok(());
        }
        let any_key = || self.unused_key();
        let visits = self.most_visits(connection, any_key, deadline).await?;
        // A replica or a full server refuses the writes, which is no sign of shards.
        if visits == VISITS || (visits == 0 && are_equal) {
            return Ok(());
        }
        if self.layout().has_slots() {
            self.options.layout.raise_to(Layout::SpreadSlots);
            return Ok(());
        }
        let lock = Key::new("", self.unused_key());
        let tagged = || format!("{{{}}}:{}", lock.tag(), Uuid::new_v4());
        let layout = if self.most_visits(connection, tagged, deadline).await? == VISITS {
            Layout::ProxyByHashTag
        } else {
            Layout::ProxyByWholeKey
        };
        self.options.layout.raise_to(layout);
        Ok(())
    }

    /// Sends scripts whose first keys come from `new_key`, and returns the most that one server has counted.
    async fn most_visits(
        &self,
        connection: &Connection,
        new_key: impl Fn() -> String + Send + Sync,
        deadline: Instant,
    ) -> Result<u8, Fault> {
        let code = self.scripts.get(Script::CountVisit);
        let count_key = new_key();
        let visits = Argument::Number(VISITS.into());
        // If the server has slots, leave the counter key undeclared, like the keys of a commit.
        let arguments = if self.layout().has_slots() {
            [visits, Argument::Text(&count_key)]
        } else {
            [Argument::Key(count_key.as_bytes()), visits]
        };
        let count = || code.eval(&[&new_key()], &arguments, "");
        let counts = visit(connection, count, deadline).await?;
        let counts = counts.into_iter().flat_map(redis::from_redis_value);
        Ok(counts.max().unwrap_or(0))
    }
}

/// Sends [`VISITS`] commands concurrently. Error replies are mapped to `Nil`, because behind a
/// proxy they may only mean that one of the servers is down.
async fn visit(
    connection: &Connection,
    command: impl Fn() -> Cmd + Send + Sync,
    deadline: Instant,
) -> Result<Vec<Value>, Fault> {
    let commands: Vec<_> = (0..VISITS).map(|_| command()).collect();
    let replies = commands.iter().map(|command| async move {
        match connection.send(command, deadline).await {
            Ok(reply) => Ok(reply),
            Err(Failure::Fault(fault)) if !fault.is_error_reply() => Err(fault),
            Err(_) => Ok(Value::Nil),
        }
    });
    try_join_all(replies).await
}
