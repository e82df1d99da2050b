//! Distributed locks on Redis: a guard that renews its own lease, and tells you the moment it is
//! lost.
//!
//! ```no_run
//! use redlease::Locker;
//!
//! # async fn settle(id: u32, token: u64) {}
//! # async fn send_receipt(id: u32) {}
//! # async fn example() -> Result<(), redlease::Error> {
//! let locker = Locker::connect("redis://127.0.0.1/").await?; // one per process
//! let lock = locker.mutex("lock:invoice:42"); // a key in Redis: one that no data has
//!
//! let guard = lock.lock().await?; // waits its turn
//! settle(42, guard.fencing_token()).await; // may take far longer than the TTL
//! guard.ensure_held()?; // an error if the lease is lost
//! send_receipt(42).await;
//! guard.unlock().await?; // an error if the lease was lost; drop(guard) also releases
//! # Ok(()) }
//! ```
//!
//! While a [`LockGuard`] lives, a watchdog on a background thread renews its lease. Dropping the guard
//! releases the lock. If the holder crashes, the TTL frees the lock. If the lease cannot be renewed, the
//! guard is lost at its deadline, whatever state Redis, the network or the caller's runtime is in.
//!
//! Besides [`mutex`](Locker::mutex) there are [`reader`](Locker::reader) and
//! [`writer`](Locker::writer), [`permits`](Locker::permits) of a semaphore, and several keys as one
//! lock ([`all`](Locker::all)), with the same options and the same guard.
//!
//! The async API needs a tokio runtime. [`blocking`] has the same locks without `async`, and needs
//! no runtime; the types of both convert into each other. Unit tests need no Redis:
//! [`Locker::in_memory`] has the same locks, and lockers on one [`InMemory`] store exclude each other as
//! processes do.
//!
//! **A lease does not prevent late writes.** A process that was paused can continue after its lease
//! has ended, and a failover of Redis can lose a lock. If that could damage data, have the store check
//! the [fencing token](guide::fencing). For data in the same Redis, [`commit`](LockGuard::commit)
//! writes only while the lock is held.
//!
#![doc = include_str!("../docs/rustdoc/links.md")]
#![doc = include_str!("../docs/README.md")]
//!
//! # Cargo features
//!
//! None is on by default.
//!
//! | feature | what it adds |
//! |---|---|
//! | `metrics` | counters, gauges and histograms for the `metrics` crate: see [observing](guide::observing) |
//! | `tls` | [TLS](guide::deployments#tls) with rustls and ring, trusting the system's certificate authorities (CAs) |
//! | `tls-webpki-roots` | `tls`, trusting Mozilla's certificate authorities instead |
//! | `tls-aws-lc-rs` | TLS with rustls and aws-lc-rs, which takes longer to compile |
//!
//! A feature for TLS also affects your program's own use of rustls and of `redis`: see [which one to
//! take](guide::deployments#tls).

#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

// Each chapter is a page under `docs`, where its links lead to the other pages. Here the links of
// `docs/rustdoc/links.md` come before those: of several with one name, Markdown takes the first.
#[cfg(doc)]
pub mod guide {
    //! The chapters of the guide. [The front page](crate#the-guide) groups them by purpose.

    macro_rules! chapters {
        ($($name:ident)*) => {$(
            #[doc = include_str!("../docs/rustdoc/links.md")]
            #[doc = include_str!(concat!("../docs/", stringify!($name), ".md"))]
            pub mod $name {}
        )*};
    }

    chapters! {
        basics benchmarks choosing data deployments failures fencing observing other_libraries
        patterns porting primitives promises shutting_down testing with_lock
    }
}

mod acquire;
mod backend;
pub mod blocking;
mod config;
mod deprecated;
mod error;
mod guard;
mod in_memory;
mod lease;
mod lock;
mod locker;
mod table;
mod telemetry;
mod types;
mod util;
mod watchdog;

pub use config::credentials::Credentials;
#[doc(hidden)]
pub use deprecated::Released;
pub use error::{Cause, Error, Lost, LostReason};
pub use guard::LockGuard;
pub use in_memory::InMemory;
pub use lock::Lock;
pub use lock::campaign::{Campaign, Term};
pub use lock::watch::Watch;
pub use locker::Locker;
pub use locker::builder::Builder;
/// The version of the `redis` crate that this crate uses, for [`Builder::connect_client`],
/// [`LockGuard::commit`] and the [`Cause`] of errors.
#[doc(no_inline)]
pub use redis;
/// What [`LockGuard::lost`] returns, from [`tokio_util`].
#[doc(no_inline)]
pub use tokio_util::sync::CancellationToken;
pub use types::holder::{Holder, Holders, Holds, LockInfo, Waiter};

/// The README's code, compiled.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
