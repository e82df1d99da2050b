//! Releases that one server of a quorum has missed.

use std::assert_matches;
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Error, Lock, Locker};
use testkit::{DEADLINE, Proxy, Server, Servers, eventually};

use super::lenient_builder;
use crate::common::watching::DAY;

const LOCKS: usize = 1000;

fn held_at(server: &Server) -> usize {
    server.command::<Vec<String>>(&["KEYS", "lock:*"]).len()
}

async fn connect_by_links(servers: &Servers) -> (Locker, Vec<Proxy>) {
    let links = servers
        .0
        .iter()
        .map(|server| Proxy::in_front_of(server.port));
    let links: Vec<_> = links.collect();
    let builder = lenient_builder().ttl(DAY);
    let locker = builder.quorum(links.iter().map(Proxy::url)).await;
    (locker.unwrap(), links)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p9_a_server_that_returns_after_the_majority_gets_all_releases_and_close_waits_for_it() {
    let servers = Servers::start(3);
    let (locker, links) = connect_by_links(&servers).await;
    let locks: Vec<_> = (0..LOCKS)
        .map(|n| locker.mutex(format!("lock:{n}")))
        .collect();
    let guards = join_all(locks.iter().map(Lock::lock)).await;
    let everywhere = || servers.0.iter().all(|server| held_at(server) == LOCKS);
    eventually("every server has all the keys", everywhere).await;

    links.iter().for_each(Proxy::refuse);
    let tries = links[2].accepted();
    drop(guards);
    eventually("the releases have been retried on the refused link", || {
        links[2].accepted() > tries + 2
    })
    .await;
    links[..2].iter().for_each(Proxy::pass);
    eventually("the keys are deleted from the majority", || {
        servers.0[..2].iter().all(|server| held_at(server) == 0)
    })
    .await;
    let early = locker.close(Duration::from_secs(1)).await;
    assert_matches!(early, Err(Error::Unavailable { .. }));

    links[2].pass();
    locker.close(DEADLINE).await.unwrap();
    assert_eq!(held_at(&servers.0[2]), 0);
}

#[tokio::test]
async fn p9_a_server_that_refuses_releases_for_a_while_gets_them_afterwards() {
    let servers = Servers::start(3);
    let (locker, links) = connect_by_links(&servers).await;
    // Make the grant depend on the last server's vote.
    links[0].hold();
    let guard = locker.mutex("lock:k").lock().await.unwrap();
    links[0].pass();
    eventually("every server has the key", || {
        servers.with_key("lock:k") == 3
    })
    .await;

    let commands = ["EVALSHA", "EVAL"];
    for command in commands {
        links[2].answer(command, "NOPERM No permissions to access a key");
    }
    guard.unlock().await.unwrap();
    let early = locker.close(Duration::from_millis(500)).await;
    assert_matches!(early, Err(Error::Unavailable { .. }));
    for command in commands {
        links[2].unblock_command(command);
    }
    locker.close(DEADLINE).await.unwrap();
    assert_eq!(held_at(&servers.0[2]), 0);
}

#[tokio::test]
async fn close_does_not_wait_for_a_server_that_was_down_before_the_locks_were_taken() {
    let mut servers = Servers::start(3);
    let urls = servers.urls();
    servers.0[2].kill();
    let locker = lenient_builder().ttl(DAY).quorum(urls).await.unwrap();
    drop(locker.mutex("lock:dropped").lock().await.unwrap());
    let guard = locker.mutex("lock:unlocked").lock().await.unwrap();
    guard.unlock().await.unwrap();
    locker.close(DEADLINE).await.unwrap();
}
