//! Opens the stream of a connection, over which redis-rs sends its requests.

use std::net::SocketAddr;

use redis::aio::{MultiplexedConnection, PubSub};
use redis::io::AsyncDNSResolver;
use redis::{AsyncConnectionConfig, Client, ConnectionInfo, RedisFuture, RedisResult};
use tokio_util::task::AbortOnDropHandle;

use crate::backend::redis::connection::server_error::without_arguments;
use crate::config::tls::Handshake;
use crate::util::dns::addresses_of;

/// An open connection of redis-rs.
pub(crate) struct Dialled {
    pub(crate) stream: MultiplexedConnection,
    /// The task that drives the connection, unless redis-rs has started one. The connection ends with
    /// the task.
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
pub(crate) async fn listen(info: ConnectionInfo, handshake: &Handshake) -> RedisResult<PubSub> {
    match handshake.dial(&info).await? {
        Some(stream) => PubSub::new(info.redis_settings(), stream).await,
        None => Client::open(info)?.get_async_pubsub().await,
    }
}

/// The resolver of redis-rs reports a host without an address as invalid settings, which are never retried.
/// This one reports an I/O error (P13).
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
