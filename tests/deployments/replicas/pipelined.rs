//! `WAIT` is sent right behind a script, and only counts if it follows the copy that has run.

use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Builder, Lock, Locker};
use testkit::{Cluster, DEADLINE, Launch, Mode, Proxy, Replicated, Server, eventually, slot_of};
use tokio::time::timeout;

use super::{DAY, Pair, assert_unconfirmed, builder};
use crate::common::waiters::{done, each_kind, queue, within};

/// With the default and with an explicit count. Replicas get a second, even on a busy machine.
fn both_settings() -> [Builder; 2] {
    [Locker::builder().ttl(DAY), builder()].map(|builder| builder.command_timeout(DEADLINE))
}

/// Asserts that the master gets a `WAIT` for `call` before any reply has reached the locker.
async fn in_one_round_trip<T>(master: &Server, link: &Proxy, call: impl Future<Output = T>) -> T {
    let before = master.calls("wait");
    link.set(Mode::Pass, Mode::Hold);
    let reply = async {
        let is_sent = || master.calls("wait") > before;
        eventually("WAIT is sent before the script is answered", is_sent).await;
        link.pass();
    };
    tokio::join!(call, reply).0
}

#[tokio::test]
async fn an_acquire_a_renewal_and_a_commit_each_take_one_round_trip() {
    let pair = Pair::start();
    let (master, link) = (&pair.master, &Proxy::in_front_of(pair.master.port));
    for builder in both_settings() {
        let locker = builder.connect(link.url()).await.unwrap();
        for lock in each_kind(&locker) {
            let guard = in_one_round_trip(master, link, lock.lock()).await.unwrap();
            let renewed = in_one_round_trip(master, link, guard.renew()).await;
            renewed.unwrap();
            let write = redis::pipe().set("data", 1).ignore().clone();
            if master.has_hello() {
                let committed = in_one_round_trip(master, link, guard.commit::<()>(&write));
                committed.await.unwrap();
            }
            guard.unlock().await.unwrap();
        }
    }
}

#[tokio::test]
async fn the_heartbeat_that_confirms_a_grant_takes_one_round_trip() {
    let pair = Pair::start();
    let (master, link) = (&pair.master, Proxy::in_front_of(pair.master.port));
    let [default, _] = both_settings();
    let lock = default.connect(link.url()).await.unwrap().mutex("k");
    let other = pair.plain_locker().await.mutex("k");
    let is_pipelined = async || {
        let holder = other.lock().await.unwrap();
        let waiter = queue(master, &lock, 1).await;
        (0..2).for_each(|connection| link.hold_connection(connection));
        holder.unlock().await.unwrap();
        eventually("the waiter sends a heartbeat", || link.waiting() > 0).await;
        let before = master.calls("wait");
        link.set(Mode::Pass, Mode::Hold);
        (0..2).for_each(|connection| link.resume_connection(connection));
        let is_sent = eventually("WAIT is sent", || master.calls("wait") > before);
        let is_sent = timeout(Duration::from_secs(1), is_sent).await.is_ok();
        link.pass();
        done(waiter).await.unlock().await.unwrap();
        is_sent
    };
    // The heartbeat can also be a regular one, which was sent before the grant arrived.
    let succeeds = async { while !is_pipelined().await {} };
    within(DEADLINE, "WAIT follows the heartbeat immediately", succeeds).await;
}

#[tokio::test]
async fn a_refused_try_lock_does_not_await_its_wait_and_a_poller_sends_no_more() {
    let pair = Pair::start();
    let _holder = pair.plain_locker().await.mutex("k").lock().await.unwrap();
    for builder in both_settings() {
        let link = Proxy::in_front_of(pair.master.port);
        let lock = builder.connect(link.url()).await.unwrap().mutex("k");
        link.replace("WAIT", &["BLPOP", "confirmation", "0"]);
        let before = pair.master.calls("blpop");
        let refused = within(DEADLINE / 2, "try_lock returns", lock.try_lock()).await;
        assert!(refused.unwrap().is_none());

        (pair.master).command::<()>(&["LPUSH", "confirmation", "1"]);
        for _ in 0..10 {
            assert!(lock.try_lock().await.unwrap().is_none());
        }
        assert!(pair.master.calls("blpop") - before <= 1);
        (pair.master).command::<()>(&["DEL", "confirmation"]);
    }
}

#[tokio::test]
async fn no_wait_follows_a_refused_script_while_the_replica_is_missing() {
    for builder in [Locker::builder().ttl(DAY), builder()] {
        let mut pair = Pair::start();
        let locker = builder.connect(pair.master.url()).await.unwrap();
        pair.replica.kill();
        let first = locker.mutex("first").outage_limit(Duration::ZERO);
        let _found_out = first.lock().await;
        let before = pair.master.calls("wait");
        for key in ["a", "b", "c"] {
            pair.master.command::<()>(&["SET", key, "taken"]);
            assert!(locker.mutex(key).try_lock().await.unwrap().is_none());
        }
        // The first call may have left one behind.
        assert!(pair.master.calls("wait") - before <= 1);
    }
}

/// Freezes a replica that has acknowledged everything, so that `WAIT` succeeds until the next write.
async fn freeze_when_caught_up(master: &Server, replica: &Server) {
    eventually("the replica has acknowledged every write", || {
        let line = master.info(&["INFO", "replication"], "slave0").unwrap();
        line.contains(&format!(",offset={},", master.offset().unwrap()))
    })
    .await;
    replica.freeze();
}

async fn assert_not_granted(lock: Lock) {
    assert_unconfirmed(lock.outage_limit(Duration::ZERO).lock().await);
}

#[tokio::test]
async fn p14_a_wait_does_not_overtake_its_script() {
    let pair = Pair::start();
    let lock = pair.locker().await.mutex("k");
    lock.run(async |_| ()).await.unwrap();
    freeze_when_caught_up(&pair.master, &pair.replica).await;
    assert_not_granted(lock).await;
}

#[tokio::test]
async fn p14_a_wait_behind_an_unknown_script_does_not_confirm_the_next_copy() {
    let pair = Pair::start();
    let lock = pair.locker().await.mutex("k");
    freeze_when_caught_up(&pair.master, &pair.replica).await;
    assert_not_granted(lock).await;
}

#[tokio::test]
async fn p14_a_wait_behind_a_batch_does_not_confirm_the_scripts_that_replace_it() {
    let pair = Pair::start();
    let link = Proxy::in_front_of(pair.master.port);
    let [_, explicit] = both_settings();
    let locker = explicit.connect(link.url()).await.unwrap();
    for key in ["0", "1"] {
        pair.master.command::<()>(&["SET", key, "taken"]);
    }
    assert!(locker.mutex("0").try_lock().await.unwrap().is_none());
    assert!(locker.mutex("1").try_lock().await.unwrap().is_none());
    // Otherwise, new names are expected to be taken too.
    let _free = locker.mutex("free").lock().await.unwrap();
    freeze_when_caught_up(&pair.master, &pair.replica).await;

    // The first two calls write nothing, but make the others join a batch, whose script is unknown.
    let try_lock = async |key: usize| {
        let lock = locker.mutex(key.to_string()).outage_limit(Duration::ZERO);
        lock.try_lock().await
    };
    let calls = join_all((0..8).map(try_lock));
    let outcomes = in_one_round_trip(&pair.master, &link, calls).await;
    outcomes.into_iter().skip(2).for_each(assert_unconfirmed);
}

#[tokio::test]
async fn p14_a_wait_behind_a_redirected_script_does_not_confirm_it_on_another_master() {
    let cluster = Cluster::start();
    let locker = builder().cluster(cluster.urls()).await.unwrap();
    let (key, replica) = (cluster.key_at(0), cluster.replicas_of(1)[0]);
    for master in [0, 1] {
        let lock = locker.mutex(cluster.key_at(master)).outage_limit(DEADLINE);
        lock.run(async |_| ()).await.unwrap();
    }
    cluster.move_slot(slot_of(&key), 1).run();
    freeze_when_caught_up(&cluster.nodes[1], &cluster.nodes[replica]).await;
    assert_not_granted(locker.mutex(&key)).await;
    assert!(cluster.nodes[1].calls("wait") > 1);
}

#[tokio::test]
async fn only_a_server_whose_io_threads_defer_acknowledgements_is_woken_early() {
    for threads in ["1", "2"] {
        let set = Replicated::with(1, Launch::with(&["--io-threads", threads]));
        let version = set.servers[0].info(&["INFO"], "redis_version").unwrap();
        let version = version.split('.').map(|it| it.parse::<u32>().unwrap());
        let defers = threads == "2" && version.ge([8, 6]);
        let link = Proxy::in_front_of(set.servers[0].port);
        let [_, explicit] = both_settings();
        let locker = explicit.connect(link.url()).await.unwrap();
        let lock = locker.mutex("k").outage_limit(DEADLINE);
        lock.run(async |_| ()).await.unwrap();

        let before = link.pings();
        link.set(Mode::Pass, Mode::Delay(Duration::from_millis(20)));
        lock.run(async |_| ()).await.unwrap();
        assert_eq!(link.pings() > before, defers, "{threads} threads");
    }
}
