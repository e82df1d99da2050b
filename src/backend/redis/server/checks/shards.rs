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
//! increment the same second key.
//!
//! Services such as Redis Software reject a script that declares keys in several slots, which keeps
//! locks safe. They do not check undeclared keys, though, so commits still need to know whether
//! such a service is sharded.

use futures_util::future::try_join_all;
use redis::{Cmd, Value};
use tokio::time::Instant;
use uuid::Uuid;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::facts::layout::Layout;
use crate::backend::redis::errors::failure::Failure;
use crate::backend::redis::router::Router;
use crate::backend::redis::script::{Argument, Script};
use crate::backend::redis::server::Server;
use crate::error::Fault;
use crate::types::key::Key;

/// The number of scripts to send. With two equally weighted servers, the chance that they all go to
/// the same one is 1 in 2^31.
const VISITS: u8 = 32;

impl Server {
    /// Returns `true` if scripts may be running on several servers, as far as we can tell without
    /// writing. Returns `false` if none of the scripts can run, for example because the user cannot
    /// access their keys.
    pub(super) async fn may_have_shards(
        &self,
        connection: &Connection,
        deadline: Instant,
    ) -> Result<bool, Fault> {
        if let Router::Cluster(_) = self.router {
            return Ok(false);
        }
        let code = self.scripts.get(Script::Identity);
        let identify = || code.eval(&[&self.unused_key()], &[], "");
        let identities = visit(connection, identify, deadline).await?;
        Ok(identities.iter().any(|one| *one != identities[0]))
    }

    /// Determines whether the keys are sharded, and how.
    pub(super) async fn check_shards(
        &self,
        connection: &Connection,
        deadline: Instant,
    ) -> Result<(), Fault> {
        let any_key = || self.unused_key();
        if self.share_a_server(connection, any_key, deadline).await? {
            return Ok(());
        }
        if self.layout().has_slots() {
            self.options.layout.raise_to(Layout::SpreadSlots);
            return Ok(());
        }
        let lock = Key::new("", self.unused_key());
        let tagged = || format!("{{{}}}:{}", lock.tag(), Uuid::new_v4());
        let layout = if self.share_a_server(connection, tagged, deadline).await? {
            Layout::ProxyByHashTag
        } else {
            Layout::ProxyByWholeKey
        };
        self.options.layout.raise_to(layout);
        Ok(())
    }

    /// Returns `true` if scripts whose first keys come from `new_key` all run on the same server.
    async fn share_a_server(
        &self,
        connection: &Connection,
        new_key: impl Fn() -> String + Send + Sync,
        deadline: Instant,
    ) -> Result<bool, Fault> {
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
        Ok(counts.contains(&Value::Int(VISITS.into())))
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
