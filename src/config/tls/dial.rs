//! Opens connections with TLS over rustls.
//!
//! All connections of a locker share one rustls configuration, so that they can resume sessions. On
//! both sides, that takes a fraction of the processor time of a full handshake. redis-rs would create a
//! configuration for each connection, and read the system's certificate authorities each time.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::select_ok;
use parking_lot::Mutex;
use redis::io::tcp::TcpSettings;
use redis::io::tcp::socket2::SockRef;
use redis::{
    Client, ClientTlsConfig, ConnectionAddr, ConnectionInfo, RedisResult, TlsCertificates,
};
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::config::tls::advice::with_advice;
use crate::config::tls::pem;
use crate::config::tls::with_rustls::{
    Certificates, ClientCertificate, Identity, check_identity, config, is_about_a_certificate,
    is_alert, parse_name, parse_roots,
};
use crate::error::{Cause, Error};
use crate::util::dns::addresses_of;

/// Many lockers may reconnect at the same time, so they share the system's authorities for this long.
const ROOTS_CACHE_TIME: Duration = Duration::from_secs(1);

pub(crate) type Stream = TlsStream<TcpStream>;

/// The TLS settings of a locker.
pub(crate) struct Tls {
    /// The certificate authorities to trust. `None`: the system's.
    roots: Option<Arc<RootCertStore>>,
    client: Option<ClientCertificate>,
    /// The name in the certificate of a server that is reached at an IP address.
    server_name: Option<ServerName<'static>>,
    /// The client certificate of the last connection, and the rustls configuration with it.
    /// Forgotten when the certificate of a server is rejected: the next connection reads the
    /// authorities again, because there may be new ones.
    cached: Mutex<Option<(Option<Identity>, Arc<ClientConfig>)>>,
}

/// The settings for the handshake of one connection. Holds `None` if redis-rs opens the connection.
#[derive(Default)]
pub(crate) struct Handshake(Option<(Arc<Tls>, Arc<ClientConfig>)>);

impl Tls {
    /// Parses and checks the certificates of a builder.
    pub(crate) fn new(certificates: &Certificates) -> Result<Self, Error> {
        let roots = certificates.roots.as_deref().map(parse_roots).transpose()?;
        if let Some(ClientCertificate::Fixed(client)) = &certificates.client {
            check_identity(client)?;
        }
        let server_name = certificates.server_name.as_deref().map(parse_name);
        Ok(Self {
            roots: roots.map(Arc::new),
            client: certificates.client.clone(),
            server_name: server_name.transpose()?,
            cached: Mutex::default(),
        })
    }

    /// Prepares the handshake of a connection. Returns the settings to open it with.
    ///
    /// redis-rs opens the connection itself in these cases:
    ///
    /// * The connection has no TLS.
    /// * The user's client has TLS settings of its own, which cannot be read.
    /// * Certificates are not checked: a program has to enable a feature of redis-rs for that.
    /// * The system has no certificate authorities: redis-rs may have some compiled in.
    pub(crate) async fn prepare(
        self: &Arc<Self>,
        info: ConnectionInfo,
    ) -> Result<(ConnectionInfo, Handshake), Cause> {
        let ConnectionAddr::TcpTls {
            insecure,
            tls_params: None,
            ..
        } = info.addr()
        else {
            return Ok((info, Handshake::default()));
        };
        let client = match &self.client {
            Some(ClientCertificate::Fixed(identity)) => Some(identity.clone()),
            Some(ClientCertificate::Provided(provider)) => Some(provider.get().await?),
            None => None,
        };
        if !insecure && let Some(config) = self.config(client.as_ref()).await? {
            return Ok((info, Handshake(Some((Arc::clone(self), config)))));
        }
        let Some(identity) = client else {
            return Ok((info, Handshake::default()));
        };
        Ok((with_identity(info, &identity)?, Handshake::default()))
    }

    /// The configuration for a client certificate. `None` if the system has no authorities.
    async fn config(&self, client: Option<&Identity>) -> Result<Option<Arc<ClientConfig>>, Cause> {
        if let Some((known, config)) = &*self.cached.lock()
            && known.as_ref() == client
        {
            return Ok(Some(Arc::clone(config)));
        }
        let roots = match &self.roots {
            Some(roots) => Arc::clone(roots),
            None => match spawn_blocking(default_roots).await {
                Ok(Some(roots)) => roots,
                Ok(None) | Err(_) => return Ok(None),
            },
        };
        let config = Arc::new(config(roots, client).map_err(Cause::new)?);
        *self.cached.lock() = Some((client.cloned(), Arc::clone(&config)));
        Ok(Some(config))
    }

    /// Opens a stream to one address of a host.
    async fn dial(
        &self,
        config: &Arc<ClientConfig>,
        address: SocketAddr,
        name: ServerName<'static>,
        settings: &TcpSettings,
    ) -> RedisResult<Stream> {
        let mut stream = open(Arc::clone(config), address, name.clone(), settings).await;
        // The alert may be about the session that was offered, and rustls would offer that session
        // again each time. So the second handshake offers none. Redis sends such an alert with TLS 1.2,
        // client certificates and `tls-session-caching no`.
        if stream.as_ref().is_err_and(is_alert) {
            let mut without_sessions = ClientConfig::clone(config);
            without_sessions.resumption = Resumption::disabled();
            stream = open(Arc::new(without_sessions), address, name, settings).await;
        }
        stream.map_err(|error| {
            if is_about_a_certificate(&error) {
                *self.cached.lock() = None;
            }
            with_advice(error).into()
        })
    }
}

impl Handshake {
    /// Opens the stream of a connection. Returns `None` if redis-rs has to do so. Tries all
    /// addresses of a host at the same time, like redis-rs.
    pub(crate) async fn dial(&self, info: &ConnectionInfo) -> RedisResult<Option<Stream>> {
        let (Some((tls, config)), ConnectionAddr::TcpTls { host, port, .. }) =
            (&self.0, info.addr())
        else {
            return Ok(None);
        };
        let name = match (ServerName::try_from(host.as_str())?, &tls.server_name) {
            (ServerName::IpAddress(_), Some(name)) => name.clone(),
            (name, _) => name.to_owned(),
        };
        let addresses = addresses_of(host, *port).await?.into_iter();
        let settings = info.tcp_settings();
        let dialled: Vec<_> = addresses
            .map(|address| Box::pin(tls.dial(config, address, name.clone(), settings)))
            .collect();
        let (stream, _) = select_ok(dialled).await?;
        Ok(Some(stream))
    }
}

/// Adds a client certificate to the settings of a connection that redis-rs opens.
fn with_identity(info: ConnectionInfo, identity: &Identity) -> Result<ConnectionInfo, Cause> {
    check_identity(identity).map_err(Cause::new)?;
    let (certificate, key) = identity;
    let certificates = TlsCertificates {
        client_tls: Some(ClientTlsConfig {
            client_cert: pem::tidy(certificate).into(),
            client_key: pem::tidy(key).into(),
        }),
        root_cert: None,
    };
    // The error of redis-rs may quote the key, so a fixed text replaces it.
    let refused = "the crate `redis` does not accept the client certificate or its key";
    let client = Client::build_with_tls(info, certificates);
    let client = client.map_err(|_| Cause::new(io::Error::other(refused)))?;
    Ok(client.get_connection_info().clone())
}

/// Connects to an address, and makes one handshake.
async fn open(
    config: Arc<ClientConfig>,
    address: SocketAddr,
    name: ServerName<'static>,
    settings: &TcpSettings,
) -> io::Result<Stream> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(settings.nodelay())?;
    if let Some(keepalive) = settings.keepalive() {
        SockRef::from(&socket).set_tcp_keepalive(keepalive)?;
    }
    #[cfg(any(target_os = "android", target_os = "fuchsia", target_os = "linux"))]
    SockRef::from(&socket).set_tcp_user_timeout(settings.user_timeout())?;
    TlsConnector::from(config).connect(name, socket).await
}

/// The certificate authorities that are trusted if the user sets none. `None` if there are none.
fn default_roots() -> Option<Arc<RootCertStore>> {
    static CACHE: Mutex<Option<(Instant, Arc<RootCertStore>)>> = Mutex::new(None);
    let mut cache = CACHE.lock();
    if let Some((read_at, roots)) = &*cache
        && read_at.elapsed() < ROOTS_CACHE_TIME
    {
        return Some(Arc::clone(roots));
    }
    let mut roots = RootCertStore::empty();
    #[cfg(feature = "tls-webpki-roots")]
    roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
    #[cfg(not(feature = "tls-webpki-roots"))]
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let roots = Some(Arc::new(roots)).filter(|roots| !roots.is_empty())?;
    *cache = Some((Instant::now(), Arc::clone(&roots)));
    Some(roots)
}
