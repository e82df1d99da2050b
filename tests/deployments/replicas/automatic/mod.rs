//! Waiting for a replica when `wait_for_replicas` is not set.

mod cluster;
mod dns_down;
mod missing;
mod one_address;
mod unavailable;

use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Lock, Locker};
use testkit::{DEADLINE, Launch, Proxy, Server, eventually};

use super::{DAY, Pair};
use crate::common::waiters::{done, each_kind, queue, skip_time, within};

/// A master, and a replica that reaches it through `link`.
struct LinkedPair {
    master: Server,
    link: Proxy,
    replica: Server,
}

impl LinkedPair {
    fn start() -> Self {
        // The proxy only recognizes a diskless transfer as something that it cannot parse.
        let launch = Launch::plain("repl-diskless-sync yes\nrepl-diskless-sync-delay 0");
        let [master, replica] = [(); 2].map(|()| launch.clone().start().unwrap());
        let link = Proxy::in_front_of(master.port);
        replica.command::<()>(&["REPLICAOF", "127.0.0.1", &link.port().to_string()]);
        master.until_confirming("ready");
        Self {
            master,
            link,
            replica,
        }
    }
}

/// Acquires, renews, commits under and releases every kind of lock, and leads once. Panics on any error.
async fn use_every_lock(locker: &Locker) {
    let use_once = async |lock: Lock| {
        let guard = lock.lock().await.unwrap();
        guard.renew().await.unwrap();
        if lock.keys().len() == 1 {
            guard
                .commit::<()>(redis::pipe().cmd("PING").ignore())
                .await
                .unwrap();
        }
        guard.unlock().await.unwrap();
    };
    join_all(each_kind(locker).map(use_once)).await;
    let campaign = locker.mutex("leader").campaign();
    let term = within(
        DEADLINE,
        "the only candidate is elected",
        campaign.elected(),
    )
    .await;
    term.unwrap().renew().await.unwrap();
    campaign.resign().await.unwrap();
}

/// Returns how many times `WAIT` was sent while `calls` ran.
async fn waits_during(master: &Server, calls: impl Future) -> u64 {
    let before = master.calls("wait");
    calls.await;
    master.calls("wait") - before
}

#[tokio::test]
async fn a_count_of_0_does_not_wait_for_a_replica() {
    let pair = Pair::start();
    let calls = async { use_every_lock(&pair.plain_locker().await).await };
    assert_eq!(waits_during(&pair.master, calls).await, 0);
}

#[tokio::test]
async fn a_master_without_a_replica_is_not_asked_about_it_for_each_lock() {
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    let before = server.calls("info");
    use_every_lock(&locker).await;
    // Reading the count is an `INFO` too.
    assert_eq!(server.calls("info") - before, 1);
}

#[tokio::test]
async fn a_lock_that_a_release_grants_is_confirmed_too() {
    let pair = Pair::start();
    let holder = pair.plain_locker().await.mutex("k").lock().await.unwrap();
    let locker = Locker::builder()
        .ttl(DAY)
        .connect(pair.master.url())
        .await
        .unwrap();
    let waiter = queue(&pair.master, &locker.mutex("k"), 1).await;
    holder.unlock().await.unwrap();
    // Only a heartbeat, which is confirmed, gives it more than the 3 s of the grant.
    let guard = done(waiter).await;
    assert!(guard.remaining() > DAY / 2);
}

/// Since Redis 7.2, `WAIT` would otherwise confirm nothing.
#[tokio::test]
async fn a_commit_only_forces_a_write_if_it_waits_for_a_replica() {
    let (pair, alone) = (Pair::start(), Server::start());
    for (server, writes) in [(&pair.master, 1), (&alone, 0)] {
        let locker = Locker::builder()
            .ttl(DAY)
            .connect(server.url())
            .await
            .unwrap();
        let guard = locker.reader("k").lock().await.unwrap();
        let before = server.calls("pexpire");
        guard
            .commit::<()>(redis::pipe().cmd("PING").ignore())
            .await
            .unwrap();
        assert_eq!(server.calls("pexpire") - before, writes);
    }
}

#[tokio::test]
async fn a_replica_is_awaited_again_soon_after_its_master_has_restarted() {
    let mut pair = LinkedPair::start();
    let locker = Locker::connect(pair.master.url()).await.unwrap();
    pair.link.refuse();
    pair.master.restart();
    use_every_lock(&locker).await;
    pair.link.pass();
    let is_awaited = async {
        while waits_during(&pair.master, use_every_lock(&locker)).await == 0 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    within(DEADLINE, "the locker waits for the replica", is_awaited).await;
}

#[tokio::test]
async fn p14_an_idle_connection_waits_for_a_replica_that_attached_over_a_minute_ago() {
    let master = Server::with(&["--repl-diskless-sync-delay", "0"]);
    let builder = Locker::builder().ttl(DAY);
    let locker = builder.connect(master.url()).await.unwrap();
    let replica = Server::start();
    replica.replicate(&master);
    master.until_confirming("ready");
    skip_time(Duration::from_secs(75)).await;

    let acquire = async { locker.mutex("k").lock().await.unwrap() };
    assert!(waits_during(&master, acquire).await > 0);
}

/// Waits until the master has ended its backlog, which normally takes an hour without a replica.
async fn end_backlog(master: &Server) {
    master.command::<()>(&["CONFIG", "SET", "repl-backlog-ttl", "1"]);
    eventually("the master has ended its backlog", || {
        let active = master.info(&["INFO", "replication"], "repl_backlog_active");
        active.as_deref() == Some("0")
    })
    .await;
}
