//! Opening TLS connections: trust stores, server names and session resumption.

use std::assert_matches;
use std::error::Error as _;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use certificates::Authority;
use redlease::{Error, Locker};
use testkit::{
    Cluster, ClusterOptions, DEADLINE, Launch, Server, Tls, eventually, unique_key, until_released,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};

use crate::common::child::child_process;
use crate::common::stores::without_node_failures;
use crate::tls::trusting;

fn kill_connections(server: &Server) {
    for kind in ["normal", "pubsub"] {
        server.command::<u64>(&["CLIENT", "KILL", "TYPE", kind]);
    }
}

async fn lock_and_unlock(locker: &Locker) {
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    guard.unlock().await.unwrap();
}

/// The bytes in a server's first message that show it is resuming a session: the `pre_shared_key`
/// extension, two bytes long, selecting the first key that was offered.
const RESUMED: [u8; 6] = [0, 41, 0, 2, 0, 0];

/// Relays one connection, and counts it if it resumes a session.
async fn relay(client: TcpStream, server: u16, resumed: Arc<AtomicUsize>) -> std::io::Result<()> {
    let server = TcpStream::connect(("127.0.0.1", server)).await?;
    let (mut from_server, mut to_server) = server.into_split();
    let (mut from_client, mut to_client) = client.into_split();
    let requests = tokio::spawn(async move { copy(&mut from_client, &mut to_server).await });
    let mut first = [0; 1024];
    let length = from_server.read(&mut first).await?;
    if first[..length]
        .windows(RESUMED.len())
        .any(|part| part == RESUMED)
    {
        resumed.fetch_add(1, Ordering::SeqCst);
    }
    to_client.write_all(&first[..length]).await?;
    copy(&mut from_server, &mut to_client).await?;
    requests.abort();
    Ok(())
}

#[tokio::test]
async fn reconnects_resume_tls_sessions() {
    let authority = Authority::new();
    let Some(server) = Server::with_tls(Tls::new(&authority, authority.server())) else {
        return;
    };
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let url = format!("rediss://{}/", listener.local_addr().unwrap());
    let resumed = Arc::new(AtomicUsize::new(0));
    let (port, count) = (server.tls_port(), Arc::clone(&resumed));
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, port, Arc::clone(&count)));
        }
    });
    let locker = trusting(&authority)
        .connect(&url)
        .await
        .expect("the server's certificate should be trusted");
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    let before = resumed.load(Ordering::SeqCst);
    kill_connections(&server);
    lock_and_unlock(&locker).await;
    eventually("both connections have resumed their TLS sessions", || {
        resumed.load(Ordering::SeqCst) >= before + 2
    })
    .await;
    guard.unlock().await.unwrap();
}

/// This server issues session tickets, but answers every attempt to resume with an alert.
#[tokio::test]
async fn p13_a_rejected_session_resumption_falls_back_to_a_full_handshake() {
    let authority = Authority::new();
    let tls = Tls::new(&authority, authority.server()).with_client_auth();
    let Some(server) = Server::with_tls(tls.max_tls_1_2()) else {
        return;
    };
    server.command::<()>(&["CONFIG", "SET", "tls-session-caching", "no"]);
    let client = authority.client();
    let builder = trusting(&authority);
    let builder = builder.client_certificate(client.certificate_pem(), client.key_pem());
    let locker = builder
        .connect(server.tls_url())
        .await
        .expect("the client certificate should be accepted");
    let lock = locker.mutex(unique_key()).ttl(2 * DEADLINE);
    let guard = lock.lock().await.unwrap();
    for _ in 0..3 {
        kill_connections(&server);
        lock_and_unlock(&locker).await;
    }
    // The background thread releases the lock over its own connection.
    let key = guard.key().to_owned();
    drop(guard);
    until_released([&server], [&key]).await;
}

#[tokio::test]
async fn certificate_name_applies_to_servers_reached_by_ip_address() {
    let authority = Authority::new();
    let identity = authority.server_named("redis.example");
    let Some(launch) = Launch::with_tls(Tls::new(&authority, identity)) else {
        return;
    };
    let cluster = Cluster::with(&ClusterOptions {
        launch,
        ..without_node_failures()
    });
    let urls: Vec<_> = cluster.nodes.iter().map(Server::tls_url).collect();
    let builder = trusting(&authority).certificate_name("redis.example");
    let locker = builder
        .clone()
        .cluster(&urls)
        .await
        .expect("the server's certificate should be trusted");
    for node in 0..3 {
        let guard = locker.mutex(cluster.key_at(node)).lock().await.unwrap();
        guard.unlock().await.unwrap();
    }
    // A hostname is still verified as usual.
    let by_name = urls[0].replace("127.0.0.1", "localhost");
    let error = builder
        .cluster([by_name])
        .await
        .expect_err("a host name that is not in the certificate should be refused");
    assert_matches!(error, Error::Refused { .. });
    for name in ["", "127.0.0.1", "no name"] {
        let builder = trusting(&authority).certificate_name(name);
        let error = builder
            .cluster_lazily(&urls)
            .expect_err("a certificate_name that is not a host name should be rejected");
        assert_matches!(error, Error::Invalid { .. });
    }
}

/// A plain `openssl req -x509` creates such a certificate.
#[tokio::test]
async fn a_ca_certificate_used_by_a_server_is_refused_with_a_fix() {
    let authority = Authority::new();
    let Some(server) = Server::with_tls(Tls::new(&authority, authority.server_with_ca_flag()))
    else {
        return;
    };
    let error = trusting(&authority).connect(server.tls_url()).await;
    let error = error.expect_err("a CA certificate should be refused as a server's certificate");
    assert_matches!(error, Error::Refused { .. });
    let source = error
        .source()
        .expect("the error should have a source")
        .to_string();
    for part in ["CaUsedAsEndEntity", "basicConstraints=critical,CA:FALSE"] {
        assert!(source.contains(part), "{source}");
    }
}

/// Selects what a child process does. The child's environment specifies the system's root
/// certificates.
const SCENE: &str = "REDLEASE_TEST_SCENE";
const URL: &str = "REDLEASE_TEST_URL";
const ROOT: &str = "REDLEASE_TEST_ROOT";

fn run_child(scene: &str, server: &Server, root: &Path, system: &Path) {
    let child = child_process(module_path!())
        .env(SCENE, scene)
        .env(URL, server.tls_url())
        .env(ROOT, root)
        .env("SSL_CERT_FILE", system)
        .env_remove("SSL_CERT_DIR")
        .output()
        .expect("the child process should start");
    let said = String::from_utf8_lossy(&child.stdout);
    let complained = String::from_utf8_lossy(&child.stderr);
    assert!(
        child.status.success(),
        "the child failed ({scene}): {said} {complained}"
    );
    assert!(said.contains("locked"), "{scene}: {said}");
}

#[tokio::test]
#[ignore = "the main of a child process"]
async fn child() {
    let Ok(scene) = std::env::var(SCENE) else {
        return;
    };
    let (url, root) = (std::env::var(URL).unwrap(), std::env::var(ROOT).unwrap());
    let builder = Locker::builder().command_timeout(DEADLINE);
    match scene.as_str() {
        "own authorities" => {
            let builder = builder.root_certificates(fs::read(root).unwrap());
            lock_and_unlock(
                &builder
                    .connect(url)
                    .await
                    .expect("the server's certificate should be trusted"),
            )
            .await;
        }
        "the system's authorities" => {
            let locker = builder.connect_lazily(url).unwrap();
            let error = locker.mutex(unique_key()).lock().await;
            let error = error.expect_err("an untrusted server certificate should be refused");
            assert_matches!(error, Error::Refused { .. });
            let system = std::env::var("SSL_CERT_FILE").unwrap();
            fs::copy(root, system).unwrap();
            let until = Instant::now() + DEADLINE;
            while let Err(error) = locker.mutex(unique_key()).lock().await {
                assert!(
                    Instant::now() < until,
                    "the new system certificate should be picked up, last got: {error:?}"
                );
            }
        }
        other => unreachable!("{other}"),
    }
    println!("locked");
}

#[tokio::test]
async fn custom_root_certificates_work_without_a_system_trust_store() {
    let authority = Authority::new();
    let Some(server) = Server::with_tls(Tls::new(&authority, authority.server())) else {
        return;
    };
    let root = authority.root_file();
    let system = server.folder().join("none.pem");
    run_child("own authorities", &server, &root, &system);
}

/// Not run with `tls-webpki-roots`, which bundles its own root certificates.
#[cfg(not(feature = "tls-webpki-roots"))]
#[tokio::test]
async fn a_ca_added_to_the_system_trust_store_later_is_picked_up() {
    let (authority, other) = (Authority::new(), Authority::new());
    let Some(server) = Server::with_tls(Tls::new(&authority, authority.server())) else {
        return;
    };
    let system = server.folder().join("system.pem");
    fs::write(&system, other.root()).unwrap();
    run_child(
        "the system's authorities",
        &server,
        &authority.root_file(),
        &system,
    );
}
