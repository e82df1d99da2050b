//! Finds out on connecting whether one address is several servers.
//!
//! Proxies such as twemproxy and Envoy run a script at the server of its first key, whatever its other
//! keys are. A script about one lock begins with the lock key, so all keys of the lock end up on one
//! server. A script about several locks would put them where nobody else looks for them.
//!
//! The check sends scripts with many different first keys. Each returns what tells its server from others.
//! If all return the same, as usual, nothing is written. But one server can have several Lua interpreters,
//! or replace its own. So a difference is confirmed by scripts that all count in the same second key.
//!
//! Services such as Redis Software refuse a script that declares keys of several slots, which keeps locks
//! safe. But they do not check undeclared keys, so a commit has to know of their shards as well.

use std::sync::atomic::Ordering;

use futures_util::future::try_join_all;
use redis::{Cmd, Value};
use tokio::time::Instant;
use uuid::Uuid;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::failure::Failure;
use crate::backend::redis::router::Router;
use crate::backend::redis::script::{Argument, Script};
use crate::backend::redis::server::{Server, Sharding};
use crate::error::Fault;
use crate::types::key::Key;

/// How many scripts are sent. Two servers with equal shares look like one in one of 2^31 checks.
const VISITS: u8 = 32;

impl Server {
    /// Whether scripts may run on several servers, as far as can be seen without writing. False if no
    /// script can run, as for a user who may not access their keys.
    pub(super) async fn may_have_shards(
        &self,
        connection: &Connection,
        deadline: Instant,
    ) -> Result<bool, Fault> {
        if let Router::Cluster(_) = self.router {
            return Ok(false);
        }
        let code = self.scripts.get(Script::Identity);
        let identify = || code.in_full(&[&self.unused_key()], &[], "");
        let identities = visit(connection, identify, deadline).await?;
        Ok(identities.iter().any(|one| *one != identities[0]))
    }

    /// Finds out whether the keys are spread, and how.
    pub(super) async fn check_shards(
        &self,
        connection: &Connection,
        deadline: Instant,
    ) -> Result<(), Fault> {
        let any_key = || self.unused_key();
        if self.share_a_server(connection, any_key, deadline).await? {
            return Ok(());
        }
        if self.has_slots() {
            self.spreads_slots.store(true, Ordering::Relaxed);
            return Ok(());
        }
        let lock = Key::new("", self.unused_key());
        let tagged = || format!("{{{}}}:{}", lock.tag(), Uuid::new_v4());
        let sharding = if self.share_a_server(connection, tagged, deadline).await? {
            Sharding::ByHashTag
        } else {
            Sharding::ByWholeKey
        };
        self.sharding.get_or_init(|| sharding);
        Ok(())
    }

    /// Whether scripts whose first keys come from `new_key` are seen to run on one server.
    async fn share_a_server(
        &self,
        connection: &Connection,
        new_key: impl Fn() -> String + Send + Sync,
        deadline: Instant,
    ) -> Result<bool, Fault> {
        let code = self.scripts.get(Script::CountVisit);
        let count_key = new_key();
        let visits = Argument::Number(VISITS.into());
        // Where keys have slots, the count is undeclared, as the keys of a commit would be.
        let arguments = if self.has_slots() {
            [visits, Argument::Text(&count_key)]
        } else {
            [Argument::Key(count_key.as_bytes()), visits]
        };
        let count = || code.in_full(&[&new_key()], &arguments, "");
        let counts = visit(connection, count, deadline).await?;
        Ok(counts.contains(&Value::Int(VISITS.into())))
    }
}

/// Sends [`VISITS`] commands at once. An error reply becomes `Nil`: behind a proxy, it can mean that one
/// of the servers is down.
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
