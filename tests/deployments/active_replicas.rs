//! KeyDB's active replication, in which both servers accept writes and replicate each other.

use std::assert_matches;

use redlease::{Error, Locker};
use testkit::{Proxy, Server};

use crate::common::rules::refusal_cause;

const INFO: &str = "# Replication\r\nrole:active-replica\r\nslave_read_only:0\r\n";

/// Returns a proxy that reports the role as KeyDB does.
fn active_replica(server: &Server) -> Proxy {
    let proxy = Proxy::in_front_of(server.port);
    proxy.replace("INFO", &["ECHO", INFO]);
    proxy.rewrite_replies("$6\r\nmaster\r\n", "$14\r\nactive-replica\r\n");
    proxy
}

#[tokio::test]
async fn an_active_replica_is_unavailable() {
    let server = Server::start();
    if !server.has_hello() {
        return;
    }
    let proxy = Proxy::in_front_of(server.port);
    proxy.replace("INFO", &["ECHO", INFO]);
    let error = Locker::connect(proxy.url()).await.unwrap_err();
    assert_matches!(error, Error::Unavailable { source, .. } if source.to_string().contains("takes writes"));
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
