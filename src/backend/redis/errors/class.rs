//! Classifies errors to decide whether to retry the request and whether to reconnect.
//!
//! Servers and proxies identify their errors only by text. All parsing of that text is in
//! [`server_error`](super::server_error), and this module works with the resulting [`ServerError`].

use std::sync::Arc;

use redis::{ErrorKind, RedisError, RetryMethod};

use crate::backend::redis::errors::server_error::{
    Permission, ServerError, TemporaryState, affects_all_scripts, affects_all_writes,
    contains_words, lacks_permission_in_script, refusal_reason,
};
use crate::backend::server_health::Access;
use crate::config::tls;
use crate::error::{Fault, RefusalReason, is_reply};
use crate::util::descriptors::{is_out_of_descriptors, os_error_code};

/// The `errno` value for "operation not permitted".
const EPERM: i32 = 1;

/// What an error means for the request and for the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorClass {
    /// Retrying will not help.
    Permanent,
    /// The connection is no longer usable, but a new one may work.
    Reopen,
    /// The request may succeed later on the same connection.
    Retry,
}

impl ErrorClass {
    /// Classifies an error returned by a request.
    pub(crate) fn on_request(error: &RedisError) -> Self {
        match error.kind() {
            // redis-rs never retries a failure to read the system's certificates.
            ErrorKind::Io if is_out_of_descriptors(error) => Self::Reopen,
            // The process is not allowed to use the socket, or the address type is unsupported.
            ErrorKind::Io
                if matches!(error.retry_method(), RetryMethod::NoRetry) && !is_no_route(error) =>
            {
                Self::Permanent
            }
            ErrorKind::Io | ErrorKind::Parse => Self::Reopen,
            // redis-rs itself rejected the configuration.
            ErrorKind::InvalidClientConfig | ErrorKind::Client => Self::Permanent,
            _ => match ServerError::parse(error) {
                ServerError::NotMaster => Self::Reopen,
                ServerError::Temporary(_) | ServerError::Unknown => Self::Retry,
                ServerError::NotLoggedIn
                | ServerError::WrongCredentials
                | ServerError::InvalidPassword
                | ServerError::NoPermission(_)
                | ServerError::ProtectedMode
                | ServerError::CrossSlot
                | ServerError::WrongType
                | ServerError::WrongArgumentCount
                | ServerError::MissingCommand
                | ServerError::OtherRefusal => Self::Permanent,
            },
        }
    }
}

/// A response to `HELLO` that suggests that RESP3 is not available.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resp3Refusal {
    /// A message that is known to mean that RESP3 is not supported.
    Known,
    /// The default user may not run `HELLO`. Redis 6.0 checks that user even if the command logs in
    /// as another one. Logging in with `AUTH` first would work, but redis-rs only delivers pushes
    /// on a connection that it started with `HELLO`.
    Forbidden,
    /// Any other message, or a closed connection. The cause may be unrelated to RESP3.
    Other,
}

impl Resp3Refusal {
    /// Classifies an error from `HELLO`. Returns `None` if it is unrelated to the protocol.
    pub(crate) fn of(error: &RedisError) -> Option<Self> {
        if error.kind() == ErrorKind::RESP3NotSupported || error.code() == Some("NOPROTO") {
            return Some(Self::Known);
        }
        if !is_reply(error) {
            return was_cut_off(error).then_some(Self::Other);
        }
        match ServerError::parse(error) {
            ServerError::MissingCommand => Some(Self::Known),
            ServerError::NoPermission(Permission::Hello) => Some(Self::Forbidden),
            ServerError::InvalidPassword
            | ServerError::WrongArgumentCount
            | ServerError::OtherRefusal
            | ServerError::Unknown => Some(Self::Other),
            ServerError::NotLoggedIn
            | ServerError::WrongCredentials
            | ServerError::NoPermission(_)
            | ServerError::ProtectedMode
            | ServerError::CrossSlot
            | ServerError::WrongType
            | ServerError::NotMaster
            | ServerError::Temporary(_) => None,
        }
    }
}

/// Returns `true` if a connection attempt that failed with this error would fail again.
pub(crate) fn is_permanent_connect_error(error: &RedisError) -> bool {
    if was_cut_off(error) {
        return false;
    }
    let is_not_redis = matches!(
        error.kind(),
        ErrorKind::Parse | ErrorKind::UnexpectedReturnType
    );
    is_not_redis || tls::is_refusal(error) || ErrorClass::on_request(error) == ErrorClass::Permanent
}

/// Returns `true` if the answer was in another protocol. At an address where Redis has answered
/// before, this is an outage, because some proxies answer in HTTP while they have no server (P13).
pub(crate) fn is_not_resp(error: &RedisError) -> bool {
    error.kind() == ErrorKind::Parse && !was_cut_off(error)
}

/// Returns the reason why the server or the TLS handshake refused the request, if known.
pub(crate) fn reason_of(error: &RedisError) -> Option<RefusalReason> {
    if tls::is_unknown_authority(error) {
        return Some(RefusalReason::UnknownAuthority);
    }
    refusal_reason(error).or_else(|| tls::is_refusal(error).then_some(RefusalReason::Tls))
}

/// Converts a server or redis-rs error into a `Fault`.
pub(crate) fn fault_of(is_permanent: bool, server: &Arc<str>, mut error: RedisError) -> Fault {
    if is_not_resp(&error) {
        // redis-rs only reports the code of the first unexpected byte.
        let text =
            "the answer is not in the Redis protocol, so it may be from a proxy or another service";
        error = RedisError::from((ErrorKind::Parse, text));
    }
    let reason = reason_of(&error);
    Fault::new(is_permanent, server, error).because(reason)
}

/// Returns `true` if the server replied with an error that does not indicate a temporary state. In
/// that case, the request was not executed.
pub(crate) fn is_rejection(fault: &Fault) -> bool {
    let is_temporary = matches!(
        server_error(fault),
        ServerError::NotMaster | ServerError::Temporary(_)
    );
    fault.is_error_reply() && !is_temporary
}

/// Returns `true` if the user is not allowed to run the command, or the server does not have it.
pub(crate) fn is_forbidden(fault: &Fault) -> bool {
    matches!(
        server_error(fault),
        ServerError::NoPermission(_) | ServerError::MissingCommand
    )
}

/// Returns `true` if the server rejects the login, or does not let the user run scripts at all. An
/// open connection gets these errors after a `RESET`, or after its user has been disabled.
pub(crate) fn is_login_refused(fault: &Fault) -> bool {
    server_error(fault).refuses_login()
}

/// Returns `true` if the user lacks permission for one of a script's keys or commands.
pub(crate) fn lacks_permission(fault: &Fault) -> bool {
    matches!(server_error(fault), ServerError::NoPermission(_))
        || redis_error(fault).is_some_and(lacks_permission_in_script)
}

/// Returns `true` if the user can run the command but cannot access one of its keys.
pub(crate) fn is_key_forbidden(fault: &Fault) -> bool {
    server_error(fault) == ServerError::NoPermission(Permission::Key)
}

/// Returns `true` if the server denied a script call before it started the script. A permission
/// that is only found missing inside the script does not count, because earlier commands have run.
pub(crate) fn is_denied(fault: &Fault) -> bool {
    is_key_forbidden(fault) || is_login_refused(fault)
}

/// Returns `true` if the user is not allowed to run `HELLO`.
pub(crate) fn is_hello_forbidden(fault: &Fault) -> bool {
    server_error(fault) == ServerError::NoPermission(Permission::Hello)
}

/// Returns `true` if the server refused a request because its keys span several slots.
pub(crate) fn is_cross_slot(fault: &Fault) -> bool {
    server_error(fault) == ServerError::CrossSlot
}

/// Returns `true` if a request's keys are split between two cluster nodes because their slot is
/// being migrated.
pub(crate) fn is_split_by_migration(fault: &Fault) -> bool {
    server_error(fault) == ServerError::Temporary(TemporaryState::SlotMoving)
}

/// Returns `true` if the server refused a command because it is out of memory.
pub(crate) fn is_out_of_memory(fault: &Fault) -> bool {
    server_error(fault) == ServerError::Temporary(TemporaryState::OutOfMemory)
}

/// Returns `true` if the server refused a command because it is loading its data.
pub(crate) fn is_loading(fault: &Fault) -> bool {
    server_error(fault) == ServerError::Temporary(TemporaryState::Loading)
}

/// Returns `true` if the server refused `WAIT` because it is a replica.
pub(crate) fn is_wait_on_a_replica(fault: &Fault) -> bool {
    server_error(fault) == ServerError::Temporary(TemporaryState::Replica)
}

/// Returns `true` if the server refused a write because it has too few replicas.
pub(crate) fn is_below_min_replicas(fault: &Fault) -> bool {
    server_error(fault) == ServerError::Temporary(TemporaryState::NoReplicas)
}

/// Returns `true` if the server refused a write because it is not a master.
pub(crate) fn is_not_master(fault: &Fault) -> bool {
    fault.is_error_reply() && server_error(fault) == ServerError::NotMaster
}

/// Returns `true` if the server closed the connection or sent data that could not be parsed. Either
/// can mean that it speaks a different protocol.
pub(crate) fn is_protocol_mismatch(fault: &Fault) -> bool {
    redis_error(fault).is_some_and(|error| {
        was_cut_off(error) || error.kind() == ErrorKind::Parse || tls::is_not_tls(error)
    })
}

/// Returns the least demanding kind of request that would fail in the same way as one that needed
/// `access`. The success of such a request shows that the problem is over.
pub(crate) fn affected_access(fault: &Fault, access: Access) -> Access {
    if !fault.permanent && !fault.is_error_reply() {
        return Access::Read;
    }
    match fault.cause.downcast_ref() {
        Some(error) if affects_all_scripts(error) => Access::Read,
        Some(error) if affects_all_writes(error) => access.min(Access::Update),
        _ => access,
    }
}

/// Parses the server's error. Returns [`ServerError::Unknown`] if the fault was not caused by a
/// Redis error.
pub(crate) fn server_error(fault: &Fault) -> ServerError {
    redis_error(fault).map_or(ServerError::Unknown, ServerError::parse)
}

/// Returns the server or redis-rs error that caused the fault, if any.
fn redis_error(fault: &Fault) -> Option<&RedisError> {
    fault.cause.downcast_ref()
}

/// Returns `true` if connecting failed with `EPERM`. Some networks return this while a service has
/// no running server.
fn is_no_route(error: &RedisError) -> bool {
    os_error_code(error) == Some(EPERM)
}

/// Returns `true` if the connection closed before the reply was complete.
///
/// If that happens in the middle of a reply, redis-rs reports it only in the text of a parse error.
/// A test below fails if that text changes.
fn was_cut_off(error: &RedisError) -> bool {
    match error.kind() {
        ErrorKind::Parse => contains_words(error.detail().unwrap_or_default(), "end of input"),
        ErrorKind::Io => error.is_connection_dropped() && !error.is_connection_refusal(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use redis::aio::MultiplexedConnection;
    use redis::{AsyncConnectionConfig, RedisConnectionInfo, Value};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::backend::redis::errors::server_error::is_forbidden_in_script;
    use crate::util::dns::at_least_one;

    fn error(line: &str) -> RedisError {
        let reply = redis::parse_redis_value(format!("-{line}\r\n").as_bytes());
        match reply.expect("the line should parse as a reply") {
            Value::ServerError(error) => error.into(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn unrecoverable_errors_are_permanent() {
        for line in [
            "NOAUTH Authentication required.",
            "WRONGPASS invalid username-password pair or user is disabled.",
            "NOPERM this user has no permissions to run the 'evalsha' command",
            "NOPERM No permissions to access a key",
            "DENIED Redis is running in protected mode because protected mode is enabled",
            "CROSSSLOT Keys in request don't hash to the same slot",
            "WRONGTYPE Operation against a key holding the wrong kind of value",
            "ERR invalid password",
            "ERR Client sent AUTH, but no password is set",
            "ERR AUTH <password> called without any password configured for the default user",
            "ERR DB index is out of range",
            "ERR invalid DB index",
            "ERR SELECT is not allowed in cluster mode",
            "ERR unknown command `EVALSHA`, with args beginning with: `0`, `TASK`, `ROOM`, ",
            "ERR unknown command 'EVAL'",
            "ERR unsupported command 'EVAL'",
            "ERR wrong number of arguments for 'evalsha' command",
            "ERR bad lua script for redis cluster, all the keys that the script uses should be \
             passed using the KEYS array, and KEYS should not be in expression",
            "ERR command eval not support for normal user",
            "ERR command 'EVAL' is not supported",
            "ERR command EVAL is disabled",
            "ERR 'EVAL' command keys must in same slot",
            "ERR 'a' and 'b' not in the same slot",
            "ERR This Redis command is not allowed from script script: f_0, on @user_script:1.",
            "ERR Unknown command called from script script: f_0, on @user_script:1.",
            "ERR Error running script (call to f_0): @user_script:1: user_script:1: attempt to \
             compare nil with number",
            "ERR The user executing the script can't run this command or subcommand",
            "ERR The user executing the script can't access at least one of the keys mentioned in \
             the command arguments",
            "ERR user_script:1: attempt to compare nil with number script: f_0, on @user_script:1.",
        ] {
            assert_eq!(
                ErrorClass::on_request(&error(line)),
                ErrorClass::Permanent,
                "{line}"
            );
        }
    }

    #[test]
    fn temporary_and_unknown_errors_are_retried() {
        for line in [
            "upstream failure",
            "no upstream host",
            "ERR Connection timed out",
            "ERR no server connection available",
            "ERR",
            "LOADING Redis is loading the dataset in memory",
            "BUSY Redis is busy running a script. You can only call SCRIPT KILL",
            "OOM command not allowed when used memory > 'maxmemory'.",
            "MISCONF Redis is configured to save RDB snapshots, but it's currently unable to persist \
             to disk. Commands that may modify the data set are disabled",
            "NOREPLICAS Not enough good replicas to write.",
            "CLUSTERDOWN Hash slot not served",
            "ERR Script attempted to execute a write command while the cluster is down and readonly \
             script: f_0, on @user_script:1.",
            "ERR Script attempted to access a slot not served script: f_0, on @user_script:1.",
            "ERR Error running script (call to f_0): @user_script:1: @user_script: 1: Script \
             attempted to access a non local key in a cluster node",
            "MOVED 3999 127.0.0.1:6381",
            "ASK 3999 127.0.0.1:6381",
            "TRYAGAIN Multiple keys request during rehashing of slot",
            "ERR max number of clients reached",
            "ERR max number of clients + cluster connections reached",
            "ERR Error running script (call to f_0): @user_script:1: @user_script: 1: -OOM command \
             not allowed when used memory > 'maxmemory'.",
        ] {
            assert_eq!(
                ErrorClass::on_request(&error(line)),
                ErrorClass::Retry,
                "{line}"
            );
        }
    }

    #[test]
    fn only_a_missing_hello_suggests_that_resp3_is_not_supported() {
        for (line, refusal) in [
            ("ERR unknown command 'HELLO'", Some(Resp3Refusal::Known)),
            ("ERR command 'HELLO' is disabled", Some(Resp3Refusal::Known)),
            ("ERR hello? who is there", Some(Resp3Refusal::Other)),
            ("WRONGPASS the user is disabled.", None),
        ] {
            assert_eq!(Resp3Refusal::of(&error(line)), refusal, "{line}");
        }
    }

    #[test]
    fn forbidden_commands_in_scripts_are_distinguished_from_other_errors() {
        for line in [
            "ERR Unknown Redis command called from script script: f_0, on @user_script:1.",
            "ERR Unknown command called from script script: f_0, on @user_script:1.",
            "ERR This Redis command is not allowed from script script: f_0",
            "ERR The user executing the script can't run this command or subcommand",
            "NOPERM User ann has no permissions to run the 'get' command",
        ] {
            assert!(
                is_forbidden_in_script(line),
                "should count as a forbidden command: {line}"
            );
        }
        for line in [
            "NOPERM No permissions to access a key",
            "ERR wrong number of arguments for 'hset' command",
            "MISCONF Commands that may modify the data set are disabled",
        ] {
            assert!(
                !is_forbidden_in_script(line),
                "must not count as a forbidden command: {line}"
            );
        }
    }

    #[test]
    fn not_master_errors_cause_a_reconnect() {
        for line in [
            "READONLY You can't write against a read only replica.",
            "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.",
            "ERR Error running script (call to f_0): @user_script:1: @user_script: 1: -READONLY \
             You can't write against a read only replica.",
        ] {
            assert_eq!(
                ErrorClass::on_request(&error(line)),
                ErrorClass::Reopen,
                "{line}"
            );
        }
    }

    #[test]
    fn io_errors_cause_a_reconnect_except_for_permission_denied() {
        for (kind, class, refusal) in [
            (
                io::ErrorKind::BrokenPipe,
                ErrorClass::Reopen,
                Some(Resp3Refusal::Other),
            ),
            (
                io::ErrorKind::ConnectionReset,
                ErrorClass::Reopen,
                Some(Resp3Refusal::Other),
            ),
            (
                io::ErrorKind::UnexpectedEof,
                ErrorClass::Reopen,
                Some(Resp3Refusal::Other),
            ),
            (io::ErrorKind::ConnectionRefused, ErrorClass::Reopen, None),
            (io::ErrorKind::NotFound, ErrorClass::Reopen, None),
            (io::ErrorKind::TimedOut, ErrorClass::Reopen, None),
            (io::ErrorKind::PermissionDenied, ErrorClass::Permanent, None),
        ] {
            let error = RedisError::from(io::Error::from(kind));
            assert_eq!(ErrorClass::on_request(&error), class, "{kind}");
            assert_eq!(Resp3Refusal::of(&error), refusal, "{kind}");
        }
    }

    #[test]
    fn p13_eperm_from_the_network_causes_a_reconnect() {
        let error = RedisError::from(io::Error::from_raw_os_error(EPERM));
        assert_eq!(ErrorClass::on_request(&error), ErrorClass::Reopen);
    }

    /// Returns the redis-rs error for a server that sends `bytes` and then disconnects.
    async fn error_after(bytes: &[u8]) -> RedisError {
        let (ours, mut theirs) = tokio::io::duplex(1024);
        let settings = RedisConnectionInfo::default().set_skip_set_lib_name();
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        let opened = MultiplexedConnection::new_with_config(&settings, ours, config);
        let (mut connection, driver) = opened.await.unwrap();
        tokio::spawn(driver);
        let server = async move {
            theirs.read_u8().await.unwrap();
            theirs.write_all(bytes).await.unwrap();
        };
        let ping = redis::cmd("PING");
        let (reply, ()) = tokio::join!(connection.send_packed_command(&ping), server);
        reply.unwrap_err()
    }

    #[tokio::test]
    async fn a_truncated_reply_is_distinguished_from_a_malformed_one() {
        let cut_off = error_after(b"$5\r\nab").await;
        assert_eq!(cut_off.kind(), ErrorKind::Parse, "{cut_off}");
        assert!(
            was_cut_off(&cut_off),
            "should count as a truncated reply: {cut_off}"
        );
        let nonsense = error_after(b"HTTP/1.1 400 Bad Request\r\n").await;
        assert_eq!(nonsense.kind(), ErrorKind::Parse, "{nonsense}");
        assert!(
            !was_cut_off(&nonsense),
            "must not count as a truncated reply: {nonsense}"
        );
    }

    #[test]
    fn p13_a_host_without_addresses_is_not_a_permanent_error() {
        let error = RedisError::from(at_least_one(Vec::new()).unwrap_err());
        assert!(!is_permanent_connect_error(&error));
        let error = RedisError::from((ErrorKind::InvalidClientConfig, "Invalid database number"));
        assert!(is_permanent_connect_error(&error));
    }

    #[test]
    fn only_some_errors_depend_on_what_a_request_writes() {
        for (line, affected) in [
            (
                "OOM command not allowed when used memory > 'maxmemory'",
                Access::Create,
            ),
            ("NOPERM No permissions to access a key", Access::Create),
            (
                "MISCONF Redis is configured to save RDB snapshots",
                Access::Update,
            ),
            (
                "READONLY You can't write against a read only replica",
                Access::Update,
            ),
            (
                "LOADING Redis is loading the dataset in memory",
                Access::Read,
            ),
            ("BUSY Redis is busy running a script", Access::Read),
            ("ERR max number of clients reached", Access::Read),
            (
                "NOPERM no permissions to run the 'evalsha' command",
                Access::Read,
            ),
        ] {
            let reply = redis::parse_redis_value(format!("-{line}\r\n").as_bytes());
            let error = reply.unwrap().extract_error().unwrap_err();
            let fault = Fault::temporary(&"server".into(), error);
            assert_eq!(affected_access(&fault, Access::Create), affected, "{line}");
        }
        let timeout = Fault::no_reply(&"server".into(), "no answer in time");
        assert_eq!(affected_access(&timeout, Access::Create), Access::Read);
    }
}
