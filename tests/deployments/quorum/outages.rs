//! Calls that are already waiting when every server fails, after which the first server by name
//! stays unusable. The unit tests cover the other positions.

use std::time::Duration;

use redlease::{Lock, Locker};
use testkit::{DEADLINE, Proxy, Server, Servers, eventually};
use tokio::time::sleep;

use super::lenient_builder;
use crate::common::waiters::{done, queued, wait_for, within};
use crate::common::watching::DAY;

async fn connect(urls: impl IntoIterator<Item = String>) -> Locker {
    let builder = lenient_builder().outage_limit(DAY);
    let builder = builder.flush_timeout(Duration::ZERO);
    builder.quorum(urls).await.unwrap()
}

fn take_everywhere(servers: &Servers, lock: &Lock) {
    for server in &servers.0 {
        let () = server.command(&["SET", lock.key(), "another"]);
    }
}

async fn until_waiting(servers: &Servers, lock: &Lock) {
    let is_queued = || servers.0.iter().any(|it| queued(it, lock.key()) > 0);
    eventually("the waiter is in a queue", is_queued).await;
}

#[tokio::test]
async fn p13_one_wrong_password_does_not_end_a_wait_while_the_other_servers_are_down() {
    let (servers, refusing) = (Servers::start(2), Server::with(&["--requirepass", "x"]));
    let mut links = [refusing.port; 3].map(Proxy::in_front_of);
    links.sort_by_key(Proxy::server);
    for (link, server) in links[1..].iter().zip(&servers.0) {
        link.redirect_to(server.port);
    }
    let lock = connect(links.iter().map(Proxy::url)).await.mutex("k");
    take_everywhere(&servers, &lock);
    let waiter = wait_for(&lock);
    until_waiting(&servers, &lock).await;

    links[1..].iter().for_each(Proxy::refuse);
    let before = links[1].accepted();
    eventually("the waiter has retried several times", || {
        waiter.is_finished() || links[1].accepted() > before + 3
    })
    .await;
    for (link, server) in links[1..].iter().zip(&servers.0) {
        let () = server.command(&["DEL", lock.key()]);
        link.pass();
    }
    drop(done(waiter).await);
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p11_each_kind_of_waiter_acquires_when_a_majority_returns_from_a_long_outage() {
    let mut servers = Servers::start(3);
    servers.0.sort_by_key(Server::url);
    let locker = connect(servers.urls()).await;
    let locks = [
        locker.mutex("k"),
        locker.all(["a", "b"]),
        locker.mutex("leader"),
    ];
    locks.iter().for_each(|it| take_everywhere(&servers, it));
    let (one, all, campaign) = (
        wait_for(&locks[0]),
        wait_for(&locks[1]),
        locks[2].campaign(),
    );
    for lock in &locks {
        until_waiting(&servers, lock).await;
    }

    servers.0.iter_mut().for_each(Server::kill);
    // A queue that has failed for this long could be paused for another 11 s.
    sleep(Duration::from_secs(20)).await;
    servers.0[1..].iter_mut().for_each(Server::restart);
    let acquired = async {
        (
            done(one).await,
            done(all).await,
            campaign.elected().await.unwrap(),
        )
    };
    drop(within(DEADLINE / 5, "each waiter has its lock", acquired).await);
}
