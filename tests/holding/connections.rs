//! Tests for how connections are opened, shared and replaced, against real servers.

use std::assert_matches;
use std::error::Error as _;
use std::future::Future;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use redlease::{Error, Locker, blocking};
use testkit::*;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep, timeout};

use crate::common::waiters::*;

/// Runs a future on a new runtime, which shuts down when the future completes.
fn on_other_runtime<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> T {
    let thread = std::thread::spawn(|| {
        let runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = { runtime }.enable_all().build().unwrap();
        runtime.block_on(future)
    });
    thread.join().unwrap()
}

/// Returns a locker that has no connection for the current runtime.
fn locker_from_other_runtime(url: String) -> Locker {
    let builder = Locker::builder().command_timeout(Duration::from_millis(500));
    on_other_runtime(async move { builder.connect(url).await.unwrap() })
}

fn is_unavailable(error: &Error) -> bool {
    matches!(error, Error::Unavailable { .. })
}

fn run<T: redis::FromRedisValue>(connection: &mut redis::Connection, words: &[&str]) -> T {
    let (command, arguments) = words.split_first().unwrap();
    let reply = redis::cmd(command).arg(arguments).query(connection);
    reply.unwrap_or_else(|error| panic!("{words:?}: {error}"))
}

/// Returns the number of connections that the server has accepted.
fn accepted(connection: &mut redis::Connection) -> u64 {
    let stats: String = run(connection, &["INFO", "stats"]);
    let prefix = "total_connections_received:";
    let line = stats.lines().find_map(|line| line.strip_prefix(prefix));
    line.unwrap().parse().unwrap()
}

/// Returns the number of scripts that the server has been asked to run.
fn scripts_run(connection: &mut redis::Connection) -> u64 {
    let stats: String = run(connection, &["INFO", "commandstats"]);
    let lines = stats
        .lines()
        .filter(|line| line.starts_with("cmdstat_eval"));
    let counts = lines.map(|line| {
        let count = line.split_once("calls=").unwrap().1;
        let count = count.split(',').next().unwrap();
        count.parse::<u64>().unwrap()
    });
    counts.sum()
}

/// Returns the ID and last command of each locker connection, in the order in which they were
/// opened.
fn clients(connection: &mut redis::Connection) -> Vec<(String, String)> {
    let list: String = run(connection, &["CLIENT", "LIST"]);
    let field = |line: &str, name: &str| {
        let mut words = line.split(' ');
        words.find_map(|word| word.strip_prefix(name).map(str::to_owned))
    };
    let lines = list.lines();
    let clients = lines.filter_map(|line| Some((field(line, "id=")?, field(line, "cmd=")?)));
    clients
        .filter(|(_, command)| !command.starts_with("client"))
        .collect()
}

#[tokio::test]
async fn p13_an_unpolled_future_does_not_keep_other_calls_from_connecting() {
    let server = Server::start();
    let locker = locker_from_other_runtime(server.url());
    let held = {
        let lock = locker.mutex(unique_key());
        on_other_runtime(async move { lock.lock().await.unwrap() })
    };
    let lock = |key: String| locker.mutex(key).outage_limit(Duration::from_secs(2));
    let unpolled = lock(unique_key());
    let mut unpolled = Box::pin(unpolled.lock());
    poll_pending(&mut unpolled);
    let other = lock(unique_key());
    assert!(other.holder().await.unwrap().is_none());
    let guard = other.lock().await.unwrap();
    guard.unlock().await.unwrap();
    held.unlock().await.unwrap();
    assert!(!other.force_release().await.unwrap());
    drop(unpolled.await.unwrap());
}

#[tokio::test]
async fn p13_a_cancelled_call_does_not_abort_the_connection_attempt() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    // On a slow machine, a request that timed out would open another connection.
    let builder = Locker::builder().command_timeout(DEADLINE);
    let url = proxy.url();
    let locker = on_other_runtime(async move { builder.connect(url).await.unwrap() });
    let mut control = server.client();
    let before = accepted(&mut control);
    let lock = locker.mutex(unique_key());
    for _ in 0..20 {
        let mut impatient = Box::pin(lock.lock());
        poll_pending(&mut impatient);
    }
    lock.lock().await.unwrap().unlock().await.unwrap();
    // All callers share one connection attempt, and another is started if the first takes 250 ms.
    let opened = accepted(&mut control) - before;
    assert!(
        (1..=4).contains(&opened),
        "expected the callers to open 1 to 4 connections, got {opened}"
    );
}

#[tokio::test]
async fn p4_connecting_needs_a_connection_for_the_watchdog_too() {
    let server = Server::start();
    let mut control = server.client();
    // Allow the control connection and one more.
    run::<()>(&mut control, &["CONFIG", "SET", "maxclients", "2"]);
    let connect = timeout(DEADLINE, Locker::connect(server.url())).await;
    let error = connect
        .expect("connecting should not hang")
        .expect_err("`connect` should fail if the server only accepts one connection");
    assert!(is_unavailable(&error), "{error:?}");
    assert!(error.source().is_some());
    eventually("the failed locker's connection is closed", || {
        clients(&mut control).is_empty()
    })
    .await;
    // The blocking API only uses the watchdog's connection.
    let url = server.url();
    // Retry, because a connection attempt from the failed locker may briefly occupy the slot.
    let connect = move || {
        testkit::eventually_blocking(
            "the blocking API connects with only one free connection slot",
            || blocking::Locker::connect(&url).is_ok(),
        );
    };
    // That attempt belongs to this runtime, which has to keep running to close it.
    tokio::task::spawn_blocking(connect).await.unwrap();
    eventually("the blocking locker's connection is closed", || {
        clients(&mut control).is_empty()
    })
    .await;
    run::<()>(&mut control, &["CONFIG", "SET", "maxclients", "1"]);
    let url = server.url();
    let locker = std::thread::spawn(move || blocking::Locker::connect(url));
    let error = locker
        .join()
        .unwrap()
        .expect_err("`connect` should fail if the server accepts no more connections");
    assert!(is_unavailable(&error), "{error:?}");
    run::<()>(&mut control, &["CONFIG", "SET", "maxclients", "3"]);
    let connect = async { while Locker::connect(server.url()).await.is_err() {} };
    timeout(DEADLINE, connect)
        .await
        .expect("`connect` should succeed once the server accepts two connections");
}

#[tokio::test]
async fn p4_a_quorum_needs_a_majority_that_accepts_both_connections() {
    let servers: Vec<Server> = (0..3).map(|_| Server::start()).collect();
    let mut controls: Vec<_> = servers.iter().map(Server::client).collect();
    let urls: Vec<String> = servers.iter().map(Server::url).collect();
    for control in &mut controls[..2] {
        run::<()>(control, &["CONFIG", "SET", "maxclients", "2"]);
    }
    let connect = timeout(DEADLINE, Locker::quorum(&urls)).await;
    let error = connect
        .expect("connecting should not hang")
        .expect_err("connecting should fail if only a minority accepts both connections");
    assert!(is_unavailable(&error), "{error:?}");
    run::<()>(&mut controls[0], &["CONFIG", "SET", "maxclients", "10"]);
    Locker::quorum(&urls)
        .await
        .expect("connecting should succeed once a majority accepts both connections");
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p13_a_renewal_goes_over_the_callers_connection_if_the_watchdogs_cannot_be_opened() {
    let server = Server::start();
    let mut control = server.client();
    let locker = Locker::connect(server.url()).await.unwrap();
    let (ttl, renew_every) = (Duration::from_secs(6), Duration::from_secs(3));
    let lock = locker.mutex(unique_key()).ttl(ttl);
    let lock = lock.renew_every(renew_every);
    let guard = lock.lock().await.unwrap();
    let mut others = Vec::new();
    for _ in 0..9 {
        let lock = locker.mutex(unique_key()).ttl(ttl).renew_every(renew_every);
        others.push(lock.lock().await.unwrap());
    }
    let clients = clients(&mut control);
    assert_eq!(clients.len(), 2, "{clients:?}");
    // The caller's connection is opened first.
    let (id, _) = &clients[1];
    // Allow only the control connection and the caller's, which are already open.
    run::<()>(&mut control, &["CONFIG", "SET", "maxclients", "2"]);
    run::<i64>(&mut control, &["CLIENT", "KILL", "ID", id]);
    let before = scripts_run(&mut control);
    let until = Instant::now() + ttl;
    while Instant::now() < until {
        assert!(
            !guard.is_lost(),
            "P13: the lease must survive while one connection cannot be opened"
        );
        sleep(Duration::from_millis(10)).await;
    }
    let run_meanwhile = scripts_run(&mut control) - before;
    // Each lease is renewed twice, or a few more times if a request is interrupted, whereas a storm
    // would send thousands. The failure to open a connection must not affect any lease.
    assert!(
        run_meanwhile <= 200,
        "expected at most 200 scripts for ten guards, got {run_meanwhile}"
    );
    // P4: the connection that reads the key on the watchdog's behalf is notified of a theft long
    // before the next renewal.
    let old = ttl - renew_every / 3;
    eventually(
        "a third of the renewal interval has passed since the last renewal",
        || guard.remaining() < old,
    )
    .await;
    eventually("the lease is renewed", || guard.remaining() > old).await;
    run::<()>(&mut control, &["SET", lock.key(), "thief"]);
    within(
        renew_every / 2,
        "the lost token fires after the key is stolen",
        guard.lost().cancelled(),
    )
    .await;
    // The watchdog's releases use that connection too.
    let keys: Vec<String> = others.iter().map(|other| other.key().to_owned()).collect();
    drop(others);
    let of_others = [vec!["EXISTS"], keys.iter().map(String::as_str).collect()].concat();
    let gone = eventually("the dropped guards' keys are deleted", || {
        run::<i64>(&mut control, &of_others) == 0
    });
    within(ttl / 3, "the dropped guards' keys are deleted", gone).await;
}

#[tokio::test]
async fn p13_a_renewal_goes_over_the_callers_connection_if_the_watchdogs_is_silent() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let builder = Locker::builder().command_timeout(Duration::from_millis(300));
    let locker = builder.connect(proxy.url()).await.unwrap();
    let ttl = Duration::from_secs(3);
    let mut guards = Vec::new();
    for _ in 0..3 {
        guards.push(locker.mutex(unique_key()).ttl(ttl).lock().await.unwrap());
    }
    // One of the two connections is the watchdog's. New connections are silent as well.
    (1..100).for_each(|number| proxy.hold_connection(number));
    let lock = locker.mutex(unique_key());
    if lock.holder().await.is_err() {
        proxy.hold_connection(0);
        proxy.resume_connection(1);
        while lock.holder().await.is_err() {}
    }
    let until = Instant::now() + 2 * ttl;
    while Instant::now() < until {
        assert!(
            !guards.iter().any(|guard| guard.is_lost()),
            "P13: the leases must survive while the watchdog's connection is silent"
        );
        sleep(Duration::from_millis(10)).await;
    }
    for guard in guards {
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p13_a_renewal_goes_over_the_callers_connection_after_a_timeout_on_it() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let builder = Locker::builder().command_timeout(Duration::from_millis(500));
    let locker = builder.connect(proxy.url()).await.unwrap();
    let ttl = Duration::from_secs(10);
    let lock = locker.mutex(unique_key()).ttl(ttl).renew_every(ttl / 10);
    let guard = lock.lock().await.unwrap();
    // Make one request time out. This also shows which of the two connections is the caller's.
    let mut callers = 0;
    proxy.hold_connection(callers);
    if lock.holder().await.is_ok() {
        proxy.resume_connection(callers);
        callers = 1;
        proxy.hold_connection(callers);
        lock.holder()
            .await
            .expect_err("`holder` should time out while the proxy stalls its connection");
    }

    // The caller sends nothing more. All connections are silent for several timeouts, and only the
    // caller's recovers.
    (0..100).for_each(|number| proxy.hold_connection(number));
    let is_half_over = || guard.remaining() < ttl / 2;
    eventually("half of the lease has elapsed", is_half_over).await;
    proxy.resume_connection(callers);
    eventually("the lease is either renewed or lost", || {
        !is_half_over() || guard.is_lost()
    })
    .await;
    assert_eq!(
        guard.lost_reason(),
        None,
        "P13: the lease must be renewed over the caller's connection"
    );
    guard.unlock().await.unwrap();
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p13_a_lease_survives_a_connection_attempt_that_hangs() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let builder = Locker::builder().command_timeout(DEADLINE);
    let (url, ttl) = (proxy.url(), Duration::from_secs(3));
    // The caller's runtime shuts down, which leaves the watchdog with only its own connection.
    let guard = on_other_runtime(async move {
        let locker = builder.connect(url).await.unwrap();
        locker.mutex(unique_key()).ttl(ttl).lock().await.unwrap()
    });
    // This is the next connection that the watchdog will open.
    proxy.hold_connection(2);
    server.command::<i64>(&["CLIENT", "KILL", "TYPE", "normal"]);
    server.command::<i64>(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    let until = Instant::now() + 2 * ttl;
    while Instant::now() < until {
        assert!(
            !guard.is_lost(),
            "P13: the lease must survive while one connection cannot be opened"
        );
        sleep(Duration::from_millis(10)).await;
    }
    assert!(
        proxy.waiting() > 0,
        "the test needs the first connection attempt to hang in the proxy"
    );
}

#[tokio::test]
async fn connections_fall_back_to_resp2_if_the_server_rejects_hello() {
    let server = Server::start();
    for error in [
        "ERR unknown command 'HELLO'",
        "ERR unknown command `HELLO`, with args beginning with: `3`, ",
        "ERR unknown command 'hello'",
        "unknown command",
        "ERR unsupported command",
        "NOPROTO unsupported protocol version",
        "ERR syntax error",
        "ERR wrong number of arguments for 'hello' command",
        "upstream failure",
        // The server closes the connection.
        "",
    ] {
        let proxy = Proxy::in_front_of(server.port);
        proxy.answer("HELLO", error);
        // Such a server does not support the commands that are newer than RESP3 either.
        proxy.answer("CLIENT", error);
        let locker = Locker::connect(proxy.url()).await;
        let locker = locker.unwrap_or_else(|e| panic!("{error:?}: {e}: {:?}", e.source()));
        let guard = locker.mutex(unique_key()).try_lock().await.unwrap();
        let released = guard.expect("the lock should be free").unlock().await;
        assert!(released.is_ok(), "{error:?}");
    }
}

#[tokio::test]
async fn auth_and_server_state_errors_from_hello_are_reported() {
    let server = Server::start();
    for (error, is_refused) in [
        (
            "WRONGPASS invalid username-password pair or user is disabled.",
            true,
        ),
        (
            "NOAUTH HELLO must be called with the client already authenticated",
            true,
        ),
        ("LOADING Redis is loading the dataset in memory", false),
        ("BUSY Redis is busy running a script.", false),
        ("MASTERDOWN Link with MASTER is down", false),
        ("ERR max number of clients reached", false),
    ] {
        let proxy = Proxy::in_front_of(server.port);
        proxy.answer("HELLO", error);
        let fault = Locker::connect(proxy.url()).await.unwrap_err();
        assert_eq!(
            matches!(fault, Error::Refused { .. }),
            is_refused,
            "{fault:?}"
        );
        assert_eq!(is_unavailable(&fault), !is_refused, "{fault:?}");
        let message = fault
            .source()
            .expect("the error should have the server's reply as its source")
            .to_string();
        let word = error.split(' ').next_back().unwrap();
        assert!(message.contains(word), "{message}");
    }
}

#[tokio::test]
async fn resp3_is_tried_again_after_a_transient_hello_failure() {
    let server = Server::start();
    for error in ["upstream failure", ""] {
        let proxy = Proxy::in_front_of(server.port);
        proxy.answer("HELLO", error);
        let locker = Locker::connect(proxy.url()).await.unwrap();
        proxy.unblock_command("HELLO");
        let before = server.calls("hello");
        let locker = on_other_runtime(async move {
            drop(locker.mutex(unique_key()).lock().await.unwrap());
            locker
        });
        assert!(
            server.calls("hello") > before,
            "a new connection should send HELLO to try RESP3 again"
        );
        drop(locker);
    }
}

#[tokio::test]
async fn a_url_that_asks_for_resp2_gets_it() {
    let server = Server::start();
    for query in ["?protocol=2", "?protocol=resp2"] {
        let url = format!("{}{query}", bare(server.url()));
        let locker = Locker::connect(&url).await.unwrap();
        let blocking = std::thread::spawn(move || blocking::Locker::connect(url).unwrap());
        drop(locker.mutex(unique_key()).lock().await.unwrap());
        drop(blocking.join().unwrap());
    }
    assert_eq!(server.calls("hello"), 0);
    let url = format!("{}?protocol=resp3", bare(server.url()));
    Locker::connect(url).await.unwrap();
    assert!(server.calls("hello") > 0);
}

#[tokio::test]
async fn a_url_with_resp2_keeps_its_user_password_and_database() {
    let server = Server::start();
    server.add_user("ann", &["~*", "&*", "+@all"]);
    server.command::<()>(&["CONFIG", "SET", "requirepass", "secret"]);
    let port = server.port;
    let mut control = redis::Client::open(format!("redis://:secret@127.0.0.1:{port}/3"))
        .unwrap()
        .get_connection()
        .unwrap();
    for who in ["ann:pw@", ":secret@"] {
        let url = format!("redis://{who}127.0.0.1:{port}/3?protocol=resp2");
        let locker = Locker::connect(url).await.unwrap();
        let lock = locker.mutex(unique_key());
        let _guard = lock.lock().await.unwrap();
        assert_eq!(
            run::<i64>(&mut control, &["EXISTS", lock.key()]),
            1,
            "{who}"
        );
    }
    for (who, database) in [
        ("ann:wrong@", "3"),
        (":wrong@", "3"),
        ("", "3"),
        ("", ""),
        ("ann:pw@", "99"),
    ] {
        let url = format!("redis://{who}127.0.0.1:{port}/{database}?protocol=resp2");
        let error = Locker::connect(url).await.unwrap_err();
        assert!(
            matches!(error, Error::Refused { .. }),
            "{who}/{database}: {error:?}"
        );
    }
}

#[tokio::test]
async fn a_user_without_permission_to_ping_can_lock() {
    let server = Server::start();
    server.add_user("ann", &["~*", "&*", "+@all", "-ping"]);
    let silent = Proxy::in_front_of(server.port);
    silent.swallow_pushes();
    for place in [
        server.url(),
        format!("{}?protocol=resp2", bare(server.url())),
        silent.url(),
    ] {
        let url = place.replace("127.0.0.1", "ann:pw@127.0.0.1");
        let (a, b) = (
            Locker::connect(&url).await.unwrap(),
            Locker::connect(&url).await.unwrap(),
        );
        let key = unique_key();
        let guard = a.mutex(&key).ttl(TTL).lock().await.unwrap();
        let waiter = wait_for(&b.mutex(&key).ttl(TTL));
        until_queued(&server, &key, 1).await;
        guard.unlock().await.unwrap();
        let guard = within(
            Duration::from_secs(3),
            "the waiter gets the released lock",
            waiter,
        )
        .await
        .unwrap();
        assert!(guard.unlock().await.is_ok(), "{place}");
    }
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn reconnects_back_off_if_a_quorum_server_becomes_a_replica() {
    let servers: Vec<Server> = (0..3).map(|_| Server::start()).collect();
    let urls: Vec<String> = servers.iter().map(Server::url).collect();
    let locker = Locker::quorum(&urls).await.unwrap();
    let held = locker
        .mutex(unique_key())
        .renew_every(Duration::from_millis(50));
    let held = held.lock().await.unwrap();
    let mut control = servers[2].client();
    let port = servers[0].port.to_string();
    run::<()>(&mut control, &["REPLICAOF", "127.0.0.1", &port]);
    let before = accepted(&mut control);
    let until = Instant::now() + Duration::from_secs(5);
    while Instant::now() < until {
        let guard = locker.mutex(unique_key()).lock().await.unwrap();
        guard.unlock().await.unwrap();
        sleep(Duration::from_millis(20)).await;
    }
    assert!(!held.is_lost());
    let accepted = accepted(&mut control) - before;
    assert!(
        accepted > 0,
        "the locker should try to reconnect to the replica"
    );
    // Each of the two runtimes makes six attempts in quick succession, and then about two per
    // second.
    assert!(
        accepted <= 60,
        "expected at most 60 connections to the replica in 5 s, got {accepted}"
    );
}

#[tokio::test]
async fn reconnects_back_off_if_the_server_closes_immediately() {
    let server = Server::start();
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let url = format!("redis://{}/", listener.local_addr().unwrap());
    let accepted = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&accepted);
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            drop(stream);
            counter.fetch_add(1, Ordering::SeqCst);
        }
    });
    let second = Server::start();
    let urls = [url, server.url(), second.url()];
    let locker = Locker::quorum(&urls).await.unwrap();
    let until = Instant::now() + Duration::from_secs(5);
    while Instant::now() < until {
        let guard = locker.mutex(unique_key()).lock().await.unwrap();
        guard.unlock().await.unwrap();
        sleep(Duration::from_millis(20)).await;
    }
    // Each connection attempt is also retried without RESP3.
    let accepted = accepted.load(Ordering::SeqCst);
    assert!(
        accepted <= 150,
        "expected at most 150 connections in 5 s, got {accepted}"
    );
}

#[tokio::test]
async fn p13_a_request_is_retried_if_its_connection_was_closed_while_idle() {
    let server = Server::start();
    for query in ["", "?protocol=resp2"] {
        let url = format!("{}{query}", bare(server.url()));
        let locker = Locker::connect(&url).await.unwrap();
        let lock = locker.mutex(unique_key()).ttl(TTL);
        // Nothing is awaited between this and the next call, so the connection's task has not
        // noticed yet.
        let hang_up = || {
            for kind in ["normal", "pubsub"] {
                server.command::<i64>(&["CLIENT", "KILL", "TYPE", kind]);
            }
        };
        hang_up();
        assert!(lock.holder().await.unwrap().is_none(), "{query}");
        hang_up();
        assert!(!lock.force_release().await.unwrap(), "{query}");
        hang_up();
        let guard = lock
            .try_lock()
            .await
            .unwrap()
            .expect("the lock should be free");
        hang_up();
        guard.renew().await.unwrap();
        hang_up();
        assert_eq!(
            lock.holder().await.unwrap().unwrap().value,
            guard.value().as_bytes()
        );
        hang_up();
        assert!(guard.unlock().await.is_ok(), "{query}");
        // Use a new locker, because a locker backs off if its connections keep breaking.
        let locker = Locker::connect(&url).await.unwrap();
        let writer = locker.writer(unique_key()).lock().await.unwrap();
        hang_up();
        writer.downgrade().await.unwrap();
    }
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p13_a_call_gets_its_full_timeout_to_connect_if_the_watchdogs_connection_breaks() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let command_timeout = Duration::from_secs(10);
    let (builder, url) = (
        Locker::builder().command_timeout(command_timeout),
        proxy.url(),
    );
    let locker = on_other_runtime(async move { builder.connect(url).await.unwrap() });
    let opened = proxy.accepted();
    (opened..100).for_each(|number| proxy.hold_connection(number));
    let call = tokio::spawn(async move { locker.mutex("key").holder().await });
    eventually("the call is connecting", || proxy.accepted() > opened).await;
    // The watchdog's connection is the only one that has subscribed.
    let killed: i64 = server.command(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    assert!(killed > 0, "the watchdog should have had a connection");
    // After half of its timeout, the call would have borrowed that connection.
    sleep(command_timeout * 55 / 100).await;
    (opened..100).for_each(|number| proxy.resume_connection(number));
    let holder = done(call).await;
    assert_matches!(holder, Ok(None));
}

#[tokio::test]
async fn p13_requests_are_retried_after_proxy_specific_errors() {
    let server = Server::start();
    for error in [
        "upstream failure",
        "ERR no server connection available",
        "ERR Connection timed out",
    ] {
        let proxy = Proxy::in_front_of(server.port);
        let locker = Locker::connect(proxy.url()).await.unwrap();
        let lock = locker
            .mutex(unique_key())
            .renew_every(Duration::from_millis(100));
        let guard = lock.lock().await.unwrap();
        for command in ["EVALSHA", "EVAL"] {
            proxy.answer(command, error);
        }
        let limit = Duration::from_millis(200);
        let outcome = locker
            .mutex(unique_key())
            .outage_limit(limit)
            .try_lock()
            .await;
        assert!(
            outcome.is_err_and(|error| is_unavailable(&error)),
            "{error}"
        );
        let other = locker.mutex(unique_key());
        let waiter = wait_for(&other);
        let are_refused = || proxy.refused(other.key()) > 1 && proxy.refused(guard.key()) > 0;
        eventually(
            "the proxy has rejected requests from both the waiter and the holder",
            are_refused,
        )
        .await;
        for command in ["EVALSHA", "EVAL"] {
            proxy.unblock_command(command);
        }
        drop(done(waiter).await);
        assert!(!guard.is_lost(), "{error}");
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn p13_a_connection_that_breaks_while_it_is_opened_is_not_a_refusal() {
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0))
        .await
        .unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            // Send the start of a reply to HELLO.
            let _ = client.write_all(b"%7\r\n$6\r\nserver\r\n$5\r\nre").await;
        }
    });
    let outcome = Locker::connect(format!("redis://127.0.0.1:{port}/")).await;
    assert_matches!(outcome, Err(Error::Unavailable { .. }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
#[ignore = "extended: long real-time wait"]
async fn p13_a_blocked_worker_thread_does_not_stall_requests_on_other_threads() {
    const BLOCK: Duration = Duration::from_secs(8);
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    let completed = Arc::new(AtomicUsize::new(0));
    let callers = (0..4).map(|_| {
        let (locker, completed) = (locker.clone(), Arc::clone(&completed));
        tokio::spawn(async move {
            let lock = locker.mutex(unique_key());
            let mut longest = Duration::ZERO;
            while completed.load(Ordering::Relaxed) < usize::MAX / 2 {
                let began = Instant::now();
                // A blocked thread may stall the connection too, until a request times out.
                let _ = lock.holder().await;
                longest = longest.max(began.elapsed());
                completed.fetch_add(1, Ordering::Relaxed);
            }
            longest
        })
    });
    let callers: Vec<_> = callers.collect();
    eventually("more than 100 requests have completed", || {
        completed.load(Ordering::Relaxed) > 100
    })
    .await;
    // This task starts some requests and continues without yielding, as it might with `join!`.
    let end = Arc::clone(&completed);
    let blocks = tokio::spawn(async move {
        let locks: Vec<_> = (0..8).map(|_| locker.mutex(unique_key())).collect();
        let mut requests: Vec<_> = locks.iter().map(|lock| Box::pin(lock.holder())).collect();
        for request in &mut requests {
            poll_pending(request);
        }
        std::thread::sleep(BLOCK);
        end.store(usize::MAX / 2, Ordering::Relaxed);
    });
    blocks.await.unwrap();
    for task in callers {
        let longest = task.await.unwrap();
        assert!(longest < BLOCK * 3 / 4, "{longest:?}");
    }
}
