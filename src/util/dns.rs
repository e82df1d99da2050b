//! Host name resolution.

use std::io;
use std::net::SocketAddr;

use tokio::net::lookup_host;

/// Resolves a host name. On success, the list is never empty.
pub(crate) async fn addresses_of(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    at_least_one(lookup_host((host, port)).await?.collect())
}

/// Fails if `addresses` is empty. A name can exist without any addresses, for example while a
/// service has no running instances.
pub(crate) fn at_least_one(addresses: Vec<SocketAddr>) -> io::Result<Vec<SocketAddr>> {
    if addresses.is_empty() {
        return Err(io::Error::new(
            io::ErrorKind::NotFound,
            "No address found for host",
        ));
    }
    Ok(addresses)
}
