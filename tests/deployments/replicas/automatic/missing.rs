//! Locks keep working while the replicas are missing, as long as a witness vouches for the master.

use std::assert_matches;
use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use redlease::{Credentials, Error, Locker};
use testkit::{Cluster, DEADLINE, MASTER, Mode, Proxy, Sentinels, Server, eventually};
use tokio::time::sleep;

use super::{LinkedPair, end_backlog, use_every_lock, waits_during};
use crate::common::waiters::within;
use crate::replicas::assert_unconfirmed;

async fn assert_locks_work_after(fault: impl AsyncFnOnce(&mut LinkedPair)) {
    let mut pair = LinkedPair::start();
    let running = Locker::connect(pair.master.url()).await.unwrap();
    let held = running.mutex("held").lock().await.unwrap();
    fault(&mut pair).await;
    use_every_lock(&running).await;
    use_every_lock(&Locker::connect(pair.master.url()).await.unwrap()).await;
    held.renew().await.unwrap();
}

#[tokio::test]
async fn p13_locks_work_while_the_replica_is_stopped() {
    assert_locks_work_after(async |pair| pair.replica.shut_down()).await;
}

#[tokio::test]
async fn p13_locks_work_after_the_replica_was_killed() {
    assert_locks_work_after(async |pair| pair.replica.kill()).await;
}

#[tokio::test]
async fn p13_locks_work_while_the_replica_is_frozen() {
    assert_locks_work_after(async |pair| pair.replica.freeze()).await;
}

#[tokio::test]
async fn p13_locks_work_while_the_replica_is_cut_off() {
    assert_locks_work_after(async |pair| pair.link.hold()).await;
}

#[tokio::test]
async fn p13_locks_work_while_the_replica_is_loading() {
    if !Server::start().can_load_slowly() {
        return;
    }
    assert_locks_work_after(async |pair| {
        pair.replica.kill();
        let fill = "for n = 1, 10000 do redis.call('SET', 'data' .. n, n) end";
        pair.master.command::<()>(&["EVAL", fill, "0"]);
        let port = pair.master.port.to_string();
        pair.replica = Server::with(&[
            "--replicaof",
            "127.0.0.1",
            &port,
            "--key-load-delay",
            "10000",
            "--loading-process-events-interval-bytes",
            "1024",
        ]);
        eventually("the replica is loading", || {
            pair.replica
                .info(&["INFO", "persistence"], "loading")
                .as_deref()
                == Some("1")
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn p13_half_of_the_sentinels_vouch_for_a_master_without_replicas() {
    let mut set = Sentinels::start();
    let locker = Locker::sentinel(set.urls(), MASTER).await.unwrap();
    set.servers[1].kill();
    set.servers[2].freeze();
    set.sentinels[0].freeze();
    use_every_lock(&locker).await;

    set.sentinels[1].freeze();
    assert_outage_without_a_witness(&locker).await;
    // A master that is cut off for an hour ends its backlog, which must not end the outage.
    set.servers[2].kill();
    end_backlog(&set.servers[0]).await;
    assert_outage_without_a_witness(&locker).await;
}

async fn assert_outage_without_a_witness(locker: &Locker) {
    let is_named = async {
        for number in 0..u64::MAX {
            let lock = locker.mutex(format!("{}:{number}", testkit::unique_key()));
            // The last word of the witness may still hold.
            let Err(error) = lock.outage_limit(Duration::ZERO).lock().await else {
                sleep(Duration::from_millis(100)).await;
                continue;
            };
            assert_matches!(error, Error::Unavailable { .. });
            if error
                .source()
                .unwrap()
                .to_string()
                .contains("still the master")
            {
                return;
            }
        }
    };
    within(DEADLINE, "an acquire fails for lack of a witness", is_named).await;
    let lock = locker
        .mutex(testkit::unique_key())
        .outage_limit(Duration::from_secs(1));
    assert_matches!(lock.lock().await, Err(Error::Unavailable { .. }));
}

#[tokio::test]
async fn p13_the_other_masters_vouch_for_a_master_without_replicas() {
    let mut cluster = Cluster::start();
    let locker = Locker::cluster(cluster.urls()).await.unwrap();
    cluster.nodes[3..].iter_mut().for_each(Server::kill);
    use_every_lock(&locker).await;
}

#[tokio::test]
async fn a_replica_that_returns_is_awaited_again() {
    let pair = LinkedPair::start();
    let locker = Locker::connect(pair.master.url()).await.unwrap();
    pair.link.refuse();
    use_every_lock(&locker).await;
    pair.link.pass();
    pair.master.until_confirming("ready");
    let lock = locker.mutex("k");
    let cycles = async || {
        for _ in 0..10 {
            lock.run(async |_| ()).await.unwrap();
        }
    };
    let is_awaited = async { while waits_during(&pair.master, cycles()).await < 10 {} };
    within(DEADLINE, "each acquire waits for the replica", is_awaited).await;
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn p14_a_replica_that_has_lagged_for_long_is_awaited_within_3_seconds() {
    let mut pair = LinkedPair::start();
    let builder = Locker::builder().ttl(DEADLINE);
    let locker = builder.connect(pair.master.url()).await.unwrap();
    let delay = |millis| {
        pair.link
            .set(Mode::Pass, Mode::Delay(Duration::from_millis(millis)))
    };
    delay(400);
    // A pause that doubles after each timeout would be 8 s by now.
    connections_while_locking(&locker, &pair.master, Duration::from_secs(9)).await;
    delay(50);
    connections_while_locking(&locker, &pair.master, Duration::from_secs(3)).await;

    let _guard = locker.mutex("job").lock().await.unwrap();
    pair.link.hold();
    pair.master.kill();
    assert!(
        pair.replica.exists("job"),
        "the lock must survive the crash"
    );
}

#[tokio::test]
async fn a_witness_that_is_refused_is_asked_a_few_times_a_second_and_the_error_says_why() {
    let mut pair = LinkedPair::start();
    let address = Proxy::in_front_of(pair.master.port);
    let locker = Locker::connect(address.url()).await.unwrap();
    pair.replica.kill();
    (pair.master).command::<()>(&["CONFIG", "SET", "maxclients", "1"]);

    let (began, before) = (Instant::now(), address.accepted());
    let poll = async |number| {
        let lock = locker.mutex(format!("k{number}"));
        let lock = lock.outage_limit(Duration::ZERO);
        loop {
            let cause = lock.lock().await.unwrap_err().source().unwrap().to_string();
            let says_why = cause.contains("still the master") && cause.contains("max number");
            if says_why && began.elapsed() > Duration::from_secs(2) {
                return;
            }
        }
    };
    let polls = futures_util::future::join_all((0..16).map(poll));
    within(DEADLINE, "the error says why the witness failed", polls).await;
    let rate = (address.accepted() - before) as f64 / began.elapsed().as_secs_f64();
    // A refusal can look like one of RESP3, which takes a second connection.
    assert!(rate < 16.0, "{rate} connections a second");
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn p4_a_lease_survives_a_runtime_that_is_blocked_while_its_call_awaits_the_witness() {
    let mut pair = LinkedPair::start();
    pair.master.add_user("ann", &["~*", "&*", "+@all"]);
    let logins = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&logins);
    let slow_login = move || {
        counted.fetch_add(1, Ordering::Relaxed);
        async {
            sleep(Duration::from_millis(200)).await;
            Ok::<_, String>(Credentials::new("pw").user("ann"))
        }
    };
    let ttl = Duration::from_secs(3);
    let builder = Locker::builder().ttl(ttl).credentials(slow_login);
    let locker = builder.connect(pair.master.url()).await.unwrap();
    let guard = locker.mutex("job").lock().await.unwrap();
    pair.replica.kill();
    let (other, before) = (locker.mutex("other"), logins.load(Ordering::Relaxed));
    let _call = tokio::spawn(async move { other.lock().await });
    let is_asking = || logins.load(Ordering::Relaxed) > before;
    eventually("the witness is being asked", is_asking).await;

    std::thread::sleep(ttl + ttl / 3);
    assert!(!guard.is_lost());
}

fn connections(server: &Server) -> u64 {
    let count = server.info(&["INFO", "stats"], "total_connections_received");
    count.unwrap().parse().unwrap()
}

/// Uses a lock for `time`, and returns how many connections the locker opened.
async fn connections_while_locking(locker: &Locker, master: &Server, time: Duration) -> u64 {
    let (began, before) = (Instant::now(), connections(master));
    while began.elapsed() < time {
        locker.mutex("k").run(async |_| ()).await.unwrap();
        sleep(Duration::from_millis(50)).await;
    }
    // Reading the count opens one too.
    connections(master) - before - 1
}

#[tokio::test]
async fn the_witness_is_no_longer_asked_once_the_backlog_has_ended() {
    let mut pair = LinkedPair::start();
    let locker = Locker::connect(pair.master.url()).await.unwrap();
    pair.replica.kill();
    assert_eventually_opens_no_connections(&locker, &pair.master, end_backlog(&pair.master)).await;
}

/// The master still lists the replica as online for two seconds after it was cut off.
#[tokio::test]
async fn p1_a_replica_that_is_too_distant_to_confirm_is_no_witness() {
    let pair = LinkedPair::start();
    let locker = Locker::connect(pair.master.url()).await.unwrap();
    let delay = Mode::Delay(Duration::from_millis(150));
    pair.link.set(delay, delay);
    connections_while_locking(&locker, &pair.master, Duration::from_secs(5)).await;

    (pair.master).command::<()>(&["CONFIG", "SET", "maxclients", "1"]);
    // The last word of the witness holds for a second.
    sleep(Duration::from_secs(1)).await;
    pair.link.hold();
    let lock = locker.mutex("new").outage_limit(Duration::ZERO);
    assert_unconfirmed(lock.lock().await);
}

/// Asserts that the locker opens connections at first, but stops some time after `change`.
async fn assert_eventually_opens_no_connections(
    locker: &Locker,
    master: &Server,
    change: impl Future,
) {
    // Longer than the word of a witness holds.
    let period = Duration::from_millis(1500);
    assert!(connections_while_locking(locker, master, period).await > 0);
    change.await;
    let stops = async { while connections_while_locking(locker, master, period).await > 0 {} };
    within(DEADLINE, "the locker stops opening connections", stops).await;
}

#[tokio::test]
async fn p13_a_witness_counts_although_connecting_takes_longer_than_a_command() {
    let mut pair = LinkedPair::start();
    pair.master.add_user("ann", &["~*", "&*", "+@all"]);
    let slow_login = async || {
        sleep(Duration::from_millis(1200)).await;
        Ok::<_, String>(Credentials::new("pw").user("ann"))
    };
    let builder = Locker::builder().ttl(DEADLINE).credentials(slow_login);
    let locker = builder.connect(pair.master.url()).await.unwrap();
    pair.replica.kill();
    let guard = locker.mutex("key").lock().await.unwrap();
    guard.renew().await.unwrap();

    // The word of a witness holds for a second, so the commit needs a new one.
    sleep(Duration::from_millis(1100)).await;
    let pipeline = redis::pipe().incr("count", 1).clone();
    assert_matches!(guard.commit(&pipeline).await, Ok((1_u64,)));
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn a_backup_does_not_keep_a_locker_reconnecting() {
    // Like a backup, a replica that has left only leaves a backlog.
    let mut pair = LinkedPair::start();
    pair.replica.kill();
    let master = &pair.master;
    eventually("the master has noticed", || {
        master
            .info(&["INFO", "replication"], "connected_slaves")
            .as_deref()
            == Some("0")
    })
    .await;
    let locker = Locker::connect(master.url()).await.unwrap();
    let first_minute = sleep(Duration::from_secs(60));
    assert_eventually_opens_no_connections(&locker, master, first_minute).await;
}
