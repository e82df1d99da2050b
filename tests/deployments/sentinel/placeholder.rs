//! Sentinels that monitor `0.0.0.0`, either as an operator's placeholder or in a local setup.

use std::assert_matches;
use std::collections::HashMap;
use std::time::Duration;

use redlease::Error;
use testkit::*;

use crate::sentinel::manual_failover::until_listening;
use crate::sentinel::recreated::{
    assert_first_failover_is_followed, connect_to_listed, link_to, until_checked, until_only_pings,
};
use crate::sentinel::shared_address::{announce, builder, isolating_master};
use crate::sentinel::stale::{locks_on, reconnect, sentinel_of};
use crate::sentinel::{unavailable, uses_master};

/// Returns a server that is down, but keeps its port reserved.
fn stopped_server() -> Server {
    let mut server = Server::start();
    server.kill();
    server
}

fn monitor_wildcard(server: &Server) -> String {
    format!("sentinel monitor {MASTER} 0.0.0.0 {} 2\n", server.port)
}

fn start_sentinel(configuration: &str) -> Server {
    let launch = Launch::with(&["--sentinel"]).configuration(configuration);
    launch.start().unwrap()
}

/// Replaces one sentinel at a time, while one locker is listening.
async fn recreate(sentinels: &mut [Server], configuration: &str) {
    for sentinel in sentinels {
        sentinel.recreate_sentinel_with(configuration);
        until_listening(sentinel, 1).await;
    }
}

fn correct(sentinel: &Server, master: &Server) {
    sentinel.command::<()>(&["SENTINEL", "REMOVE", MASTER]);
    sentinel.monitor(master);
}

#[tokio::test]
async fn p13_a_locker_keeps_its_master_and_can_reconnect_while_all_sentinels_have_a_placeholder() {
    for (addresses, epoch) in [(3, 0), (1, 0), (1, 2)] {
        let (master, nowhere) = (isolating_master(), stopped_server());
        let mut sentinels = Vec::from_iter((0..addresses).map(|_| sentinel_of(&master, epoch)));
        let links = Vec::from_iter(sentinels.iter().map(link_to));
        let locker = connect_to_listed(&links).await;
        let held = locker.mutex(unique_key()).lock().await.unwrap();

        recreate(&mut sentinels, &monitor_wildcard(&nowhere)).await;
        assert!(uses_master(&locker, &master), "{locker:?}");
        reconnect(&master).await;
        assert!(locks_on(&locker, &master).await);
        held.renew().await.unwrap();
    }
}

#[tokio::test]
async fn p1_the_first_failover_after_the_placeholders_are_corrected_is_followed() {
    let (master, nowhere) = (isolating_master(), stopped_server());
    let mut sentinels = [(); 2].map(|()| sentinel_of(&master, 2));
    let links = sentinels.each_ref().map(link_to);
    let locker = connect_to_listed(&links).await;
    recreate(&mut sentinels, &monitor_wildcard(&nowhere)).await;
    // The locker checks a replaced sentinel within 2 s, and sends a `PING` every second.
    let pings = links[1].pings() + 3;
    eventually("the locker has checked", || links[1].pings() >= pings).await;

    sentinels.iter().for_each(|it| correct(it, &master));
    until_checked(&links[1]).await;
    assert_first_failover_is_followed(&locker, &sentinels).await;
}

#[tokio::test]
async fn a_new_locker_prefers_one_slow_sentinel_to_two_with_a_placeholder() {
    let (master, nowhere) = (Server::start(), stopped_server());
    let new = [(); 2].map(|()| start_sentinel(&monitor_wildcard(&nowhere)));
    let old = sentinel_of(&master, 0);
    let links = [&new[0], &new[1], &old].map(link_to);
    links[2].set(Mode::Pass, Mode::Delay(Duration::from_millis(200)));
    assert!(locks_on(&connect_to_listed(&links).await, &master).await);
}

#[tokio::test]
async fn p13_a_new_locker_is_unavailable_until_the_placeholder_is_corrected() {
    let (master, nowhere) = (Server::start(), stopped_server());
    let sentinel = start_sentinel(&monitor_wildcard(&nowhere));
    let locker = builder().sentinel_lazily([sentinel.url()], MASTER).unwrap();
    let lock = locker.mutex(unique_key());
    unavailable(lock.try_lock_for(Duration::from_secs(1)).await);
    // Between `REMOVE` and `MONITOR`, a connection attempt would be refused.
    announce(&sentinel, &master, 1);
    assert!(locks_on(&locker, &master).await);
}

#[tokio::test]
async fn p1_a_placeholder_does_not_send_a_locker_back_to_a_replaced_master() {
    let (old, new, nowhere) = (isolating_master(), isolating_master(), stopped_server());
    let leader = sentinel_of(&old, 2);
    let unconfigured = start_sentinel(&monitor_wildcard(&nowhere));
    let links = [&leader, &unconfigured].map(link_to);
    let locker = connect_to_listed(&links).await;
    until_only_pings(&links[0], 1).await;

    links[0].answer("SENTINEL", "ERR not now");
    let connections = links[0].accepted();
    announce(&leader, &new, 3);
    eventually("an inquiry starts", || links[0].accepted() > connections).await;
    let lock = locker.mutex(unique_key());
    let outcome = lock.try_lock_for(Duration::from_secs(1)).await;
    assert_matches!(outcome, Err(Error::Unavailable { .. }));
    links[0].unblock_command("SENTINEL");
    assert!(locks_on(&locker, &new).await);
}

/// Returns a configuration that keeps a sentinel as it is when it starts, before its first `INFO`.
fn still_starting(master: &Server) -> String {
    monitor_wildcard(master) + &format!("sentinel rename-command {MASTER} INFO ECHO\n")
}

fn has_reached_master(sentinel: &Server) -> bool {
    let state: HashMap<String, String> = sentinel.command(&["SENTINEL", "MASTER", MASTER]);
    !state["runid"].is_empty()
}

#[tokio::test]
async fn a_local_master_at_0_0_0_0_is_used_before_and_after_the_sentinel_has_reached_it() {
    let master = Server::start();
    let mut sentinel = start_sentinel(&still_starting(&master));
    let urls = [sentinel.url()];
    let early = builder().sentinel(&urls, MASTER).await.unwrap();
    reconnect(&master).await;
    assert!(locks_on(&early, &master).await);
    assert!(!has_reached_master(&sentinel));

    sentinel.recreate_sentinel_with(&monitor_wildcard(&master));
    eventually("the sentinel reaches the master", || {
        has_reached_master(&sentinel)
    })
    .await;
    reconnect(&master).await;
    let late = builder().sentinel(&urls, MASTER).await.unwrap();
    assert!(locks_on(&early, &master).await);
    assert!(locks_on(&late, &master).await);
}

#[tokio::test]
async fn p13_a_call_waits_for_a_local_master_at_0_0_0_0_that_starts_after_its_sentinel() {
    let mut master = stopped_server();
    let sentinel = start_sentinel(&monitor_wildcard(&master));
    let locker = builder().sentinel_lazily([sentinel.url()], MASTER).unwrap();
    let lock = locker.mutex(unique_key());
    let (guard, ()) = tokio::join!(lock.lock(), async {
        until_listening(&sentinel, 1).await;
        master.restart();
    });
    let guard = guard.unwrap();
    assert!(master.exists(guard.key()));
}

#[tokio::test]
async fn p1_a_local_master_at_0_0_0_0_replaces_ours_once_it_is_promoted_or_reached() {
    let (old, new) = (isolating_master(), isolating_master());
    let promoted = still_starting(&new) + &format!("sentinel config-epoch {MASTER} 1\n");
    let (promoted, reached) = (
        start_sentinel(&promoted),
        start_sentinel(&monitor_wildcard(&new)),
    );
    eventually("the sentinel reaches the master", || {
        has_reached_master(&reached)
    })
    .await;
    let first = sentinel_of(&old, 0);
    for next in [promoted, reached] {
        let links = [link_to(&first)];
        let locker = connect_to_listed(&links).await;
        links[0].redirect_to(next.port);
        links[0].cut();
        let has_switched = || !uses_master(&locker, &old);
        eventually("the locker has switched", has_switched).await;
        assert!(locks_on(&locker, &new).await);
    }
}
