//! Tests for how long connecting waits for servers that are slow, hanging or unreachable.

use std::assert_matches;
use std::time::{Duration, Instant};

use redlease::{Error, Locker, blocking};
use testkit::{Cluster, ClusterOptions, DEADLINE, Sentinels, Server, Servers};
use tokio::time::timeout;

/// How long a locker waits for a server that has never replied.
const FIRST_REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than the command timeout in these tests, but much shorter than `FIRST_REPLY_TIMEOUT`.
const SLOW: Duration = Duration::from_millis(700);
const COMMAND_TIMEOUT: Duration = Duration::from_millis(200);

fn builder() -> redlease::Builder {
    Locker::builder().command_timeout(COMMAND_TIMEOUT)
}

/// Freezes the servers, so that they only reply after `connect` has been waiting for a while.
async fn connects_slowly(servers: &[Server], connect: impl Future<Output = Result<Locker, Error>>) {
    servers.iter().for_each(Server::freeze);
    let thaw = async {
        tokio::time::sleep(SLOW).await;
        servers.iter().for_each(Server::thaw);
    };
    let (connected, ()) = tokio::join!(timeout(DEADLINE, connect), thaw);
    let locker = connected
        .expect("connecting should not hang")
        .expect("`connect` should wait for a slow server");
    let guard = locker.mutex("k").lock().await.unwrap();
    guard.unlock().await.unwrap();
}

#[tokio::test]
async fn connect_waits_for_a_slow_first_reply() {
    let servers = [Server::start()];
    let url = servers[0].url();
    connects_slowly(&servers, builder().connect(&url)).await;
    let client = redis::Client::open(url).unwrap();
    connects_slowly(&servers, builder().connect_client(client)).await;
}

#[tokio::test]
async fn connect_waits_for_slow_quorums_clusters_and_sentinels() {
    let quorum = Servers::start(3);
    connects_slowly(&quorum.0, builder().quorum(quorum.urls())).await;
    let cluster = Cluster::with(&ClusterOptions {
        replicas: 0,
        ..ClusterOptions::default()
    });
    connects_slowly(&cluster.nodes, builder().cluster(cluster.urls())).await;
    let set = Sentinels::start();
    let connect = builder().sentinel(set.urls(), "mymaster");
    connects_slowly(&set.sentinels, connect).await;
}

#[test]
fn blocking_connect_waits_for_a_slow_first_reply() {
    let server = Server::start();
    server.freeze();
    std::thread::scope(|scope| {
        let connecting = scope.spawn(|| {
            let builder = blocking::Locker::builder().command_timeout(COMMAND_TIMEOUT);
            builder.connect(server.url())
        });
        std::thread::sleep(SLOW);
        server.thaw();
        let locker = connecting
            .join()
            .unwrap()
            .expect("`connect` should wait for a slow server");
        assert!(locker.mutex("k").try_lock().unwrap().is_some());
    });
}

#[tokio::test]
async fn a_server_that_hangs_is_unavailable_after_five_seconds() {
    let server = Server::start();
    server.freeze();
    let began = Instant::now();
    let connect = timeout(
        FIRST_REPLY_TIMEOUT + DEADLINE,
        builder().connect(server.url()),
    );
    let error = connect
        .await
        .expect("connecting should not hang")
        .expect_err("connecting to a frozen server should fail");
    assert_matches!(error, Error::Unavailable { .. });
    assert!(began.elapsed() >= FIRST_REPLY_TIMEOUT);
}

/// If the outcome is known immediately, connecting does not wait for the remaining servers.
#[tokio::test]
async fn connect_does_not_wait_for_a_closed_port_or_a_hanging_minority() {
    let quorum = Servers::start(3);
    let gone = {
        let server = Server::start();
        server.url()
    };
    quorum.0[2].freeze();
    let began = Instant::now();
    Locker::quorum(quorum.urls())
        .await
        .expect("two of three servers should be enough to connect");
    let none = Locker::connect(&gone)
        .await
        .expect_err("connecting to a closed port should fail");
    assert_matches!(none, Error::Unavailable { .. });
    let none = Locker::cluster([&gone])
        .await
        .expect_err("connecting to a closed port should fail");
    assert_matches!(none, Error::Unavailable { .. });
    assert!(
        began.elapsed() < FIRST_REPLY_TIMEOUT,
        "{:?}",
        began.elapsed()
    );
}
