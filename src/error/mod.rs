//! The public error types: `Error`, `Lost` and `Cause`.

mod fault;

use std::fmt;
use std::io;
use std::ops::Deref;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::time::Duration;

use redis::RedisError;

use crate::util::abbreviate::Abbreviated;
use crate::util::descriptors::is_out_of_descriptors;
use crate::util::escape::Escaped;
use crate::util::thread::NoThread;

pub(crate) use crate::error::fault::{Fault, RefusalReason, TooFewReplicas, is_reply};

/// An error returned by a lock operation.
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
/// The variants are organized by what you should do about them. Finding a lock taken is only an
/// error if you have set a [`wait_limit`](crate::Lock::wait_limit).
///
/// [`source()`](std::error::Error::source) returns the underlying cause, skipping any wrapper
/// errors that have the same message. For a failed connection, this is the [`std::io::Error`]. If
/// you need the [`redis::RedisError`](crate::redis::RedisError) that wraps it, use the variant's
/// `source` field. See [`Cause`] for an example.
#[derive(Clone)]
#[non_exhaustive]
pub enum Error {
    /// The [`Locker`](crate::Locker) has been closed, or its watchdog has stopped. Create a new
    /// locker to continue.
    #[non_exhaustive]
    Closed {
        /// The lock's key, if the operation involved one.
        key: Option<Arc<str>>,
    },

    /// The call is invalid, and needs to be fixed in your code or configuration.
    ///
    /// This is returned when:
    ///
    /// * An option, key, URL, PEM file or lease string is invalid.
    /// * The operation is not supported on this kind of Redis deployment.
    /// * A blocking method was called on the watchdog's thread.
    /// * The process has forked, and the locker was created in the parent.
    /// * A sandbox does not permit the process to start the watchdog.
    ///
    /// Nothing was changed in Redis, except that a failed `into_lease` releases its lock.
    #[non_exhaustive]
    Invalid {
        /// The lock's key, if the operation involved one.
        key: Option<Arc<str>>,
        /// A description of what is wrong.
        problem: String,
        /// The underlying error, if the problem was reported by the system. Parse errors are
        /// omitted because they could contain a secret.
        source: Option<Cause>,
    },

    /// The lease was lost. Stop the work, and do not commit its results.
    ///
    /// If this comes from [`unlock`](crate::LockGuard::unlock) or [`run`](crate::Lock::run), the
    /// work may already be committed, so check before you repeat it.
    ///
    /// If you downcast errors, [also check for a plain `Lost`](Lost#downcasting).
    Lost(Lost),

    /// The pipeline passed to [`commit`](crate::LockGuard::commit) ran, but one of its commands
    /// failed or the replies could not be converted to the requested type.
    ///
    /// The other commands in the pipeline did take effect. Fix the pipeline or the data that it
    /// uses.
    #[non_exhaustive]
    Pipeline {
        /// The lock's key.
        key: Option<Arc<str>>,
        /// A `redis::RedisError` that describes the failed commands or the failed conversion.
        source: Cause,
    },

    /// The server returned a permanent error, or a TLS certificate was rejected.
    ///
    /// Typical causes are failed authentication, missing permissions and a key of the wrong type.
    /// Retrying will not help until the server, the credentials or the URL are changed.
    ///
    /// Acquiring a lock also fails with this error if its fencing counter is not a number or is too
    /// close to 2^53. The error includes the name of the counter. Delete that key, and fencing
    /// tokens will continue from the current time.
    #[non_exhaustive]
    Refused {
        /// The lock's key, if the operation involved one.
        key: Option<Arc<str>>,
        /// The server's address, without credentials.
        server: Arc<str>,
        /// The error that the server returned.
        source: Cause,
    },

    /// The [`wait_limit`](crate::Lock::wait_limit) elapsed while the lock was still held, or while
    /// other waiters were still ahead in the queue. Skip the work, or try again later.
    #[non_exhaustive]
    Taken {
        /// The lock's key. If the lock covers several keys, this is always the first one,
        /// regardless of which was taken.
        key: Option<Arc<str>>,
        /// The lock's wait limit.
        limit: Duration,
    },

    /// The server was unreachable or did not respond in time.
    ///
    /// Try again later, but do not repeat finished work because
    /// [`unlock`](crate::LockGuard::unlock) failed.
    ///
    /// The server may still have executed the request. If that set a key, the key is removed in the
    /// background or expires after its TTL.
    ///
    /// A call with a short time limit can also get this error right after a sudden increase in
    /// network latency.
    ///
    /// This error is also returned if the process has run out of the threads or file descriptors
    /// that it needs to create a locker or to connect. The error's source says so.
    #[non_exhaustive]
    Unavailable {
        /// The lock's key, if the operation involved one.
        key: Option<Arc<str>>,
        /// The server's address, without credentials.
        server: Arc<str>,
        /// The error from the last attempt.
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

    /// Returns the key of the lock that this error relates to, if any.
    ///
    /// This is always the full key, whereas `Display` and `Debug` abbreviate a key that is longer
    /// than 1 KiB.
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
            Self::Pipeline { .. } => "the pipeline ran, but returned an error".to_owned(),
            Self::Refused { server, source, .. } => match source.reason {
                Some(reason) => format!("redis at {server} refuses the request: {reason}"),
                None => format!("redis at {server} refuses the request"),
            },
            Self::Taken { limit, .. } if limit.is_zero() => "the lock is taken".to_owned(),
            Self::Taken { limit, .. } => format!("the lock is still taken after {limit:?}"),
            Self::Unavailable { server, source, .. } if source.is_no_thread() => {
                format!("cannot connect to redis at {server}: this process cannot start a thread")
            }
            Self::Unavailable { server, source, .. } if is_out_of_descriptors(&**source) => {
                format!(
                    "cannot connect to redis at {server}: this process has no free file descriptors"
                )
            }
            Self::Unavailable { server, .. } => format!("redis at {server} is unavailable"),
        };
        let message = Escaped(message);
        match self.key().map(Abbreviated::name) {
            Some(key) => write!(f, "lock {key:?}: {message}"),
            None => write!(f, "locker: {message}"),
        }
    }
}

// The same output as `derive(Debug)`, except that a very long key is abbreviated.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (variant, fields): (_, &[(_, &dyn fmt::Debug)]) = match self {
            Self::Closed { .. } => ("Closed", &[]),
            Self::Invalid {
                problem, source, ..
            } => ("Invalid", &[("problem", problem), ("source", source)]),
            Self::Lost(lost) => return f.debug_tuple("Lost").field(lost).finish(),
            Self::Pipeline { source, .. } => ("Pipeline", &[("source", source)]),
            Self::Refused { server, source, .. } => {
                ("Refused", &[("server", server), ("source", source)])
            }
            Self::Taken { limit, .. } => ("Taken", &[("limit", limit)]),
            Self::Unavailable { server, source, .. } => {
                ("Unavailable", &[("server", server), ("source", source)])
            }
        };
        let mut output = f.debug_struct(variant);
        output.field("key", &self.key().map(Abbreviated::name));
        for (name, value) in fields {
            output.field(name, value);
        }
        output.finish()
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Closed { .. } | Self::Taken { .. } => None,
            Self::Invalid { source, .. } => source.as_ref().map(Cause::skip_duplicate_sources),
            Self::Lost(lost) => lost.source(),
            Self::Pipeline { source, .. }
            | Self::Refused { source, .. }
            | Self::Unavailable { source, .. } => Some(source.skip_duplicate_sources()),
        }
    }
}

impl From<Lost> for Error {
    fn from(lost: Lost) -> Self {
        Self::Lost(lost)
    }
}

/// An error indicating that a lease was lost, so the caller no longer holds the lock.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
/// let lock = redlease::Locker::in_memory().mutex("lock:nightly");
/// let guard = lock.lock().await?;
/// lock.force_release().await?; // for example, from an admin tool
/// guard.lost().cancelled().await;
/// let lost = guard.ensure_held().expect_err("the key was removed");
/// assert_eq!(lost.key(), "lock:nightly");
/// assert_eq!(lost.reason(), redlease::LostReason::Removed);
/// # Ok(()) }
/// ```
///
/// If the lease expired because it could not be renewed, [`source()`](std::error::Error::source)
/// returns the error from the last renewal attempt.
///
/// # Downcasting
///
/// `ensure_held` and `run_until_lost` return a `Lost`, while methods such as `run`, `renew` and
/// `unlock` return [`Error::Lost`]. That variant does not report the `Lost` as its source, because
/// the message would then appear twice. With `anyhow`, check for both types:
///
/// ```
/// use redlease::{Error, Lost};
///
/// fn is_lock_lost(error: &anyhow::Error) -> bool {
///     error.chain().any(|cause| {
///         cause.is::<Lost>() || matches!(cause.downcast_ref(), Some(Error::Lost(_)))
///     })
/// }
/// # use anyhow::Context;
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> anyhow::Result<()> {
/// # let lock = redlease::Locker::in_memory().mutex("lock:nightly");
/// # let lock = lock.max_hold(std::time::Duration::from_secs(1));
/// # let job = std::future::pending::<()>;
/// # let guard = lock.lock().await?;
/// # let taken = lock.clone().wait_limit(std::time::Duration::ZERO).lock().await;
/// # assert!(!is_lock_lost(&taken.unwrap_err().into()));
/// # for outcome in [
/// #     guard.run_until_lost(job()).await.context("run_until_lost"),
/// #     guard.ensure_held().context("ensure_held"),
/// #     guard.renew().await.context("renew"),
/// #     guard.unlock().await.context("unlock"),
/// #     lock.run(async |_| job().await).await.context("run"),
/// # ] {
/// #     assert!(outcome.as_ref().is_err_and(is_lock_lost), "{outcome:?}");
/// # }
/// # Ok(()) }
/// ```
#[derive(Clone)]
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

    /// Returns the lock's key.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the reason the lease was lost.
    #[must_use]
    pub fn reason(&self) -> LostReason {
        self.reason
    }
}

impl fmt::Display for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = Abbreviated::name(&self.key);
        write!(f, "lock {key:?}: the lease was lost: {}", self.reason)
    }
}

impl fmt::Debug for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lost")
            .field("key", &Abbreviated::name(&self.key))
            .field("reason", &self.reason)
            .field("last_error", &self.last_error)
            .finish()
    }
}

impl std::error::Error for Lost {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.last_error.as_ref().map(Cause::skip_duplicate_sources)
    }
}

/// The reason a lease was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LostReason {
    /// The [`Locker`](crate::Locker) was closed, or its watchdog stopped, while the guard still
    /// existed.
    Closed,
    /// This process was forked from the one that acquired the lock. The parent process still holds
    /// it.
    Forked,
    /// The lease reached its local deadline without being renewed. If the last renewal attempt
    /// failed, its error is available as the [`source()`](std::error::Error::source) of [`Lost`].
    Expired,
    /// The guard reached the time limit set by [`Lock::max_hold`](crate::Lock::max_hold). To give
    /// the holder time to stop, the key stays in Redis until the guard is dropped or the TTL
    /// expires.
    MaxHold,
    /// The key no longer exists in Redis. It was deleted, flushed, evicted or lost in a failover.
    ///
    /// For a writer or a holder of several permits, this can also mean that the companion key that
    /// records each holder's share is gone. The holder notices this at its next request. Until
    /// then, readers or other permit holders can acquire the lock alongside it.
    Removed,
    /// The key contains a different value, which means that the lock has another holder.
    Stolen,
    /// The [`Term`](crate::Term) ended because its campaign stepped down, resigned or was dropped.
    /// A guard is never lost for this reason.
    Released,
}

impl fmt::Display for LostReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Closed => "the locker was closed",
            Self::Expired => "it was not renewed in time",
            Self::Forked => "it belongs to the parent of this forked process",
            Self::MaxHold => "the max_hold limit was reached",
            Self::Released => "the campaign released it",
            Self::Removed => "the key was removed from redis",
            Self::Stolen => "the key now belongs to another holder",
        })
    }
}

/// The underlying cause of an [`Error`](crate::Error) or a lost lease.
///
/// This type dereferences to the underlying error, which you can downcast to a concrete type such
/// as [`redis::RedisError`](crate::redis::RedisError). Clones share the same error.
///
/// To be safe to log, a message is escaped if it contains control characters, and abbreviated if it
/// is very long. [`source()`](std::error::Error::source) then returns a substitute for the original
/// error, so downcast the `Cause` instead. Errors returned by your own functions, such as a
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
    /// See [`Fault::has_set_nothing`].
    has_set_nothing: bool,
    /// Whether this counts as a timeout, whatever the type of `error`.
    includes_timeout: bool,
}

impl Cause {
    pub(crate) fn new(cause: impl std::error::Error + Send + Sync + 'static) -> Self {
        let message = cause.to_string();
        if sanitize(&cause, &message) == message {
            Self::boxed(Box::new(cause))
        } else {
            Self::boxed(Box::new(SanitizedError(Box::new(cause))))
        }
    }

    /// Wraps an error without escaping it. Use this for an error of the user's code, so that the user
    /// can downcast `source()`.
    pub(crate) fn boxed(cause: Box<dyn std::error::Error + Send + Sync>) -> Self {
        Self {
            error: Arc::from(cause),
            reason: None,
            has_set_nothing: false,
            includes_timeout: false,
        }
    }

    /// Whether this process failed to start a thread, in which case Redis is not to blame.
    fn is_no_thread(&self) -> bool {
        let error = self.skip_duplicate_sources().downcast_ref::<io::Error>();
        let inner = error.and_then(io::Error::get_ref);
        inner.is_some_and(|inner| inner.is::<NoThread>())
    }

    /// Returns the underlying error, skipping wrappers that have the same message as their source.
    /// Errors from the `redis` crate often do.
    fn skip_duplicate_sources(&self) -> &(dyn std::error::Error + 'static) {
        let mut error: &(dyn std::error::Error + 'static) = &*self.error;
        let text = error.to_string();
        while let Some(source) = error.source().filter(|source| source.to_string() == text) {
            // Unwrap sources that are inside an `Arc`, or the user's downcast would fail.
            error = match source.downcast_ref::<Arc<dyn std::error::Error + Send + Sync>>() {
                Some(shared) => &**shared,
                None => source,
            };
        }
        error
    }
}

// `Cause` deliberately does not implement `Error`. `source()` has to return the inner error so that
// users can downcast it.
impl Deref for Cause {
    type Target = dyn std::error::Error + Send + Sync;

    fn deref(&self) -> &Self::Target {
        match self.error.downcast_ref() {
            Some(SanitizedError(original)) => &**original,
            None => &*self.error,
        }
    }
}

// A `Cause` is immutable, so a panic cannot leave it in an inconsistent state.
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

/// Stands in for an error whose message is not safe to log. It has no source, because the sources
/// of the original would print the same text unchanged.
#[derive(thiserror::Error)]
#[error("{}", sanitize(&**.0, &.0.to_string()))]
struct SanitizedError(Box<dyn std::error::Error + Send + Sync>);

// The `Debug` output of a `RedisError` is its unescaped message.
impl fmt::Debug for SanitizedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&sanitize(&*self.0, &format!("{:?}", self.0)))
    }
}

/// Makes the `output` of `error` safe to log. Only errors from redis-rs need to be abbreviated,
/// because our own messages abbreviate each name that they quote.
fn sanitize(error: &(dyn std::error::Error + 'static), output: &str) -> String {
    if error.is::<RedisError>() {
        Escaped(Abbreviated::reply(output)).to_string()
    } else {
        Escaped(output).to_string()
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error as _;
    use std::io;

    use super::*;

    /// Returns the message of each error in the source chain.
    fn chain(error: &(dyn std::error::Error + 'static)) -> Vec<String> {
        let mut messages = vec![error.to_string()];
        let mut error = error.source();
        while let Some(source) = error {
            messages.push(source.to_string());
            error = source.source();
        }
        messages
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
    fn a_source_chain_has_no_duplicate_messages() {
        let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
        for error in errors_with(Cause::new(RedisError::from(refused()))) {
            let messages = chain(&error);
            assert_eq!(messages, [error.to_string(), refused().to_string()]);
            let source = error.source().unwrap().downcast_ref::<io::Error>();
            assert_eq!(source.unwrap().kind(), io::ErrorKind::ConnectionRefused);
        }
    }

    #[test]
    fn the_source_field_downcasts_to_the_redis_error() {
        let refused = RedisError::from(io::Error::from(io::ErrorKind::ConnectionRefused));
        let [unavailable, ..] = errors_with(Cause::new(refused));
        let Error::Unavailable { source, .. } = &unavailable else {
            panic!("{unavailable:?}");
        };
        let source = source.downcast_ref::<RedisError>();
        assert!(source.unwrap().is_connection_refusal());
    }

    #[test]
    fn an_error_with_its_own_message_stays_in_the_source_chain() {
        #[derive(Debug, thiserror::Error)]
        #[error("no token")]
        struct NoToken(#[source] io::Error);

        let cause = || NoToken(io::Error::other("the service is away"));
        for error in errors_with(Cause::new(cause())) {
            let messages = chain(&error);
            assert_eq!(messages[1..], ["no token", "the service is away"]);
            assert!(error.source().unwrap().is::<NoToken>());
        }
    }
}
