//! Neither a large number of callers nor a struggling server may cause a storm of connections or
//! requests.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Builder, Error, Locker};
use testkit::*;
use tokio::sync::Mutex;

/// Tests with dozens of lockers take turns, because together they would exceed the common limit of
/// 1024 open files.
static MANY_LOCKERS: Mutex<()> = Mutex::const_new(());

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn reconnects_back_off_if_a_cluster_node_closes_immediately() {
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let url = format!("redis://{}/", listener.local_addr().unwrap());
    let taken = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&taken);
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            drop(stream);
            counter.fetch_add(1, Ordering::SeqCst);
        }
    });
    let locker = Locker::builder().cluster_lazily([url]).unwrap();
    let lock = locker
        .mutex(unique_key())
        .outage_limit(Duration::from_secs(5));
    let error = lock
        .lock()
        .await
        .expect_err("`lock` should fail if the node closes every connection");
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
    // Each connection attempt is also retried without RESP3.
    let taken = taken.load(Ordering::SeqCst);
    assert!(
        (5..=150).contains(&taken),
        "expected 5 to 150 connections in 5 s, got {taken}"
    );
}

#[tokio::test]
async fn many_first_calls_send_each_script_once() {
    const CALLS: usize = 500;
    let server = Server::start();
    // A timeout would open another connection, and a renewal would need another script.
    let builder = Locker::builder()
        .command_timeout(DEADLINE)
        .outage_limit(DEADLINE)
        .ttl(10 * DEADLINE);
    let locker = builder.connect(server.url()).await.unwrap();
    let before = server.calls("eval");
    let locks: Vec<_> = (0..CALLS).map(|_| locker.mutex(unique_key())).collect();
    let guards = join_all(locks.iter().map(|lock| lock.lock())).await;
    assert!(guards.iter().all(Result::is_ok));
    let sent = server.calls("eval") - before;
    // The background thread has its own connection, and uses different scripts.
    assert!(
        (1..=6).contains(&sent),
        "expected 1 to 6 EVAL calls for {CALLS} callers, got {sent}"
    );
}

/// The handshakes may be the reason why the server is slow, so more of them would make it worse.
#[tokio::test]
#[ignore = "extended: scale test"]
async fn many_lockers_that_reconnect_concurrently_do_not_multiply_their_attempts() {
    const LOCKERS: usize = 50;
    let _turn = MANY_LOCKERS.lock().await;
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let mut guards = Vec::new();
    for _ in 0..LOCKERS {
        let locker = Locker::connect(proxy.url()).await.unwrap();
        guards.push(locker.mutex(unique_key()).lock().await.unwrap());
    }
    let before = proxy.accepted();
    proxy.hold();
    proxy.cut();
    eventually("every locker tries to reconnect", || {
        proxy.accepted() >= before + LOCKERS
    })
    .await;
    // Wait long enough that each locker could start several more attempts before the first one
    // times out.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let accepted = proxy.accepted() - before;
    proxy.pass();
    assert!(
        accepted < 3 * LOCKERS,
        "expected fewer than 3 connection attempts per locker, got {accepted} in total"
    );
    for guard in guards {
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn p13_hanging_servers_do_not_block_a_second_connection_attempt_to_others() {
    let server = Server::start();
    let (hanging, proxy) = (
        Proxy::in_front_of(server.port),
        Proxy::in_front_of(server.port),
    );
    let builder = Locker::builder().command_timeout(10 * DEADLINE);
    let mut lockers = Vec::new();
    for _ in 0..10 {
        lockers.push(builder.clone().connect(hanging.url()).await.unwrap());
    }
    let locker = builder.connect(proxy.url()).await.unwrap();
    let before = hanging.accepted();
    hanging.hold();
    hanging.cut();
    let waiting: Vec<_> = lockers.iter().map(|locker| locker.mutex("k")).collect();
    let waiting = waiting.iter().map(|lock| async { drop(lock.lock().await) });
    let working = async {
        eventually(
            "the lockers make repeated attempts to reach the hanging server",
            || hanging.accepted() >= before + 18,
        )
        .await;
        // Make the first connection from each runtime hang.
        let next = proxy.accepted();
        (next..next + 2).for_each(|number| proxy.hold_connection(number));
        proxy.cut();
        let lock = locker.mutex(unique_key()).outage_limit(DEADLINE);
        let guard = lock.lock().await;
        guard
            .expect("a second connection attempt should reach the healthy server")
            .unlock()
            .await
            .unwrap();
        hanging.pass();
    };
    tokio::join!(join_all(waiting), working);
}

#[tokio::test]
#[ignore = "extended: scale test"]
async fn p13_many_lockers_on_a_hanging_server_do_not_cost_a_lease_on_another() {
    const LOCKERS: usize = 40;
    let _turn = MANY_LOCKERS.lock().await;
    let server = Server::start();
    let hanging = Proxy::in_front_of(server.port);
    let builder = Locker::builder().command_timeout(DEADLINE);
    let mut others = Vec::new();
    for _ in 0..LOCKERS {
        let locker = builder.clone().connect(hanging.url()).await.unwrap();
        others.push(locker.mutex(unique_key()).lock().await.unwrap());
    }
    let before = hanging.accepted();
    hanging.hold();
    hanging.cut();
    eventually("every locker tries to reconnect", || {
        hanging.accepted() >= before + LOCKERS
    })
    .await;

    // Use several servers, because a single locker could get an extra attempt by luck.
    let survives = |(proxy, builder): (Proxy, Builder)| async move {
        let ttl = Duration::from_secs(3);
        let locker = builder.connect(proxy.url()).await.unwrap();
        let guard = locker.mutex(unique_key()).ttl(ttl).lock().await.unwrap();
        proxy.hold_connection(proxy.accepted());
        proxy.cut();
        let lost = tokio::time::timeout(2 * ttl, guard.lost().cancelled()).await;
        assert!(
            proxy.waiting() > 0,
            "the test needs the first connection attempt to hang in the proxy"
        );
        lost.is_err()
    };
    let cases = (0..4).map(|_| (Proxy::in_front_of(server.port), builder.clone()));
    let survived = join_all(cases.map(survives)).await;
    hanging.pass();
    assert_eq!(
        survived, [true; 4],
        "P13: every lease on the healthy server must survive"
    );
}
