//! The grace period for a replica that is promoted before its master's address follows.
//!
//! A process keeps what it knows for each address, so two proxies stand for two processes.

use std::time::{Duration, Instant};

use redlease::{Builder, Locker};
use testkit::*;

use crate::common::logs;
use crate::common::overlaps::{hold, overlaps, rivals};
use crate::common::waiters::{each_kind, within};

const GRACE: Duration = Duration::from_secs(4);
const TTL: Duration = Duration::from_secs(6);

fn start() -> Replicated {
    logs::capture();
    let set = Replicated::start(1);
    set.servers[0].until_confirming("ready");
    set
}

/// Returns an address whose servers seem to have been up for long.
fn address_of(master: &Server) -> Proxy {
    let address = Proxy::in_front_of(master.port);
    let script = "return (redis.call('INFO'):gsub('uptime_in_seconds:', '%01000'))";
    address.replace("INFO", &["EVAL", script, "0"]);
    address
}

async fn connect(builder: Builder, address: &Proxy) -> Locker {
    let builder = builder.ttl(TTL).outage_limit(DEADLINE);
    builder.connect(bare(address.url())).await.unwrap()
}

async fn lock_once(locker: &Locker) {
    drop(locker.mutex(unique_key()).lock().await.unwrap());
}

/// Keeps locking until the locker uses the new master.
async fn follow(locker: &Locker, master: &Server) {
    let following = async {
        loop {
            let guard = locker.mutex(unique_key()).lock().await.unwrap();
            if master.exists(guard.key()) {
                return;
            }
        }
    };
    within(DEADLINE, "the locker follows its address", following).await;
}

fn grace_events(address: &Proxy) -> Vec<String> {
    logs::server_lines(&address.server(), "event=\"restart_grace\"")
}

/// `move_rival` gets the rival's address after it has moved, and a locker that has just used the old master.
async fn assert_no_second_holder(
    builder: Builder,
    move_rival: impl AsyncFnOnce(&Proxy, Locker, &Server) -> Locker,
) {
    let set = start();
    let (old, new) = (&set.servers[0], &set.servers[1]);
    let [holders, rivals_address] = [(); 2].map(|()| address_of(old));
    let holder = connect(Locker::builder(), &holders).await;
    let busy = connect(builder, &rivals_address).await;
    new.promote();
    let guards = hold(each_kind(&holder)).await;
    lock_once(&busy).await;

    let moved = Instant::now();
    holders.redirect_to(new.port);
    rivals_address.redirect_to(new.port);
    let rival = move_rival(&rivals_address, busy, new).await;
    assert_eq!(overlaps(&guards, rivals(&rival)).await, 0);
    assert!(moved.elapsed() >= GRACE);
    let events = grace_events(&rivals_address);
    assert_eq!(events.len(), 1, "{events:?}");
    assert!(events[0].contains("replaced a master"), "{events:?}");
}

async fn keep_locking(_: &Proxy, locker: Locker, master: &Server) -> Locker {
    follow(&locker, master).await;
    locker
}

#[tokio::test]
async fn p1_a_busy_process_waits_until_an_idle_holder_has_noticed() {
    assert_no_second_holder(Locker::builder(), keep_locking).await;
}

#[tokio::test]
async fn p1_so_does_a_process_that_sets_restart_grace() {
    assert_no_second_holder(Locker::builder().restart_grace(TTL), keep_locking).await;
}

#[tokio::test]
async fn p1_so_does_another_locker_that_reaches_the_new_master_first() {
    let other = async |address: &Proxy, _, _: &Server| connect(Locker::builder(), address).await;
    assert_no_second_holder(Locker::builder(), other).await;
}

#[tokio::test]
async fn p1_so_does_a_locker_that_follows_one_without_a_grace_period() {
    let impatient = Locker::builder().restart_grace(Duration::ZERO);
    assert_no_second_holder(impatient, async |address, first, master| {
        follow(&first, master).await;
        assert_eq!(grace_events(address), [""; 0]);
        connect(Locker::builder(), address).await
    })
    .await;
}

#[tokio::test]
async fn p1_so_does_a_process_whose_only_write_to_the_old_master_comes_too_late_to_count() {
    let set = start();
    let (old, new) = (&set.servers[0], &set.servers[1]);
    let [holders, rivals_address] = [(); 2].map(|()| address_of(old));
    let holder = connect(Locker::builder(), &holders).await;
    let rival = connect(Locker::builder(), &rivals_address).await;
    new.promote();
    let guards = hold(each_kind(&holder)).await;
    holders.redirect_to(new.port);
    rivals_address.redirect_to(new.port);
    follow(&rival, new).await;
    assert_eq!(overlaps(&guards, rivals(&rival)).await, 0);
    assert_eq!(grace_events(&rivals_address).len(), 1);
}

#[tokio::test]
async fn neither_a_replicas_restart_nor_a_failover_after_a_confirmed_write_pauses_locks() {
    let mut set = start();
    let address = address_of(&set.servers[0]);
    let locker = connect(Locker::builder(), &address).await;
    set.servers[1].kill();
    lock_once(&locker).await;
    set.servers[1].restart();
    let (old, new) = (&set.servers[0], &set.servers[1]);
    new.replicate(old);
    old.until_confirming("ready");
    // With this count, a lock is sure to have been confirmed.
    let strict = Locker::builder().wait_for_replicas(1);
    lock_once(&connect(strict, &address).await).await;

    new.promote();
    address.redirect_to(new.port);
    address.cut();
    follow(&locker, new).await;
    assert_eq!(grace_events(&address), [""; 0]);
}

#[tokio::test]
async fn without_info_a_new_master_is_only_a_suspicion() {
    let mut set = start();
    let address = Proxy::in_front_of(set.servers[0].port);
    address.answer("INFO", "NOPERM this user has no permissions to run 'info'");
    let locker = connect(Locker::builder(), &address).await;
    // A busy machine can make the first probe miss the replica.
    tokio::time::sleep(Duration::from_secs(2)).await;
    lock_once(&locker).await;
    set.servers[1].kill();
    lock_once(&locker).await;

    // The same master is unreachable for a moment.
    address.refuse();
    let lock = locker.mutex("k").outage_limit(Duration::from_millis(300));
    lock.lock().await.unwrap_err();
    address.pass();
    lock_once(&locker).await;
    let events = grace_events(&address);
    let is_suspicion = |event: &String| event.contains("it may have replaced a master");
    assert!(
        matches!(&events[..], [it] if is_suspicion(it)),
        "{events:?}"
    );
}
