//! The same locks without `async`: no runtime is needed.
//!
//! The names are those of the asynchronous API, without `.await`. The calls block the current
//! thread while the thread of the locker's watchdog does the work, so do not use them in asynchronous
//! code: there they would block the runtime. On the watchdog's thread itself, where a
//! [`Waker`](std::task::Waker) of your own may run, they fail with
//! [`Error::Invalid`](crate::Error::Invalid); a guard that was to be released there is released in the
//! background.
//!
//! [`run_until_lost`](crate::LockGuard::run_until_lost) has no counterpart, because a closure
//! cannot be interrupted: check [`LockGuard::is_lost`] between steps. The counterpart of
//! [`run`](crate::Lock::run) is [`Lock::run_checked`]. In place of `tokio::time::timeout`, there are
//! [`Watch::changed_within`], [`Campaign::elected_within`] and [`Term::ends_within`].
//!
//! Each type converts from and into its asynchronous counterpart at no cost, so one locker serves
//! both APIs.
//!
//! # Examples
//!
//! ```
//! use redlease::blocking::Locker;
//!
//! # fn main() -> Result<(), redlease::Error> {
//! # let locker = Locker::in_memory();
//! # /*
//! let locker = Locker::connect("redis://127.0.0.1/")?;
//! # */
//! let lock = locker.mutex("lock:nightly");
//! let _guard = lock.lock()?; // released at the end of the scope
//!
//! // The same locks, for asynchronous code.
//! let tasks = redlease::Locker::from(locker.clone());
//! # drop(tasks);
//! # Ok(()) }
//! ```

mod builder;
mod campaign;
mod guard;
mod lock;
mod locker;
mod wait;
mod watch;

use std::fmt;

pub use crate::blocking::builder::Builder;
pub use crate::blocking::campaign::{Campaign, Term};
pub use crate::blocking::guard::LockGuard;
pub use crate::blocking::lock::Lock;
pub use crate::blocking::locker::Locker;
pub use crate::blocking::watch::Watch;

/// Implements the conversions between each type and its counterpart in the other API, and `Debug`.
macro_rules! counterparts {
    ($($blocking:ident = $asynchronous:path;)*) => {$(
        impl From<$asynchronous> for $blocking {
            fn from(asynchronous: $asynchronous) -> Self {
                Self(asynchronous)
            }
        }

        impl From<$blocking> for $asynchronous {
            fn from(blocking: $blocking) -> Self {
                blocking.0
            }
        }

        impl fmt::Debug for $blocking {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    )*};
}

counterparts! {
    Builder = crate::Builder;
    Campaign = crate::Campaign;
    Lock = crate::Lock;
    LockGuard = crate::LockGuard;
    Locker = crate::Locker;
    Term = crate::Term;
    Watch = crate::Watch;
}
