//! Sentinels that fail themselves, and one failover after the other.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use redlease::{Builder, Error, LockGuard, Locker, LostReason};
use testkit::{DEADLINE, MASTER, Proxy, Sentinels, Server, eventually, unique_key};
use tokio::time::{sleep, timeout};

use crate::stale_sentinels::sentinel_of;

const SECOND: Duration = Duration::from_secs(1);
/// Longer than any failover takes.
const TTL: Duration = Duration::from_secs(180);
/// After a failover that lost its release, a lock stays taken for as long as this.
const SHORT_TTL: Duration = Duration::from_secs(10);
/// Much longer than a switch takes.
const AT_ONCE: Duration = Duration::from_secs(5);

/// Puts up with a busy machine.
fn builder() -> Builder {
    let builder = Locker::builder().command_timeout(4 * SECOND);
    builder.outage_limit(TTL)
}

async fn locker_of(set: &Sentinels) -> Locker {
    let locker = builder().sentinel(set.urls(), MASTER).await;
    locker.expect("a locker")
}

async fn lock(locker: &Locker, key: &str) -> LockGuard {
    lock_for(locker, key, TTL).await
}

async fn lock_for(locker: &Locker, key: &str, ttl: Duration) -> LockGuard {
    let lock = locker.mutex(key).ttl(ttl);
    let guard = timeout(TTL, lock.lock()).await.expect("no hang");
    guard.expect("a guard")
}

/// Waits until a guard is told that its lease is lost.
async fn is_told(guard: &LockGuard) -> Instant {
    let told = timeout(TTL, guard.lost().cancelled()).await;
    told.expect("each loss is reported");
    Instant::now()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hung_first_sentinel_delays_nothing() {
    let mut set = Sentinels::start();
    set.sentinels[0].freeze();
    // A locker that waited for the frozen sentinel would take this long.
    let builder = builder().command_timeout(3 * AT_ONCE);
    let began = Instant::now();
    let locker = builder.sentinel(set.urls(), MASTER).await.unwrap();
    let connected = began.elapsed();
    assert!(connected < AT_ONCE, "{connected:?}");
    drop(lock(&locker, &unique_key()).await);

    let lost = lock(&locker, &unique_key()).await;
    set.lose_on_replicas(lost.key()).await;
    set.servers[0].kill();
    let acquired = async {
        drop(lock(&locker, &unique_key()).await);
        Instant::now()
    };
    let (switch, told, acquired) = tokio::join!(set.switched(0), is_told(&lost), acquired);
    let after = |at: Instant| at.saturating_duration_since(switch.at);
    println!(
        "with a hung sentinel: connected in {connected:?}; told {:?}, first acquire {:?} after the \
         new master was named",
        after(told),
        after(acquired)
    );
    assert!(after(told) < AT_ONCE && after(acquired) < AT_ONCE);
}

#[tokio::test]
async fn of_sentinels_that_disagree_the_highest_epoch_counts() {
    let (old, new) = (Server::start(), Server::start());
    for place in 0..3 {
        let mut sentinels: Vec<_> = [&old, &old].map(|server| sentinel_of(server, 5)).into();
        sentinels.insert(place, sentinel_of(&new, 6));
        let urls: Vec<_> = sentinels.iter().map(Server::url).collect();
        let locker = builder().sentinel(urls, MASTER).await.unwrap();
        let guard = lock(&locker, &unique_key()).await;
        assert!(new.exists(guard.key()) && !old.exists(guard.key()));
    }
}

#[tokio::test]
async fn a_sentinel_that_answers_later_than_others_is_believed_too() {
    let (old, new) = (Server::start(), Server::start());
    let (near, far) = (sentinel_of(&old, 5), sentinel_of(&new, 6));
    let far = Proxy::before(far.port);
    far.answer("SUBSCRIBE", "NOPERM no permissions");
    far.hold();
    let locker = builder().sentinel([near.url(), far.url()], MASTER).await;
    let locker = locker.unwrap();
    let began = Instant::now();
    loop {
        drop(lock(&locker, &unique_key()).await);
        far.pass();
        sleep(SECOND / 10).await;
        if leads_to(&locker, &new) {
            break;
        }
        // A busy machine was too slow: once more.
        assert!(began.elapsed() < DEADLINE);
        far.hold();
        for kind in ["normal", "pubsub"] {
            old.command::<i64>(&["CLIENT", "KILL", "TYPE", kind]);
        }
    }
    // It is waited for, now that a higher epoch is known than that of the other.
    far.hold();
    let before = far.taken();
    for kind in ["normal", "pubsub"] {
        new.command::<i64>(&["CLIENT", "KILL", "TYPE", kind]);
    }
    let key = unique_key();
    let (guard, ()) = tokio::join!(lock(&locker, &key), async {
        eventually("the far sentinel is asked", || far.taken() > before).await;
        // Time in which the near one's reply must not be followed.
        sleep(SECOND / 10).await;
        far.pass();
    });
    assert!(new.exists(guard.key()) && !old.exists(guard.key()));
}

/// How many subscribers a sentinel has.
fn listeners(sentinel: &Server) -> usize {
    let list: String = sentinel
        .query(&["CLIENT", "LIST", "TYPE", "PUBSUB"])
        .unwrap_or_default();
    list.lines().count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_go_on_without_sentinels_and_failovers_are_heard_of_when_they_are_back() {
    let mut set = Sentinels::start();
    let locker = locker_of(&set).await;
    let held = lock(&locker, &unique_key()).await;
    eventually("it listens to each", || {
        set.sentinels
            .iter()
            .all(|sentinel| listeners(sentinel) == 1)
    })
    .await;
    for sentinel in &mut set.sentinels {
        sentinel.kill();
    }
    for _ in 0..10 {
        let guard = lock(&locker, &unique_key()).await;
        guard.unlock().await.unwrap();
    }
    held.renew().await.expect("the master lives");

    for sentinel in &mut set.sentinels {
        sentinel.restart();
    }
    eventually("it listens again", || {
        set.sentinels
            .iter()
            .all(|sentinel| listeners(sentinel) == 1)
    })
    .await;
    set.settled().await;
    set.failover_without(held.key(), set.master()).await;
    is_told(&held).await;
    assert_eq!(held.lost_reason(), Some(LostReason::Removed));

    drop(held);
    drop(locker);
    eventually("nobody listens any more", || {
        set.sentinels
            .iter()
            .all(|sentinel| listeners(sentinel) == 0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switch_that_was_not_heard_of_is_found() {
    let set = Sentinels::start();
    let locker = locker_of(&set).await;
    let held = lock(&locker, &unique_key()).await;
    eventually("it listens to each", || {
        set.sentinels
            .iter()
            .all(|sentinel| listeners(sentinel) == 1)
    })
    .await;
    set.lose_on_replicas(held.key()).await;
    // It neither hears nor gets a subscription while the failover takes place.
    for sentinel in &set.sentinels {
        let () = sentinel.command(&["ACL", "SETUSER", "default", "resetchannels"]);
        let kill = ["CLIENT", "KILL", "TYPE", "PUBSUB"];
        let _: i64 = sentinel.command(&kill);
    }
    // Cut off, it is not made a replica either, which would tell.
    set.cut_off(0);
    set.switched(0).await;
    for sentinel in &set.sentinels {
        let () = sentinel.command(&["ACL", "SETUSER", "default", "allchannels"]);
    }
    is_told(&held).await;
    assert_eq!(held.lost_reason(), Some(LostReason::Removed));
}

/// What a lock protects: it takes no write with an older fencing token than the last.
#[derive(Default)]
struct Resource {
    last: Mutex<u64>,
    rejected: AtomicUsize,
    /// The token of each acquisition, and the time that it took.
    history: Mutex<Vec<(Instant, Instant, u64)>>,
}

impl Resource {
    fn accepts(&self, token: u64) -> bool {
        let mut last = self.last.lock().unwrap();
        let is_in_order = token >= *last;
        *last = token.max(*last);
        is_in_order
    }

    /// P8: a number is used once, and grows from an acquisition to one that begins after it.
    fn check(&self) -> usize {
        let mut history = self.history.lock().unwrap();
        history.sort_by_key(|(_, _, token)| *token);
        assert!(history.windows(2).all(|pair| pair[0].2 != pair[1].2));
        // With growing tokens, none may end before one of a smaller token begins.
        let mut latest_begin = None;
        for (began, ended, token) in history.iter() {
            let late = latest_begin.is_some_and(|latest| *ended < latest);
            assert!(
                !late,
                "P8: {token} was given out before a smaller one was asked for"
            );
            latest_begin = latest_begin.max(Some(*began));
        }
        history.len()
    }
}

/// Locks, writes and lets go until it is told to stop.
async fn work(locker: Locker, key: String, resource: Arc<Resource>, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::Relaxed) {
        let began = Instant::now();
        let guard = lock_for(&locker, &key, SHORT_TTL).await;
        let token = guard.fencing_token();
        let history = (began, Instant::now(), token);
        resource.history.lock().unwrap().push(history);
        sleep(Duration::from_millis(token % 5)).await;
        if !resource.accepts(token) {
            // While there were two masters, each granted the lock. This guard need not be the one that is
            // lost: the other can have the larger token, and be the old master's.
            resource.rejected.fetch_add(1, Ordering::Relaxed);
        }
        match guard.unlock().await {
            Ok(()) | Err(Error::Lost(_) | Error::Unavailable { .. }) => {}
            Err(other) => panic!("{other:?}"),
        }
    }
}

/// Whether it takes this server for the master.
fn leads_to(locker: &Locker, server: &Server) -> bool {
    format!("{locker:?}").contains(&format!("{MASTER} at 127.0.0.1:{}\"", server.port))
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times[times.len() / 2]
}

/// One failover after the other, of each kind, while 8 workers go on.
async fn failovers(count: usize) {
    let mut set = Sentinels::start();
    let lockers = [locker_of(&set).await, locker_of(&set).await];
    let keys = [unique_key(), unique_key()];
    let resources: [Arc<Resource>; 2] = Default::default();
    let stop = Arc::new(AtomicBool::new(false));
    let workers: Vec<_> = (0..8)
        .map(|number| {
            let (key, locker) = (number % 2, lockers[number / 2 % 2].clone());
            let resource = Arc::clone(&resources[key]);
            let work = work(locker, keys[key].clone(), resource, Arc::clone(&stop));
            tokio::spawn(work)
        })
        .collect();
    let kept = lock(&lockers[0], &unique_key()).await;
    let (mut told_after, mut acquired_after) = (Vec::new(), Vec::new());
    for round in 0..count {
        let old = set.master();
        let lost = lock(&lockers[1], &unique_key()).await;
        if round % 4 != 1 {
            set.lose_on_replicas(lost.key()).await;
        }
        match round % 4 {
            0 => set.servers[old].kill(),
            1 => {}
            2 => set.servers[old].freeze(),
            _ => set.cut_off(old),
        }
        let acquired = async {
            loop {
                let guard = lock(&lockers[0], &unique_key()).await;
                let at = Instant::now();
                // Before, the old master may grant locks.
                let mut others = set.servers.iter().enumerate().filter(|(n, _)| *n != old);
                let is_on = |server| leads_to(&lockers[0], server) && server.exists(guard.key());
                if others.any(|(_, server)| is_on(server)) {
                    return at;
                }
            }
        };
        let switched = async {
            match round % 4 {
                1 => set.failover_without(lost.key(), old).await,
                _ => set.switched(old).await,
            }
        };
        let (switch, told, acquired) = tokio::join!(switched, is_told(&lost), acquired);
        assert_eq!(lost.lost_reason(), Some(LostReason::Removed));
        told_after.push(told.saturating_duration_since(switch.at));
        acquired_after.push(acquired.saturating_duration_since(switch.at));
        assert!(!kept.is_lost(), "{:?}", kept.lost_reason());
        match round % 4 {
            0 => set.servers[old].restart(),
            1 => {}
            2 => set.servers[old].thaw(),
            _ => set.reconnect(old),
        }
        set.settled().await;
    }
    stop.store(true, Ordering::Relaxed);
    for worker in workers {
        let ended = timeout(SHORT_TTL + DEADLINE, worker).await;
        ended.expect("no hang").unwrap();
    }
    kept.unlock().await.unwrap();
    let master = &set.servers[set.master()];
    for (key, resource) in keys.iter().zip(&resources) {
        let acquisitions = resource.check();
        eventually("no key is left", || !master.exists(key)).await;
        println!(
            "{acquisitions} acquisitions, {} writes rejected",
            resource.rejected.load(Ordering::Relaxed)
        );
        assert!(acquisitions > count);
    }
    // The test's runtime, and the background thread of each.
    let clients: String = master.command(&["CLIENT", "LIST", "TYPE", "PUBSUB"]);
    let ours = clients.lines().filter(|line| line.contains("user=default"));
    assert_eq!(ours.count(), 4, "{clients}");
    println!(
        "{count} failovers; after the new master was named: told {:?} (median; most {:?}), first \
         acquire {:?} (median; most {:?})",
        median(told_after.clone()),
        told_after.iter().max().unwrap(),
        median(acquired_after.clone()),
        acquired_after.iter().max().unwrap()
    );
    assert!(median(told_after) < AT_ONCE);
    assert!(median(acquired_after) < AT_ONCE);
}

/// Four of them, one of each kind, unless `REDLEASE_FAILOVERS` says how many.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p8_nothing_hangs_or_leaks_over_failovers_and_each_loss_is_reported() {
    let count = std::env::var("REDLEASE_FAILOVERS");
    failovers(count.map_or(4, |count| count.parse().expect("a number"))).await;
}
