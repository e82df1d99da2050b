//! The warnings about a protection that a server or a URL has turned off.

use redlease::Locker;
use testkit::*;

use crate::common::logs;

#[tokio::test]
async fn resp2_is_reported_once_unless_both_options_are_set() {
    logs::capture();
    let server = Server::start();
    for (options, warnings) in [
        ("", 1),
        ("restart_grace=0", 1),
        ("wait_for_replicas=0", 1),
        ("restart_grace=0&wait_for_replicas=0", 0),
        ("restart_grace=1m&wait_for_replicas=1", 0),
    ] {
        let proxy = Proxy::in_front_of(server.port);
        proxy.refuse_hello();
        let url = format!("{}?{options}", bare(proxy.url()));
        let locker = Locker::connect(url).await.unwrap();
        proxy.cut();
        locker.mutex("k").holder().await.unwrap();
        let count = logs::count(&proxy.server(), "event=\"protections_off\"");
        assert_eq!(count, warnings, "{options}");
    }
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
