//! Host name resolution.

use std::net::{SocketAddr, ToSocketAddrs};
use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, io};

use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;

use crate::util::fork::PerProcess;
use crate::util::thread::run_on_thread;

/// A lookup cannot be cancelled, so retries would pile up threads while the resolver hangs. The
/// limit is the default size of tokio's blocking pool.
static LOOKUPS: PerProcess<Semaphore> = PerProcess::new(|| Semaphore::new(512));

type Answer = io::Result<Vec<SocketAddr>>;
type LookUp = dyn Fn(String, u16) -> BoxFuture<'static, Answer> + Send + Sync + RefUnwindSafe;

/// Resolves the host names of one locker, and counts its slow lookups. Clones share the count.
#[derive(Clone)]
pub(crate) struct Resolver {
    look_up: Arc<LookUp>,
    slow_lookups: Arc<AtomicU64>,
}

impl Resolver {
    /// Creates a resolver that calls `look_up` with a host name and a port.
    pub(crate) fn new<F>(
        look_up: impl Fn(String, u16) -> F + Send + Sync + RefUnwindSafe + 'static,
    ) -> Self
    where
        F: Future<Output = Answer> + Send + 'static,
    {
        Self {
            look_up: Arc::new(move |host, port| Box::pin(look_up(host, port))),
            slow_lookups: Arc::default(),
        }
    }

    /// Stops sharing the count, which the clones of a builder would otherwise do.
    pub(crate) fn detach(&mut self) {
        self.slow_lookups = Arc::default();
    }

    /// Resolves a host name. On success, the list is never empty.
    pub(crate) async fn addresses_of(&self, host: &str, port: u16) -> Answer {
        at_least_one((self.look_up)(host.to_owned(), port).await?)
    }

    pub(crate) fn count_slow_lookup(&self) {
        self.slow_lookups.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn slow_lookups(&self) -> u64 {
        self.slow_lookups.load(Ordering::Relaxed)
    }
}

impl Default for Resolver {
    fn default() -> Self {
        Self::new(ask_system)
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

async fn ask_system(host: String, port: u16) -> Answer {
    let permit = LOOKUPS.get().acquire().await.map_err(io::Error::other)?;
    let lookup = run_on_thread("resolve the host name", move || {
        let _permit = permit;
        (host, port).to_socket_addrs()
    });
    Ok(lookup.await??.collect())
}

/// Fails if `addresses` is empty. A name can exist without any addresses, for example while a
/// service has no running instances. This is an I/O error, so that it is retried (P13).
pub(crate) fn at_least_one(addresses: Vec<SocketAddr>) -> Answer {
    if addresses.is_empty() {
        return Err(io::Error::new(
            io::ErrorKind::NotFound,
            "No address found for host",
        ));
    }
    Ok(addresses)
}
