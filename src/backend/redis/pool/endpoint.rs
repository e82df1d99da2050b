//! `Endpoint`: decides to which server the connections of one [`Connections`](super::Connections) lead.
//! `AddressMap` translates the addresses that a cluster or sentinels announce.

use std::fmt;
use std::future::ready;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use redis::ConnectionAddr;
use tokio::time::Instant;

use crate::backend::BackendFuture;
use crate::backend::redis::connection::Connection;
use crate::util::panic::catch_panic;

/// Where connections lead. The server can change, as after a failover.
///
/// By default, the server is always the one whose address is in the settings of the connections.
pub(crate) trait Endpoint: Send + Sync + 'static {
    /// The server to connect to now. `None` if the server never changes.
    fn find(&self, _deadline: Instant) -> BackendFuture<'_, Option<FoundServer>> {
        Box::pin(ready(Ok(None)))
    }

    /// Called when the server of this name could not be reached, or is not a master.
    fn on_unavailable(&self, _server: &str) {}

    /// When the failover in progress is expected to have replaced the server. `None` if there is none.
    fn failover_ends_by(&self) -> Option<Instant> {
        None
    }

    /// Whether the connections carry locks, and so ask the server for pushes.
    fn wants_pushes(&self) -> bool {
        true
    }

    /// Fails if a connection that was just opened must not be used.
    fn admit<'a>(
        &'a self,
        _connection: &'a Connection,
        _deadline: Instant,
    ) -> BackendFuture<'a, ()> {
        Box::pin(ready(Ok(())))
    }

    /// The name of the current server in messages. While no server is known, this is the name of the
    /// endpoint. `None` if the server never changes.
    fn current_server(&self) -> Option<Arc<str>> {
        None
    }

    /// The cluster or the sentinels that announced the address. `None` if the user gave the address.
    fn announced_by(&self) -> Option<Arc<str>> {
        None
    }

    /// In a cluster, a hash tag in one of the server's slots. A message to a channel with this tag goes
    /// only to this server.
    fn tag(&self) -> Option<String> {
        None
    }

    /// Called when the slot of the [tag](Self::tag) is no longer on the server.
    fn on_moved_tag(&self) {}
}

/// A server that an endpoint leads to now.
#[derive(Clone)]
pub(crate) struct FoundServer {
    pub(crate) address: ConnectionAddr,
    /// The name of the server in messages.
    pub(crate) name: Arc<str>,
}

/// An endpoint that always leads to the same server.
pub(crate) struct FixedEndpoint;

impl Endpoint for FixedEndpoint {}

/// Makes an address with the TLS settings of `model`.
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

/// The user's function that translates an announced address into one that this process can reach.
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

// Panics of the function are caught.
impl UnwindSafe for AddressMap {}
impl RefUnwindSafe for AddressMap {}

impl fmt::Debug for AddressMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AddressMap").finish_non_exhaustive()
    }
}

/// Names an unreachable server for messages. If the address was announced, the name also says by whom,
/// and what the address map made of the address.
pub(super) fn describe_server(
    endpoint: &dyn Endpoint,
    server: &str,
    reached: &ConnectionAddr,
) -> Arc<str> {
    let reached = reached.to_string();
    match endpoint.announced_by() {
        None => server.into(),
        // The name of a master begins with the name that the sentinels know.
        Some(by) if server.ends_with(&reached) => format!("{server} (announced by {by})").into(),
        Some(by) => format!("{reached} (announced by {by} as {server})").into(),
    }
}
