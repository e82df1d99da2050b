//! Opens the underlying stream that redis-rs sends requests over.

use std::net::SocketAddr;

use futures_util::future::select_ok;
use redis::aio::{MultiplexedConnection, PubSub};
use redis::io::AsyncDNSResolver;
use redis::{
    AsyncConnectionConfig, Client, ConnectionAddr, ConnectionInfo, RedisFuture, RedisResult,
};
use tokio_util::task::AbortOnDropHandle;

use crate::backend::redis::connection::server_error::without_arguments;
use crate::config::tls::Handshake;
use crate::util::dns::addresses_of;

/// An open redis-rs connection.
pub(crate) struct Dialled {
    pub(crate) stream: MultiplexedConnection,
    /// The task that drives the connection, or `None` if redis-rs spawned its own. The connection
    /// closes when the task ends.
    pub(crate) driver: Option<AbortOnDropHandle<()>>,
}

/// Opens a connection for requests.
pub(crate) async fn connect(
    info: ConnectionInfo,
    handshake: &Handshake,
    config: AsyncConnectionConfig,
) -> RedisResult<Dialled> {
    let Some(socket) = handshake.dial(&info).await? else {
        let client = Client::open(info)?;
        let config = config.set_dns_resolver(Resolver);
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
        driver: Some(AbortOnDropHandle::new(tokio::spawn(driver))),
    })
}

/// Opens a connection for subscriptions.
pub(crate) async fn connect_pubsub(
    info: ConnectionInfo,
    handshake: &Handshake,
) -> RedisResult<PubSub> {
    match handshake.dial(&info).await? {
        Some(stream) => PubSub::new(info.redis_settings(), stream).await,
        None => connect_pubsub_via_client(info).await,
    }
}

/// Opens a pub/sub connection through a redis-rs `Client`.
///
/// redis-rs does not accept a custom resolver for pub/sub, and its built-in one panics if it cannot
/// spawn a thread, so we resolve the host first.
async fn connect_pubsub_via_client(info: ConnectionInfo) -> RedisResult<PubSub> {
    let open = |info| Box::pin(async { Client::open(info)?.get_async_pubsub().await });
    match info.addr() {
        ConnectionAddr::Tcp(host, port) => {
            let addresses = addresses_of(host, *port).await?.into_iter();
            let attempts = addresses.map(|address| {
                let address = ConnectionAddr::Tcp(address.ip().to_string(), *port);
                open(info.clone().set_addr(address))
            });
            let (connection, _) = select_ok(attempts).await?;
            return Ok(connection);
        }
        // The TLS handshake needs the host name, so the result is unused. The lookup only checks
        // that a thread can be spawned.
        ConnectionAddr::TcpTls { host, port, .. } => drop(addresses_of(host, *port).await?),
        _ => {}
    }
    open(info).await
}

/// A resolver that reports a host with no addresses as an I/O error, so that it is retried (P13).
/// The redis-rs resolver reports it as a configuration error, which is never retried.
struct Resolver;

impl AsyncDNSResolver for Resolver {
    fn resolve<'a, 'b: 'a>(
        &'a self,
        host: &'b str,
        port: u16,
    ) -> RedisFuture<'a, Box<dyn Iterator<Item = SocketAddr> + Send + 'a>> {
        Box::pin(async move { Ok(Box::new(addresses_of(host, port).await?.into_iter()) as _) })
    }
}
