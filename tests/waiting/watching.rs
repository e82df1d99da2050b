//! How many requests a watch sends, and how it handles faults in each deployment.

use std::assert_matches;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::join_all;
use redlease::{Error, InMemory, Lock, Locker, LostReason, Watch};
use testkit::*;
use tokio::time::{sleep, timeout};

use crate::common::waiters::*;
use crate::common::watching::*;

/// Makes a key look as if a process with this owner label held it.
fn set_holder(server: &Server, key: &str, owner: &str) {
    let value = format!("550e8400-e29b-41d4-a716-446655440000:{owner}");
    server.command::<()>(&["SET", key, &value, "EX", "86400"]);
}

/// Asserts that a watch promptly reports each of several holders. Calls `before` ahead of each
/// change.
async fn assert_follows(watch: &mut Watch, server: &Server, key: &str, before: impl Fn()) {
    let mut delays = Delays::default();
    for _ in 0..3 {
        before();
        let owner = unique_key();
        set_holder(server, key, &owner);
        delays.measure(until_owner(watch, Some(&owner))).await;
    }
    delays.assert_prompt("the watch reports the new holder");
}

#[tokio::test]
async fn a_thousand_watches_share_their_requests_until_the_last_is_dropped() {
    const CHANGES: u64 = 10;
    let server = Server::start();
    let lock = connect(&server).await.mutex(unique_key());
    lock.holder().await.unwrap();
    let (before, began) = (scripts(&server), Instant::now());

    let mut watches: Vec<_> = (0..1000).map(|_| lock.watch()).collect();
    join_all(watches.iter_mut().map(|watch| until_owner(watch, None))).await;
    let arrivals = began.elapsed().as_millis() as u64 / 10;
    for change in 0..CHANGES {
        let owner = change.to_string();
        set_holder(&server, lock.key(), &owner);
        let watches = watches.iter_mut();
        join_all(watches.map(|watch| until_owner(watch, Some(&owner)))).await;
    }
    // Long enough for a polling watch to send three requests.
    sleep(Duration::from_secs(1)).await;
    let requests = scripts(&server) - before;
    let checks = began.elapsed().as_secs() / 3;
    // Allow for the first observation, those for watches that arrive during it, and two that a
    // loaded machine may have repeated. Each one that finds a change takes two requests.
    assert!(
        requests <= 2 * (3 + arrivals + CHANGES) + checks,
        "the watches should share their requests, but sent {requests}"
    );

    server.command::<()>(&["DEL", lock.key()]);
    until_owner(&mut watches[0], None).await;
    let deletions = server.calls("del");
    drop(watches);
    eventually("the last watch has sent its final request", || {
        server.calls("del") > deletions
    })
    .await;
    let before = scripts(&server);
    set_holder(&server, lock.key(), "unseen");
    sleep(Duration::from_millis(300)).await;
    assert_eq!(scripts(&server), before);
    let first = lock.watch().changed().await.unwrap();
    assert_eq!(owner_in(&first), Some("unseen"));
}

#[tokio::test]
async fn a_constantly_changing_key_is_read_at_most_100_times_a_second() {
    let server = Server::start();
    let lock = connect(&server).await.mutex(unique_key());
    let mut watch = lock.watch();
    until_owner(&mut watch, None).await;
    let (before, began) = (scripts(&server), Instant::now());
    let mut client = server.client();
    for value in 0..2000 {
        let mut set = redis::cmd("SET");
        set.arg(lock.key()).arg(value).exec(&mut client).unwrap();
    }
    let requests = u128::from(scripts(&server) - before);
    assert!(
        requests <= 2 * (began.elapsed().as_millis() / 10 + 2),
        "the watch should be rate-limited, but sent {requests} requests"
    );
}

#[tokio::test]
async fn a_watch_reads_at_most_100_waiters_per_change() {
    let server = Server::start();
    let lock = connect(&server).await.mutex("key");
    let enqueue = "local now = redis.call('TIME')[1] * 1000
        for i = 1, 300 do
          redis.call('ZADD', '{key}:lock-queue', i, i)
          redis.call('HSET', '{key}:lock-waiters', i, string.format('%.0f 3000 9000 1 1 redlease:c', now + 6e4))
        end";
    server.command::<()>(&["EVAL", enqueue, "0"]);
    set_holder(&server, "key", "leader");
    let before = server.calls("hget");
    let now = lock.watch().changed().await.unwrap();
    assert_eq!((now.waiting, now.waiters.len()), (300, 100));
    assert_eq!(server.calls("hget") - before, 100);
    assert_eq!(lock.holders().await.unwrap().waiters.len(), 300);
}

#[tokio::test]
async fn keys_that_were_watched_leave_nothing_in_the_tracking_table() {
    let servers = Servers::start(3);
    let one = connect(&servers.0[0]).await;
    for locker in [one, Locker::quorum(servers.urls()).await.unwrap()] {
        let mut watches = Vec::new();
        for key in ["free", "freed", "held"] {
            watches.push(locker.mutex(key).watch());
            until_owner(watches.last_mut().unwrap(), None).await;
        }
        let on_all = |step: &dyn Fn(&Server)| servers.0.iter().for_each(step);
        let delete = |key| on_all(&|server| server.command(&["DEL", key]));
        on_all(&|server| set_holder(server, "freed", "other"));
        until_owner(&mut watches[1], Some("other")).await;
        delete("freed");
        until_owner(&mut watches[1], None).await;
        on_all(&|server| set_holder(server, "held", "other"));
        until_owner(&mut watches[2], Some("other")).await;
        drop(watches);

        let tracked = |server: &Server| server.info(&["INFO", "stats"], "tracking_total_keys");
        let are_at_most = |limit: u32| {
            let mut counts = servers.0.iter().map(|server| tracked(server).unwrap());
            counts.all(|count| count.parse::<u32>().unwrap() <= limit)
        };
        eventually("only the key that is held is tracked", || are_at_most(1)).await;
        on_all(&|server| assert_eq!(server.command::<Vec<String>>(&["KEYS", "*"]), ["held"]));
        delete("held");
        eventually("no key is tracked", || are_at_most(0)).await;
    }
}

#[tokio::test]
async fn a_guard_is_checked_when_a_watch_does_not_see_it() {
    let server = Server::start();
    let without_pushes = Proxy::in_front_of(server.port);
    without_pushes.refuse_hello();
    let over_resp2 = Locker::connect(without_pushes.url()).await.unwrap();
    let (locker, operator) = (connect(&server).await, connect(&server).await);
    for (lock, same_lock) in [
        (locker.writer("writer"), operator.writer("writer")),
        (locker.permit("permit", 2), operator.permit("permit", 2)),
        (over_resp2.mutex("mutex"), operator.mutex("mutex")),
    ] {
        let checks = server.calls("hdel");
        let campaign = lock.clone().ttl(DAY).owner("me").campaign();
        let term = campaign.elected().await.unwrap();
        if lock.key() == "mutex" {
            eventually("the guard's first check has run", || {
                server.calls("hdel") > checks
            })
            .await;
        }
        let mut watch = lock.watch();
        until_owner(&mut watch, Some("me")).await;
        assert!(same_lock.force_release().await.unwrap());
        within(DEADLINE, lock.key(), term.ended().cancelled()).await;
    }
}

/// Starts thousands of followers on a store that does not reply. Returns them along with the number
/// of requests that they have in flight.
async fn pile_up<T>(store: &InMemory, follow: impl Fn(Lock) -> T) -> (Vec<T>, usize) {
    const PILE: usize = 5_000;
    let locker = store.locker();
    store.hang_next(PILE);
    let locks = (0..PILE).map(|number| locker.mutex(number.to_string()));
    let followers = locks.map(follow).collect();
    sleep(Duration::from_millis(10)).await;
    // Each request that was not sent leaves an injected fault for one of these calls to consume.
    let lock = locker.mutex("other");
    let calls = (0..PILE).filter_map(|_| tokio::task::unconstrained(lock.holder()).now_or_never());
    (followers, calls.count())
}

#[tokio::test(start_paused = true)]
async fn thousands_of_watches_send_a_few_requests_at_a_time() {
    let begin = |lock: Lock| {
        let mut watch = lock.watch();
        assert!(watch.changed().now_or_never().is_none());
        watch
    };
    let (watches, sent) = pile_up(&InMemory::new(), begin).await;
    assert!(
        (1..500).contains(&sent),
        "expected 1 to 499 requests in flight, got {sent}"
    );
    for mut watch in watches {
        until_owner(&mut watch, None).await;
    }
}

#[tokio::test(start_paused = true)]
async fn thousands_of_campaigns_send_a_few_requests_at_a_time() {
    let (campaigns, sent) = pile_up(&InMemory::new(), |lock| lock.campaign()).await;
    assert!(
        (1..500).contains(&sent),
        "expected 1 to 499 requests in flight, got {sent}"
    );
    for campaign in &campaigns {
        let elected = within(DEADLINE, "the campaign is elected", campaign.elected());
        elected.await.unwrap();
    }
}

#[tokio::test]
async fn a_watch_notices_an_expiry_before_redis_deletes_the_key() {
    let server = Server::start();
    // With this many other expiring keys, Redis rarely finds and expires ours on its own.
    let fill = "for i = 1, 20000 do redis.call('SET', 'other:' .. i, '', 'EX', 600) end";
    server.command::<()>(&["EVAL", fill, "0"]);
    let lock = connect(&server).await.mutex(unique_key());
    let mut watch = lock.watch();
    let mut delays = Delays::default();
    for _ in 0..3 {
        set_holder(&server, lock.key(), "crashed");
        until_owner(&mut watch, Some("crashed")).await;
        server.command::<()>(&["PEXPIRE", lock.key(), "100"]);
        delays.measure(until_owner(&mut watch, None)).await;
    }
    delays.assert_prompt("the watch reports the expiry");
}

#[tokio::test]
async fn a_watch_continues_after_a_reconnect() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let key = unique_key();
    let mut watch = locker.mutex(&key).watch();
    until_owner(&mut watch, None).await;
    assert_follows(&mut watch, &server, &key, || proxy.cut()).await;
    assert_follows(&mut watch, &server, &key, || ()).await;
}

#[tokio::test]
async fn a_watch_replaces_a_link_that_went_silent() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let key = unique_key();
    let mut watch = locker.mutex(&key).outage_limit(DEADLINE).watch();
    until_owner(&mut watch, None).await;
    proxy.blackhole_connections();
    set_holder(&server, &key, "next");
    until_owner(&mut watch, Some("next")).await;
    assert_follows(&mut watch, &server, &key, || ()).await;
}

#[tokio::test]
async fn a_watch_polls_where_nothing_is_pushed() {
    let server = Server::start();
    let without_tracking = |proxy: &Proxy| proxy.answer("CLIENT", "NOPERM no right to CLIENT");
    for restrict in [Proxy::swallow_pushes, Proxy::refuse_hello, without_tracking] {
        let proxy = Proxy::in_front_of(server.port);
        restrict(&proxy);
        let locker = Locker::connect(proxy.url()).await.unwrap();
        let key = unique_key();
        let mut watch = locker.mutex(&key).watch();
        until_owner(&mut watch, None).await;
        assert_follows(&mut watch, &server, &key, || ()).await;
    }
}

#[tokio::test]
async fn a_watch_follows_a_sentinel_failover() {
    let set = Sentinels::start();
    let locker = Locker::sentinel(set.urls(), MASTER).await.unwrap();
    let key = unique_key();
    let mut watch = locker.mutex(&key).outage_limit(DAY).watch();
    until_owner(&mut watch, None).await;
    let master = &set.servers[set.failover(set.master()).await.master];
    assert_follows(&mut watch, master, &key, || ()).await;
}

#[tokio::test]
async fn a_watch_follows_its_key_to_another_master_of_a_cluster() {
    let cluster = Cluster::start();
    let locker = Locker::cluster(cluster.urls()).await.unwrap();
    let key = unique_key();
    let mut watch = locker.mutex(&key).outage_limit(DAY).watch();
    until_owner(&mut watch, None).await;
    let replica = cluster.replicas_of(cluster.master_of(&key))[0];
    let master = &cluster.nodes[cluster.failover(replica).await.master];
    assert_follows(&mut watch, master, &key, || ()).await;
}

#[tokio::test]
async fn a_watch_of_a_quorum_needs_only_a_majority() {
    let mut servers = [(); 3].map(|()| Server::start());
    let urls = servers.each_ref().map(Server::url);
    let key = unique_key();
    let mut watch = Locker::quorum(&urls).await.unwrap().mutex(&key).watch();
    let lock = Locker::quorum(&urls).await.unwrap().mutex(&key).ttl(DAY);
    until_owner(&mut watch, None).await;
    servers[0].kill();
    let mut delays = Delays::default();
    for owner in ["a", "b", "c"] {
        let guard = lock.clone().owner(owner).lock().await.unwrap();
        delays.measure(until_owner(&mut watch, Some(owner))).await;
        guard.unlock().await.unwrap();
    }
    delays.assert_prompt("the watch reports the new holder");
}

#[tokio::test(start_paused = true)]
async fn a_watch_reports_a_long_outage_once_and_then_the_recovery() {
    let store = InMemory::new();
    let limit = Duration::from_secs(10);
    let lock = store.locker().mutex("leader").outage_limit(limit);
    let mut watch = lock.watch();
    until_owner(&mut watch, None).await;

    store.set_available(false);
    assert!(timeout(limit / 2, watch.changed()).await.is_err());
    store.set_available(true);
    assert!(
        timeout(6 * limit, watch.changed()).await.is_err(),
        "the watch must not report an outage shorter than the limit"
    );

    store.set_available(false);
    let long = within(
        2 * limit,
        "the watch reports the long outage",
        watch.changed(),
    )
    .await;
    assert_matches!(long, Err(Error::Unavailable { .. }));
    assert!(
        timeout(6 * limit, watch.changed()).await.is_err(),
        "the watch must report the outage only once"
    );
    store.set_available(true);
    until_owner(&mut watch, None).await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_reports_a_refusal_immediately_and_only_once_and_continues() {
    let locker = Locker::in_memory();
    let mut watch = locker.mutex("key").watch();
    let of_another_kind = locker.reader("key").lock().await.unwrap();
    let refused = watch.changed();
    let what = "the watch reports the refusal, without waiting for its outage_limit";
    let refused = within(Duration::from_millis(1), what, refused).await;
    assert_matches!(refused, Err(Error::Refused { .. }));
    assert!(timeout(DEADLINE, watch.changed()).await.is_err());
    drop(of_another_kind);
    until_owner(&mut watch, None).await;
}

#[tokio::test]
async fn a_guard_notices_a_theft_immediately_while_its_key_is_watched() {
    let server = Server::start();
    let lock = connect(&server).await.mutex(unique_key()).ttl(DAY);
    let mut watch = lock.watch();
    until_owner(&mut watch, None).await;
    let before = server.calls("hdel");
    let guard = lock.clone().owner("me").lock().await.unwrap();
    until_owner(&mut watch, Some("me")).await;
    // The watch has sent one `HDEL`, and the guard's first check sends another. After that check, a
    // theft is noticed by a push or not at all.
    eventually("the guard's first check has run", || {
        server.calls("hdel") >= before + 2
    })
    .await;
    set_holder(&server, lock.key(), "thief");
    within(
        DEADLINE,
        "the guard's `lost` token fires",
        guard.lost().cancelled(),
    )
    .await;
    assert_eq!(guard.lost_reason(), Some(LostReason::Stolen));
    until_owner(&mut watch, Some("thief")).await;
}

#[test]
fn a_watch_outlives_its_runtime_and_its_locker() {
    let server = Server::start();
    let key = unique_key();
    let watch = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut watch = connect(&server).await.mutex(&key).watch();
        until_owner(&mut watch, None).await;
        watch
    });
    set_holder(&server, &key, "next");
    let now = redlease::blocking::Watch::from(watch).changed_within(DEADLINE);
    assert_eq!(owner_in(&now.unwrap().unwrap()), Some("next"));
}
