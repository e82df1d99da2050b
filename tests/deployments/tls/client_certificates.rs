//! `client_certificate_from`, which fetches the client certificate for each new connection.

use std::assert_matches;
use std::error::Error as _;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use certificates::Authority;
use parking_lot::Mutex;
use redlease::{Builder, Error, Locker, blocking};
use testkit::{
    DEADLINE, Identity, Launch, MASTER, SentinelOptions, Sentinels, Server, Tls, eventually,
    unique_key,
};

use crate::common::stores::without_failovers;

/// The renewal interval.
const EVERY: Duration = Duration::from_millis(50);

/// A certificate and its key, as PEM.
type Pair = (Vec<u8>, Vec<u8>);

/// Simulates a client's certificate and key files, which are rotated externally.
#[derive(Clone)]
struct Files(Arc<Mutex<Option<Pair>>>);

impl Files {
    fn with(identity: &Identity) -> Self {
        let files = Self(Arc::default());
        files.hold(identity, identity);
        files
    }

    /// Stores the certificate of one identity and the key of a possibly different one.
    fn hold(&self, certificate: &Identity, key: &Identity) {
        let pair = (certificate.certificate_pem().into(), key.key_pem().into());
        *self.0.lock() = Some(pair);
    }

    fn vanish(&self) {
        *self.0.lock() = None;
    }

    fn read(&self) -> io::Result<(Vec<u8>, Vec<u8>)> {
        self.0
            .lock()
            .clone()
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn builder(&self, authority: &Authority) -> Builder {
        let files = self.clone();
        Locker::builder()
            .command_timeout(DEADLINE)
            .root_certificates(authority.root())
            .client_certificate_from(move || {
                let files = files.clone();
                async move { files.read() }
            })
    }
}

fn trust_clients_of(server: &Server, authority: &Authority) {
    let file = authority.root_file().display().to_string();
    server.command::<()>(&["CONFIG", "SET", "tls-ca-cert-file", &file]);
    for kind in ["normal", "pubsub"] {
        server.command::<u64>(&["CLIENT", "KILL", "TYPE", kind]);
    }
}

#[tokio::test]
async fn p13_rotating_the_client_certificate_loses_no_lock() {
    let (first, second) = (Authority::new(), Authority::new());
    let tls = Tls::new(&first, first.server()).with_client_auth();
    let Some(server) = Server::with_tls(tls) else {
        return;
    };
    let files = Files::with(&first.client());
    let locker = files
        .builder(&first)
        .connect(server.tls_url())
        .await
        .unwrap();
    let lock = locker.mutex(unique_key()).ttl(DEADLINE);
    let lock = lock.renew_every(EVERY);
    let guard = lock.lock().await.unwrap();

    trust_clients_of(&server, &second);
    let error = locker.mutex(unique_key()).lock().await;
    let error = error.expect_err("the server should reject the old client certificate");
    assert_matches!(error, Error::Refused { .. });

    let renewed = second.client();
    files.hold(&renewed, &renewed);
    let end = Instant::now() + guard.remaining() + EVERY / 2;
    eventually("the lease is renewed", || {
        Instant::now() + guard.remaining() > end
    })
    .await;
    let other = locker.mutex(unique_key()).lock().await;
    other
        .expect("the server should accept the new client certificate")
        .unlock()
        .await
        .unwrap();
    guard.unlock().await.unwrap();
}

/// During a rotation, the certificate and the key may briefly be mismatched or missing.
#[tokio::test]
async fn p13_a_certificate_that_cannot_be_used_yet_is_an_outage() {
    let authority = Authority::new();
    let tls = Tls::new(&authority, authority.server()).with_client_auth();
    let Some(server) = Server::with_tls(tls) else {
        return;
    };
    let (old, new) = (authority.client(), authority.client());
    let files = Files::with(&old);
    let connect = || files.builder(&authority).connect(server.tls_url());
    files.hold(&new, &old);
    let error = connect()
        .await
        .expect_err("connecting should fail with a key that does not match the certificate");
    assert_matches!(error, Error::Unavailable { .. });
    let source = error
        .source()
        .expect("the error should have a source")
        .to_string();
    assert!(
        source.contains("the client certificate or its key"),
        "{source}"
    );
    files.vanish();
    let error = connect()
        .await
        .expect_err("connecting should fail while the certificate file is missing");
    assert_matches!(error, Error::Unavailable { .. });
    let source = error
        .source()
        .and_then(|why| why.downcast_ref::<io::Error>());
    assert_eq!(
        source
            .expect("the source should be the provider's io::Error")
            .kind(),
        io::ErrorKind::NotFound
    );
    files.hold(&new, &new);
    connect()
        .await
        .expect("connecting should succeed with the new certificate and key");
}

#[tokio::test]
async fn the_client_certificate_is_sent_to_sentinels_and_their_master() {
    let authority = Authority::new();
    let tls = Tls::new(&authority, authority.server()).with_client_auth();
    let Some(launch) = Launch::with_tls(tls) else {
        return;
    };
    let set = Sentinels::with(&SentinelOptions {
        launch,
        ..without_failovers()
    });
    let urls: Vec<_> = set.sentinels.iter().map(Server::tls_url).collect();
    let builder = Files::with(&authority.client()).builder(&authority);
    let locker = builder.sentinel(urls, format!("rediss://{MASTER}")).await;
    let guard = locker
        .expect("the client certificate should be accepted")
        .mutex(unique_key())
        .lock()
        .await
        .unwrap();
    guard.unlock().await.unwrap();
}

#[test]
fn the_blocking_api_accepts_a_certificate_provider() {
    let authority = Authority::new();
    let tls = Tls::new(&authority, authority.server()).with_client_auth();
    let Some(server) = Server::with_tls(tls) else {
        return;
    };
    let identity = authority.client();
    let read = move || {
        let Identity { certificate, key } = identity.clone();
        async move { Ok::<_, io::Error>((std::fs::read(certificate)?, std::fs::read(key)?)) }
    };
    let builder = blocking::Locker::builder().root_certificates(authority.root());
    let locker = builder
        .client_certificate_from(read)
        .connect(server.tls_url());
    let guard = locker
        .expect("the client certificate should be accepted")
        .mutex(unique_key())
        .lock()
        .unwrap();
    guard.unlock().unwrap();
}
