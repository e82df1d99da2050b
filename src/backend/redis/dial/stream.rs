//! Opens the underlying stream that redis-rs sends requests over, to a server or to a sentinel.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::select_ok;
use redis::aio::{MultiplexedConnection, PubSub};
use redis::io::AsyncDNSResolver;
use redis::{
    AsyncConnectionConfig, Client, ConnectionAddr, ConnectionInfo, RedisConnectionInfo,
    RedisFuture, RedisResult,
};
use tokio_util::task::AbortOnDropHandle;

use crate::backend::redis::connection::transport::Dialled;
use crate::backend::redis::errors::server_error::without_arguments;
use crate::config::tls::{Handshake, Tls};
use crate::error::Cause;
use crate::util::task::spawn_boxed;

/// The settings and certificates for one attempt to reach a host.
///
/// The caller looks up the host's addresses, and enforces its own timeouts. The errors never
/// contain a password, even if the server echoes it.
pub(crate) struct Dialler {
    pub(super) info: ConnectionInfo,
    handshake: Handshake,
}

impl Dialler {
    /// Fetches the current certificates, if the connection needs any.
    pub(crate) async fn new(info: ConnectionInfo, tls: &Arc<Tls>) -> Result<Self, Cause> {
        let (info, handshake) = tls.prepare(info).await?;
        Ok(Self { info, handshake })
    }

    /// Opens a connection for requests, which redis-rs sets up according to `settings`.
    pub(crate) async fn connect(
        &self,
        addresses: &[SocketAddr],
        settings: RedisConnectionInfo,
        config: AsyncConnectionConfig,
    ) -> RedisResult<Dialled> {
        let config = config
            .set_connection_timeout(None)
            .set_response_timeout(None);
        let Some(socket) = self.handshake.dial(&self.info, addresses).await? else {
            let client = Client::open(self.info.clone().set_redis_settings(settings))?;
            let config = config.set_dns_resolver(KnownAddresses(addresses.to_vec()));
            let opening = client.get_multiplexed_async_connection_with_config(&config);
            return Ok(Dialled {
                stream: opening.await.map_err(without_arguments)?,
                driver: None,
            });
        };
        let opening = MultiplexedConnection::new_with_config(&settings, socket, config);
        let (stream, driver) = opening.await.map_err(without_arguments)?;
        Ok(Dialled {
            stream,
            driver: Some(AbortOnDropHandle::new(spawn_boxed(driver))),
        })
    }

    /// Opens a connection for subscriptions.
    pub(crate) async fn connect_pubsub(self, addresses: &[SocketAddr]) -> RedisResult<PubSub> {
        let opened = match self.handshake.dial(&self.info, addresses).await? {
            Some(socket) => PubSub::new(self.info.redis_settings(), socket).await,
            None => connect_pubsub_via_client(self.info, addresses).await,
        };
        opened.map_err(without_arguments)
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
