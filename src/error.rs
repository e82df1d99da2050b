//! The public errors, `Error` and `Lost`, with their `Cause`; and `Fault`, the error of a backend.

use std::fmt;
use std::io;
use std::ops::Deref;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::time::Duration;

use redis::{ErrorKind, RedisError};

use crate::util::escape::{Escaped, needs_escaping};

/// Why a lock operation failed.
///
/// ```
/// use redlease::{Error, Locker};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() {
/// let lock = Locker::in_memory().mutex("");
/// match lock.lock().await {
///     Ok(_guard) => println!("acquired"),
///     Err(Error::Unavailable { .. }) => println!("try again later"),
///     Err(error) => println!("{error}"), // lock "": the key must not be empty
/// }
/// # }
/// ```
///
/// Each variant calls for a different reaction. A taken lock is an error only if it has a
/// [`wait_limit`](crate::Lock::wait_limit).
///
/// [`source()`](std::error::Error::source) returns the cause, without errors that only repeat it. If a
/// connection failed, that is the [`std::io::Error`]. The [`redis::RedisError`](crate::redis::RedisError)
/// around it is in the field `source`: see [`Cause`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Error {
    /// The [`Locker`](crate::Locker) was closed, or its watchdog has ended: make a new one.
    #[non_exhaustive]
    Closed {
        /// The key of the lock, where the operation had one.
        key: Option<Arc<str>>,
    },

    /// An option, a key, a URL, a PEM or the text of a lease is not usable, this kind of Redis does not
    /// offer the call, a blocking call was made on the watchdog's thread, or the locker was made before
    /// the process was forked: correct the call. Nothing was changed in Redis, except that `into_lease`
    /// releases its lock.
    #[non_exhaustive]
    Invalid {
        /// The key of the lock, where the operation had one.
        key: Option<Arc<str>>,
        /// Which value is wrong, and why.
        problem: String,
        /// The cause, if the system reported the problem. The errors of parsers are left out, because they
        /// may quote a secret.
        source: Option<Cause>,
    },

    /// The lease was lost: stop, and do not commit.
    Lost(Lost),

    /// The pipeline of a [commit](crate::LockGuard::commit) was run, but a command failed, or the
    /// replies do not convert into the requested type: correct the pipeline or the data. The other
    /// commands took effect.
    #[non_exhaustive]
    Pipeline {
        /// The key of the lock.
        key: Option<Arc<str>>,
        /// Which commands failed and why, or what does not convert: a `redis::RedisError`.
        source: Cause,
    },

    /// The server refuses permanently (authentication, permissions, the type of a key), or a certificate
    /// is rejected: a retry fails until somebody changes the server, the credentials or the
    /// URL.
    ///
    /// Acquiring is also refused if the lock's fencing counter is not a number, or is too close to 2^53. The
    /// error names the counter. Delete it; the tokens then continue from the clock.
    #[non_exhaustive]
    Refused {
        /// The key of the lock, where the operation had one.
        key: Option<Arc<str>>,
        /// The server's address, without credentials.
        server: Arc<str>,
        /// What the server said.
        source: Cause,
    },

    /// Others had the lock, or were ahead in its queue, until the [`wait_limit`](crate::Lock::wait_limit)
    /// was over: skip the work, or try again later.
    #[non_exhaustive]
    Taken {
        /// The key of the lock; the first one for a lock on several keys, whichever of them was taken.
        key: Option<Arc<str>>,
        /// The wait limit of the lock.
        limit: Duration,
    },

    /// The server could not be reached, or did not answer in time: try again later.
    ///
    /// The request may have been carried out all the same; a key that it set is cleaned up in the
    /// background, or by its TTL. Right after a link has become slower, a call whose time limit is
    /// shorter than the new round trip can fail in this way, until one reply has been measured.
    #[non_exhaustive]
    Unavailable {
        /// The key of the lock, where the operation had one.
        key: Option<Arc<str>>,
        /// The server's address, without credentials.
        server: Arc<str>,
        /// The last error.
        source: Cause,
    },
}

impl Error {
    pub(crate) fn invalid(key: Option<&Arc<str>>, problem: impl Into<String>) -> Self {
        Self::Invalid {
            key: key.cloned(),
            problem: Escaped(problem.into()).to_string(),
            source: None,
        }
    }

    pub(crate) fn closed(key: &Arc<str>) -> Self {
        Self::Closed {
            key: Some(Arc::clone(key)),
        }
    }

    /// Returns the key of the lock that the error is about, if it is about one.
    #[must_use]
    pub fn key(&self) -> Option<&str> {
        match self {
            Self::Closed { key }
            | Self::Invalid { key, .. }
            | Self::Pipeline { key, .. }
            | Self::Refused { key, .. }
            | Self::Taken { key, .. }
            | Self::Unavailable { key, .. } => key.as_deref(),
            Self::Lost(lost) => Some(lost.key()),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = match self {
            Self::Closed { .. } => "the locker is closed".to_owned(),
            Self::Invalid { problem, .. } => problem.clone(),
            Self::Lost(lost) => return fmt::Display::fmt(lost, f),
            Self::Pipeline { .. } => "the pipeline was run, but its result is an error".to_owned(),
            Self::Refused { server, source, .. } => match source.reason {
                Some(reason) => format!("redis at {server} refuses the request: {reason}"),
                None => format!("redis at {server} refuses the request"),
            },
            Self::Taken { limit, .. } if limit.is_zero() => "the lock is taken".to_owned(),
            Self::Taken { limit, .. } => format!("the lock is still taken after {limit:?}"),
            Self::Unavailable { server, .. } => format!("redis at {server} is unavailable"),
        };
        let message = Escaped(message);
        match self.key() {
            Some(key) => write!(f, "lock {key:?}: {message}"),
            None => write!(f, "locker: {message}"),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Closed { .. } | Self::Taken { .. } => None,
            Self::Invalid { source, .. } => source.as_ref().map(Cause::without_repeats),
            Self::Lost(lost) => lost.source(),
            Self::Pipeline { source, .. }
            | Self::Refused { source, .. }
            | Self::Unavailable { source, .. } => Some(source.without_repeats()),
        }
    }
}

impl From<Lost> for Error {
    fn from(lost: Lost) -> Self {
        Self::Lost(lost)
    }
}

/// The error for a lost lease: the caller no longer has the lock.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
/// let lock = redlease::Locker::in_memory().mutex("lock:nightly");
/// let guard = lock.lock().await?;
/// lock.force_release().await?; // by an operator
/// guard.lost().cancelled().await;
/// let lost = guard.ensure_held().expect_err("the key was removed");
/// assert_eq!(lost.key(), "lock:nightly");
/// assert_eq!(lost.reason(), redlease::LostReason::Removed);
/// # Ok(()) }
/// ```
///
/// If the lease expired because renewals failed, [`source()`](std::error::Error::source) returns the
/// error of the last one.
#[derive(Clone, Debug)]
pub struct Lost {
    key: Arc<str>,
    reason: LostReason,
    last_error: Option<Cause>,
}

impl Lost {
    pub(crate) fn new(key: Arc<str>, reason: LostReason, last_error: Option<Cause>) -> Self {
        Self {
            key,
            reason,
            last_error,
        }
    }

    /// Returns the key of the lock.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns why the lease was lost.
    #[must_use]
    pub fn reason(&self) -> LostReason {
        self.reason
    }
}

impl fmt::Display for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, reason, .. } = self;
        write!(f, "lock {key:?}: the lease was lost: {reason}")
    }
}

impl std::error::Error for Lost {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.last_error.as_ref().map(Cause::without_repeats)
    }
}

/// Why a lease was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LostReason {
    /// The [`Locker`](crate::Locker) was closed, or its watchdog ended, while the guard
    /// was alive.
    Closed,
    /// This process is a fork of the one that acquired the lock, which still has it.
    Forked,
    /// The lease was not renewed in time, and its local deadline passed. If the last renewal
    /// failed, its error is the [`source()`](std::error::Error::source) of [`Lost`].
    Expired,
    /// The guard was held for as long as [`Lock::max_hold`](crate::Lock::max_hold) allows. The key
    /// stays in Redis until the guard is dropped or its TTL is over, so that the holder has time to stop.
    MaxHold,
    /// The key is gone from Redis: deleted, flushed, evicted, or lost in a failover. For a writer or
    /// several permits, it may be the key of their weights that is gone. Such a holder notices at its next
    /// request; until then, readers or other holders of permits can get in beside it.
    Removed,
    /// The key holds another value: another holder has the lock.
    Stolen,
    /// The campaign of a [`Term`](crate::Term) has stepped down, resigned, or was dropped. A guard is never
    /// lost for this reason.
    Released,
}

impl fmt::Display for LostReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Closed => "the locker was closed",
            Self::Expired => "it was not renewed in time",
            Self::Forked => "it belongs to the process that this one was forked from",
            Self::MaxHold => "it was held for the longest time allowed",
            Self::Released => "its campaign has given it up",
            Self::Removed => "the key was removed from redis",
            Self::Stolen => "another holder's value is in the key",
        })
    }
}

/// The cause of an [`Error`](crate::Error) or of a lost lease. Clones share it.
///
/// It dereferences to the error itself, which can be downcast, for instance to
/// [`redis::RedisError`](crate::redis::RedisError).
///
/// If the message of that error contains control characters, for example from a lock name, the `Cause`
/// prints them escaped, and [`source()`](std::error::Error::source) returns an error with the escaped
/// message in place of the original. Errors returned by your own functions, such as a
/// [credentials provider](crate::Builder::credentials), are passed on unchanged.
///
/// # Examples
///
/// ```
/// use redlease::{Error, redis::RedisError};
///
/// fn is_refused_by_the_host(error: &Error) -> bool {
///     let Error::Unavailable { source, .. } = error else {
///         return false;
///     };
///     let error = source.downcast_ref::<RedisError>();
///     error.is_some_and(|error| error.is_connection_refusal())
/// }
/// ```
#[derive(Clone)]
pub struct Cause {
    error: Arc<dyn std::error::Error + Send + Sync>,
    reason: Option<RefusalReason>,
}

impl Cause {
    pub(crate) fn new(cause: impl std::error::Error + Send + Sync + 'static) -> Self {
        let error: Arc<dyn std::error::Error + Send + Sync> =
            if cause.to_string().contains(needs_escaping) {
                Arc::new(EscapedError(Box::new(cause)))
            } else {
                Arc::new(cause)
            };
        Self {
            error,
            reason: None,
        }
    }

    /// Wraps an error of the user's code. It is not escaped, so that the user can downcast `source()`.
    pub(crate) fn boxed(cause: Box<dyn std::error::Error + Send + Sync>) -> Self {
        Self {
            error: Arc::from(cause),
            reason: None,
        }
    }

    /// Returns the cause without the errors around it that only repeat its text, as the errors of
    /// `redis` do.
    fn without_repeats(&self) -> &(dyn std::error::Error + 'static) {
        let mut error: &(dyn std::error::Error + 'static) = &*self.error;
        let text = error.to_string();
        while let Some(source) = error.source().filter(|source| source.to_string() == text) {
            // Some sources are wrapped in an `Arc`, where the user's downcast would not find them.
            error = match source.downcast_ref::<Arc<dyn std::error::Error + Send + Sync>>() {
                Some(shared) => &**shared,
                None => source,
            };
        }
        error
    }
}

// `Cause` does not implement `Error`: `source()` must return the error inside, so that a downcast finds
// its type.
impl Deref for Cause {
    type Target = dyn std::error::Error + Send + Sync;

    fn deref(&self) -> &Self::Target {
        match self.error.downcast_ref() {
            Some(EscapedError(original)) => &**original,
            None => &*self.error,
        }
    }
}

// A cause is never changed, so a panic cannot leave it half-written.
impl UnwindSafe for Cause {}
impl RefUnwindSafe for Cause {}

impl fmt::Debug for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.error, f)
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.error, f)
    }
}

/// Stands in for an error whose message contains control characters. It has no source, because the
/// sources of the original would print the same text unescaped.
#[derive(thiserror::Error)]
#[error("{}", Escaped(.0))]
struct EscapedError(Box<dyn std::error::Error + Send + Sync>);

// The `Debug` output of a `RedisError` is its unescaped message.
impl fmt::Debug for EscapedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Escaped(format_args!("{:?}", self.0)))
    }
}

/// Why a server refuses, for the message of [`Error::Refused`]. Most programs log that message without its
/// source. The words are ours, so they show no secret.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RefusalReason {
    NoPassword,
    WrongPassword,
    NoPermission,
    MissingCommand,
    ProtectedMode,
    Tls,
    WrongUrl,
    WrongType,
}

impl fmt::Display for RefusalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoPassword => "no password was given",
            Self::WrongPassword => "the user or the password is wrong",
            Self::NoPermission => "the user lacks a permission",
            Self::MissingCommand => "a command is forbidden or missing",
            Self::ProtectedMode => "it takes only local connections",
            Self::Tls => "a certificate or a setting of TLS is rejected",
            Self::WrongUrl => "the url does not fit the server",
            Self::WrongType => "a key is in use for something else",
        })
    }
}

/// What a backend returns when it has no usable reply. The request may have been carried out.
#[derive(Clone, Debug)]
pub(crate) struct Fault {
    /// A retry cannot help.
    pub(crate) permanent: bool,
    /// The server's address, without credentials.
    pub(crate) server: Arc<str>,
    pub(crate) cause: Cause,
}

impl Fault {
    /// Makes a fault that a retry cannot cure.
    pub(crate) fn permanent(
        server: &Arc<str>,
        cause: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Self {
            permanent: true,
            ..Self::temporary(server, cause)
        }
    }

    /// Makes a fault after which the request is worth repeating.
    pub(crate) fn temporary(
        server: &Arc<str>,
        cause: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Self {
            permanent: false,
            server: Arc::clone(server),
            cause: Cause::new(cause),
        }
    }

    /// Makes a fault of either class, for a caller that has classified the cause at run time.
    pub(crate) fn new(
        is_permanent: bool,
        server: &Arc<str>,
        cause: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Self {
            permanent: is_permanent,
            ..Self::temporary(server, cause)
        }
    }

    /// Makes the temporary fault of a server whose reply came too late, or was of no use.
    pub(crate) fn no_reply(server: &Arc<str>, message: &'static str) -> Self {
        Self::temporary(server, io::Error::new(io::ErrorKind::TimedOut, message))
    }

    /// Makes the fault for a key that holds other data than its lock expects. `with_lock` tells this from
    /// other refusals by the kind of the I/O error.
    pub(crate) fn wrong_type(server: &Arc<str>, text: String) -> Self {
        let cause = io::Error::new(io::ErrorKind::InvalidInput, text);
        Self::permanent(server, cause).because(RefusalReason::WrongType)
    }

    /// Sets the reason that the message of the error names, if the fault is permanent.
    pub(crate) fn because(mut self, reason: impl Into<Option<RefusalReason>>) -> Self {
        self.cause.reason = reason.into();
        self
    }

    pub(crate) fn reason(&self) -> Option<RefusalReason> {
        self.cause.reason
    }

    /// Whether the server or a proxy has replied, with an error.
    pub(crate) fn is_error_reply(&self) -> bool {
        self.cause.downcast_ref().is_some_and(is_reply)
    }

    /// Whether the request has run, but too few replicas have confirmed it (P14).
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.cause.is::<TooFewReplicas>()
    }

    /// Converts the fault into the error for the caller. `key` is the key of the lock, if the call
    /// had one.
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

/// The cause of a fault if too few replicas have confirmed a write.
#[derive(Debug, thiserror::Error)]
#[error("only {confirmed} of {required} replicas confirmed within {timeout:?}")]
pub(crate) struct TooFewReplicas {
    pub(crate) confirmed: i64,
    pub(crate) required: u32,
    pub(crate) timeout: Duration,
}

/// Whether the error is a reply of the server or a proxy.
pub(crate) fn is_reply(error: &RedisError) -> bool {
    matches!(error.kind(), ErrorKind::Server(_) | ErrorKind::Extension)
}

#[cfg(test)]
mod tests {
    use std::error::Error as _;
    use std::io;

    use super::*;

    /// The text of each error, as programs print them.
    fn chain(error: &(dyn std::error::Error + 'static)) -> Vec<String> {
        let mut said = vec![error.to_string()];
        let mut error = error.source();
        while let Some(source) = error {
            said.push(source.to_string());
            error = source.source();
        }
        said
    }

    fn errors_with(cause: Cause) -> [Error; 3] {
        let fault = |permanent| Fault {
            permanent,
            server: "redis:6379".into(),
            cause: cause.clone(),
        };
        let key = Some("k".into());
        let lost = Lost::new("k".into(), LostReason::Expired, Some(cause.clone()));
        [
            fault(false).into_error(key.as_ref()),
            fault(true).into_error(None),
            lost.into(),
        ]
    }

    #[test]
    fn no_error_of_a_chain_repeats_the_one_before() {
        let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
        for error in errors_with(Cause::new(RedisError::from(refused()))) {
            let said = chain(&error);
            assert_eq!(said, [error.to_string(), refused().to_string()]);
            let source = error.source().unwrap().downcast_ref::<io::Error>();
            assert_eq!(source.unwrap().kind(), io::ErrorKind::ConnectionRefused);
        }
    }

    #[test]
    fn the_field_has_the_error_of_redis() {
        let refused = RedisError::from(io::Error::from(io::ErrorKind::ConnectionRefused));
        let [unavailable, ..] = errors_with(Cause::new(refused));
        let Error::Unavailable { source, .. } = &unavailable else {
            panic!("{unavailable:?}");
        };
        let source = source.downcast_ref::<RedisError>();
        assert!(source.unwrap().is_connection_refusal());
    }

    #[test]
    fn an_error_that_says_more_than_its_source_stays() {
        #[derive(Debug, thiserror::Error)]
        #[error("no token")]
        struct NoToken(#[source] io::Error);

        let cause = || NoToken(io::Error::other("the service is away"));
        for error in errors_with(Cause::new(cause())) {
            let said = chain(&error);
            assert_eq!(said[1..], ["no token", "the service is away"]);
            assert!(error.source().unwrap().is::<NoToken>());
        }
    }
}
