//! Checks whether a server is a master or a sentinel.

use redis::{InfoDict, Value};
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::error_class::is_forbidden;
use crate::error::{Fault, RefusalReason};

/// Returns a temporary fault if the server is not a master. A replica would answer reads, but its
/// stale data could make a held lock look lost (P13).
pub(super) async fn ensure_master(connection: &Connection, deadline: Instant) -> Result<(), Fault> {
    let is_master = match connection.request(&redis::cmd("ROLE"), deadline).await {
        Ok(reply) => reports_role(&reply, "master"),
        Err(fault) if is_forbidden(&fault) => is_master_by_info(connection, deadline).await?,
        Err(fault) => return Err(fault),
    };
    if !is_master {
        return Err(Fault::no_reply(
            connection.server(),
            "the server is not a master",
        ));
    }
    Ok(())
}

/// Fails if the server is a sentinel. Sentinels lack most commands, and an "unknown command" error
/// would not tell the user what is wrong.
pub(crate) async fn refuse_sentinel(
    connection: &Connection,
    deadline: Instant,
) -> Result<(), Fault> {
    let reply = connection.request(&redis::cmd("ROLE"), deadline).await;
    if !reply.is_ok_and(|reply| reports_role(&reply, "sentinel")) {
        return Ok(());
    }
    let text = "the server is a sentinel, which keeps no keys: connect with `Locker::sentinel` or \
                a redis+sentinel:// url";
    Err(connection
        .refusal(text.to_owned())
        .because(RefusalReason::WrongUrl))
}

/// Returns `true` if a `ROLE` reply reports the given role.
fn reports_role(reply: &Value, role: &str) -> bool {
    let Value::Array(fields) = reply else {
        return false;
    };
    matches!(fields.first(), Some(Value::BulkString(name)) if name == role.as_bytes())
}

/// Uses `INFO` to check whether the server is a master, for users that cannot run `ROLE`.
async fn is_master_by_info(connection: &Connection, deadline: Instant) -> Result<bool, Fault> {
    let mut info = redis::cmd("INFO");
    info.arg("replication");
    match connection.request(&info, deadline).await {
        Ok(reply) => {
            let info: Option<InfoDict> = redis::from_redis_value(reply).ok();
            let role: Option<String> = info.and_then(|info| info.get("role"));
            Ok(role.as_deref() == Some("master"))
        }
        Err(fault) if is_forbidden(&fault) => {
            let text = "cannot tell whether the server is the master, because the user is allowed \
                        to run neither ROLE nor INFO";
            Err(connection
                .refusal(text.to_owned())
                .because(RefusalReason::NoPermission))
        }
        Err(fault) => Err(fault),
    }
}
