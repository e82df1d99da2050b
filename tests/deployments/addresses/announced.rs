//! Servers that are unreachable at the address that Cluster or Sentinel announces, and
//! `address_map`.

use std::assert_matches;
use std::error::Error as _;

use redlease::{Error, Locker, blocking};
use testkit::{MASTER, Proxy, Sentinels, Server, panic_on_purpose, unique_key};

/// A port that nothing listens on.
const NOWHERE: u16 = 1;

/// Starts a single-node cluster that announces `port`.
fn announcing(port: u16) -> Server {
    let port = port.to_string();
    let server = Server::with(&[
        "--cluster-enabled",
        "yes",
        "--cluster-announce-ip",
        "127.0.0.1",
        "--cluster-announce-port",
        &port,
    ]);
    server.own_all_slots();
    server
}

#[tokio::test]
async fn an_unreachable_address_is_reported_with_the_server_that_announced_it() {
    let server = announcing(NOWHERE);
    let error = Locker::cluster([server.url()])
        .await
        .expect_err("connecting to an unreachable announced address should fail");
    assert_matches!(error, Error::Unavailable { .. });
    let by = format!("127.0.0.1:{}", server.port);
    let text = error.to_string();
    let expected = format!("127.0.0.1:{NOWHERE} (announced by {by})");
    assert!(text.contains(&expected), "{text}");

    let map = |_: &str, port| ("localhost".to_owned(), port);
    let error = Locker::builder()
        .address_map(map)
        .cluster([server.url()])
        .await;
    let text = error
        .expect_err("connecting to an unreachable announced address should fail")
        .to_string();
    let expected = format!("localhost:{NOWHERE} (announced by {by} as 127.0.0.1:{NOWHERE})");
    assert!(text.contains(&expected), "{text}");
}

#[tokio::test]
async fn the_address_map_applies_to_cluster_nodes() {
    let server = announcing(NOWHERE);
    let port = server.port;
    let map = move |host: &str, announced: u16| {
        assert_eq!((host, announced), ("127.0.0.1", NOWHERE));
        ("localhost".to_owned(), port)
    };
    let locker = Locker::builder()
        .address_map(map)
        .cluster([server.url()])
        .await;
    let guard = locker
        .expect("connecting through the address map should succeed")
        .mutex(unique_key())
        .lock()
        .await
        .unwrap();
    guard.unlock().await.unwrap();
}

#[test]
fn the_blocking_api_has_an_address_map() {
    let server = announcing(NOWHERE);
    let port = server.port;
    let builder = blocking::Locker::builder().address_map(move |host, _| (host.to_owned(), port));
    let locker = builder
        .cluster([server.url()])
        .expect("connecting through the address map should succeed");
    locker.mutex(unique_key()).lock().unwrap().unlock().unwrap();
}

#[tokio::test]
async fn a_panic_of_the_address_map_is_an_error() {
    let server = announcing(NOWHERE);
    let builder = Locker::builder().address_map(|_, _| panic_on_purpose());
    let error = builder
        .cluster([server.url()])
        .await
        .expect_err("connecting should fail when the address map panics");
    assert_matches!(error, Error::Unavailable { .. });
    let source = error
        .source()
        .expect("the error should have a source")
        .to_string();
    assert!(source.contains("the address map panicked"), "{source}");
}

#[tokio::test]
async fn the_address_map_applies_to_a_sentinel_master() {
    let set = Sentinels::start();
    let proxy = Proxy::in_front_of(set.servers[set.master()].port);
    let port = proxy.port();
    let builder = Locker::builder().address_map(move |host, _| (host.to_owned(), port));
    let locker = builder
        .sentinel(set.urls(), MASTER)
        .await
        .expect("connecting through the address map should succeed");
    locker
        .mutex(unique_key())
        .lock()
        .await
        .unwrap()
        .unlock()
        .await
        .unwrap();
    assert_ne!(
        proxy.accepted(),
        0,
        "the locker should connect through the mapped address"
    );
}
