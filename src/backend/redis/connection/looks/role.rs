//! Finds out whether a server is a master, a replica or a sentinel.

use std::collections::HashMap;

use redis::Value;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::errors::class::{is_forbidden, is_rejection};
use crate::backend::redis::vetting::facts::Role;
use crate::error::{Fault, RefusalReason};

impl Connection {
    /// Asks for the server's current role with `HELLO`, which needs no permission after Redis 6.0.
    /// RESP2 has only `WAIT` for that. Returns `None` if the server does not tell.
    pub(crate) async fn fetch_role(&self, deadline: Instant) -> Result<Option<Role>, Fault> {
        if !self.speaks_resp3 {
            return self.role_from_wait(deadline).await;
        }
        Ok(self.hello(deadline).await?.get("role").and_then(parse))
    }

    /// Returns the fields in the reply to `HELLO`. There are none over RESP2, or if it is refused.
    pub(super) async fn hello(&self, deadline: Instant) -> Result<HashMap<String, Value>, Fault> {
        if !self.speaks_resp3 {
            return Ok(HashMap::new());
        }
        match self.request(redis::cmd("HELLO").arg(3), deadline).await {
            Err(fault) if !is_rejection(&fault) => Err(fault),
            reply => Ok(redis::from_redis_value(reply.unwrap_or(Value::Nil)).unwrap_or_default()),
        }
    }

    /// Returns a temporary fault if a new connection's server is not a master. A replica would answer
    /// reads, but its stale data could make a held lock look lost (P13).
    pub(crate) async fn ensure_master(&self, deadline: Instant) -> Result<(), Fault> {
        let role = match self.send_role(deadline).await {
            Err(fault) if is_forbidden(&fault) => {
                (self.read_info(deadline).await).map(|facts| facts.role.known().copied())
            }
            outcome => outcome,
        };
        match role {
            Ok(Some(Role::Master)) => Ok(()),
            Ok(_) => Err(self.not_master()),
            Err(fault) if is_forbidden(&fault) => {
                let text = "cannot tell whether the server is the master, because the user is \
                            allowed to run neither ROLE nor INFO";
                Err(self
                    .refusal(text.to_owned())
                    .because(RefusalReason::NoPermission))
            }
            Err(fault) => Err(fault),
        }
    }

    pub(crate) fn not_master(&self) -> Fault {
        self.health.no_reply("the server is not a master")
    }

    /// Fails if the server is a sentinel. Sentinels lack most commands, and an "unknown command" error
    /// would not tell the user what is wrong.
    pub(crate) async fn refuse_sentinel(&self, deadline: Instant) -> Result<(), Fault> {
        if !matches!(self.send_role(deadline).await, Ok(Some(Role::Sentinel))) {
            return Ok(());
        }
        let text = "the server is a sentinel, which keeps no keys: connect with `Locker::sentinel` \
                    or a redis+sentinel:// url";
        Err(self
            .refusal(text.to_owned())
            .because(RefusalReason::WrongUrl))
    }

    async fn send_role(&self, deadline: Instant) -> Result<Option<Role>, Fault> {
        let reply = self.request(&redis::cmd("ROLE"), deadline).await?;
        Ok(reply.as_sequence().and_then(|it| parse(it.first()?)))
    }
}

fn parse(role: &Value) -> Option<Role> {
    Role::parse(&redis::from_redis_value_ref::<String>(role).ok()?)
}
