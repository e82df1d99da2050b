//! Distributed locks on Redis, with an RAII guard that renews its own lease and tells you if the
//! lock is lost.
//!
//! ```no_run
//! use redlease::blocking::Locker;
//!
//! # fn build_report() {}
//! # fn commit_report() {}
//! # fn main() -> Result<(), redlease::Error> {
//! let locker = Locker::connect("redis://127.0.0.1/")?; // create one per process
//! let lock = locker.mutex("lock:report"); // a Redis key that you don't use for data
//!
//! {
//!     let guard = lock.lock()?; // blocks until the lock is free
//!     build_report(); // may outlive the 10 s TTL: the lease is renewed in the background
//!     if !guard.is_lost() {
//!         commit_report();
//!     }
//! } // the guard is dropped here, which releases the lock
//! # Ok(()) }
//! ```
//!
//! The types at the root of the crate are the async version of the same API. This example stops a
//! long job if its lock is lost, with [`LockGuard::run_until_lost`]. The cancellation token from
//! [`LockGuard::lost`] tells other tasks and libraries about the loss.
//!
//! ```no_run
//! use redlease::Locker;
//!
//! # async fn long_job(fencing_token: u64) {}
//! # async fn prefetch(lost: redlease::CancellationToken) {}
//! # async fn example() -> Result<(), redlease::Error> {
//! let locker = Locker::connect("redis://127.0.0.1/").await?;
//!
//! let guard = locker.mutex("lock:invoice:42").lock().await?;
//! tokio::spawn(prefetch(guard.lost())); // does not need the lock, but is pointless without it
//! guard.run_until_lost(long_job(guard.fencing_token())).await?;
//! // Unlike a drop, this reports a loss or an outage. Neither undoes the job.
//! if let Err(error) = guard.unlock().await {
//!     eprintln!("the job is done, but unlocking failed: {error}");
//! }
//! # Ok(()) }
//! ```
//!
//! Acquiring a mutex stores a random value in its key, with a time to live (TTL). This gives you a
//! *lease*: the right to hold the lock for a limited time. For as long as the [`LockGuard`] exists,
//! a watchdog on a background thread keeps renewing the lease, and dropping the guard releases the
//! lock. Both are done by Lua scripts that only touch the key if it still contains your value.
//!
//! If the holder crashes, the key expires and the lock becomes free. If the lease cannot be
//! renewed, the guard reports the lock as lost as soon as the lease's deadline passes, regardless
//! of the state of Redis, the network or your runtime.
//!
//! In addition to the [`mutex`](Locker::mutex), there are read-write locks
//! ([`reader`](Locker::reader) and [`writer`](Locker::writer)), semaphores
//! ([`permits`](Locker::permits)) and locks that cover several keys ([`all`](Locker::all)). They
//! all take the same options and return the same guard.
//!
//! The async API requires a tokio runtime. The [`blocking`] module provides the same locks for
//! synchronous code and does not need a runtime. You can convert between the async and blocking
//! types.
//!
//! You do not need Redis for unit tests. [`Locker::in_memory`] supports the same locks, and lockers
//! that share an [`InMemory`] store exclude each other just like separate processes do.
//!
//! **A lease does not prevent late writes.** A paused process can resume after its lease has
//! expired, and Redis can lose a lock in a failover. If that could corrupt your data, have your
//! database check the [fencing token](guide::fencing). If the data is in the same Redis as the
//! lock, use [`commit`](LockGuard::commit), which only writes while the lock is held. The guide
//! lists [what to configure, and when there can be two holders](guide::production).
//!
#![doc = include_str!("../docs/rustdoc/links.md")]
#![doc = include_str!("../docs/README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

// Each chapter is a Markdown page in `docs`, whose links point to the other pages. For rustdoc, we
// override those links by including `docs/rustdoc/links.md` first: when a link is defined more than
// once, Markdown uses the first definition.
#[cfg(doc)]
pub mod guide {
    //! The user guide. See the [crate documentation](crate#the-guide) for a table of contents.

    macro_rules! chapters {
        ($($name:ident $(+ $appendix:expr;)?)*) => {$(
            #[doc = include_str!("../docs/rustdoc/links.md")]
            #[doc = include_str!(concat!("../docs/", stringify!($name), ".md"))]
            $(#[doc = $appendix])?
            pub mod $name {}
        )*};
    }

    chapters! {
        basics benchmarks busy_locks choosing cluster data deployments failures fencing
        host_programs kubernetes maintenance one_address one_server other_libraries patterns
        pitfalls porting primitives production promises quorum sentinel shutting_down testing
        with_lock
        // Rustdoc cannot link to a file, so the page includes the alerting rules instead.
        observing + concat!(
            "## The rule file\n```yaml\n", include_str!("../docs/alerts.yml"), "```"
        );
    }
}

mod acquire;
mod backend;
pub mod blocking;
mod config;
mod engine;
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

pub use config::credentials::Credentials;
pub use error::{Cause, Error, Lost, LostReason};
pub use guard::LockGuard;
pub use in_memory::InMemory;
pub use lock::Lock;
pub use lock::campaign::{Campaign, Term};
pub use lock::watch::Watch;
pub use locker::Locker;
pub use locker::builder::Builder;
/// A re-export of the `redis` crate, whose types are used by [`Builder::connect_client`],
/// [`LockGuard::commit`] and [`Cause`].
#[doc(no_inline)]
pub use redis;
/// A re-export of the [`tokio_util`] type that [`LockGuard::lost`] returns.
#[doc(no_inline)]
pub use tokio_util::sync::CancellationToken;
pub use types::holder::{Holder, Holders, Holds, LockInfo, Waiter};

/// Compiles the examples in the README as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

// Lets the unit tests share helpers with the test programs, which import the crate by its name.
#[cfg(test)]
extern crate self as redlease;
