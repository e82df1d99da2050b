//! Host name resolution.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

use tokio::sync::Semaphore;

use crate::util::fork::PerProcess;
use crate::util::thread::run_on_thread;

/// A lookup cannot be cancelled, so retries would pile up threads while the resolver hangs. The
/// limit is the default size of tokio's blocking pool.
static LOOKUPS: PerProcess<Semaphore> = PerProcess::new(|| Semaphore::new(512));

/// Resolves a host name. On success, the list is never empty.
pub(crate) async fn addresses_of(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let permit = LOOKUPS.get().acquire().await.map_err(io::Error::other)?;
    let host = host.to_owned();
    let lookup = run_on_thread("resolve the host name", move || {
        let _permit = permit;
        (host, port).to_socket_addrs()
    });
    at_least_one(lookup.await??.collect())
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
