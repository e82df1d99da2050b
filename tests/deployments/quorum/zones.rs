//! Processes take turns on real servers, although they are not equally far away.

use std::time::Duration;

use redlease::{Lock, Locker};
use testkit::{DEADLINE, Mode, Proxy, Servers, eventually};

use super::lenient_builder;
use crate::common::load::{Behaviour, Calls, Limit, Load};
use crate::common::lua::source;
use crate::common::waiters::{poll_pending, until_queued, wait_for, within};

const KEY: &str = "k";
const OTHER_CLAIM: &str = "0b9f3c1e-1111-4111-8111-123456789abc";
const MILLISECOND: Duration = Duration::from_millis(1);

/// Starts three servers, of which the first keeps the queue.
fn servers_by_name() -> Servers {
    let mut servers = Servers::start(3);
    servers.0.sort_by_key(|server| server.url());
    servers
}

/// Returns the lock of a new process and its links, whose names sort like the servers' names.
async fn process_at(servers: &Servers, round_trips: [u32; 3]) -> (Lock, Vec<Proxy>) {
    let mut links = servers.links_from(0, Duration::ZERO);
    links.sort_by_key(Proxy::url);
    for ((link, server), millis) in links.iter().zip(&servers.0).zip(round_trips) {
        link.redirect_to(server.announced_port());
        let one_way = Mode::Delay(millis * MILLISECOND / 2);
        link.set(one_way, one_way);
    }
    let locker = lenient_builder().quorum(links.iter().map(Proxy::url)).await;
    (locker.unwrap().mutex(KEY), links)
}

#[tokio::test]
async fn p11_a_call_after_a_release_queues_behind_the_nominated_waiter() {
    let servers = servers_by_name();
    let (near, near_links) = process_at(&servers, [0; 3]).await;
    let (far, _links) = process_at(&servers, [40; 3]).await;
    // Load the scripts, so that a release can run while its reply is held back.
    for server in &servers.0 {
        let _: String = server.command(&["SCRIPT", "LOAD", &source("release")]);
    }
    let held = near.lock().await.unwrap();
    eventually("every server has the key", || {
        servers.all_have(KEY, held.value())
    })
    .await;
    // The waiter is not polled again until the end, so it loses any race for the votes.
    let mut nominee = Box::pin(far.lock());
    tokio::select! {
        _ = &mut nominee => panic!("P2: the lock is held"),
        () = until_queued(&servers.0[0], KEY, 1) => {}
    }

    // This makes the queue server's reply part of the majority.
    near_links[2].set(Mode::Pass, Mode::Hold);
    held.unlock().await.unwrap();
    near_links[2].pass();
    tokio::select! {
        _ = near.lock() => panic!("P11: the distant waiter must get the next turn"),
        () = until_queued(&servers.0[0], KEY, 1) => {}
    }
    let _guard = within(DEADLINE, "the nominee acquires", nominee)
        .await
        .unwrap();
}

/// The queue server says whose key it has, so that a waiter can tell how long it has been there.
#[tokio::test]
async fn p11_a_waiter_that_inherits_the_first_place_leaves_a_nominee_time_to_vote() {
    let servers = servers_by_name();
    let (holder, _links) = process_at(&servers, [0; 3]).await;
    let (service, _links) = process_at(&servers, [0; 3]).await;
    let held = holder.lock().await.unwrap();
    eventually("every server has the key", || {
        servers.all_have(KEY, held.value())
    })
    .await;
    let cancelled = wait_for(&service);
    until_queued(&servers.0[0], KEY, 1).await;
    let mut successor = Box::pin(service.lock());
    poll_pending(&mut successor);

    let nominated = tokio::time::Instant::now();
    let () = servers.0[0].command(&["SET", KEY, OTHER_CLAIM, "PX", "3000"]);
    held.unlock().await.unwrap();
    cancelled.abort();
    let acquired = tokio::time::timeout(DEADLINE, successor).await;
    let _guard = acquired
        .expect("P11: the successor must get the lock in the end")
        .unwrap();
    assert!(
        nominated.elapsed() >= 250 * MILLISECOND,
        "P11: the nominee must get time to collect its votes"
    );
}

#[tokio::test]
async fn p11_replicas_that_cancel_their_calls_leave_the_queue_of_a_frozen_server() {
    let servers = servers_by_name();
    let mut load = Load::default();
    // Each call needs time for a reply on a busy machine, but is cancelled before a heartbeat times out.
    let service = Behaviour {
        calls: Calls::PerSecond(15),
        limit: Limit::Timeout(200 * MILLISECOND),
        work: 20 * MILLISECOND,
    };
    let (holder, _links) = process_at(&servers, [0; 3]).await;
    let held = holder.lock().await.unwrap();
    for _ in 0..2 {
        let locker = Locker::quorum(servers.urls()).await.unwrap();
        load.start(locker.mutex(KEY), service);
    }
    // On a busy machine, a call is in the queue too briefly to be seen there.
    let heartbeats = |server: usize| servers.0[server].calls("zadd");
    eventually("the replicas have a backlog", || heartbeats(0) >= 20).await;
    let before = heartbeats(1);
    servers.0[0].freeze();
    // This takes one `command_timeout`. Much later, failing reconnects would move the queue too.
    let what = "P11: the queue moves to the next server";
    let moved = eventually(what, || heartbeats(1) > before);
    within(Duration::from_secs(8), what, moved).await;
    drop(held);
    load.measure(3).await;
    servers.0[0].thaw();
}

/// Without the release's message, each turn would take a heartbeat interval of 1 s.
#[tokio::test]
async fn p11_processes_keep_taking_turns_behind_a_stale_key() {
    let servers = servers_by_name();
    let () = servers.0[0].command(&["SET", KEY, OTHER_CLAIM, "PX", "600000"]);
    let (holder, _links) = process_at(&servers, [0; 3]).await;
    let held = holder.lock().await.unwrap();
    let mut load = Load::default();
    for _ in 0..2 {
        let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
        load.start(locker.mutex(KEY), Behaviour::worker(20 * MILLISECOND));
    }
    until_queued(&servers.0[0], KEY, 2).await;
    let published = servers.0[0].calls("publish");
    drop(held);
    let counts = load.measure(5).await;
    assert!(counts.iter().all(|it| it.turns > 0), "{counts:?}");
    assert!(
        servers.0[0].calls("publish") >= published + 2,
        "a release should wake the next waiter"
    );
}
