//! What `docs/sentinel.md` recommends for a stock Sentinel: no server settings and no options.

use std::time::{Duration, Instant};

use redlease::{Lock, LockGuard, Locker};
use testkit::{DEADLINE, MASTER, Sentinels, bare};
use tokio::time::{sleep, timeout};

use crate::common::waiters::within;

const LONG_TTL: Duration = Duration::from_secs(60);
/// Sentinel's default of 30 s, and time for the promotion.
const FAILOVER: Duration = Duration::from_secs(45);

async fn lockers(set: &Sentinels) -> (Locker, Locker) {
    let connect = || Locker::sentinel(set.urls().into_iter().map(bare), MASTER);
    tokio::try_join!(connect(), connect()).unwrap()
}

/// Polls until the rival has the holder's lock, and returns how long that took.
async fn take_over(rival: Lock, holder: &LockGuard) -> Duration {
    let began = Instant::now();
    while !matches!(rival.try_lock().await, Ok(Some(_))) {
        sleep(Duration::from_millis(20)).await;
    }
    assert!(holder.is_lost(), "P1: the lock has two holders");
    began.elapsed()
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn a_crash_of_the_master_only_costs_the_leases_with_the_default_ttl() {
    // After a split vote, stock sentinels wait six minutes for the next election.
    for _ in 0..3 {
        let mut set = Sentinels::plain("", &[]);
        let (holder, rival) = lockers(&set).await;
        let long = holder.mutex("long").ttl(LONG_TTL).lock().await.unwrap();
        let short = holder.mutex("short").lock().await.unwrap();
        let master = set.master();
        set.servers[master].kill();

        if let Ok(outage) = timeout(FAILOVER, take_over(rival.mutex("short"), &short)).await {
            println!("locks stopped for {outage:.1?}");
            long.renew().await.unwrap();
            assert!(rival.mutex("long").try_lock().await.unwrap().is_none());
            return;
        }
    }
    panic!("one of the failovers should have ended within {FAILOVER:?}");
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn an_empty_restart_of_the_master_stops_locks_for_much_less_than_a_long_ttl() {
    let mut set = Sentinels::plain("", &[]);
    let (holder, rival) = lockers(&set).await;
    let long = holder.mutex("long").ttl(LONG_TTL).lock().await.unwrap();
    let master = set.master();
    set.servers[master].kill();
    set.servers[master].restart();

    let taking_over = take_over(rival.mutex("long"), &long);
    let outage = within(DEADLINE, "the rival gets the lock", taking_over).await;
    println!("locks stopped for {outage:.1?}");
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn locks_keep_working_while_the_replicas_are_down() {
    let mut set = Sentinels::plain("", &[]);
    let (holder, rival) = lockers(&set).await;
    let held = holder.mutex("held").lock().await.unwrap();
    for replica in set.replicas() {
        set.servers[replica].kill();
        rival.mutex("other").run(async |_| ()).await.unwrap();
        held.renew().await.unwrap();
    }
}
