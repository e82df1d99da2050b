//! KeyDB's active replication, in which both servers accept writes and replicate each other.

use redlease::Locker;
use testkit::{Proxy, Server};

use crate::common::logs;
use crate::common::rules::refusal_cause;

/// Returns a proxy that reports the role as KeyDB does.
fn active_replica(server: &Server) -> Proxy {
    let proxy = Proxy::in_front_of(server.port);
    let info = "# Replication\r\nrole:active-replica\r\nslave_read_only:0\r\n";
    proxy.replace("INFO", &["ECHO", info]);
    proxy.rewrite_replies("$6\r\nmaster\r\n", "$14\r\nactive-replica\r\n");
    proxy
}

#[tokio::test]
async fn an_active_replica_causes_a_warning() {
    logs::capture();
    let server = Server::start();
    if !server.has_hello() {
        return;
    }
    let proxy = active_replica(&server);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    drop(locker.mutex("k").lock().await.unwrap());
    let warnings = logs::server_lines(&proxy.server(), "is a replica that takes writes");
    assert_eq!(warnings.len(), 1, "{warnings:?}");
}

#[tokio::test]
async fn active_replicas_do_not_count_when_a_quorum_connects() {
    let servers = [Server::start(), Server::start(), Server::start()];
    if !servers[0].has_hello() {
        return;
    }
    let pair = [active_replica(&servers[0]), active_replica(&servers[1])];
    let urls = [pair[0].url(), pair[1].url(), servers[2].url()];
    let cause = refusal_cause(&Locker::quorum(urls).await.unwrap_err());
    assert!(cause.contains("it is a replica"), "{cause}");
}
