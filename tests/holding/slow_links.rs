//! Tests for high-latency links and callers with short time limits.

use std::time::Duration;

use crate::common::short_waits::retry_case_if_unavailable;
use crate::common::waiters::*;
#[cfg(feature = "tls")]
use certificates::Authority;
use redlease::{Builder, Error, Locker};
use testkit::*;
use tokio::time::{Instant, timeout};

const ROUND_TRIP: Duration = Duration::from_millis(250);
const LEASE: Duration = Duration::from_secs(3);

/// Returns a proxy that adds latency, as if the server were on the other side of the world.
fn proxy_with_latency(port: u16, round_trip: Duration) -> Proxy {
    let proxy = Proxy::in_front_of(port);
    proxy.set(Mode::Delay(round_trip / 2), Mode::Delay(round_trip / 2));
    proxy
}

/// Holds a lock for five times its TTL, while the connections break three times.
async fn holds_while_connections_break(proxy: &Proxy, builder: Builder, url: String) {
    let locker = builder
        .connect(url)
        .await
        .expect("`connect` should wait for a slow server");
    let guard = locker.mutex(unique_key()).ttl(LEASE).lock().await.unwrap();
    let lost = guard.lost();
    for _ in 0..3 {
        proxy.cut();
        let began = Instant::now();
        let other = locker.mutex(unique_key()).lock().await.unwrap();
        other.unlock().await.unwrap();
        let rest = (LEASE * 5 / 3).saturating_sub(began.elapsed());
        let is_held = timeout(rest, lost.cancelled()).await.is_err();
        assert!(is_held && !guard.is_lost(), "{:?}", guard.lost_reason());
    }
    guard.unlock().await.unwrap();
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p13_a_lease_survives_broken_connections_over_a_slow_link() {
    let server = Server::start();
    let proxy = proxy_with_latency(server.port, ROUND_TRIP);
    holds_while_connections_break(&proxy, Locker::builder(), proxy.url()).await;
}

#[cfg(feature = "tls")]
#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p13_a_lease_survives_broken_connections_over_a_slow_link_with_tls() {
    let authority = Authority::new();
    let Some(server) = Server::with_tls(Tls::new(&authority, authority.server())) else {
        return;
    };
    let proxy = proxy_with_latency(server.tls_port(), ROUND_TRIP);
    let builder = Locker::builder().root_certificates(authority.root());
    let url = proxy.url().replace("redis://", "rediss://");
    holds_while_connections_break(&proxy, builder, url).await;
}

#[tokio::test]
async fn a_caller_with_a_short_limit_does_not_keep_others_from_connecting() {
    let server = Server::start();
    let proxy = proxy_with_latency(server.port, ROUND_TRIP);
    let locker = Locker::builder().connect_lazily(proxy.url()).unwrap();
    let hurried = locker.mutex(unique_key());
    let hurry = tokio::spawn(async move {
        loop {
            match hurried.try_lock_for(Duration::from_millis(20)).await {
                Ok(Some(guard)) => return guard,
                Ok(None) => panic!("`try_lock_for` must not report an uncontended lock as taken"),
                Err(Error::Unavailable { .. }) => {}
                Err(error) => panic!("{error:?}"),
            }
        }
    });
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    drop(done(hurry).await);
    guard.unlock().await.unwrap();
    // One connection for each of the two runtimes, and one more if the machine is busy.
    assert!(
        proxy.accepted() <= 4,
        "expected at most 4 connections, got {}",
        proxy.accepted()
    );
}

#[tokio::test]
async fn a_limit_shorter_than_a_round_trip_is_enough_for_a_free_lock() {
    let server = Server::start();
    let proxy = proxy_with_latency(server.port, Duration::from_millis(150));
    retry_case_if_unavailable(async || {
        let locker = Locker::connect(proxy.url()).await.unwrap();
        let lock = locker.mutex(unique_key()).ttl(TTL);
        let limit = Duration::from_millis(20);
        for _ in 0..3 {
            let guard = lock
                .try_lock_for(limit)
                .await?
                .expect("the lock should be free");
            guard.unlock().await.unwrap();
        }
        let _other = connect(&server).await.mutex(lock.key()).lock().await?;
        assert!(
            lock.try_lock_for(limit).await?.is_none(),
            "`try_lock_for` should return `None` while another locker holds the lock"
        );
        Ok(())
    })
    .await;
}
