//! Looks up the addresses of a host.

use std::io;
use std::net::SocketAddr;

use tokio::net::lookup_host;

/// Returns the addresses of a host, of which there is at least one.
pub(crate) async fn addresses_of(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    at_least_one(lookup_host((host, port)).await?.collect())
}

/// A name server can know a host but no address of it, as while a service has no server.
pub(crate) fn at_least_one(addresses: Vec<SocketAddr>) -> io::Result<Vec<SocketAddr>> {
    if addresses.is_empty() {
        return Err(io::Error::new(
            io::ErrorKind::NotFound,
            "No address found for host",
        ));
    }
    Ok(addresses)
}
