//! One address that leads to more than one master.

use std::time::Duration;

use redlease::Locker;
use testkit::*;

use crate::common::logs;

const WARNING: &str = "event=\"different_masters\"";

/// Locks a key from a new runtime, which has to open a connection of its own. The runtime keeps
/// running until `until` returns `true`.
fn lock_on_a_new_runtime(locker: &Locker, until: impl FnMut() -> bool) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(async {
        let guard = locker.mutex(unique_key()).lock().await.unwrap();
        eventually("the new connection has been checked", until).await;
        guard.unlock().await.unwrap();
    });
}

#[test]
fn a_new_connection_to_another_master_logs_a_warning() {
    assert_a_warning_after_moving_to(&Server::start());
}

#[test]
fn so_does_one_to_a_master_on_which_a_client_monitors_all_channels() {
    let second = Server::start();
    let mut monitor = second.client();
    let mut monitor = monitor.as_pubsub();
    monitor.psubscribe("*").unwrap();
    assert_a_warning_after_moving_to(&second);
}

fn assert_a_warning_after_moving_to(second: &Server) {
    logs::capture();
    let first = Server::start();
    let address = Proxy::in_front_of(first.port);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let locker = runtime.block_on(Locker::connect(address.url())).unwrap();

    address.redirect_to(second.port);
    lock_on_a_new_runtime(&locker, || logs::count(&address.server(), WARNING) > 0);
    let warnings = logs::server_lines(&address.server(), WARNING);
    assert_eq!(warnings.len(), 1);
    assert!(warnings[0].contains("expected once"), "{warnings:?}");
}

#[test]
fn runtimes_that_come_and_go_log_no_warning() {
    logs::capture();
    let server = Server::start();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let locker = runtime.block_on(Locker::connect(server.url())).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..50).for_each(|_| lock_on_a_new_runtime(&locker, || true)));
        }
    });
    let address = format!("127.0.0.1:{}", server.port);
    assert_eq!(logs::server_lines(&address, WARNING), [""; 0]);
}

#[test]
fn a_connection_that_was_closed_while_its_runtime_was_idle_logs_no_warning() {
    logs::capture();
    let server = Server::start();
    let address = Proxy::in_front_of(server.port);
    let mut idle = tokio::runtime::Builder::new_current_thread();
    let idle = idle.enable_all().build().unwrap();
    let locker = idle.block_on(Locker::connect(address.url())).unwrap();
    let lock = locker.mutex(unique_key()).ttl(DEADLINE);
    let renewed = lock.renew_every(Duration::from_millis(200));
    let _guard = idle.block_on(renewed.lock()).unwrap();

    address.cut();
    let renewals = server.calls("pexpire");
    // This takes longer than the check of the watchdog's new connection.
    eventually_blocking("the lease has been renewed ten times", || {
        server.calls("pexpire") > renewals + 10
    });
    assert_eq!(logs::count(&address.server(), WARNING), 0);
}
