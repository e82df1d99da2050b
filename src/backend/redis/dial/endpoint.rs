//! Defines `Endpoint`, which chooses the server that a pool connects to, and `AddressMap`, which
//! translates addresses announced by a cluster or by Sentinel.

use std::fmt;
use std::future::ready;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::time::Duration;

use redis::ConnectionAddr;
use tokio::time::Instant;

use crate::backend::BackendFuture;
use crate::backend::redis::connection::Connection;
use crate::backend::redis::dial::lookups::Lookups;
use crate::util::panic::catch_panic;

/// Chooses the server to connect to. The server can change, for example after a failover.
///
/// The default methods always use the address in the connection settings.
pub(crate) trait Endpoint: Send + Sync + 'static {
    /// Returns the server to connect to now, or `None` if the server never changes.
    fn find(&self, _deadline: Instant) -> BackendFuture<'_, Option<FoundServer>> {
        Box::pin(ready(Ok(None)))
    }

    /// Returns the DNS lookups that [`find`](Self::find) depends on.
    fn lookups(&self) -> Vec<&Lookups> {
        Vec::new()
    }

    /// Called when the locker has connected, and the server has passed its checks.
    fn on_locker_connected(&self) {}

    /// Called when the named server is unreachable or is not a master.
    fn on_unavailable(&self, _server: &str) {}

    /// Returns when the current failover is expected to finish, or `None` if none is in progress.
    fn failover_ends_by(&self) -> Option<Instant> {
        None
    }

    /// Returns `true` if the connections are used for locks, and therefore need pushes.
    fn wants_pushes(&self) -> bool {
        true
    }

    /// Checks a newly opened connection, and returns an error if it must not be used.
    fn admit<'a>(
        &'a self,
        _connection: &'a Connection,
        _deadline: Instant,
    ) -> BackendFuture<'a, ()> {
        Box::pin(ready(Ok(())))
    }

    /// Returns the sentinels or the cluster that can replace the server, if we know of any.
    fn monitors(&self) -> Option<&dyn Monitors> {
        None
    }

    /// Returns `false` if the named server is known to have been replaced.
    fn is_current(&self, _server: &str) -> bool {
        true
    }

    /// Returns the current server's name for messages, or the endpoint's own name while no server
    /// is known. Returns `None` if the server never changes.
    fn current_server(&self) -> Option<Arc<str>> {
        None
    }

    /// Returns the name of the cluster or sentinels that announced the address, or `None` if the
    /// user supplied it.
    fn announced_by(&self) -> Option<Arc<str>> {
        None
    }

    /// Returns `true` if the server belongs to a cluster that the locker has connected to, even if
    /// this pool has never reached it.
    fn is_in_connected_cluster(&self) -> bool {
        false
    }

    /// In a cluster, returns a hash tag that maps to one of this server's slots. Messages on a
    /// channel with this tag go only to this server.
    fn tag(&self) -> Option<String> {
        None
    }

    /// Called when the slot of the [tag](Self::tag) has moved to another server.
    fn on_moved_tag(&self) {}
}

/// The servers whose majority decides on a failover.
pub(crate) trait Monitors: Send + Sync {
    /// Fails unless half of them confirm that the named server has not been replaced. The others are
    /// then too few for a failover. Returns when they were asked.
    fn vouch_for<'a>(
        &'a self,
        server: &'a Arc<str>,
        timeout: Duration,
    ) -> BackendFuture<'a, std::time::Instant>;
}

/// The server that an endpoint currently points to.
#[derive(Clone)]
pub(crate) struct FoundServer {
    pub(crate) address: ConnectionAddr,
    /// The server's name, for messages.
    pub(crate) name: Arc<str>,
    /// How long finding the server was delayed by a slow DNS lookup.
    pub(crate) dns_delay: Duration,
}

/// An endpoint that always points to the same server.
pub(crate) struct FixedEndpoint;

impl Endpoint for FixedEndpoint {}

/// Creates an address with the same TLS settings as `model`.
pub(crate) fn with_same_tls(model: &ConnectionAddr, host: String, port: u16) -> ConnectionAddr {
    match model {
        ConnectionAddr::TcpTls {
            insecure,
            tls_params,
            ..
        } => ConnectionAddr::TcpTls {
            host,
            port,
            insecure: *insecure,
            tls_params: tls_params.clone(),
        },
        _ => ConnectionAddr::Tcp(host, port),
    }
}

type Map = dyn Fn(&str, u16) -> (String, u16) + Send + Sync;

/// A user-supplied function that translates an announced address into one this process can reach.
#[derive(Clone)]
pub(crate) struct AddressMap(Arc<Map>);

impl AddressMap {
    pub(crate) fn new(map: impl Fn(&str, u16) -> (String, u16) + Send + Sync + 'static) -> Self {
        Self(Arc::new(map))
    }

    /// Maps an announced address. Returns `None` if the function panics.
    pub(super) fn apply(&self, announced: &ConnectionAddr) -> Option<ConnectionAddr> {
        let (ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. }) =
            announced
        else {
            return Some(announced.clone());
        };
        let (host, port) = catch_panic(|| (self.0)(host, *port))?;
        Some(with_same_tls(announced, host, port))
    }
}

// `apply` catches any panic in the user's function.
impl UnwindSafe for AddressMap {}
impl RefUnwindSafe for AddressMap {}

impl fmt::Debug for AddressMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AddressMap").finish_non_exhaustive()
    }
}

/// Describes an unreachable server for error messages. For an announced address, the description
/// includes who announced it and what the address map translated it to.
pub(super) fn describe_server(
    endpoint: &dyn Endpoint,
    server: &str,
    reached: &ConnectionAddr,
) -> Arc<str> {
    let reached = reached.to_string();
    match endpoint.announced_by() {
        None => server.into(),
        // A Sentinel master's name has its Sentinel name in front of the address, so compare only
        // the end.
        Some(by) if server.ends_with(&reached) => format!("{server} (announced by {by})").into(),
        Some(by) => format!("{reached} (announced by {by} as {server})").into(),
    }
}
