//! Tests for lockers that are created before Redis is available.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use redlease::{Error, Locker, blocking};
use testkit::*;

use crate::common::waiters::*;

const SHORT: Duration = Duration::from_millis(200);

fn url_of(listener: &TcpListener) -> String {
    format!("redis://{}/", listener.local_addr().unwrap())
}

/// Returns whether the listener has received a connection.
fn was_connected_to(listener: &TcpListener) -> bool {
    listener.set_nonblocking(true).unwrap();
    listener.accept().is_ok()
}

fn clients(server: &Server) -> usize {
    let list: String = server.command(&["CLIENT", "LIST"]);
    // Exclude the connection that sent this command.
    list.lines().count() - 1
}

#[test]
fn creating_a_lazy_locker_sends_nothing_and_needs_no_runtime() {
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let url = url_of(&listener);
    let others = ["redis://127.0.0.1:1/", "redis://127.0.0.1:2/", &url];
    let client = || redis::Client::open(url.as_str()).unwrap();
    let lockers = [
        Locker::builder().connect_lazily(&url).unwrap(),
        Locker::builder().connect_client_lazily(client()).unwrap(),
        Locker::builder().quorum_lazily(others).unwrap(),
        blocking::Locker::builder()
            .connect_lazily(&url)
            .unwrap()
            .into(),
        blocking::Locker::builder()
            .connect_client_lazily(client())
            .unwrap()
            .into(),
        blocking::Locker::builder()
            .quorum_lazily(others)
            .unwrap()
            .into(),
    ];
    for locker in lockers {
        drop(locker.mutex(unique_key()));
        drop(locker);
    }
    assert!(!was_connected_to(&listener));
    // Verify that the listener does detect a connection.
    let builder = blocking::Locker::builder().command_timeout(Duration::from_millis(20));
    assert!(builder.connect(&url).is_err());
    assert!(was_connected_to(&listener));
}

#[test]
fn invalid_urls_and_settings_are_rejected_immediately() {
    let url = "redis://127.0.0.1:1/";
    let good = Locker::builder;
    let bad: [(&str, Result<Locker, Error>); 7] = [
        ("no url", good().connect_lazily("127.0.0.1:6379")),
        ("another scheme", good().connect_lazily("http://127.0.0.1/")),
        ("no url in a quorum", good().quorum_lazily([url, "x", "y"])),
        (
            "two servers",
            good().quorum_lazily([url, "redis://127.0.0.1:2/"]),
        ),
        ("one server thrice", good().quorum_lazily([url; 3])),
        (
            "a setting",
            good().command_timeout(Duration::ZERO).connect_lazily(url),
        ),
        ("an option", good().ttl(Duration::ZERO).connect_lazily(url)),
    ];
    for (what, made) in bad {
        assert!(
            matches!(made, Err(Error::Invalid { .. })),
            "{what}: {made:?}"
        );
    }
}

#[tokio::test]
async fn the_first_acquire_waits_for_a_server_that_starts_later() {
    let mut server = Server::start();
    server.kill();
    let locker = Locker::builder().connect_lazily(server.url()).unwrap();
    let lock = locker
        .mutex(unique_key())
        .ttl(TTL)
        .outage_limit(2 * DEADLINE);
    let first = wait_for(&lock);
    let again = lock.clone();
    // Drop the guard immediately, because this call may go first if the restart blocks the runtime
    // for more than a second (P11).
    let limited =
        tokio::spawn(async move { again.try_lock_for(Duration::MAX).await.unwrap().is_some() });
    tokio::time::sleep(SHORT).await;
    assert!(!first.is_finished() && !limited.is_finished());
    server.restart();
    let guard = done(first).await;
    assert_eq!(server.get(lock.key()).as_deref(), Some(guard.value()));
    drop(guard);
    assert!(done(limited).await);
}

#[tokio::test]
async fn the_first_acquire_on_a_quorum_waits_until_a_majority_has_started() {
    let mut servers = Servers::start(3);
    servers.0.iter_mut().for_each(Server::kill);
    let urls: Vec<String> = servers.0.iter().map(Server::url).collect();
    let locker = Locker::builder().quorum_lazily(urls).unwrap();
    let lock = locker
        .mutex(unique_key())
        .ttl(TTL)
        .outage_limit(2 * DEADLINE);
    let waiter = wait_for(&lock);
    servers.0[0].restart();
    tokio::time::sleep(SHORT).await;
    assert!(!waiter.is_finished());
    servers.0[2].restart();
    let guard = done(waiter).await;
    for server in [&servers.0[0], &servers.0[2]] {
        assert_eq!(server.get(lock.key()).as_deref(), Some(guard.value()));
    }
    drop(guard);
}

#[test]
fn the_first_blocking_acquire_waits_for_a_server_that_starts_later() {
    let mut server = Server::start();
    server.kill();
    let builder = blocking::Locker::builder().outage_limit(2 * DEADLINE);
    let lock = builder
        .connect_lazily(server.url())
        .unwrap()
        .mutex(unique_key());
    let waiter = lock.clone();
    let waiter = std::thread::spawn(move || waiter.lock());
    std::thread::sleep(SHORT);
    assert!(!waiter.is_finished());
    server.restart();
    let guard = waiter.join().unwrap().unwrap();
    assert_eq!(server.get(lock.key()).as_deref(), Some(guard.value()));
}

#[tokio::test]
async fn p13_a_server_that_never_starts_is_reported_as_unavailable_not_taken() {
    let mut server = Server::start();
    server.kill();
    let builder = Locker::builder().outage_limit(SHORT);
    let lock = builder
        .connect_lazily(server.url())
        .unwrap()
        .mutex(unique_key());
    let began = Instant::now();
    let outcomes = [
        lock.lock().await.map(Some),
        lock.try_lock().await,
        lock.outage_limit(2 * DEADLINE).try_lock_for(SHORT).await,
    ];
    assert!(began.elapsed() >= 3 * SHORT);
    for outcome in outcomes {
        let is_unavailable = matches!(outcome, Err(Error::Unavailable { .. }));
        assert!(is_unavailable, "{outcome:?}");
    }
}

#[tokio::test]
async fn close_fails_callers_waiting_for_the_first_connection() {
    let mut server = Server::start();
    server.kill();
    let builder = Locker::builder().outage_limit(2 * DEADLINE);
    let locker = builder.connect_lazily(server.url()).unwrap();
    let mut waiters = Vec::new();
    for _ in 0..2 {
        let lock = locker.mutex("one and the same");
        waiters.push(tokio::spawn(async move { lock.lock().await }));
    }
    tokio::time::sleep(SHORT).await;
    within(DEADLINE, "`close` returns", locker.close(DEADLINE))
        .await
        .unwrap();
    for waiter in waiters {
        let outcome = done(waiter).await;
        assert!(matches!(outcome, Err(Error::Closed { .. })), "{outcome:?}");
    }
}

/// Counts the calls to a command that only the permission check uses.
fn permission_checks(server: &Server) -> u64 {
    server.calls("hdel")
}

async fn cycle(locker: &Locker) {
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    guard.unlock().await.unwrap();
}

#[tokio::test]
async fn the_permission_check_runs_only_once() {
    let server = Server::start();
    let locker = Locker::builder().connect_lazily(server.url()).unwrap();
    let before = permission_checks(&server);
    cycle(&locker).await;
    let checked = permission_checks(&server);
    assert!(
        checked > before,
        "a lazy locker should check its permissions at the first acquire"
    );
    eventually(
        "both the caller's and the watchdog's connections are open",
        || clients(&server) == 2,
    )
    .await;
    for _ in 0..5 {
        cycle(&locker).await;
    }
    assert_eq!(
        permission_checks(&server),
        checked,
        "later acquires must not repeat the permission check"
    );
    let locker = connect(&server).await;
    let checked = permission_checks(&server);
    cycle(&locker).await;
    assert_eq!(
        permission_checks(&server),
        checked,
        "an acquire must not repeat the permission check that `connect` ran"
    );
}

#[tokio::test]
async fn holder_and_force_release_work_before_the_first_acquire() {
    let server = Server::start();
    let guard = connect(&server)
        .await
        .mutex(unique_key())
        .lock()
        .await
        .unwrap();
    let locker = Locker::builder().connect_lazily(server.url()).unwrap();
    let lock = locker.mutex(guard.key());
    let holder = lock
        .holder()
        .await
        .unwrap()
        .expect("`holder` should report that the lock is held");
    assert_eq!(holder.value, guard.value().as_bytes());
    assert!(lock.force_release().await.unwrap());
    assert!(lock.try_lock().await.unwrap().is_some());
}
