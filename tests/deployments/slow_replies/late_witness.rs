//! The replica is missing, and the witness answers later than `command_timeout`, although the master does
//! not.

use futures_util::future::join_all;

use super::*;
use crate::common::overlaps::rivals;
use crate::common::waiters::{each_kind, within};

/// Holds a lock of each kind with default options, and then slows down the link.
async fn hold_each(link: &Proxy) -> Vec<LockGuard> {
    let locker = Locker::builder().flush_timeout(Duration::ZERO);
    let locker = locker.connect(link.url()).await.unwrap();
    let guards = join_all(each_kind(&locker).map(hold)).await;
    link.set(Mode::Delay(ROUND_TRIP / 2), Mode::Delay(ROUND_TRIP / 2));
    guards
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p13_leases_survive_the_death_of_the_replica_on_a_slow_link() {
    let mut set = Replicated::start(1);
    set.servers[0].until_confirming("ready");
    let link = Proxy::in_front_of(set.servers[0].port);
    let guards = hold_each(&link).await;
    set.servers[1].kill();
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(!guards.iter().any(LockGuard::is_lost));
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p1_a_late_witness_does_not_keep_a_lease_alive_on_the_old_master() {
    let set = Replicated::start(1);
    set.servers[0].until_confirming("ready");
    let link = Proxy::in_front_of(set.servers[0].port);
    let guards = hold_each(&link).await;
    link.redirect_to(set.servers[1].port);
    set.servers[1].promote();

    // A holder either renews its lease on the new master, or has lost it before its key expires there.
    let rival = Locker::connect(set.servers[1].url()).await.unwrap();
    let overlaps = async |(guard, rival): (&LockGuard, Lock)| {
        let second = rival.try_lock_for(Duration::from_secs(15)).await.unwrap();
        second.is_some() && !guard.is_lost()
    };
    let all = join_all(guards.iter().zip(rivals(&rival)).map(overlaps));
    assert_eq!(within(DEADLINE, "the rivals return", all).await, [false; 5]);
}
