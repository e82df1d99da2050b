//! Defines `Failure`, the ways a command can fail, including cluster redirections (`MOVED` and
//! `ASK`).

use redis::{ErrorKind, RedisError, ServerErrorKind};

use crate::backend::redis::errors::server_error::{ServerError, TemporaryState};
use crate::error::Fault;

/// The reason a command did not produce a usable reply.
pub(crate) enum Failure {
    /// Any failure that needs no special handling.
    Fault(Fault),
    /// The script is not in the server's script cache.
    NoScript(Fault),
    /// The server redirected the request to another cluster node.
    Redirected(Redirection, Fault),
    /// The cluster is temporarily unable to serve the keys. No part of the request was executed.
    ClusterUnavailable(Fault),
    /// A key holds a value of the wrong type.
    WrongType(Fault),
}

impl Failure {
    /// Wraps a fault in the variant that matches its cause.
    pub(crate) fn classify(fault: Fault) -> Self {
        let Some(error) = fault.cause.downcast_ref::<RedisError>() else {
            return Self::Fault(fault);
        };
        if let Some(redirection) = Redirection::of(error) {
            return Self::Redirected(redirection, fault);
        }
        if error.kind() == ErrorKind::Server(ServerErrorKind::NoScript) {
            return Self::NoScript(fault);
        }
        match ServerError::parse(error) {
            ServerError::WrongType => Self::WrongType(fault),
            ServerError::Temporary(TemporaryState::ClusterDown | TemporaryState::SlotMoving) => {
                Self::ClusterUnavailable(fault)
            }
            _ => Self::Fault(fault),
        }
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl From<Failure> for Fault {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Fault(fault)
            | Failure::NoScript(fault)
            | Failure::ClusterUnavailable(fault)
            | Failure::Redirected(_, fault)
            | Failure::WrongType(fault) => fault,
        }
    }
}

/// The target of a cluster redirection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Redirection {
    /// Empty if the target is on the same host as the server that sent the redirection.
    pub(crate) host: String,
    pub(crate) port: u16,
    /// Whether this is an `ASK`. The slot is then still being migrated, and only this one request
    /// should go to the target.
    pub(crate) is_ask: bool,
}

impl Redirection {
    /// Parses `MOVED` or `ASK`. Returns `None` for any other error.
    fn of(error: &RedisError) -> Option<Self> {
        let is_ask = match error.kind() {
            ErrorKind::Server(ServerErrorKind::Ask) => true,
            ErrorKind::Server(ServerErrorKind::Moved) => false,
            _ => return None,
        };
        let (address, _slot) = error.redirect_node()?;
        // The host may be an IPv6 address without brackets.
        let (host, port) = address.rsplit_once(':')?;
        Some(Self {
            // A question mark stands for an unknown host.
            host: host.trim_matches('?').to_owned(),
            port: port.parse().ok()?,
            is_ask,
        })
    }
}

#[cfg(test)]
mod tests {
    use redis::Value;

    use super::*;

    fn redirection(line: &str) -> Option<Redirection> {
        let reply = redis::parse_redis_value(format!("-{line}\r\n").as_bytes());
        match reply.expect("the line should parse as a reply") {
            Value::ServerError(error) => Redirection::of(&error.into()),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn redirection_targets_are_parsed_from_moved_and_ask() {
        for (line, host, is_ask) in [
            ("MOVED 3999 127.0.0.1:6381", "127.0.0.1", false),
            ("ASK 3999 127.0.0.1:6381", "127.0.0.1", true),
            ("MOVED 1 :6381", "", false),
            ("MOVED 1 ?:6381", "", false),
            ("MOVED 1 ::1:6381", "::1", false),
            ("ASK 1 redis-1.example:6381", "redis-1.example", true),
        ] {
            let port = 6381;
            let host = host.to_owned();
            let expected = Redirection { host, port, is_ask };
            assert_eq!(redirection(line), Some(expected), "{line}");
        }
    }

    #[test]
    fn errors_without_a_valid_target_are_not_redirections() {
        for line in [
            "MOVED 1",
            "MOVED 1 nowhere",
            "MOVED 1 a:b",
            "ASK",
            "ERR MOVED 1 a:1",
        ] {
            assert_eq!(redirection(line), None, "{line}");
        }
    }
}
