//! Reads the error replies of servers and proxies, which name their errors only by a code and a text.

use redis::RedisError;

use crate::error::RefusalReason;

/// The server is no longer a master, or is a replica without one.
const NO_MASTER: [&str; 2] = ["READONLY", "MASTERDOWN"];

/// Temporary states, some of which an operator has to end. An error that is in no list is retried as well.
/// But these also occur inside the errors of scripts, and must not be taken for a refusal of RESP3.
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

/// Permanent errors with the general code `ERR` that have no variant of their own.
const OTHER_REFUSALS: [(&str, Option<RefusalReason>); 12] = [
    // A password for a server that has none.
    ("no password is set", Some(RefusalReason::WrongPassword)),
    (
        "without any password configured",
        Some(RefusalReason::WrongPassword),
    ),
    // Missing permissions, inside the error of a script.
    ("NOPERM", Some(RefusalReason::NoPermission)),
    ("permissions to", Some(RefusalReason::NoPermission)),
    ("can't run this command", Some(RefusalReason::NoPermission)),
    (
        "can't access at least one of the keys",
        Some(RefusalReason::NoPermission),
    ),
    // The database of the URL.
    ("DB index is out of range", Some(RefusalReason::WrongUrl)),
    ("invalid DB index", Some(RefusalReason::WrongUrl)),
    (
        "SELECT is not allowed in cluster mode",
        Some(RefusalReason::WrongUrl),
    ),
    // From a service that parses scripts itself, and rejects ours.
    ("bad lua script", None),
    // An error in a script, which would occur again.
    ("Error running script", None),
    ("user_script", None),
];

/// How servers, proxies and services report a command that they do not have.
const MISSING_COMMAND: [&str; 8] = [
    "unknown command",
    "unsupported command",
    "not support",
    "not supported",
    "disabled",
    // Inside a script: Valkey from version 8 on; Redis; both, for a command that scripts may not use.
    "Unknown command",
    "Unknown Redis command",
    "not allowed from script",
];

/// How servers report inside a script that the user may not run a command.
const MISSING_PERMISSION: [&str; 2] = ["permissions to run", "can't run this command"];

/// What an error reply says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerError {
    /// `NOAUTH`: the connection has to log in.
    NotLoggedIn,
    /// `WRONGPASS`: the user or the password is wrong, or the user is switched off.
    WrongCredentials,
    /// A wrong password, before Redis 6.
    InvalidPassword,
    /// `NOPERM`: the user lacks a permission.
    NoPermission(Permission),
    /// `DENIED`: the server accepts connections from its own machine only.
    ProtectedMode,
    /// The keys are in several slots. The keys of one lock are in one, unless a proxy ignores hash tags.
    CrossSlot,
    /// A key holds a value of another type.
    WrongType,
    /// The command does not take so many arguments, such as `AUTH` with a user name before Redis 6.
    WrongArgumentCount,
    /// The server does not have the command, or has disabled it.
    MissingCommand,
    /// Another error that would occur again.
    OtherRefusal,
    /// The server is no longer a master, or is a replica without one.
    NotMaster,
    /// The server is in a state that will pass.
    Temporary(TemporaryState),
    /// Anything else, such as the messages of proxies that cannot reach the server.
    Unknown,
}

/// The permission that a user lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permission {
    /// To run scripts at all.
    Scripts,
    /// To access one of the keys of the command.
    Key,
    /// To run another command, or to use a channel.
    Other,
}

/// Why a server cannot serve a request for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TemporaryState {
    OutOfMemory,
    /// The keys are on two servers of a cluster, because their slot is moving.
    SlotMoving,
    ClusterDown,
    /// The server is a replica, which cannot `WAIT` until it is promoted.
    Replica,
    /// The master has fewer replicas than its `min-replicas-to-write`.
    NoReplicas,
    Other,
}

impl ServerError {
    /// Parses an error. The code is read first, because the text can mislead: "user is disabled" is not
    /// about a disabled command.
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
            _ => Self::parse_text(error),
        }
    }

    /// Parses an error by its words. Servers before version 7 report the error of a command in a script
    /// as text only, and services have words of their own.
    ///
    /// Temporary states are checked first: "commands are disabled" after a failed save to disk is not
    /// about a missing command.
    fn parse_text(error: &RedisError) -> Self {
        if mentions_any(error, &NO_MASTER) {
            Self::NotMaster
        } else if mentions(error, "cluster is down") {
            Self::Temporary(TemporaryState::ClusterDown)
        } else if mentions_any(error, &["used with replica", "used with slave"]) {
            Self::Temporary(TemporaryState::Replica)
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
            // The first wording is that of Redis 7.2 and later.
            Self::Key
        } else {
            Self::Other
        }
    }
}

/// Why the server refuses, if its error is a refusal that has a common reason.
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

/// Whether a script has failed because the user may not run one of its commands.
pub(crate) fn lacks_permission_in_script(error: &RedisError) -> bool {
    mentions_any(error, &MISSING_PERMISSION)
}

/// Whether the error of a command inside a script says that the user may not run the command, or that
/// the server does not have it.
pub(crate) fn is_forbidden_in_script(error: &str) -> bool {
    let says_any = |phrases: &[&str]| phrases.iter().any(|words| contains_words(error, words));
    (says_any(&MISSING_PERMISSION) || says_any(&MISSING_COMMAND)) && !says_any(&TEMPORARY)
}

/// Removes the arguments from the error of `AUTH` or `HELLO`. A server that does not know the command
/// quotes them, credentials included.
pub(crate) fn without_arguments(error: RedisError) -> RedisError {
    let detail = error.detail().unwrap_or_default();
    let Some((message, _arguments)) = detail.split_once(", with args beginning with") else {
        return error;
    };
    match error.code() {
        Some(code) => redis::make_extension_error(code.to_owned(), Some(message.to_owned())),
        None => error,
    }
}

/// Whether a text contains these words as whole words. An error can quote a key, and a key named `TASK`
/// must not be taken for `ASK`.
pub(super) fn contains_words(text: &str, words: &str) -> bool {
    text.match_indices(words).any(|(start, _)| {
        let before = text[..start].chars().next_back();
        let after = text[start + words.len()..].chars().next();
        !before.is_some_and(char::is_alphanumeric) && !after.is_some_and(char::is_alphanumeric)
    })
}

fn mentions_any(error: &RedisError, phrases: &[&str]) -> bool {
    phrases.iter().any(|words| mentions(error, words))
}

/// Whether the error has this code, or these words in its message.
fn mentions(error: &RedisError, words: &str) -> bool {
    error.code() == Some(words) || contains_words(error.detail().unwrap_or_default(), words)
}
