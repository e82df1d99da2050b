//! A crowd of waiters for one shared lock sends its heartbeats in groups, on every deployment.

use std::assert_matches;
use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Builder, Error, Lock, LockGuard, Locker};
use testkit::{
    Cluster, DEADLINE, MASTER, Mode, Proxy, Replicated, Sentinels, Server, eventually, slot_of,
};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::common::lua::source;
use crate::common::rules::{KEY, refused, rule, set_acl_rule, url_of_ann};
use crate::common::waiters::{done, queued, scripts, until_queued, wait_for};
use crate::common::watching::DAY;

const CROWD: u64 = 200;

fn builder() -> Builder {
    let builder = Locker::builder().ttl(DAY);
    builder.command_timeout(DEADLINE).outage_limit(2 * DEADLINE)
}

/// Returns a link on which many heartbeats are in flight together.
fn slow_link(server: &Server) -> Proxy {
    let link = Proxy::in_front_of(server.announced_port());
    link.set(Mode::Pass, Mode::Delay(Duration::from_millis(200)));
    link
}

async fn gather(server: &Server, lock: &Lock, count: u64) -> Vec<JoinHandle<LockGuard>> {
    let waiters = (0..count).map(|_| wait_for(lock)).collect();
    until_queued(server, KEY, count).await;
    waiters
}

async fn all_done(waiters: Vec<JoinHandle<LockGuard>>) -> Vec<LockGuard> {
    join_all(waiters.into_iter().map(done)).await
}

fn has_run_a_group(server: &Server) -> bool {
    let script = redis::Script::new(&source("shared_heartbeats"));
    server.command::<[bool; 1]>(&["SCRIPT", "EXISTS", script.get_hash()])[0]
}

async fn until_grouped(server: &Server) {
    eventually("heartbeats are sent in a group", || {
        // Blocking the runtime makes many heartbeats due at the same time.
        std::thread::sleep(Duration::from_millis(200));
        has_run_a_group(server)
    })
    .await;
}

async fn until_each_has_sent_a_heartbeat(server: &Server) {
    let key = format!("{{{KEY}}}:lock-waiters");
    let records = || server.command::<HashMap<String, String>>(&["HGETALL", &key]);
    let before = records();
    eventually("every waiter's record is renewed", || {
        let now = records();
        before
            .iter()
            .all(|(value, old)| now.get(value).is_some_and(|new| new != old))
    })
    .await;
}

/// Lets a crowd wait for `part` while `whole` is held, and returns the fencing tokens that it then gets.
async fn assert_few_requests(
    whole: fn(&Locker) -> Lock,
    part: fn(&Locker) -> Lock,
    query: &str,
) -> HashSet<u64> {
    let server = Server::start();
    let link = slow_link(&server);
    let holder = builder().connect(server.url()).await.unwrap();
    let held = whole(&holder).lock().await.unwrap();
    let locker = builder()
        .connect(testkit::bare(link.url()) + query)
        .await
        .unwrap();
    let crowd = gather(&server, &part(&locker), CROWD).await;

    let before = scripts(&server);
    for _ in 0..3 {
        until_each_has_sent_a_heartbeat(&server).await;
    }
    let requests = scripts(&server) - before;
    assert!(
        requests < 2 * CROWD,
        "three heartbeats each from {CROWD} waiters took {requests} requests"
    );

    assert!(!crowd.iter().any(JoinHandle::is_finished), "P1");
    let token = held.fencing_token();
    held.unlock().await.unwrap();
    let guards = all_done(crowd).await;
    assert_eq!(server.command::<u64>(&["ZCARD", KEY]), CROWD);
    assert!(guards.iter().all(|it| it.fencing_token() >= token), "P8");
    guards.iter().map(LockGuard::fencing_token).collect()
}

#[tokio::test]
async fn waiting_readers_share_their_requests() {
    for query in ["", "?protocol=resp2"] {
        let tokens = assert_few_requests(|it| it.writer(KEY), |it| it.reader(KEY), query).await;
        assert_eq!(tokens.len(), 1, "P8: readers must share a token");
    }
}

#[tokio::test]
async fn waiters_for_permits_share_their_requests() {
    for query in ["", "?protocol=resp2"] {
        let all = |it: &Locker| it.permits(KEY, 2 * CROWD, 2 * CROWD);
        let tokens = assert_few_requests(all, |it| it.permits(KEY, 2, 2 * CROWD), query).await;
        assert_eq!(tokens.len() as u64, CROWD, "P8: tokens must be unique");
    }
}

#[tokio::test]
async fn p13_readers_in_a_long_queue_start_with_their_full_ttl() {
    // Only the second count is enough for groups.
    for count in [1, CROWD] {
        let server = Server::start();
        let link = slow_link(&server);
        let locker = builder().connect(link.url()).await.unwrap();
        let held = locker.writer(KEY).lock().await.unwrap();
        let reader = locker.reader(KEY);
        let reads = (0..count).map(|_| async { reader.lock().await.unwrap().remaining() });
        let write = async {
            until_queued(&server, KEY, count).await;
            // Real waiters would overload a debug build. These count until they reach the front.
            let lengthen =
                "for i = 1, 5000 do redis.call('ZADD', KEYS[1], '9e15', 'reader:' .. i) end";
            let () = server.command(&["EVAL", lengthen, "1", &format!("{{{KEY}}}:lock-queue")]);
            // The second heartbeat shows that the reply to the first has arrived.
            for _ in 0..2 {
                until_each_has_sent_a_heartbeat(&server).await;
            }
            held.unlock().await.unwrap();
        };
        let (leases, ()) = tokio::join!(timeout(4 * DEADLINE, join_all(reads)), write);
        let shortest = leases.unwrap().into_iter().min().unwrap();
        assert!(shortest > DAY / 2, "{count} readers: {shortest:?}");
    }
}

#[tokio::test]
async fn a_few_waiters_send_their_own_heartbeats() {
    let server = Server::start();
    let link = slow_link(&server);
    let locker = builder().connect(link.url()).await.unwrap();
    let _held = locker.writer(KEY).lock().await.unwrap();
    let _few = gather(&server, &locker.reader(KEY), 8).await;
    until_each_has_sent_a_heartbeat(&server).await;
    assert!(!has_run_a_group(&server));
}

#[tokio::test]
async fn p11_a_crowd_with_the_documented_permissions_survives_losing_the_scripts_and_the_queue() {
    let server = Server::start();
    set_acl_rule(&server, &rule("One server"), "");
    let locker = builder().connect(url_of_ann(&server)).await.unwrap();
    let held = locker.writer(KEY).lock().await.unwrap();
    let crowd = gather(&server, &locker.reader(KEY), CROWD).await;
    until_grouped(&server).await;
    let () = server.command(&["SCRIPT", "FLUSH"]);
    until_grouped(&server).await;
    let () = server.command(&["DEL", &format!("{{{KEY}}}:lock-queue")]);
    until_queued(&server, KEY, CROWD).await;
    drop(held);
    all_done(crowd).await;
    // These commands of the handshake are optional. Servers before Redis 7 name no subcommand.
    let optional = ["client", "hello"];
    let mut denied = refused(&server);
    denied.retain(|(_, name)| !optional.contains(&name.as_str()));
    assert_eq!(denied, []);
}

#[tokio::test]
async fn p9_a_crowd_does_not_keep_an_unpolled_or_cancelled_waiter_in_the_queue() {
    let server = Server::start();
    let link = slow_link(&server);
    let locker = builder().connect(link.url()).await.unwrap();
    let _held = locker.writer(KEY).lock().await.unwrap();
    let reader = locker.reader(KEY);
    let mut unpolled = Box::pin(reader.lock());
    let gathering = async {
        until_queued(&server, KEY, 1).await;
        let crowd = Vec::from_iter((0..CROWD).map(|_| wait_for(&reader)));
        until_queued(&server, KEY, CROWD + 1).await;
        until_grouped(&server).await;
        crowd
    };
    let crowd = tokio::select! {
        _ = &mut unpolled => panic!("P1: a writer holds the lock"),
        crowd = gathering => crowd,
    };
    crowd.iter().step_by(2).for_each(JoinHandle::abort);
    until_queued(&server, KEY, CROWD / 2).await;
}

#[tokio::test]
async fn p14_a_group_grants_nothing_that_the_replica_has_not_confirmed() {
    let servers = Replicated::start(1).servers;
    let (master, replica) = (&servers[0], &servers[1]);
    let holder = builder().connect(master.url()).await.unwrap();
    let locker = Locker::builder().wait_for_replicas(1).connect(master.url());
    let reader = locker.await.unwrap().reader(KEY);

    let held = holder.writer(KEY).lock().await.unwrap();
    let crowd = gather(master, &reader.clone().outage_limit(DEADLINE), CROWD).await;
    until_grouped(master).await;
    drop(held);
    let guards = all_done(crowd).await;
    assert_eq!(replica.command::<u64>(&["ZCARD", KEY]), CROWD);
    drop(guards);

    let held = holder.writer(KEY).lock().await.unwrap();
    let reader = reader.outage_limit(Duration::from_secs(2));
    let release = async {
        until_queued(master, KEY, CROWD).await;
        replica.freeze();
        drop(held);
    };
    let (outcomes, ()) = tokio::join!(join_all((0..CROWD).map(|_| reader.lock())), release);
    replica.thaw();
    for outcome in outcomes {
        assert_matches!(outcome, Err(Error::Unavailable { .. }));
    }
}

#[tokio::test]
async fn a_crowd_follows_a_sentinel_failover() {
    let set = Sentinels::start();
    let locker = builder().sentinel(set.urls(), MASTER).await.unwrap();
    let held = locker.writer(KEY).lock().await.unwrap();
    set.replicated().await;
    let crowd = gather(&set.servers[0], &locker.reader(KEY), CROWD).await;
    until_grouped(&set.servers[0]).await;
    set.failover(0).await;
    let master = &set.servers[set.master()];
    until_grouped(master).await;
    assert!(!crowd.iter().any(JoinHandle::is_finished), "P1");
    drop(held);
    let _guards = all_done(crowd).await;
    assert_eq!(master.command::<u64>(&["ZCARD", KEY]), CROWD);
}

#[tokio::test]
async fn a_crowd_follows_its_slot_to_another_master() {
    let cluster = Cluster::three_masters();
    let from = cluster.master_of(KEY);
    let to = (from + 1) % 3;
    let (source, target) = (&cluster.nodes[from], &cluster.nodes[to]);
    let locker = builder().cluster(cluster.urls()).await.unwrap();
    let held = locker.writer(KEY).lock().await.unwrap();
    let crowd = gather(source, &locker.reader(KEY), CROWD).await;
    let migration = cluster.move_slot(slot_of(KEY), to);
    migration.import();
    migration.migrate();
    until_grouped(source).await;
    migration.move_keys();
    eventually("the waiters are redirected", || scripts(target) >= CROWD).await;
    migration.assign();
    until_grouped(target).await;
    assert!(
        queued(target, KEY) > 0 && !crowd.iter().any(JoinHandle::is_finished),
        "P1"
    );
    drop(held);
    let _guards = all_done(crowd).await;
    assert_eq!(target.command::<u64>(&["ZCARD", KEY]), CROWD);
}
