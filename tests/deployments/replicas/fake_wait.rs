//! Proxies that reply to `WAIT n` with `n`, without asking the server.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use redlease::{Builder, Error, Locker};
use testkit::{DEADLINE, MASTER, Proxy, SentinelOptions, Sentinels, Server};
use tokio::io::{self, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use super::{Pair, assert_unconfirmed, builder};
use crate::common::rules::refusal_cause;

fn fake_wait(proxy: &Proxy) {
    // The proxy can only make up errors, so turn this one into a number with leading zeros.
    proxy.rewrite_replies("-0000", ":0000");
    proxy.set_filter(|words| (words[0] == "WAIT").then(|| format!("0000{}", words[1])));
}

fn faking_proxy(server: &Server) -> Proxy {
    let proxy = Proxy::in_front_of(server.port);
    fake_wait(&proxy);
    proxy
}

#[track_caller]
fn assert_refused<T: Debug>(outcome: Result<T, Error>) {
    let error = outcome.expect_err("P14: a proxy that fakes WAIT should be refused");
    assert!(error.to_string().contains("wait_for_replicas"), "{error}");
    let cause = refusal_cause(&error);
    assert!(cause.contains("1000 replicas"), "{cause}");
}

#[tokio::test]
async fn p14_eager_and_lazy_lockers_refuse_a_fake_wait() {
    let server = Server::start();
    let proxy = faking_proxy(&server);
    for options in ["", "?protocol=resp2"] {
        let url = testkit::bare(proxy.url()) + options;
        assert_refused(builder().connect(&url).await);
        let lazy = builder().connect_lazily(&url).unwrap();
        assert_refused(lazy.mutex("k").lock().await);
        assert!(!server.exists("k"));

        let plain = Locker::connect(&url).await.unwrap();
        let guard = plain.mutex("k").lock().await.unwrap();
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn p14_a_fake_wait_is_refused_after_a_reconnect() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = builder().connect(proxy.url()).await.unwrap();
    let proxy_after_upgrade = faking_proxy(&server);
    proxy.redirect_to(proxy_after_upgrade.port());
    proxy.cut();
    assert_refused(locker.mutex("k").outage_limit(DEADLINE).lock().await);
}

#[tokio::test]
async fn p14_a_fake_wait_is_refused_on_a_cluster_node() {
    let node = Server::with(&["--cluster-enabled", "yes"]);
    node.own_all_slots();
    let proxy = faking_proxy(&node);
    let port = proxy.port();
    let builder = builder().address_map(move |host, _| (host.to_owned(), port));
    assert_refused(builder.cluster([proxy.url()]).await);
}

#[tokio::test]
async fn p14_a_fake_wait_is_refused_on_a_master_behind_sentinels() {
    let set = Sentinels::with(&SentinelOptions {
        replicas: 1,
        sentinels: 1,
        ..SentinelOptions::default()
    });
    let proxy = faking_proxy(&set.servers[0]);
    let port = proxy.port();
    let builder = builder().address_map(move |host, _| (host.to_owned(), port));
    assert_refused(builder.sentinel(set.urls(), MASTER).await);
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p14_a_connection_is_not_used_if_the_check_for_a_fake_wait_times_out() {
    let server = Server::start();
    // The check gets its reply after the timeout for connecting. Any other `WAIT` is faked.
    let stalling = Proxy::in_front_of(server.port);
    stalling.replace("WAIT", &["BLPOP", "empty", "8"]);
    let proxy = Proxy::in_front_of(stalling.port());
    fake_wait(&proxy);
    proxy.set_filter(|words| {
        (words[0] == "WAIT" && words[1].len() == 1).then(|| format!("0000{}", words[1]))
    });
    // The locker should never get that far, so check here that the fake works.
    let mut client = redis::Client::open(proxy.url()).unwrap();
    let faked = redis::cmd("WAIT").arg(1).arg(0).query::<u64>(&mut client);
    assert_eq!(faked.unwrap(), 1);
    let builder = builder().command_timeout(Duration::from_secs(5));
    let locker = builder.connect_lazily(proxy.url()).unwrap();
    let lock = locker.mutex("k").outage_limit(Duration::from_secs(10));
    assert_unconfirmed(lock.lock().await);
}

/// Starts a server that, while idle, only notices once per second that a `WAIT` has timed out.
fn server_with_slow_timer() -> Server {
    Server::with(&["--hz", "1"])
}

/// Checks that the `WAIT` usually adds little to the time that connecting takes on this machine.
async fn assert_connects_quickly(url: &str) {
    let time = async |builder: Builder| {
        let began = Instant::now();
        builder.connect(url).await.unwrap();
        began.elapsed()
    };
    let mut added = Vec::new();
    for _ in 0..11 {
        let without_wait = time(Locker::builder()).await;
        added.push(time(builder()).await.saturating_sub(without_wait));
    }
    added.sort();
    let median = added[added.len() / 2];
    assert!(median < Duration::from_millis(250), "WAIT added {added:?}");
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn connecting_does_not_wait_for_the_timer_of_an_idle_server() {
    let server = server_with_slow_timer();
    assert_connects_quickly(&server.url()).await;
}

/// Forwards a connection, and delivers the requests of 10 ms in one piece, as a busy machine can.
async fn forward_in_bursts(mut client: TcpStream, port: u16) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut requests, mut to_client) = client.split();
    let (mut replies, mut to_server) = server.split();
    let forward_requests = async {
        let mut buffer = vec![0; 1 << 16];
        while requests.peek(&mut buffer).await? > 0 {
            sleep(Duration::from_millis(10)).await;
            let length = requests.read(&mut buffer).await?;
            to_server.write_all(&buffer[..length]).await?;
        }
        to_server.shutdown().await
    };
    tokio::try_join!(forward_requests, io::copy(&mut replies, &mut to_client))?;
    Ok(())
}

/// A `PING` that arrives together with the `WAIT` is too early to make the server notice the
/// timeout.
#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn connecting_does_not_wait_for_that_timer_if_requests_arrive_in_bursts() {
    let server = server_with_slow_timer();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    let port = server.port;
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward_in_bursts(client, port));
        }
    });
    assert_connects_quickly(&url).await;
}

#[tokio::test]
async fn a_server_that_rejects_a_large_number_of_replicas_is_accepted() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    proxy.set_filter(|words| {
        let is_too_large = words[0] == "WAIT" && words[1].len() > 1;
        is_too_large.then(|| "ERR value is out of range".to_owned())
    });
    builder().connect(proxy.url()).await.unwrap();
}

#[tokio::test]
async fn a_replica_is_accepted_because_it_may_be_promoted() {
    let pair = Pair::start();
    builder().connect(pair.replica.url()).await.unwrap();
}

#[tokio::test]
async fn p9_a_lock_is_released_over_a_new_connection_that_may_not_run_wait() {
    let pair = Pair::start();
    let proxy = Proxy::in_front_of(pair.master.port);
    let locker = builder().connect(proxy.url()).await.unwrap();
    let guard = locker.mutex("k").lock().await.unwrap();
    proxy.answer("WAIT", "NOPERM no permissions to run the 'wait' command");
    proxy.cut();
    drop(guard);
    testkit::until_released([&pair.master], ["k"]).await;
}
