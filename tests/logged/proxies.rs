//! Proxies and firewalls between a locker and its server that close or silently drop connections.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlease::{Error, Locker};
use testkit::*;
use tokio::time::sleep;

use crate::common::logs;
use crate::common::waiters::*;

const LEASE: Duration = Duration::from_secs(6);
/// Shorter than both the renewal interval and the heartbeat interval.
const IDLE: Duration = Duration::from_millis(300);

/// Returns the total number of connections that the server has accepted.
fn connections_received(server: &Server) -> u64 {
    let stats: String = server.command(&["INFO", "stats"]);
    let prefix = "total_connections_received:";
    let line = stats.lines().find_map(|line| line.strip_prefix(prefix));
    line.unwrap().parse().unwrap()
}

#[tokio::test]
#[ignore = "extended: needs HAProxy"]
async fn p13_leases_and_waiters_survive_a_proxy_that_closes_idle_connections() {
    logs::capture();
    let server = Server::start();
    let proxy = HaProxy::in_front_of(server.port, IDLE);
    let check = async |query: &str| {
        let url = format!("{}{query}", bare(proxy.url()));
        let (a, b) = (Locker::connect(&url).await, Locker::connect(&url).await);
        let (a, b) = (a.unwrap(), b.unwrap());
        let key = unique_key();
        let lock = |locker: &Locker| locker.mutex(&key).ttl(LEASE);
        let guard = lock(&a).lock().await.unwrap();
        let lost = guard.lost();
        let waiter = wait_for(&lock(&b));
        until_queued(&server, &key, 1).await;
        let began = Instant::now();
        while began.elapsed() < LEASE * 3 / 2 {
            assert!(
                !guard.is_lost() && !lost.is_cancelled(),
                "{query}: P13: the lease must survive the closing of idle connections"
            );
            sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(
            queued(&server, &key),
            1,
            "{query}: the waiter should still be queued in Redis"
        );
        assert!(guard.unlock().await.is_ok(), "{query}");
        let next = within(LEASE / 2, "the waiter gets the released lock", waiter)
            .await
            .unwrap();
        assert!(next.unlock().await.is_ok(), "{query}");
        // Stay idle for longer than the proxy's timeout.
        sleep(3 * IDLE).await;
        let guard = lock(&a)
            .try_lock()
            .await
            .unwrap()
            .expect("the lock should be free");
        assert!(guard.unlock().await.is_ok(), "{query}");
    };
    join_all(["", "?protocol=2"].map(check)).await;
    until_only_fences_are_left(&server).await;
    let server = proxy.server();
    let (opened, closed) = ("connection to redis was opened", "redis was closed");
    assert!(logs::count(&server, opened) > 4);
    eventually(
        "a close event is logged for every connection that was opened",
        || logs::count(&server, closed) == logs::count(&server, opened),
    )
    .await;
    // There are two protocols, with two lockers each, and each locker uses two runtimes.
    let warnings = logs::count(&server, "keeps dropping connections");
    assert!(
        (1..=8).contains(&warnings),
        "expected 1 to 8 warnings about dropped connections, got {warnings}"
    );
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p13_leases_and_waiters_survive_a_firewall_that_silently_drops_connections() {
    let check = async |query: &str| {
        let server = Server::start();
        let proxy = Proxy::in_front_of(server.port);
        let url = format!("{}{query}", bare(proxy.url()));
        let (a, b) = (Locker::connect(&url).await, Locker::connect(&url).await);
        let (a, b) = (a.unwrap(), b.unwrap());
        let key = unique_key();
        let lock = |locker: &Locker| locker.mutex(&key).ttl(2 * LEASE);
        let guard = lock(&a).lock().await.unwrap();
        let lost = guard.lost();
        let waiter = wait_for(&lock(&b));
        until_queued(&server, &key, 1).await;
        let before = proxy.accepted();
        proxy.blackhole_connections();
        let began = Instant::now();
        while began.elapsed() < LEASE * 3 {
            assert!(
                !guard.is_lost() && !lost.is_cancelled(),
                "{query}: P13: the lease must survive silently dropped connections"
            );
            sleep(Duration::from_millis(20)).await;
        }
        assert!(
            proxy.accepted() > before,
            "{query}: the lockers should replace the silently dropped connections"
        );
        assert_eq!(
            queued(&server, &key),
            1,
            "{query}: the waiter should still be queued in Redis"
        );
        proxy.blackhole_connections();
        // The unlock may time out before it learns whether the release succeeded.
        match guard.unlock().await {
            Ok(()) | Err(Error::Unavailable { .. }) => {}
            other => panic!("{query}: {other:?}"),
        }
        let next = within(LEASE * 4, "the waiter gets the released lock", waiter)
            .await
            .unwrap();
        assert!(next.unlock().await.is_ok(), "{query}");
        drop((a, b));
        until_only_fences_are_left(&server).await;
    };
    tokio::join!(check(""), check("?protocol=2"));
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p13_locks_work_behind_a_proxy_that_rejects_hello_with_a_custom_error() {
    let server = Server::start();
    let check = async |words: &'static str| {
        let proxy = Proxy::in_front_of(server.port);
        proxy.answer("HELLO", words);
        let connect = || Locker::connect(proxy.url());
        let (a, b) = (connect().await.unwrap(), connect().await.unwrap());
        let key = unique_key();
        let lock = |locker: &Locker| locker.mutex(&key).ttl(LEASE / 2);
        let guard = lock(&a).lock().await.unwrap();
        let waiter = wait_for(&lock(&b));
        until_queued(&server, &key, 1).await;
        proxy.cut();
        sleep(LEASE).await;
        assert!(
            !guard.is_lost(),
            "{words:?}: P13: the lease must survive a reconnect through the proxy"
        );
        assert!(guard.unlock().await.is_ok(), "{words:?}");
        let next = within(LEASE, "the waiter gets the released lock", waiter)
            .await
            .unwrap();
        assert!(next.unlock().await.is_ok(), "{words:?}");
    };
    join_all(["ERR hello? who is there", "BADCMD", ""].map(check)).await;
}

#[tokio::test]
async fn opening_and_closing_a_connection_is_logged() {
    logs::capture();
    let server = Server::start();
    let name = format!("127.0.0.1:{}", server.port);
    let opened = || logs::server_lines(&name, "DEBUG redlease: a connection");
    let with_resp3 = server.has_hello();
    let locker = connect(&server).await;
    eventually("the opening of both connections is logged", || {
        opened().len() == 2
    })
    .await;
    for line in opened() {
        assert!(line.contains("was opened"), "{line}");
        assert!(line.contains(" connection="), "{line}");
    }
    for kind in ["normal", "pubsub"] {
        server.command::<i64>(&["CLIENT", "KILL", "TYPE", kind]);
    }
    drop(locker.mutex(unique_key()).lock().await.unwrap());
    let closed = || logs::server_lines(&name, "was closed");
    eventually("the closing of the killed connections is logged", || {
        closed().len() > usize::from(with_resp3)
    })
    .await;
    for line in closed() {
        assert!(line.contains(" cause="), "{line}");
    }
    drop(locker);
    eventually(
        "a close event is logged for every connection that was opened",
        || closed().len() * 2 == opened().len(),
    )
    .await;
    assert_eq!(logs::count(&name, " WARN "), 0);
    let gone = Locker::connect("redis://127.0.0.1:1/").await;
    assert!(gone.is_err());
    logs::until_lines(&["server=127.0.0.1:1 ", "could not be opened", "refused"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_connection_resets_cause_backoff_and_a_warning() {
    const WAITERS: u64 = 10;
    const BETWEEN_RESETS: Duration = Duration::from_millis(50);
    logs::capture();
    let server = Server::start();
    let holder = connect(&server).await;
    let locker = connect(&server).await;
    let lock = |locker: &Locker, key: &str| locker.mutex(key).ttl(3 * LEASE);
    let keys: Vec<String> = (0..WAITERS).map(|_| unique_key()).collect();
    let mut held = Vec::new();
    for key in &keys {
        held.push(lock(&holder, key).lock().await.unwrap());
    }
    let before = connections_received(&server);
    let began = Instant::now();
    let waiters: Vec<_> = keys
        .iter()
        .map(|key| wait_for(&lock(&locker, key)))
        .collect();
    let mut resets = 0;
    let name = format!("127.0.0.1:{}", server.port);
    let warnings = || logs::server_lines(&name, "keeps dropping connections");
    // A busy machine needs longer to open and lose enough connections for a warning.
    while began.elapsed() < LEASE / 2 || (warnings().is_empty() && began.elapsed() < DEADLINE) {
        resets += 1;
        server.command::<i64>(&["CLIENT", "KILL", "TYPE", "pubsub"]);
        sleep(BETWEEN_RESETS).await;
    }
    // Each reset was sent over a new connection, so subtract those.
    let (count, time) = (
        connections_received(&server) - before - resets,
        began.elapsed(),
    );
    assert!(
        held.iter().all(|guard| !guard.is_lost()),
        "P13: every lease must survive the connection resets"
    );
    drop(held);
    for waiter in waiters {
        let guard = within(DEADLINE, "the waiter gets the released lock", waiter)
            .await
            .unwrap();
        drop(guard);
    }
    // Each runtime may open six connections in quick succession, and then two per second. There are
    // two lockers with two runtimes each.
    let most = 4 * (6 + 2 * (time.as_secs() + 1));
    assert!(
        count <= most,
        "expected at most {most} connections in {time:?}, got {count}"
    );
    let warnings = warnings();
    assert!(
        (1..=4).contains(&warnings.len()),
        "expected 1 to 4 warnings, at most one per runtime: {warnings:?}"
    );
    for warning in warnings {
        for words in [" WARN ", " lost=5 ", " within=", " cause="] {
            assert!(warning.contains(words), "{warning}");
        }
    }
}
