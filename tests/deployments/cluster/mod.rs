//! Redis Cluster: request routing and slot migration.

mod faults;
mod moving_slots;
mod new_addresses;
mod replaced;
mod states;

use std::assert_matches;
use std::time::{Duration, Instant};

use redlease::{Error, LockGuard, Locker};
use testkit::{Cluster, DEADLINE, Server, eventually, key_in, slot_of, unique_key};
use tokio::time::timeout;

use crate::common::waiters::until_renewed;

pub(crate) async fn locker(cluster: &Cluster) -> Locker {
    let locker = Locker::cluster(cluster.urls()).await;
    locker.expect("connecting should succeed")
}

/// Returns a locker that renews every second, so that a test needs no short TTL to see a renewal.
/// Its requests do not time out on a busy machine.
async fn renewing_locker(cluster: &Cluster) -> Locker {
    let builder = Locker::builder().command_timeout(DEADLINE);
    let builder = builder.renew_every(Duration::from_secs(1));
    builder.cluster(cluster.urls()).await.unwrap()
}

pub(crate) async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> T {
    let done = timeout(DEADLINE, future).await;
    done.unwrap_or_else(|_| panic!("timed out waiting until: {what}"))
}

fn source_of(error: &Error) -> String {
    let source = std::error::Error::source(error);
    source.map(ToString::to_string).unwrap_or_default()
}

#[tokio::test]
async fn each_lock_is_on_the_server_of_its_slot() {
    let cluster = Cluster::three_masters();
    let locker = Locker::cluster(&cluster.urls()[..1]).await.unwrap();
    for master in 0..3 {
        let key = cluster.key_at(master);
        let guard = locker.mutex(&key).lock().await.unwrap();
        assert!(cluster.nodes[master].exists(&key));
        guard.unlock().await.unwrap();
        assert!(!cluster.nodes[master].exists(&key));
    }
}

/// Braces form a hash tag, which determines the slot of a key.
#[tokio::test]
async fn keys_with_braces_are_locked_refused_and_handed_over() {
    let cluster = Cluster::three_masters();
    let (one, other) = (locker(&cluster).await, locker(&cluster).await);
    for form in [
        "{}x", "a}b", "}", "{", "x}{y", "{a}b", "a{b", "{{}}", "{}{a}", "}}}", "e}é", "a{b}{c}",
    ] {
        let key = format!("{form}{}", unique_key());
        let guard = one.mutex(&key).lock().await.unwrap();
        assert!(
            other.mutex(&key).try_lock().await.unwrap().is_none(),
            "another locker must not get the held key {key}"
        );
        let lock = other.mutex(&key);
        let waiter = tokio::spawn(async move { lock.lock().await });
        let master = &cluster.nodes[cluster.master_of(&key)];
        eventually("the waiter is in the queue", || queued(master, &key) == 1).await;
        guard.unlock().await.unwrap();
        drop(
            in_time("the waiter gets the lock", waiter)
                .await
                .unwrap()
                .unwrap(),
        );
    }
}

/// Returns the number of waiters for `key` in Redis, regardless of how the queue's key is named.
fn queued(master: &Server, key: &str) -> usize {
    let keys: Vec<String> = master.command(&["KEYS", "*lock-queue*"]);
    let of_key = keys.iter().filter(|name| name.contains(key));
    of_key
        .map(|name| master.command::<usize>(&["ZCARD", name]))
        .sum()
}

#[tokio::test]
async fn the_blocking_api_reaches_a_cluster() {
    let cluster = Cluster::three_masters();
    let urls = cluster.urls();
    tokio::task::spawn_blocking(move || {
        let locker = redlease::blocking::Locker::cluster(urls).unwrap();
        let guard = locker.mutex(unique_key()).lock().unwrap();
        guard.unlock().unwrap();
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn a_lazy_locker_connects_on_first_use() {
    let cluster = Cluster::three_masters();
    let locker = Locker::builder().cluster_lazily(cluster.urls()).unwrap();
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    guard.unlock().await.unwrap();
}

#[tokio::test]
async fn an_unreachable_seed_is_skipped() {
    let cluster = Cluster::three_masters();
    let gone = {
        let server = Server::start();
        server.url()
    };
    let urls = [gone, cluster.nodes[0].url()];
    let locker = in_time("the locker has connected", Locker::cluster(urls))
        .await
        .unwrap();
    drop(locker.mutex(unique_key()).lock().await.unwrap());
}

#[tokio::test]
async fn a_standalone_server_is_refused_with_a_hint_to_use_connect() {
    let server = Server::start();
    let error = Locker::cluster([server.url()]).await.unwrap_err();
    assert_matches!(error, Error::Refused { .. });
    assert!(source_of(&error).contains("`Locker::connect`"), "{error:?}");
}

#[tokio::test]
async fn unsupported_cluster_urls_are_invalid() {
    let none: [&str; 0] = [];
    let problems = [
        Locker::cluster(none).await,
        Locker::cluster(["redis://127.0.0.1:7000/1"]).await,
        Locker::cluster(["unix:///nowhere.sock"]).await,
        Locker::cluster(["nonsense"]).await,
    ];
    for problem in problems {
        assert_matches!(problem, Err(Error::Invalid { .. }));
    }
}

#[tokio::test]
async fn connecting_without_a_reachable_seed_is_unavailable() {
    let url = {
        let server = Server::start();
        server.url()
    };
    let error = in_time("connecting fails", Locker::cluster([url]))
        .await
        .unwrap_err();
    assert_matches!(error, Error::Unavailable { .. });
}

/// The requests and the notification of a handover all stay on the node that owns the key.
#[tokio::test]
async fn a_hand_over_sends_a_message_to_one_server_only() {
    let cluster = Cluster::three_masters();
    let known: Vec<redis::Value> = cluster.nodes[0].command(&["COMMAND", "INFO", "spublish"]);
    if known == [redis::Value::Nil] {
        return testkit::report_skip("the server has no sharded channels");
    }
    let (one, other) = (locker(&cluster).await, locker(&cluster).await);
    let key = cluster.key_at(1);
    let stats = |node: usize| -> String { cluster.nodes[node].command(&["CLUSTER", "INFO"]) };
    let messages = |node: usize| -> u64 {
        let received = |kind: &str| {
            let prefix = format!("cluster_stats_messages_{kind}_received:");
            let count = stats(node)
                .lines()
                .find_map(|l| Some(l.strip_prefix(&prefix)?.to_owned()));
            count.map_or(0, |count| count.trim().parse::<u64>().unwrap())
        };
        received("publish") + received("publishshard")
    };
    let before: Vec<u64> = (0..3).map(messages).collect();
    for _ in 0..20 {
        let guard = one.mutex(&key).lock().await.unwrap();
        let lock = other.mutex(&key);
        let waiter = tokio::spawn(async move { lock.lock().await });
        eventually("the waiter is in the queue", || {
            queued(&cluster.nodes[1], &key) == 1
        })
        .await;
        guard.unlock().await.unwrap();
        drop(
            in_time("the waiter gets the lock", waiter)
                .await
                .unwrap()
                .unwrap(),
        );
    }
    assert!(cluster.nodes[1].calls("spublish") >= 20);
    // Any message to the other nodes would have been sent before this one.
    cluster.nodes[1].command::<()>(&["PUBLISH", "last", ""]);
    for node in [0, 2] {
        eventually("the other node receives the final PUBLISH", || {
            messages(node) > before[node]
        })
        .await;
        assert_eq!(
            messages(node) - before[node],
            1,
            "the other nodes must receive only the final PUBLISH"
        );
    }
}

/// Acquires `count` keys in the same slot.
async fn guards(locker: &Locker, slot: u16, count: usize, ttl: Duration) -> Vec<LockGuard> {
    let mut guards = Vec::new();
    for number in 0..count {
        let key = format!("{{{}}}{number}", key_in(slot));
        guards.push(locker.mutex(key).ttl(ttl).lock().await.unwrap());
    }
    guards
}

fn assert_held(guards: &[LockGuard]) {
    for guard in guards {
        assert!(!guard.is_lost(), "{:?}", guard.lost_reason());
    }
}

/// Most companion keys of a shared lock do not exist, so a node rejects requests that declare all
/// of them until the migration has finished.
#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p13_no_shared_lock_is_lost_while_its_slot_moves() {
    let cluster = Cluster::three_masters();
    let locker = locker(&cluster).await;
    let ttl = Duration::from_secs(3);
    let slot = slot_of(&cluster.key_at(0));
    let tag = key_in(slot);
    let key = |name: &str| format!("{{{tag}}}{name}");
    let mut guards = Vec::new();
    for lock in [
        locker.reader(key("readers")),
        locker.reader(key("readers")),
        locker.writer(key("writer")),
        locker.permits(key("one"), 1, 3),
        locker.permits(key("two"), 2, 3),
    ] {
        guards.push(lock.ttl(ttl).lock().await.unwrap());
    }
    let writer = locker.writer(key("downgraded")).ttl(ttl);
    let downgraded = writer.lock().await.unwrap();
    downgraded.downgrade().await.unwrap();
    guards.push(downgraded);
    let moving = cluster.move_slot(slot, 2);
    let longer_than_a_lease = || until_renewed(&guards, 2 * ttl);
    moving.import();
    moving.migrate();
    longer_than_a_lease().await;
    moving.migrate_keys(&[&key("readers"), &key("one")]);
    longer_than_a_lease().await;
    moving.move_keys();
    longer_than_a_lease().await;
    moving.assign();
    for lock in [
        locker.writer(key("readers")),
        locker.reader(key("writer")),
        locker.permits(key("one"), 3, 3),
        locker.permits(key("two"), 2, 3),
    ] {
        assert!(
            lock.try_lock().await.unwrap().is_none(),
            "P1: {lock:?} must still be taken after its slot has moved"
        );
    }
    for guard in guards {
        guard.unlock().await.unwrap();
    }
}

/// Holds 100 guards, and pauses after each step of the migration until all have been renewed.
#[tokio::test]
async fn p13_no_guard_is_lost_while_its_slot_moves() {
    let cluster = Cluster::three_masters();
    let locker = renewing_locker(&cluster).await;
    let ttl = DEADLINE;
    let slot = slot_of(&cluster.key_at(0));
    let guards = guards(&locker, slot, 100, ttl).await;
    let (moving, began) = (cluster.move_slot(slot, 2), Instant::now());
    let pause = || until_renewed(&guards, ttl);
    moving.import();
    moving.migrate();
    let keys: Vec<String> =
        cluster.nodes[0].command(&["CLUSTER", "GETKEYSINSLOT", &slot.to_string(), "1000"]);
    assert!(keys.len() >= 100);
    for some in keys.chunks(40) {
        let some: Vec<&str> = some.iter().map(String::as_str).collect();
        moving.migrate_keys(&some);
        pause().await;
    }
    moving.move_keys();
    pause().await;
    moving.assign();
    pause().await;
    // A rejected batch is resent as individual requests instead of being retried immediately. A
    // hundred guards cause seven renewal requests per second, and as many checks.
    let refused = cluster.nodes[0].info(&["INFO", "errorstats"], "errorstat_TRYAGAIN");
    if let Some(refused) = refused {
        let count: u64 = refused.trim_start_matches("count=").parse().unwrap();
        assert!(
            count <= 30 * (1 + began.elapsed().as_secs()),
            "too many requests were rejected with TRYAGAIN: {count}"
        );
    }
    assert_held(&guards);
    for guard in guards {
        guard.unlock().await.unwrap();
    }
    let left: Vec<String> = cluster.nodes[2].command(&["KEYS", "*lock-*"]);
    assert!(
        left.is_empty(),
        "no queue or waiter keys may be left: {left:?}"
    );
}
