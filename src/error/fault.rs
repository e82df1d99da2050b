//! `Fault`, the error of a backend, which becomes an [`Error`] once a call gives up.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use redis::{ErrorKind, RedisError};

use crate::error::{Cause, Error};

/// A short explanation to include in the message of [`Error::Refused`], since most programs log the
/// message without its source. We use fixed strings rather than the server's reply so that the
/// message cannot leak a secret.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RefusalReason {
    NoPassword,
    WrongPassword,
    UserWithoutPassword,
    NoPermission,
    MissingCommand,
    FakeWait,
    Eviction,
    Clock,
    ProtectedMode,
    Tls,
    UnknownAuthority,
    WrongUrl,
    WrongType,
}

impl fmt::Display for RefusalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoPassword => "no password was given",
            Self::WrongPassword => "the user or the password is wrong",
            Self::UserWithoutPassword => {
                "the user or the password is wrong: the url has a user but no password, which \
                 needs a colon before it, as in redis://:PASSWORD@HOST"
            }
            Self::NoPermission => "the user lacks a permission",
            Self::MissingCommand => "a command is forbidden or missing",
            Self::FakeWait => {
                "it only pretends to wait for replicas, which defeats `wait_for_replicas`"
            }
            Self::Eviction => {
                "its maxmemory-policy can evict held locks once memory is full: use another policy \
                 or server, or accept two holders with `allow_eviction`"
            }
            Self::Clock => {
                "its clock and this machine's differ so much that fencing tokens could fall: \
                 synchronize them"
            }
            Self::ProtectedMode => "it only accepts local connections",
            Self::Tls => "a certificate or TLS setting was rejected",
            Self::UnknownAuthority => {
                "a certificate or TLS setting was rejected: if the server uses a private CA, pass \
                 that CA's certificate to `root_certificates`"
            }
            Self::WrongUrl => "the url does not match the server's configuration",
            Self::WrongType => "a key is in use for something else",
        })
    }
}

/// The error that a backend returns when it did not get a usable reply. The server may still have
/// executed the request.
#[derive(Clone, Debug)]
pub(crate) struct Fault {
    /// `true` if retrying will not help.
    pub(crate) permanent: bool,
    /// The server's address, without credentials.
    pub(crate) server: Arc<str>,
    pub(crate) cause: Cause,
}

/// See [`Fault::late_lookup`].
const LATE_LOOKUP: io::ErrorKind = io::ErrorKind::HostUnreachable;

impl Fault {
    /// Creates a fault that should not be retried.
    pub(crate) fn permanent(
        server: &Arc<str>,
        cause: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Self::new(true, server, cause)
    }

    /// Creates a fault that is worth retrying.
    pub(crate) fn temporary(
        server: &Arc<str>,
        cause: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Self::new(false, server, cause)
    }

    /// Creates a permanent or temporary fault, for callers that decide which at run time.
    pub(crate) fn new(
        is_permanent: bool,
        server: &Arc<str>,
        cause: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Self {
            permanent: is_permanent,
            server: Arc::clone(server),
            cause: Cause::new(cause),
        }
    }

    /// Creates a permanent fault for a server that we refuse to use.
    pub(crate) fn refusal(server: &Arc<str>, text: String) -> Self {
        Self::permanent(server, io::Error::new(io::ErrorKind::InvalidData, text))
    }

    /// Creates a temporary fault for a reply that was late or unusable.
    pub(crate) fn no_reply(server: &Arc<str>, message: &'static str) -> Self {
        Self::temporary(server, io::Error::new(io::ErrorKind::TimedOut, message))
    }

    /// Creates a timeout for a DNS lookup. `with_lock` relies on the I/O error kind to distinguish
    /// this from a server that does not reply.
    pub(crate) fn late_lookup(server: &Arc<str>, host: &str) -> Self {
        let text = format!("the DNS lookup of {host} was not answered in time");
        let mut fault = Self::temporary(server, io::Error::new(LATE_LOOKUP, text));
        fault.cause.includes_timeout = true;
        fault
    }

    /// Creates a fault for a key that holds a different type of data than the lock expects.
    /// `with_lock` relies on the I/O error kind to distinguish this from other permanent errors.
    pub(crate) fn wrong_type(server: &Arc<str>, text: String) -> Self {
        let cause = io::Error::new(io::ErrorKind::InvalidInput, text);
        Self::permanent(server, cause).because(RefusalReason::WrongType)
    }

    /// Sets the reason to show in the error message. It is only shown for permanent faults.
    pub(crate) fn because(mut self, reason: impl Into<Option<RefusalReason>>) -> Self {
        self.cause.reason = reason.into();
        self
    }

    pub(crate) fn reason(&self) -> Option<RefusalReason> {
        self.cause.reason
    }

    /// Records that the server turned an acquire away without running it.
    pub(crate) fn with_nothing_set(mut self) -> Self {
        self.cause.has_set_nothing = true;
        self
    }

    /// Returns `true` if the failed acquire has certainly set no key, so it needs no release (P10).
    pub(crate) fn has_set_nothing(&self) -> bool {
        self.cause.has_set_nothing
    }

    /// Returns `true` if the fault is an error reply from the server or a proxy.
    pub(crate) fn is_error_reply(&self) -> bool {
        self.cause.downcast_ref().is_some_and(is_reply)
    }

    /// Records that this fault stands for the `faults` of several servers. It counts as a timeout
    /// or a late lookup if any of them does.
    pub(crate) fn combining(mut self, faults: &[Self]) -> Self {
        if faults.iter().any(Self::is_late_lookup) {
            self.cause.error = Arc::new(io::Error::new(LATE_LOOKUP, self.cause.error));
        }
        self.cause.includes_timeout = faults.iter().any(Self::is_timeout);
        self
    }

    /// Returns `true` if the server has neither replied nor reported an error.
    pub(crate) fn is_timeout(&self) -> bool {
        let error = self.cause.downcast_ref::<io::Error>();
        self.cause.includes_timeout
            || error.is_some_and(|error| error.kind() == io::ErrorKind::TimedOut)
    }

    pub(crate) fn is_late_lookup(&self) -> bool {
        let error = self.cause.downcast_ref::<io::Error>();
        error.is_some_and(|error| error.kind() == LATE_LOOKUP)
    }

    /// Returns `true` if the request ran, but too few replicas confirmed it (P14).
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.cause.is::<TooFewReplicas>()
    }

    /// Returns `true` if no replica confirmed the request, and the witness has not vouched for its server.
    pub(crate) fn lacks_witness(&self) -> bool {
        let cause = self.cause.downcast_ref();
        matches!(cause, Some(TooFewReplicas::NoWitness(_)))
    }

    /// Converts the fault into a public error. `key` is the lock's key, if the call involved one.
    pub(crate) fn into_error(self, key: Option<&Arc<str>>) -> Error {
        let key = key.cloned();
        if self.permanent {
            Error::Refused {
                key,
                server: self.server,
                source: self.cause,
            }
        } else {
            Error::Unavailable {
                key,
                server: self.server,
                source: self.cause,
            }
        }
    }
}

/// The error for a write that too few replicas confirmed.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum TooFewReplicas {
    #[error("only {confirmed} of {required} replicas confirmed within {timeout:?}")]
    Count {
        confirmed: i64,
        required: u32,
        timeout: Duration,
    },
    #[error(
        "no replica confirmed, and we could not verify that the server is still the master: {0}"
    )]
    NoWitness(String),
}

/// Returns `true` if the error is a reply from the server or a proxy.
pub(crate) fn is_reply(error: &RedisError) -> bool {
    matches!(error.kind(), ErrorKind::Server(_) | ErrorKind::Extension)
}
