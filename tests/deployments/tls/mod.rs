//! TLS: which certificates are accepted, and how failures are reported.

#![cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]

mod client_certificates;
mod connections;
mod deployments;
mod pem_files;
mod recreated_ca;

use std::assert_matches;
use std::error::Error as _;
use std::time::{Duration, Instant};

use certificates::Authority;
use futures_util::future::join_all;
use redlease::redis::{Client, ClientTlsConfig, TlsCertificates};
use redlease::{Builder, Error, Locker, blocking};
#[cfg(not(feature = "tls"))]
use rustls::crypto::aws_lc_rs as users_choice;
#[cfg(feature = "tls")]
use rustls::crypto::ring as users_choice;
use testkit::{DEADLINE, Identity, Server, Tls, eventually, unique_key, until_released};
use tokio::time::timeout;

use crate::common::child::child_process;
use crate::common::waiters::until_renewed;

/// The time within which a misconfiguration must be reported.
pub(crate) const SOON: Duration = Duration::from_secs(2);
/// The number of attempts, since a busy machine may take longer than that.
pub(crate) const ATTEMPTS: usize = 5;

/// Starts a TLS server with a known CA, or returns from the test if TLS is not available.
macro_rules! server {
    ($tls:expr) => {
        match Server::with_tls($tls) {
            Some(server) => server,
            None => return,
        }
    };
}

/// Returns a builder that tolerates a slow machine. An unoptimised build is slow to load the
/// system's root certificates.
pub(crate) fn lenient_builder() -> Builder {
    Locker::builder().command_timeout(DEADLINE)
}

pub(crate) fn trusting(authority: &Authority) -> Builder {
    lenient_builder().root_certificates(authority.root())
}

pub(crate) fn with_client(builder: Builder, identity: &Identity) -> Builder {
    builder.client_certificate(identity.certificate_pem(), identity.key_pem())
}

/// Returns the messages of the error and all of its sources.
pub(crate) fn text(error: &Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}

fn assert_refusal_mentions(error: &Error, why: &str) {
    let text = text(error);
    assert!(matches!(error, Error::Refused { .. }), "{text}");
    assert!(text.contains(why), "{text}");
}

/// Asserts that connecting and acquiring are refused in both APIs, with an error that mentions
/// `why`.
async fn assert_refused(builder: Builder, url: &str, why: &str) {
    for _ in 0..ATTEMPTS {
        let began = Instant::now();
        let error = builder.clone().connect(url).await;
        assert_refusal_mentions(&error.expect_err("connecting should be refused"), why);
        let connect = began.elapsed();
        let began = Instant::now();
        let lazy = builder
            .clone()
            .connect_lazily(url)
            .expect("connect_lazily should succeed, because it does no I/O");
        let error = lazy.mutex(unique_key()).lock().await;
        assert_refusal_mentions(
            &error.expect_err("the lazy locker's acquire should be refused"),
            why,
        );
        let lock = began.elapsed();
        let began = Instant::now();
        let lazy = blocking::Locker::from(lazy);
        let error = tokio::task::spawn_blocking(move || lazy.mutex(unique_key()).lock().map(drop));
        assert_refusal_mentions(
            &error
                .await
                .unwrap()
                .expect_err("the blocking acquire should be refused"),
            why,
        );
        let lock_in_a_thread = began.elapsed();
        if connect.max(lock).max(lock_in_a_thread) < SOON {
            return;
        }
    }
    panic!("the refusal took at least {SOON:?} in every attempt");
}

#[tokio::test]
async fn locking_works_with_a_trusted_server() {
    let authority = Authority::new();
    let server = server!(Tls::new(&authority, authority.server()));
    let by_name = server.tls_url().replace("127.0.0.1", "localhost");
    let resp2 = format!("{}?protocol=resp2", testkit::bare(server.tls_url()));
    for url in [server.tls_url(), by_name, resp2] {
        let locker = trusting(&authority)
            .connect(&url)
            .await
            .expect("the server's certificate should be trusted");
        let guard = locker.mutex(unique_key()).lock().await.unwrap();
        assert_eq!(server.get(guard.key()).as_deref(), Some(guard.value()));
        guard.renew().await.unwrap();
        guard.unlock().await.unwrap();
    }
}

#[test]
fn the_blocking_api_works_over_tls() {
    let authority = Authority::new();
    let server = server!(Tls::new(&authority, authority.server()).with_client_auth());
    let client = authority.client();
    let builder = blocking::Locker::builder()
        .command_timeout(DEADLINE)
        .root_certificates(authority.root())
        .client_certificate(client.certificate_pem(), client.key_pem());
    let locker = builder
        .connect(server.tls_url())
        .expect("both certificates should be trusted");
    let guard = locker.mutex(unique_key()).lock().unwrap();
    assert_eq!(server.get(guard.key()).as_deref(), Some(guard.value()));
    drop(guard);
}

#[tokio::test]
async fn a_trusted_client_certificate_is_accepted() {
    for tls in [|tls: Tls| tls, Tls::max_tls_1_2] {
        let authority = Authority::new();
        let tls = tls(Tls::new(&authority, authority.server()).with_client_auth());
        let server = server!(tls);
        let builder = with_client(trusting(&authority), &authority.client());
        let locker = builder
            .connect(server.tls_url())
            .await
            .expect("the client certificate should be accepted");
        let guard = locker.mutex(unique_key()).lock().await.unwrap();
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn a_server_certificate_from_an_unknown_ca_is_refused() {
    let (authority, other) = (Authority::new(), Authority::new());
    let server = server!(Tls::new(&authority, authority.server()));
    let why = "`root_certificates`: invalid peer certificate";
    assert_refused(trusting(&other), &server.tls_url(), why).await;
    assert_refused(lenient_builder(), &server.tls_url(), why).await;
}

#[tokio::test]
async fn a_server_certificate_for_another_name_is_refused() {
    let authority = Authority::new();
    let identity = authority.server_named("redis.example");
    let server = server!(Tls::new(&authority, identity));
    let why = "not valid for name";
    assert_refused(trusting(&authority), &server.tls_url(), why).await;
}

#[tokio::test]
async fn a_server_whose_certificate_is_expired_is_refused() {
    let authority = Authority::new();
    let server = server!(Tls::new(&authority, authority.expired_server()));
    let why = "certificate expired";
    assert_refused(trusting(&authority), &server.tls_url(), why).await;
}

/// With TLS 1.3, the server only reports this after the handshake.
#[tokio::test]
async fn a_missing_client_certificate_is_refused() {
    let authority = Authority::new();
    let tls = Tls::new(&authority, authority.server()).with_client_auth();
    let server = server!(tls.clone());
    let resp2 = format!("{}?protocol=resp2", testkit::bare(server.tls_url()));
    for _ in 0..5 {
        for url in [&server.tls_url(), &resp2] {
            assert_refused(trusting(&authority), url, "CertificateRequired").await;
        }
    }
    let server = server!(tls.max_tls_1_2());
    assert_refused(trusting(&authority), &server.tls_url(), "HandshakeFailure").await;
}

#[tokio::test]
async fn a_client_certificate_from_an_unknown_ca_is_refused() {
    let (authority, other) = (Authority::new(), Authority::new());
    let tls = Tls::new(&authority, authority.server()).with_client_auth();
    for tls in [tls.clone(), tls.max_tls_1_2()] {
        let server = server!(tls);
        let builder = with_client(trusting(&authority), &other.client());
        for _ in 0..5 {
            assert_refused(builder.clone(), &server.tls_url(), "received fatal alert").await;
        }
    }
}

/// The client sends plaintext to a TLS port.
#[tokio::test]
async fn a_plain_url_for_a_tls_server_is_refused_with_a_hint() {
    let authority = Authority::new();
    let tls = Tls::new(&authority, authority.server());
    for tls in [tls.clone(), tls.with_client_auth()] {
        let server = server!(tls);
        let url = server.tls_url().replace("rediss://", "redis://");
        let with_password = url.replace("redis://", "redis://:pw@");
        for url in [&url, &format!("{url}&protocol=resp2"), &with_password] {
            assert_refused(lenient_builder(), url, "rediss:// rather than redis://?").await;
        }
    }
}

/// The server treats the TLS handshake as an inline command, and waits for the end of the line.
#[tokio::test]
async fn a_tls_url_for_a_plain_server_is_refused_with_a_hint() {
    let authority = Authority::new();
    for server in [Server::start(), Server::with(&["--requirepass", "pw"])] {
        let url = server.url().replace("redis://", "rediss://");
        for url in [&url, &format!("{url}&protocol=resp2")] {
            let why = "redis:// rather than rediss://?";
            assert_refused(trusting(&authority), url, why).await;
        }
    }
}

/// The hint about the URL scheme is only for servers that reply, not for slow or unreachable ones.
#[tokio::test]
async fn p13_a_server_that_hangs_is_unavailable_with_tls_and_without() {
    let authority = Authority::new();
    let server = server!(Tls::new(&authority, authority.server()));
    server.freeze();
    let check = async |url: String| {
        let error = Locker::connect(&url)
            .await
            .expect_err("connecting to a frozen server should fail");
        let text = text(&error);
        assert!(matches!(error, Error::Unavailable { .. }), "{text}");
        assert!(!text.contains("rather than"), "{text}");
    };
    join_all([server.url(), server.tls_url()].map(check)).await;
    server.thaw();
    let locker = trusting(&authority).connect(server.tls_url()).await;
    locker.expect("connecting should succeed after the server is thawed");
}

/// The grant must arrive as a notification. The next heartbeat would only find it a second later.
#[tokio::test]
async fn a_waiter_is_notified_over_tls() {
    let authority = Authority::new();
    let server = server!(Tls::new(&authority, authority.server()));
    let connect = async || trusting(&authority).connect(server.tls_url()).await;
    let (one, other) = (connect().await.unwrap(), connect().await.unwrap());
    let key = unique_key();
    let guard = one.mutex(&key).lock().await.unwrap();
    let waiting = other.mutex(&key);
    let waiter = tokio::spawn(async move { waiting.lock().await });
    let queue = format!("{{{key}}}:lock-queue");
    eventually("the waiter is in the queue", || server.exists(&queue)).await;
    let before = server.calls("zadd");
    eventually("the waiter sends a heartbeat", || {
        server.calls("zadd") > before
    })
    .await;
    let (published, asked) = (server.calls("publish"), server.calls("zadd"));
    guard.unlock().await.unwrap();
    let next = timeout(DEADLINE, waiter).await.unwrap().unwrap().unwrap();
    assert_eq!(server.calls("publish"), published + 1);
    assert_eq!(
        server.calls("zadd"),
        asked,
        "the waiter should get the lock by a push, without another heartbeat"
    );
    drop(next);
}

#[tokio::test]
async fn a_quorum_works_over_tls() {
    let authority = Authority::new();
    let tls = Tls::new(&authority, authority.server()).with_client_auth();
    let servers = [server!(tls.clone()), server!(tls.clone()), server!(tls)];
    let urls = servers.each_ref().map(Server::tls_url);
    let builder = with_client(trusting(&authority), &authority.client());
    let locker = builder
        .quorum(&urls)
        .await
        .expect("the server's certificate should be trusted");
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    eventually("every server has the key", || {
        servers.iter().all(|server| server.exists(guard.key()))
    })
    .await;
    guard.renew().await.unwrap();
    guard.unlock().await.unwrap();

    let error = lenient_builder()
        .quorum(&urls)
        .await
        .expect_err("an untrusted server certificate should be refused");
    assert_refusal_mentions(&error, "invalid peer certificate");
    let error = trusting(&authority).quorum(&urls).await;
    assert_refusal_mentions(
        &error.expect_err("connecting without a client certificate should be refused"),
        "CertificateRequired",
    );
}

#[tokio::test]
async fn a_user_supplied_client_keeps_its_certificates() {
    let authority = Authority::new();
    let tls = Tls::new(&authority, authority.server()).with_client_auth();
    let server = server!(tls);
    let identity = authority.client();
    let certificates = TlsCertificates {
        client_tls: Some(ClientTlsConfig {
            client_cert: identity.certificate_pem().into(),
            client_key: identity.key_pem().into(),
        }),
        root_cert: Some(authority.root().into()),
    };
    let own = Client::build_with_tls(server.tls_url(), certificates).unwrap();
    let bare = Client::open(server.tls_url()).unwrap();
    let named = lenient_builder().certificate_name("redis.example");
    let error = named.connect_client(own.clone()).await;
    let error = error
        .expect_err("certificate_name should be rejected for a client with its own certificates");
    assert_matches!(error, Error::Invalid { .. });
    let builder = with_client(trusting(&authority), &identity);
    for locker in [
        lenient_builder().connect_client(own).await,
        builder.connect_client(bare.clone()).await,
    ] {
        let guard = locker
            .expect("the server's certificate should be trusted")
            .mutex(unique_key())
            .lock()
            .await;
        guard.unwrap().unlock().await.unwrap();
    }
    let error = lenient_builder().connect_client(bare).await;
    assert_refusal_mentions(
        &error.expect_err("an untrusted server certificate should be refused"),
        "invalid peer certificate",
    );
}

#[tokio::test]
async fn p13_a_guard_outlives_a_restart_of_its_server() {
    let authority = Authority::new();
    let mut server = server!(Tls::new(&authority, authority.server()));
    server.command::<()>(&["CONFIG", "SET", "save", "3600 1"]);
    let locker = trusting(&authority)
        .connect(server.tls_url())
        .await
        .unwrap();
    let lock = locker.mutex(unique_key()).ttl(DEADLINE);
    let lock = lock.renew_every(Duration::from_millis(50));
    let guard = lock.lock().await.unwrap();
    server.save();
    server.restart();
    until_renewed([&guard], DEADLINE).await;
    guard.unlock().await.unwrap();
}

/// Simulates an operator who installs an expired certificate, and then corrects the mistake.
#[tokio::test]
async fn p13_a_temporarily_invalid_server_certificate_does_not_lose_the_lock() {
    let authority = Authority::new();
    let identity = authority.server();
    let key_file = identity.key.clone();
    let server = server!(Tls::new(&authority, identity));
    let present = |identity: &Identity| {
        // Before Redis 7, only one setting can be changed at a time, and the server reloads both
        // files on each change.
        std::fs::copy(&identity.key, &key_file).unwrap();
        let certificate = identity.certificate.display().to_string();
        server.command::<()>(&["CONFIG", "SET", "tls-cert-file", &certificate]);
        server.command::<u64>(&["CLIENT", "KILL", "TYPE", "normal"]);
        server.command::<u64>(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    };
    let locker = trusting(&authority)
        .connect(server.tls_url())
        .await
        .unwrap();
    let lock = locker.mutex(unique_key()).ttl(DEADLINE);
    let lock = lock.renew_every(Duration::from_millis(50));
    let guard = lock.lock().await.unwrap();
    present(&authority.expired_server());
    let error = locker.mutex(unique_key()).lock().await;
    assert_refusal_mentions(
        &error.expect_err("an expired server certificate should be refused"),
        "certificate expired",
    );
    guard
        .ensure_held()
        .expect("the lease should survive the expired certificate");
    present(&authority.server());
    until_renewed([&guard], DEADLINE).await;
    let key = guard.key().to_owned();
    drop(guard);
    until_released([&server], [&key]).await;
}

#[tokio::test]
async fn malformed_certificates_are_invalid() {
    let (authority, other) = (Authority::new(), Authority::new());
    let (root, client) = (authority.root(), authority.client());
    let (certificate, key) = (client.certificate_pem(), client.key_pem());
    let broken = root.replace("MII", "???");
    let not_der = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    let roots = |pem: &str| Locker::builder().root_certificates(pem);
    let pair = |certificate: &str, key: &str| roots(&root).client_certificate(certificate, key);
    for (builder, problem) in [
        (roots(""), "the root certificates"),
        (roots("no PEM"), "the root certificates"),
        (roots(&key), "the root certificates"),
        (roots(&broken), "the root certificates"),
        (roots(not_der), "the root certificates"),
        (pair("", &key), "the client certificate"),
        (pair(&certificate, ""), "the client certificate"),
        (pair(&key, &certificate), "the client certificate"),
        (pair(not_der, &key), "the client certificate"),
        (pair(&broken, &key), "the client certificate"),
        (
            pair(&certificate, &other.client().key_pem()),
            "the client certificate",
        ),
    ] {
        let url = "rediss://127.0.0.1:1/";
        let urls = [url, "rediss://127.0.0.1:2/", "rediss://127.0.0.1:3/"];
        for error in [
            builder
                .clone()
                .connect_lazily(url)
                .expect_err("malformed certificates should be rejected"),
            builder
                .clone()
                .connect(url)
                .await
                .expect_err("malformed certificates should be rejected"),
            builder
                .quorum_lazily(urls)
                .expect_err("malformed certificates should be rejected"),
        ] {
            let text = text(&error);
            assert!(matches!(error, Error::Invalid { .. }), "{text}");
            assert!(text.contains(problem), "{text}");
        }
    }
}

#[tokio::test]
async fn certificates_without_tls_are_invalid() {
    let authority = Authority::new();
    let server = Server::start();
    let socket = format!("unix://{}", server.socket().display());
    for url in [server.url(), socket] {
        let error = trusting(&authority).connect(&url).await;
        let error = error.expect_err("certificates should be rejected for a URL without TLS");
        assert_matches!(error, Error::Invalid { .. });
        assert!(error.to_string().contains("rediss://"), "{error}");
    }
}

#[test]
fn certificates_require_tls_on_the_sentinels_or_the_master() {
    let authority = Authority::new();
    let outcome = |sentinel: &str, master: &str| {
        let locker = trusting(&authority).sentinel_lazily([sentinel], master);
        locker.map(drop)
    };
    for (sentinel, master) in [
        ("rediss://127.0.0.1/", "mymaster"),
        ("redis://127.0.0.1/", "rediss://mymaster/"),
        ("rediss://127.0.0.1/", "rediss://mymaster/"),
        ("valkeys://127.0.0.1/", "mymaster"),
        ("REDISS://127.0.0.1/", "mymaster"),
    ] {
        outcome(sentinel, master).expect("certificates should be accepted if either URL uses TLS");
    }
    let error = outcome("redis://127.0.0.1/", "mymaster")
        .expect_err("certificates should be rejected if neither URL uses TLS");
    assert_matches!(error, Error::Invalid { .. });
}

#[test]
fn debug_output_omits_the_private_key() {
    let authority = Authority::new();
    let builder = with_client(trusting(&authority), &authority.client());
    let shown = format!("{builder:?} {builder:#?}");
    let key: Vec<u8> = authority.client().key_pem().into();
    assert!(!shown.contains("PRIVATE"), "{shown}");
    assert!(
        !shown.contains(&format!("{}, {}", key[0], key[1])),
        "{shown}"
    );
}

/// Selects what a child process does before it creates its first locker.
const PROVIDER: &str = "REDLEASE_TEST_PROVIDER";
const URL: &str = "REDLEASE_TEST_URL";
const ROOT: &str = "REDLEASE_TEST_ROOT";

/// rustls panics if no crypto provider is installed, unless exactly one is compiled in.
#[test]
fn a_crypto_provider_is_installed_only_if_there_is_none() {
    let authority = Authority::new();
    let server = server!(Tls::new(&authority, authority.server()));
    for provider in ["none", "the user's", "none, for a client of the user's own"] {
        let child = child_process(module_path!())
            .env(PROVIDER, provider)
            .env(URL, server.tls_url())
            .env(ROOT, authority.root_file())
            .output()
            .expect("the child process should start");
        let said = String::from_utf8_lossy(&child.stdout);
        let complained = String::from_utf8_lossy(&child.stderr);
        assert!(
            child.status.success(),
            "the child failed (provider: {provider}): {said} {complained}"
        );
        assert!(said.contains("held"), "{provider}: {said}");
        assert!(!complained.contains("panicked"), "{provider}: {complained}");
    }
}

#[test]
#[ignore = "the main of a child process"]
fn child() {
    let Ok(provider) = std::env::var(PROVIDER) else {
        return;
    };
    let url = std::env::var(URL).unwrap();
    let root = std::fs::read(std::env::var(ROOT).unwrap()).unwrap();
    assert!(rustls::crypto::CryptoProvider::get_default().is_none());
    #[allow(
        deprecated,
        reason = "rustls 0.23.48 deprecates the ring provider, which the `tls` feature uses"
    )]
    let users = users_choice::default_provider();
    let suites = users.cipher_suites[..1].to_vec();
    if provider == "the user's" {
        let users = rustls::crypto::CryptoProvider {
            cipher_suites: suites.clone(),
            ..users
        };
        users
            .install_default()
            .expect("no crypto provider should be installed yet");
    }
    let builder = blocking::Locker::builder().command_timeout(DEADLINE);
    let builder = builder.root_certificates(root);
    let locker = if provider.ends_with("own") {
        builder.connect_client(Client::open(url).unwrap())
    } else {
        builder.connect(url)
    };
    let guard = locker.unwrap().mutex(unique_key()).lock().unwrap();
    let installed = rustls::crypto::CryptoProvider::get_default()
        .expect("a crypto provider should be installed after connecting");
    assert_eq!(installed.cipher_suites == suites, provider == "the user's");
    println!("held");
    guard.unlock().unwrap();
}
