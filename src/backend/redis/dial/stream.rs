//! Opens the underlying stream that redis-rs sends requests over.

use std::net::SocketAddr;

use futures_util::future::select_ok;
use redis::aio::{MultiplexedConnection, PubSub};
use redis::io::AsyncDNSResolver;
use redis::{
    AsyncConnectionConfig, Client, ConnectionAddr, ConnectionInfo, RedisFuture, RedisResult,
};
use tokio_util::task::AbortOnDropHandle;

pub(crate) use crate::backend::redis::connection::transport::Dialled;
use crate::backend::redis::errors::server_error::without_arguments;
use crate::config::tls::Handshake;
use crate::util::task::spawn_boxed;

/// Opens a connection for requests. `addresses` are those of the host in `info`.
pub(crate) async fn connect(
    info: ConnectionInfo,
    addresses: &[SocketAddr],
    handshake: &Handshake,
    config: AsyncConnectionConfig,
) -> RedisResult<Dialled> {
    let Some(socket) = handshake.dial(&info, addresses).await? else {
        let client = Client::open(info)?;
        let config = config.set_dns_resolver(KnownAddresses(addresses.to_vec()));
        let opening = client.get_multiplexed_async_connection_with_config(&config);
        return Ok(Dialled {
            stream: opening.await.map_err(without_arguments)?,
            driver: None,
        });
    };
    let opening = MultiplexedConnection::new_with_config(info.redis_settings(), socket, config);
    let (stream, driver) = opening.await.map_err(without_arguments)?;
    Ok(Dialled {
        stream,
        driver: Some(AbortOnDropHandle::new(spawn_boxed(driver))),
    })
}

/// Opens a connection for subscriptions.
pub(crate) async fn connect_pubsub(
    info: ConnectionInfo,
    addresses: &[SocketAddr],
    handshake: &Handshake,
) -> RedisResult<PubSub> {
    match handshake.dial(&info, addresses).await? {
        Some(stream) => PubSub::new(info.redis_settings(), stream).await,
        None => connect_pubsub_via_client(info, addresses).await,
    }
}

/// Opens a pub/sub connection through a redis-rs `Client`.
///
/// redis-rs does not accept a custom resolver for pub/sub, so we give it IP addresses. With TLS, it
/// needs the host name and repeats the lookup. That panics if it cannot spawn a thread, but our own
/// lookup has just shown that it can.
async fn connect_pubsub_via_client(
    info: ConnectionInfo,
    addresses: &[SocketAddr],
) -> RedisResult<PubSub> {
    let open = |info| Box::pin(async { Client::open(info)?.get_async_pubsub().await });
    if !matches!(info.addr(), ConnectionAddr::Tcp(..)) {
        return open(info).await;
    }
    let attempts = addresses.iter().map(|address| {
        let address = ConnectionAddr::Tcp(address.ip().to_string(), address.port());
        open(info.clone().set_addr(address))
    });
    let (connection, _) = select_ok(attempts).await?;
    Ok(connection)
}

/// Gives redis-rs the addresses that we have already looked up.
struct KnownAddresses(Vec<SocketAddr>);

impl AsyncDNSResolver for KnownAddresses {
    fn resolve<'a, 'b: 'a>(
        &'a self,
        _host: &'b str,
        _port: u16,
    ) -> RedisFuture<'a, Box<dyn Iterator<Item = SocketAddr> + Send + 'a>> {
        Box::pin(async move { Ok(Box::new(self.0.iter().copied()) as _) })
    }
}
