//! Tests for a host name that moves to a new server while the old server keeps running.

use std::time::Duration;

use crate::common::waiters::*;
use redlease::Locker;
use testkit::*;
use tokio::time::timeout;

/// Returns the IDs of the lockers' connections.
fn clients(server: &Server) -> Vec<String> {
    let list: String = server.command(&["CLIENT", "LIST"]);
    let others = list.lines().filter(|line| !line.contains("cmd=client"));
    let ids = others.filter_map(|line| line.strip_prefix("id=")?.split(' ').next());
    ids.map(str::to_owned).collect()
}

#[tokio::test]
async fn all_connections_move_once_one_of_them_reaches_a_different_server() {
    // Break either the caller's connection or the watchdog's first.
    for first in [0, 1] {
        let (old_server, new_server) = (Server::start(), Server::start());
        let proxy = Proxy::in_front_of(old_server.port);
        let locker = Locker::connect(proxy.url()).await.unwrap();
        let before = locker.mutex(unique_key()).ttl(TTL).lock().await.unwrap();
        proxy.redirect_to(new_server.port);
        let known = clients(&old_server);
        assert_eq!(known.len(), 2, "{known:?}");
        old_server.command::<i64>(&["CLIENT", "KILL", "ID", &known[first]]);
        within(
            DEADLINE,
            "every connection to the old server is closed",
            async {
                while !clients(&old_server).is_empty() {
                    let _ = locker.mutex(unique_key()).holder().await;
                }
            },
        )
        .await;
        within(
            DEADLINE,
            "the lost token fires for the lock on the old server",
            before.lost().cancelled(),
        )
        .await;
        let lock = locker.mutex(unique_key()).ttl(TTL);
        let guard = lock.lock().await.unwrap();
        assert_eq!(new_server.get(lock.key()).as_deref(), Some(guard.value()));
        let lost = guard.lost();
        let is_lost = timeout(Duration::from_millis(500), lost.cancelled()).await;
        assert!(is_lost.is_err(), "{:?}", guard.lost_reason());
        guard.renew().await.unwrap();
        guard.unlock().await.unwrap();
    }
}
