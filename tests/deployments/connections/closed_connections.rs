//! A new connection checks that it goes to the same server as the locker's other connections. One
//! that has closed is not on that server either, which must neither cost the others anything nor
//! keep the check from noticing a real move.

use std::thread;
use std::time::Duration;

use redlease::Locker;
use testkit::{DEADLINE, Mode, Proxy, Server, eventually_blocking};
use tokio::runtime::{Builder, Runtime};

use crate::common::watching::DAY;

/// Returns a runtime that only runs during `block_on`.
fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Connects from `runtime`, and makes enough round trips for the check to finish.
fn use_from(runtime: &Runtime, locker: &Locker) {
    for _ in 0..8 {
        runtime.block_on(locker.mutex("other").holder()).unwrap();
    }
}

/// Runs `disturb` while a commit is waiting for the server.
fn assert_commit_survives(disturb: impl FnOnce(&Server, &Proxy, &Locker)) {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let main = runtime();
    let builder = Locker::builder().command_timeout(4 * DEADLINE).ttl(DAY);
    let locker = main.block_on(builder.connect(proxy.url())).unwrap();
    let guard = main.block_on(locker.mutex("k").lock()).unwrap();
    let count = redis::pipe().incr("count", 1).ignore().clone();
    main.block_on(guard.commit::<()>(&count)).unwrap();

    let first_connections = 0..proxy.accepted();
    for connection in first_connections.clone() {
        proxy.hold_connection(connection);
    }
    thread::scope(|scope| {
        let commit = scope.spawn(|| main.block_on(guard.commit::<()>(&count)));
        eventually_blocking("the proxy holds a request", || proxy.waiting() > 0);
        disturb(&server, &proxy, &locker);
        first_connections.for_each(|connection| proxy.resume_connection(connection));
        let outcome = commit.join().unwrap();
        outcome.expect("P13: the commit's connection is healthy, so it should get its reply");
    });
    assert_eq!(server.get("count").as_deref(), Some("2"));
}

#[test]
fn p13_a_runtime_that_shuts_down_during_the_check_does_not_fail_a_commit() {
    assert_commit_survives(|server, proxy, locker| {
        let (ending, newest) = (runtime(), runtime());
        use_from(&ending, locker);
        // The new connection first publishes to its own channel, and the check follows.
        let published = server.calls("publish");
        let delay = Duration::from_millis(200);
        proxy.set(Mode::Delay(delay), Mode::Pass);
        thread::scope(|scope| {
            scope.spawn(|| use_from(&newest, locker));
            eventually_blocking("the new connection has subscribed", || {
                server.calls("publish") > published
            });
            // The check has now begun, and its request is still on its way.
            thread::sleep(delay / 4);
            drop(ending);
            thread::sleep(delay / 4);
            proxy.pass();
        });
    });
}

#[test]
fn p13_a_connection_that_the_server_closed_unnoticed_does_not_fail_a_commit() {
    assert_commit_survives(|server, _, locker| {
        check_against_a_closed_connection(server, locker);
    });
}

/// Makes a new connection compare itself with one that the server has closed unnoticed.
fn check_against_a_closed_connection(server: &Server, locker: &Locker) {
    let (idle, newest) = (runtime(), runtime());
    use_from(&idle, locker);
    let clients: String = server.command(&["CLIENT", "LIST", "TYPE", "pubsub"]);
    let id_of = |client: &str| client.strip_prefix("id=")?.split(' ').next()?.parse().ok();
    let latest: u64 = clients.lines().filter_map(id_of).max().unwrap();
    server.command::<()>(&["CLIENT", "KILL", "ID", &latest.to_string()]);
    use_from(&newest, locker);
}

/// Runs `prepare`, moves the address, and asserts that a runtime that only makes three calls takes
/// the locker's other connections along.
fn assert_move_is_noticed(prepare: impl FnOnce(&Server, &Locker)) {
    let (old, new) = (Server::start(), Server::start());
    let address = Proxy::in_front_of(old.port);
    let main = runtime();
    let builder = Locker::builder().command_timeout(DEADLINE).ttl(DAY);
    let locker = main.block_on(builder.clone().connect(address.url()));
    let locker = locker.unwrap();
    prepare(&old, &locker);

    // This also loads the scripts, so that each call below is a single round trip.
    let next = main.block_on(builder.connect(new.url())).unwrap();
    let _guard = main.block_on(next.mutex("k").lock()).unwrap();
    main.block_on(next.mutex("k").holder()).unwrap();
    address.redirect_to(new.port);
    address.set(Mode::Delay(Duration::from_millis(20)), Mode::Pass);
    runtime().block_on(async {
        for _ in 0..3 {
            locker.mutex("other").holder().await.unwrap();
        }
    });
    let second = main.block_on(locker.mutex("k").try_lock()).unwrap();
    assert!(second.is_none(), "P1: the old master must not be used");
}

#[test]
fn p1_a_short_lived_runtime_notices_that_the_address_has_moved() {
    assert_move_is_noticed(|_, _| {});
}

#[test]
fn p1_a_connection_that_closed_earlier_does_not_delay_noticing_a_move() {
    assert_move_is_noticed(|server, locker| {
        check_against_a_closed_connection(server, locker);
        // The first backoff lasts for a second, and nothing shows when it has ended.
        thread::sleep(Duration::from_millis(1100));
    });
}
