//! Opens TLS connections using rustls.
//!
//! All connections of a locker share one rustls configuration, which lets them resume sessions.
//! Resuming takes a fraction of the CPU time of a full handshake, on both the client and the
//! server. If we left this to redis-rs, it would build a new configuration for every connection.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, PoisonError};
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
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::config::tls::advice::with_advice;
use crate::config::tls::pem;
use crate::config::tls::with_rustls::{
    Certificates, ClientCertificate, Identity, check_identity, config, is_alert,
    is_certificate_error, parse_name, parse_roots,
};
use crate::error::{Cause, Error};
use crate::util::fork::PerProcess;
use crate::util::thread::run_on_thread;

/// How long to cache the system's CA certificates, since many lockers may reconnect at the same
/// time.
const ROOTS_CACHE_TIME: Duration = Duration::from_secs(1);

pub(crate) type Stream = TlsStream<TcpStream>;

/// The TLS settings of a locker.
pub(crate) struct Tls {
    /// The CAs to trust, or `None` to use the system's.
    roots: Option<Arc<RootCertStore>>,
    client: Option<ClientCertificate>,
    /// The name to expect in the certificate when connecting to an IP address.
    server_name: Option<ServerName<'static>>,
    /// The most recently used client certificate and the rustls configuration built for it. This is
    /// cleared when we reject a server's certificate, so that the next connection picks up any
    /// newly installed CAs.
    cached: Mutex<Option<(Option<Identity>, Arc<ClientConfig>)>>,
}

/// The handshake settings for one connection, or `None` if redis-rs opens the connection.
#[derive(Default)]
pub(crate) struct Handshake(Option<(Arc<Tls>, Arc<ClientConfig>)>);

impl Tls {
    /// Parses and validates the certificates set on a builder.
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

    /// Prepares the handshake for a connection, and returns the settings to open it with.
    ///
    /// We let redis-rs open the connection in the following cases:
    ///
    /// * The connection does not use TLS.
    /// * The user's client has its own TLS settings, which we cannot read.
    /// * Certificate verification is disabled, which requires the program to enable a redis-rs
    ///   feature.
    /// * The system has no CA certificates. redis-rs may have some compiled in.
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

    /// Returns the rustls configuration for a client certificate, or `None` if the system has no CA
    /// certificates.
    async fn config(&self, client: Option<&Identity>) -> Result<Option<Arc<ClientConfig>>, Cause> {
        if let Some((known, config)) = &*self.cached.lock()
            && known.as_ref() == client
        {
            return Ok(Some(Arc::clone(config)));
        }
        let roots = match &self.roots {
            Some(roots) => Arc::clone(roots),
            None => {
                let loaded = run_on_thread("load the root certificates", default_roots).await;
                match loaded.map_err(Cause::new)?? {
                    Some(roots) => roots,
                    None => return Ok(None),
                }
            }
        };
        let config = Arc::new(config(roots, client).map_err(Cause::new)?);
        *self.cached.lock() = Some((client.cloned(), Arc::clone(&config)));
        Ok(Some(config))
    }

    /// Opens a TLS stream to one of a host's addresses.
    async fn dial(
        &self,
        config: &Arc<ClientConfig>,
        address: SocketAddr,
        name: ServerName<'static>,
        settings: &TcpSettings,
    ) -> RedisResult<Stream> {
        let mut stream = open(Arc::clone(config), address, name.clone(), settings).await;
        // The server may be objecting to the session we offered, and rustls would keep offering the
        // same one, so retry without resumption. Redis sends such an alert when TLS 1.2, client
        // certificates and `tls-session-caching no` are combined.
        if stream.as_ref().is_err_and(is_alert) {
            let mut without_sessions = ClientConfig::clone(config);
            without_sessions.resumption = Resumption::disabled();
            stream = open(Arc::new(without_sessions), address, name, settings).await;
        }
        stream.map_err(|error| {
            if is_certificate_error(&error) {
                *self.cached.lock() = None;
            }
            with_advice(error).into()
        })
    }
}

impl Handshake {
    /// Opens the stream for a connection, or returns `None` if redis-rs has to open it. Like
    /// redis-rs, this tries all of the host's addresses concurrently.
    pub(crate) async fn dial(
        &self,
        info: &ConnectionInfo,
        addresses: &[SocketAddr],
    ) -> RedisResult<Option<Stream>> {
        let (Some((tls, config)), ConnectionAddr::TcpTls { host, .. }) = (&self.0, info.addr())
        else {
            return Ok(None);
        };
        let name = match (ServerName::try_from(host.as_str())?, &tls.server_name) {
            (ServerName::IpAddress(_), Some(name)) => name.clone(),
            (name, _) => name.to_owned(),
        };
        let settings = info.tcp_settings();
        let dialled: Vec<_> = addresses
            .iter()
            .map(|&address| Box::pin(tls.dial(config, address, name.clone(), settings)))
            .collect();
        let (stream, _) = select_ok(dialled).await?;
        Ok(Some(stream))
    }
}

/// Adds a client certificate to the settings for a connection that redis-rs will open.
fn with_identity(info: ConnectionInfo, identity: &Identity) -> Result<ConnectionInfo, Cause> {
    check_identity(identity).map_err(Cause::new)?;
    let (certificate, key) = identity;
    let certificates = TlsCertificates {
        client_tls: Some(ClientTlsConfig {
            client_cert: pem::normalize(certificate).into(),
            client_key: pem::normalize(key).into(),
        }),
        root_cert: None,
    };
    // The redis-rs error may include the private key, so replace it with a fixed message.
    let refused = "the crate `redis` does not accept the client certificate or its key";
    let client = Client::build_with_tls(info, certificates);
    let client = client.map_err(|_| Cause::new(io::Error::other(refused)))?;
    Ok(client.get_connection_info().clone())
}

/// Connects to `address` and performs a single TLS handshake.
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

/// Returns the CAs to trust if the user has not set any, or `None` if there are none.
fn default_roots() -> Result<Option<Arc<RootCertStore>>, Cause> {
    // Other threads wait for this mutex throughout a load. `parking_lot` would keep them in a
    // global table, where a forked child would find entries for threads that it does not have.
    type Cache = std::sync::Mutex<Option<(Instant, Arc<RootCertStore>)>>;
    static CACHE: PerProcess<Cache> = PerProcess::new(Cache::default);
    let mut cache = CACHE.get().lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((read_at, roots)) = &*cache
        && read_at.elapsed() < ROOTS_CACHE_TIME
    {
        return Ok(Some(Arc::clone(roots)));
    }
    let mut roots = RootCertStore::empty();
    #[cfg(feature = "tls-webpki-roots")]
    roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
    #[cfg(not(feature = "tls-webpki-roots"))]
    {
        use crate::util::descriptors::is_out_of_descriptors;

        let loaded = rustls_native_certs::load_native_certs();
        // Other errors are ignored, because a system often has a few unreadable files. With this
        // one, we would reject a server that we should trust, and report that as permanent.
        let mut errors = loaded.errors.into_iter();
        if let Some(error) = errors.find(|error| is_out_of_descriptors(error)) {
            return Err(Cause::new(error));
        }
        roots.add_parsable_certificates(loaded.certs);
    }
    if roots.is_empty() {
        return Ok(None);
    }
    let roots = Arc::new(roots);
    *cache = Some((Instant::now(), Arc::clone(&roots)));
    Ok(Some(roots))
}
