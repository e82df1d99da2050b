//! Parses error replies from servers and proxies, which identify errors only by a code and a
//! message.

use redis::RedisError;

use crate::error::RefusalReason;

/// Errors from a server that is no longer a master, or from a replica that has lost its master.
const NOT_MASTER: [&str; 2] = ["READONLY", "MASTERDOWN"];

/// Errors that indicate a temporary state, although some need an operator to resolve them.
///
/// Unrecognized errors are retried too. These are listed because they also appear inside script
/// errors, and because they must not be mistaken for a refusal of RESP3.
const TEMPORARY: [&str; 13] = [
    "OOM",
    "BUSY",
    "LOADING",
    "MISCONF",
    "CLUSTERDOWN",
    "TRYAGAIN",
    "MOVED",
    "ASK",
    // The same states, reported by a command inside a script.
    "cluster is down",
    "slot not served",
    "non local key",
    "max number of clients",
    "UNBLOCKED",
];

/// Permanent errors that use the generic `ERR` code and have no variant of their own.
const OTHER_REFUSALS: [(&str, Option<RefusalReason>); 12] = [
    // A password was sent to a server that does not use one.
    ("no password is set", Some(RefusalReason::WrongPassword)),
    (
        "without any password configured",
        Some(RefusalReason::WrongPassword),
    ),
    // Missing permissions, reported inside a script error.
    ("NOPERM", Some(RefusalReason::NoPermission)),
    ("permissions to", Some(RefusalReason::NoPermission)),
    ("can't run this command", Some(RefusalReason::NoPermission)),
    (
        "can't access at least one of the keys",
        Some(RefusalReason::NoPermission),
    ),
    // The database number in the URL is not usable.
    ("DB index is out of range", Some(RefusalReason::WrongUrl)),
    ("invalid DB index", Some(RefusalReason::WrongUrl)),
    (
        "SELECT is not allowed in cluster mode",
        Some(RefusalReason::WrongUrl),
    ),
    // From a service that parses scripts itself, and rejects ours.
    ("bad lua script", None),
    // An error in a script, which would recur on a retry.
    ("Error running script", None),
    ("user_script", None),
];

/// The phrases that servers, proxies and hosted services use for an unsupported command.
const MISSING_COMMAND: [&str; 13] = [
    "unknown command",
    "unknown subcommand",
    "unsupported command",
    "not support",
    "not supported",
    "disabled",
    // From Upstash.
    "command is not available",
    // From Redis Software.
    "command is not allowed",
    // Kvrocks's reply to `CLUSTER`, where Redis says "cluster support disabled".
    "Cluster mode is not enabled",
    // Valkey's reply to `EVAL` if its Lua module is not loaded.
    "Could not find scripting engine",
    // These appear inside script errors. Redis 6 and Kvrocks use the plural.
    "Unknown Redis command",
    "not allowed from script",
    "not allowed from scripts",
];

/// The phrases in a script error that mean the user is not allowed to run a command.
const MISSING_PERMISSION: [&str; 2] = ["permissions to run", "can't run this command"];

/// The phrases with which a replica refuses `WAIT`. The last one is from Kvrocks.
const WAIT_ON_REPLICA: [&str; 3] = [
    "used with replica",
    "used with slave",
    "only be executed on master",
];

/// A server that does not know a command echoes its arguments after this text.
const BEFORE_ARGUMENTS: &str = ", with args beginning with";

/// The meaning of an error reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerError {
    /// `NOAUTH`: the connection must authenticate first.
    NotLoggedIn,
    /// `WRONGPASS`: the user name or password is wrong, or the user is disabled.
    WrongCredentials,
    /// The password is wrong (on Kvrocks, and before Redis 6).
    InvalidPassword,
    /// `NOPERM`: the user lacks a permission.
    NoPermission(Permission),
    /// `DENIED`: the server only accepts local connections.
    ProtectedMode,
    /// The keys span several slots. The keys of a single lock always share a slot, unless a proxy
    /// ignores hash tags.
    CrossSlot,
    /// A key holds a value of the wrong type.
    WrongType,
    /// The command has the wrong number of arguments, such as `AUTH` with a user name before Redis
    /// 6.
    WrongArgumentCount,
    /// The server does not have the command, or has disabled it.
    MissingCommand,
    /// Any other error that would recur on a retry.
    OtherRefusal,
    /// The server is no longer a master, or is a replica that has lost its master.
    NotMaster,
    /// The server is in a temporary state.
    Temporary(TemporaryState),
    /// Anything else, such as an error from a proxy that cannot reach the server.
    Unknown,
}

/// The permission that a user lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permission {
    /// Permission to run scripts at all.
    Scripts,
    /// Permission to access one of the command's keys.
    Key,
    /// Permission to run `HELLO`, which Redis 6.0 requires even for logging in.
    Hello,
    /// Permission to run some other command, or to use a channel.
    Other,
}

/// The reason a server is temporarily unable to serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TemporaryState {
    OutOfMemory,
    /// The keys are split between two cluster nodes because their slot is being migrated.
    SlotMoving,
    ClusterDown,
    Loading,
    /// The server is a replica, which cannot `WAIT` until it is promoted.
    Replica,
    /// The master has fewer replicas than its `min-replicas-to-write`.
    NoReplicas,
    Other,
}

impl ServerError {
    /// Parses an error. The code takes precedence, because the message can be misleading. For
    /// example, "user is disabled" does not refer to a disabled command.
    pub(crate) fn parse(error: &RedisError) -> Self {
        match error.code() {
            Some("NOAUTH") => Self::NotLoggedIn,
            Some("WRONGPASS") => Self::WrongCredentials,
            Some("NOPERM") => Self::NoPermission(Permission::missing_in(error)),
            Some("DENIED") => Self::ProtectedMode,
            Some("CROSSSLOT") => Self::CrossSlot,
            Some("WRONGTYPE") => Self::WrongType,
            Some("OOM") => Self::Temporary(TemporaryState::OutOfMemory),
            Some("TRYAGAIN") => Self::Temporary(TemporaryState::SlotMoving),
            Some("CLUSTERDOWN") => Self::Temporary(TemporaryState::ClusterDown),
            // Hundreds of these can arrive together, so do not search them for every phrase.
            Some("NOSCRIPT") => Self::Unknown,
            _ => Self::parse_text(error),
        }
    }

    /// Returns `true` if the server rejects the login, or does not let the user run scripts at all.
    pub(super) fn refuses_login(self) -> bool {
        matches!(
            self,
            Self::NotLoggedIn
                | Self::WrongCredentials
                | Self::InvalidPassword
                | Self::NoPermission(Permission::Scripts)
        )
    }

    /// Parses an error from its message. Before Redis 7, an error from a command inside a script is
    /// only reported as text, and hosted services use their own wording.
    ///
    /// Temporary states are checked first, because "commands are disabled" after a failed save to
    /// disk does not mean that a command is missing.
    fn parse_text(error: &RedisError) -> Self {
        if mentions_any(error, &NOT_MASTER) {
            Self::NotMaster
        } else if mentions(error, "cluster is down") {
            Self::Temporary(TemporaryState::ClusterDown)
        } else if mentions_any(error, &WAIT_ON_REPLICA) {
            Self::Temporary(TemporaryState::Replica)
        } else if mentions(error, "LOADING") {
            Self::Temporary(TemporaryState::Loading)
        } else if mentions(error, "NOREPLICAS") {
            Self::Temporary(TemporaryState::NoReplicas)
        } else if mentions_any(error, &TEMPORARY) {
            Self::Temporary(TemporaryState::Other)
        } else if mentions(error, "WRONGTYPE") {
            Self::WrongType
        } else if mentions(error, "same slot") {
            Self::CrossSlot
        } else if mentions(error, "invalid password") {
            Self::InvalidPassword
        } else if mentions_any(error, &MISSING_COMMAND) {
            Self::MissingCommand
        } else if mentions(error, "wrong number of arguments") {
            Self::WrongArgumentCount
        } else if OTHER_REFUSALS
            .iter()
            .any(|(words, _)| mentions(error, words))
        {
            Self::OtherRefusal
        } else {
            Self::Unknown
        }
    }
}

impl Permission {
    fn missing_in(error: &RedisError) -> Self {
        if mentions_any(error, &["'evalsha'", "'eval'"]) {
            Self::Scripts
        } else if mentions_any(error, &["access a key", "one of the keys"]) {
            // Redis 7.2 and later use the first wording.
            Self::Key
        } else if mentions(error, "'hello'") {
            Self::Hello
        } else {
            Self::Other
        }
    }
}

/// Returns the reason for a refusal, if it is one of the common ones.
pub(super) fn refusal_reason(error: &RedisError) -> Option<RefusalReason> {
    match ServerError::parse(error) {
        ServerError::NotLoggedIn => Some(RefusalReason::NoPassword),
        ServerError::WrongCredentials | ServerError::InvalidPassword => {
            Some(RefusalReason::WrongPassword)
        }
        ServerError::NoPermission(_) => Some(RefusalReason::NoPermission),
        ServerError::ProtectedMode => Some(RefusalReason::ProtectedMode),
        ServerError::WrongType => Some(RefusalReason::WrongType),
        ServerError::MissingCommand => Some(RefusalReason::MissingCommand),
        ServerError::OtherRefusal => {
            let mut refusals = OTHER_REFUSALS.iter();
            refusals.find(|(words, _)| mentions(error, words))?.1
        }
        ServerError::CrossSlot
        | ServerError::WrongArgumentCount
        | ServerError::NotMaster
        | ServerError::Temporary(_)
        | ServerError::Unknown => None,
    }
}

/// Returns `true` if the server gives this error for every script, even one that only reads.
pub(super) fn affects_all_scripts(error: &RedisError) -> bool {
    let parsed = ServerError::parse(error);
    let is_denied = parsed.refuses_login() || parsed == ServerError::ProtectedMode;
    is_denied || mentions_any(error, &["BUSY", "LOADING", "max number of clients"])
}

/// Returns `true` if the server gives this error for every write, even one that frees memory.
pub(super) fn affects_all_writes(error: &RedisError) -> bool {
    mentions_any(error, &NOT_MASTER) || mentions_any(error, &["MISCONF", "NOREPLICAS"])
}

/// Returns `true` if a script failed because the user is not allowed to run one of its commands.
pub(crate) fn lacks_permission_in_script(error: &RedisError) -> bool {
    mentions_any(error, &MISSING_PERMISSION)
}

/// Returns `true` if an error from a command inside a script means that the user is not allowed to
/// run the command, or that the server does not have it.
pub(crate) fn is_forbidden_in_script(error: &str) -> bool {
    let contains_any = |phrases: &[&str]| phrases.iter().any(|words| contains_words(error, words));
    (contains_any(&MISSING_PERMISSION) || contains_any(&MISSING_COMMAND))
        && !contains_any(&TEMPORARY)
}

/// Strips the arguments from an `AUTH` or `HELLO` error. A server that does not know the command
/// echoes its arguments, including the credentials.
pub(crate) fn without_arguments(error: RedisError) -> RedisError {
    let detail = error.detail().unwrap_or_default();
    let Some((message, _arguments)) = detail.split_once(BEFORE_ARGUMENTS) else {
        return error;
    };
    match error.code() {
        Some(code) => redis::make_extension_error(code.to_owned(), Some(message.to_owned())),
        None => error,
    }
}

/// Returns `true` if `text` contains `words` as whole words. Errors can quote a key, and a key
/// named `TASK` must not be mistaken for `ASK`.
///
/// Servers capitalize the same phrase differently, so case is ignored. The exception is an error
/// code such as `BUSY`, which is an ordinary word in lowercase. `words` must be ASCII.
pub(super) fn contains_words(text: &str, words: &str) -> bool {
    let is_code = words.bytes().all(|byte| byte.is_ascii_uppercase());
    let is_match = |part: &[u8]| {
        part == words.as_bytes() || (!is_code && part.eq_ignore_ascii_case(words.as_bytes()))
    };
    let parts = text.as_bytes().windows(words.len()).enumerate();
    parts.filter(|(_, part)| is_match(part)).any(|(start, _)| {
        let before = text[..start].chars().next_back();
        let after = text[start + words.len()..].chars().next();
        !before.is_some_and(char::is_alphanumeric) && !after.is_some_and(char::is_alphanumeric)
    })
}

fn mentions_any(error: &RedisError, phrases: &[&str]) -> bool {
    phrases.iter().any(|words| mentions(error, words))
}

/// Returns `true` if `words` is the error's code or appears in its message. Echoed arguments are
/// ignored, because they include lock names.
fn mentions(error: &RedisError, words: &str) -> bool {
    let detail = error.detail().unwrap_or_default();
    let message = detail.split(BEFORE_ARGUMENTS).next().unwrap_or(detail);
    error.code() == Some(words) || contains_words(message, words)
}

#[cfg(test)]
mod tests {
    use redis::Value;

    use super::*;

    fn parse(line: &str) -> ServerError {
        match redis::parse_redis_value(format!("-{line}\r\n").as_bytes()) {
            Ok(Value::ServerError(error)) => ServerError::parse(&error.into()),
            other => panic!("{other:?}"),
        }
    }

    /// These replies come from Redis 6.2, 7.0 and 8.8, Valkey 9.1 and Kvrocks 2.14.
    #[test]
    fn each_servers_wording_has_the_same_meaning() {
        let replica = ServerError::Temporary(TemporaryState::Replica);
        let misread = [
            ("ERR Invalid password", ServerError::InvalidPassword),
            ("ERR WAIT cannot be used with replica instances.", replica),
            ("ERR WAIT command can only be executed on master", replica),
        ]
        .into_iter()
        .chain(
            [
                "ERR This instance has cluster support disabled",
                "ERR Cluster mode is not enabled",
                "ERR Could not find scripting engine 'lua'",
                "ERR unknown subcommand 'SLOTS'. Try CLUSTER HELP.",
                "ERR Unknown subcommand or wrong number of arguments for 'SLOTS'.",
                "ERR Unknown command called from script",
                "ERR This Valkey command is not allowed from script",
                "ERR running script (call to f_0): @user_script:1: This Redis command is not \
                 allowed from scripts",
            ]
            .map(|line| (line, ServerError::MissingCommand)),
        )
        .filter(|&(line, meaning)| parse(line) != meaning);
        assert_eq!(Vec::from_iter(misread), []);
    }

    #[test]
    fn ordinary_words_are_not_mistaken_for_error_codes() {
        assert_eq!(parse("ERR the shard is busy"), ServerError::Unknown);
        let line = "ERR 'ask' and 'moved' not in the same slot";
        assert_eq!(parse(line), ServerError::CrossSlot);
    }

    #[test]
    fn echoed_arguments_do_not_change_the_meaning() {
        let line = "ERR unknown command 'EVAL', with args beginning with: 'job:LOADING'";
        assert_eq!(parse(line), ServerError::MissingCommand);
    }
}
