//! Authenticates with `AUTH` over RESP2. With RESP3, redis-rs authenticates as part of `HELLO`.

use std::sync::Arc;

use redis::{Cmd, ConnectionAddr, ConnectionInfo, RedisConnectionInfo, RedisError};
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::errors::class::{Resp3Refusal, fault_of, server_error};
use crate::backend::redis::errors::server_error::{ServerError, without_arguments};
use crate::error::{Fault, RefusalReason};
use crate::telemetry::events::event;
use crate::telemetry::throttle::Throttle;

/// Sends the credentials, if there are any.
///
/// If the server does not support user names and there is no password, this logs a warning,
/// throttled by `warning`. We log in ourselves because redis-rs would send an empty password in that
/// case, which the server refuses.
pub(super) async fn log_in(
    connection: &Connection,
    settings: &RedisConnectionInfo,
    warning: &Throttle,
    deadline: Instant,
) -> Result<(), Fault> {
    let Some(password) = settings.password() else {
        return Ok(());
    };
    let send = async |command: Cmd| {
        let reply = connection.request(&command, deadline).await;
        reply.map(drop).map_err(without_credentials)
    };
    let outcome = send(
        redis::cmd("AUTH")
            .arg(settings.username())
            .arg(password)
            .take(),
    )
    .await;
    let has_no_users = |fault: &Fault| server_error(fault) == ServerError::WrongArgumentCount;
    if !outcome.as_ref().is_err_and(has_no_users) {
        return outcome;
    }
    if !password.is_empty() {
        return send(redis::cmd("AUTH").arg(password).take()).await;
    }
    if warning.allows(()) {
        report_no_users(Arc::clone(connection.server()));
    }
    Ok(())
}

/// Repeats the `HELLO` of redis-rs on a RESP2 connection. Returns `false` if the server refuses it or
/// hangs up. If it succeeds, the connection speaks a protocol that redis-rs does not expect.
pub(super) async fn say_hello(
    connection: &Connection,
    settings: &RedisConnectionInfo,
    deadline: Instant,
) -> Result<bool, Fault> {
    let user = settings.username().unwrap_or("default");
    let login = settings.password().map(|password| ("AUTH", user, password));
    let hello = redis::cmd("HELLO").arg(3).arg(login).take();
    let refusal = |fault: &Fault| Resp3Refusal::of(fault.cause.downcast_ref()?);
    match connection.request(&hello, deadline).await {
        Err(fault) if refusal(&fault).is_some() => Ok(false),
        reply => reply.map(|_| true).map_err(without_credentials),
    }
}

/// Explains a refused login if the URL has the form `redis://WORD@HOST`. We read that word as a user
/// name, but `redis-cli` reads it as a password, so it must not be shown.
pub(crate) fn explain_missing_colon(reason: RefusalReason, url: &ConnectionInfo) -> RefusalReason {
    let settings = url.redis_settings();
    let has_only_user = settings.username().is_some()
        && settings.password() == Some("")
        && !matches!(url.addr(), ConnectionAddr::Unix(_));
    match reason {
        // A server without users ignores the name, and then asks for a password.
        RefusalReason::WrongPassword | RefusalReason::NoPassword if has_only_user => {
            RefusalReason::UserWithoutPassword
        }
        _ => reason,
    }
}

fn report_no_users(server: Arc<str>) {
    event!(
        warn,
        "url_user_ignored",
        %server,
        "redis before version 6 has no users: the user in the url has no effect"
    );
}

/// Strips the credentials from an error, in case the server echoed them.
fn without_credentials(fault: Fault) -> Fault {
    let Some(error) = fault.cause.downcast_ref::<RedisError>() else {
        return fault;
    };
    fault_of(
        fault.permanent,
        &fault.server,
        without_arguments(error.clone()),
    )
}
