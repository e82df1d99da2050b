//! The warnings about a protection that a server or a URL has turned off.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use redlease::{Error, Locker};
use testkit::*;

use crate::common::logs;

/// A reply that makes the proxy close the connection.
const HANG_UP: &str = "";
const PROTECTIONS_OFF: &str = "event=\"protections_off\"";

fn over_resp2(proxy: &Proxy) -> String {
    format!("{}&protocol=resp2", proxy.url())
}

#[tokio::test]
async fn a_proxy_that_hangs_up_on_info_is_reported_once_unless_both_options_are_set() {
    logs::capture();
    let server = Server::start();
    for (options, warnings) in [
        ("", 1),
        ("restart_grace=0", 1),
        ("wait_for_replicas=0", 1),
        ("restart_grace=0&wait_for_replicas=0", 0),
        ("restart_grace=0&wait_for_replicas=1", 0),
    ] {
        let proxy = Proxy::in_front_of(server.port);
        proxy.refuse_hello();
        proxy.answer("INFO", HANG_UP);
        let url = format!("{}?{options}", bare(proxy.url()));
        let locker = Locker::connect(url).await.unwrap();
        proxy.cut();
        locker.mutex("k").holder().await.unwrap();
        let count = logs::count(&proxy.server(), PROTECTIONS_OFF);
        assert_eq!(count, warnings, "{options}");
    }
}

/// The server has no replica, so nothing but the first look would send `WAIT`.
#[tokio::test]
async fn a_hang_up_on_any_command_of_a_look_is_reported() {
    logs::capture();
    let server = Server::start();
    for command in ["INFO", "TIME", "WAIT"] {
        let proxy = Proxy::in_front_of(server.port);
        proxy.answer(command, HANG_UP);
        let locker = Locker::connect(over_resp2(&proxy)).await.unwrap();
        locker.mutex("k").run(async |_| ()).await.unwrap();
        let count = logs::count(&proxy.server(), PROTECTIONS_OFF);
        assert_eq!(count, 1, "{command}");
    }
}

#[tokio::test]
async fn p1_a_single_hang_up_turns_nothing_off() {
    static HAS_HUNG_UP: AtomicBool = AtomicBool::new(false);
    logs::capture();
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    proxy.set_filter(|words| {
        let hangs_up = words[0] == "INFO" && !HAS_HUNG_UP.swap(true, Ordering::SeqCst);
        hangs_up.then(|| HANG_UP.to_owned())
    });
    let _locker = Locker::connect(over_resp2(&proxy)).await.unwrap();
    assert!(HAS_HUNG_UP.load(Ordering::SeqCst));
    assert_eq!(logs::count(&proxy.server(), PROTECTIONS_OFF), 0);
}

#[tokio::test]
async fn p1_once_a_look_has_worked_a_hang_up_is_an_outage() {
    logs::capture();
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(over_resp2(&proxy)).await.unwrap();
    proxy.answer("INFO", HANG_UP);
    proxy.cut();
    let lock = locker.mutex("k").outage_limit(Duration::from_secs(1));
    assert_matches!(lock.lock().await, Err(Error::Unavailable { .. }));
    assert_eq!(logs::count(&proxy.server(), PROTECTIONS_OFF), 0);
}

#[tokio::test]
async fn a_replica_that_announces_no_port_is_reported() {
    logs::capture();
    let master = Server::with(&["--repl-diskless-sync-delay", "0"]);
    let link = Proxy::in_front_of(master.port);
    let replica = Server::start();
    replica.replicate(&master);
    master.until_confirming("ready");
    // With only a TLS port, a replica announces this to a master without TLS.
    let script = "return (redis.call('INFO'):gsub(',port=%d+', ',port=0'))";
    link.replace("INFO", &["EVAL", script, "0"]);
    let _locker = Locker::connect(link.url()).await.unwrap();
    let lines = logs::server_lines(&link.server(), "event=\"cannot_wait_for_replicas\"");
    assert!(
        lines.len() == 1 && lines[0].contains("no port"),
        "{lines:?}"
    );
}

#[tokio::test]
async fn a_server_that_may_evict_and_only_tracks_with_noloop_is_used_with_a_warning() {
    logs::capture();
    let server = Server::with(&["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru"]);
    let proxy = Proxy::in_front_of(server.port);
    proxy.set_filter(|words| {
        let is_second = words == ["CLIENT", "TRACKING", "ON", "OPTIN"];
        is_second.then(|| "ERR command is not allowed".to_owned())
    });
    let locker = Locker::connect(proxy.url()).await.unwrap();
    locker.mutex("k").run(async |_| ()).await.unwrap();
    assert_eq!(logs::count(&proxy.server(), "event=\"no_pushes\""), 1);
}
