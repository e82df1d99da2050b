//! A proxy that answers in another protocol while its server is down, as Traefik does in HTTP.

use std::collections::HashMap;
use std::error::Error as _;
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Builder, Error, Lock, Locker};
use testkit::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::common::stores::{hosts, without_failovers, without_node_failures};
use crate::common::waiters::*;
use crate::common::watching::{DAY, until_owner};

const HTTP: &[u8] = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n400 Bad Request";
const TLS_ALERT: &[u8] = b"\x15\x03\x01\x00\x02\x02\x46";
const NOT_RESP: &str = "not in the Redis protocol";

/// A proxy for each server, by the server's port.
struct Routes(HashMap<u16, Proxy>);

impl Routes {
    fn to<'a>(servers: impl IntoIterator<Item = &'a Server>) -> Self {
        let ports = servers.into_iter().map(|server| server.port);
        Self(ports.map(|port| (port, Proxy::in_front_of(port))).collect())
    }

    fn hosts(&self, servers: &[Server]) -> String {
        let urls = servers.iter().map(|server| self.0[&server.port].url());
        hosts(&urls.collect::<Vec<_>>())
    }

    /// Returns a builder that also uses the proxies for announced addresses.
    fn builder(&self) -> Builder {
        let ports: HashMap<_, _> = self
            .0
            .iter()
            .map(|(port, proxy)| (*port, proxy.port()))
            .collect();
        let map = move |host: &str, port| (host.to_owned(), *ports.get(&port).unwrap_or(&port));
        Locker::builder()
            .ttl(DAY)
            .outage_limit(DAY)
            .address_map(map)
    }

    /// Closes all connections, and gives new ones this answer.
    async fn remove(&self, answer: &'static [u8]) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for proxy in self.0.values() {
            proxy.redirect_to(listener.local_addr().unwrap().port());
            proxy.cut();
        }
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    // Traefik also accepts TLS on the same port.
                    let is_tls = stream.read_u8().await? == 0x16;
                    stream
                        .write_all(if is_tls { TLS_ALERT } else { answer })
                        .await?;
                    // Closing with unread data would reset the connection, and lose the answer.
                    stream.read_to_end(&mut Vec::new()).await
                });
            }
        });
    }

    fn restore(&self) {
        for (port, proxy) in &self.0 {
            proxy.redirect_to(*port);
        }
    }
}

async fn cause_of_outage(lock: &Lock) -> String {
    let error = lock.try_lock().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
    error.source().unwrap().to_string()
}

/// Waits until a call blames the answer. Earlier ones may name the closed connection or a timeout.
async fn until_unavailable(lock: Lock) {
    let lock = lock.outage_limit(Duration::from_millis(500));
    let calls = async { while !cause_of_outage(&lock).await.contains(NOT_RESP) {} };
    within(DEADLINE, "an error names the cause", calls).await;
}

async fn assert_survives_outage(routes: &Routes, url: &str, answer: &'static [u8]) {
    let connect = |owner| routes.builder().owner(owner).connect(url);
    let (active, standby) = (
        connect("active").await.unwrap(),
        connect("standby").await.unwrap(),
    );
    let [job, leader] = [unique_key(), unique_key()];
    let dropped = active.mutex(&job).lock().await.unwrap();
    let kept = active.mutex(&leader).lock().await.unwrap();
    let waiter = wait_for(&standby.mutex(&job));
    let campaign = standby.mutex(&leader).campaign();
    let mut watch = standby.mutex(&job).watch();
    until_owner(&mut watch, Some("active")).await;

    routes.remove(answer).await;
    drop(dropped);
    let outage = async {
        until_unavailable(standby.mutex(unique_key())).await;
        routes.restore();
        let guard = done(waiter).await;
        assert!(!kept.is_lost());
        drop(kept);
        guard
    };
    let elected = within(DEADLINE, "the campaign wins", campaign.elected());
    let (_guard, term, _) = tokio::join!(outage, elected, until_owner(&mut watch, Some("standby")));
    term.unwrap();
}

#[tokio::test]
async fn p13_an_answer_in_another_protocol_is_an_outage_on_one_server() {
    let server = Server::start();
    server.add_user("ann", &["~*", "&*", "+@all"]);
    let cases = [
        ("", "", HTTP),
        ("", "?protocol=resp2", HTTP),
        ("ann:pw@", "1", HTTP),
        ("ann:pw@", "1?protocol=resp2", HTTP),
        ("", "", b"SSH-2.0-OpenSSH_9.2\r\n"),
        ("", "", TLS_ALERT),
    ];
    join_all(cases.map(async |(login, path, answer)| {
        let routes = Routes::to([&server]);
        let url = format!("redis://{login}{}/{path}", routes.0[&server.port].server());
        assert_survives_outage(&routes, &url, answer).await;
    }))
    .await;
}

#[tokio::test]
async fn p13_an_http_answer_is_an_outage_on_a_quorum() {
    let servers = Servers::start(3);
    let routes = Routes::to(&servers.0);
    let url = format!("redis+quorum://{}", routes.hosts(&servers.0));
    assert_survives_outage(&routes, &url, HTTP).await;
}

#[tokio::test]
async fn p13_an_http_answer_is_an_outage_with_sentinel() {
    let set = Sentinels::with(&without_failovers());
    let routes = Routes::to(set.servers.iter().chain(&set.sentinels));
    let url = format!("redis+sentinel://{}/{MASTER}", routes.hosts(&set.sentinels));
    assert_survives_outage(&routes, &url, HTTP).await;
}

#[tokio::test]
async fn p13_an_http_answer_is_an_outage_in_a_cluster_even_from_a_node_that_was_never_reached() {
    let cluster = Cluster::with(&without_node_failures());
    let routes = Routes::to(&cluster.nodes);
    let url = format!("redis+cluster://{}", routes.hosts(&cluster.nodes));
    assert_survives_outage(&routes, &url, HTTP).await;

    let routes = Routes::to([&cluster.nodes[1]]);
    let connect = || routes.builder().cluster([cluster.nodes[0].url()]);
    let proxy = &routes.0[&cluster.nodes[1].port];
    proxy.refuse();
    let lock = connect().await.unwrap().mutex(cluster.key_at(1));
    // Wait out the attempts that began before the locker had connected.
    lock.try_lock_for(Duration::from_millis(200))
        .await
        .unwrap_err();
    routes.remove(HTTP).await;
    proxy.pass();
    until_unavailable(lock.clone()).await;
    routes.restore();
    done(wait_for(&lock)).await.unlock().await.unwrap();
}

/// In a cluster, this is the usual way for a call to end, because it reconnects until its deadline.
#[tokio::test]
async fn a_call_that_times_out_while_reconnecting_still_names_the_answer() {
    let server = Server::start();
    let routes = Routes::to([&server]);
    let proxy = &routes.0[&server.port];
    let builder = routes.builder().command_timeout(DEADLINE);
    let lock = builder.connect(proxy.url()).await.unwrap().mutex("k");
    routes.remove(HTTP).await;
    until_unavailable(lock.clone()).await;

    proxy.hold();
    let lock = lock.outage_limit(Duration::from_secs(1));
    let cause = cause_of_outage(&lock).await;
    assert!(cause.contains(NOT_RESP), "{cause}");
}

#[tokio::test]
async fn a_first_connect_to_an_http_port_is_refused() {
    let servers = Servers::start(3);
    let routes = Routes::to(&servers.0);
    routes.remove(HTTP).await;
    let hosts = routes.hosts(&servers.0);
    for url in [
        format!("redis+quorum://{hosts}"),
        format!("redis+cluster://{hosts}"),
    ] {
        let builder = Locker::builder().command_timeout(DEADLINE);
        let error = builder.connect(&url).await.unwrap_err();
        assert!(matches!(error, Error::Refused { .. }), "{url}: {error:?}");
    }
}
