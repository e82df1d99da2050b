//! `InMemory::set_available_for`, which cuts one locker off from the store.

use redlease::{InMemory, LostReason, blocking};
use tokio::time::{Instant, sleep};

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const TTL: Duration = Duration::from_secs(10);

/// Returns a lock of each kind on `here`, along with a lock on `there` that it excludes.
fn rivals(here: &Locker, there: &Locker) -> impl Iterator<Item = (Lock, Lock)> {
    let exclusive = exclusive_locks(here)
        .into_iter()
        .zip(exclusive_locks(there));
    exclusive.chain([(here.reader(KEY), there.writer(KEY))])
}

fn two_lockers() -> (InMemory, Locker, Locker) {
    let store = InMemory::new();
    let (here, there) = (store.locker(), store.locker());
    (store, here, there)
}

#[tokio::test(start_paused = true)]
async fn p1_the_holder_stops_before_a_rival_takes_over() {
    let (store, here, there) = two_lockers();
    let bystander = there.mutex("bystander").lock().await.unwrap();
    for (lock, rival) in rivals(&here, &there) {
        let held = lock.lock().await.unwrap();
        store.set_available_for(&here.clone(), false);
        let next = guard(wait_for(&rival)).await;
        assert_eq!(held.lost_reason(), Some(LostReason::Expired), "{lock:?}");

        store.set_available_for(&here, true);
        drop(held);
        sleep(2 * TTL).await;
        next.unlock().await.unwrap();
    }
    assert!(!bystander.is_lost());
}

#[tokio::test(start_paused = true)]
async fn a_dropped_guard_keeps_its_lock_taken_until_it_expires() {
    let (store, here, there) = two_lockers();
    for (lock, rival) in rivals(&here, &there) {
        let (held, start) = (lock.lock().await.unwrap(), Instant::now());
        store.set_available_for(&here, false);
        drop(held);
        let _next = guard(wait_for(&rival)).await;
        assert!(start.elapsed() >= TTL, "{lock:?}");
        store.set_available_for(&here, true);
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_gets_no_grant_and_only_delays_the_next_one() {
    let (store, here, there) = two_lockers();
    for (lock, rival) in rivals(&here, &there) {
        let held = rival.lock().await.unwrap();
        let waiter = wait_for(&lock);
        until_waiting(&rival, 1).await;
        store.set_available_for(&here, false);
        held.unlock().await.unwrap();

        let next = rival.clone().wait_limit(5 * SECOND).lock().await;
        assert!(next.is_ok(), "{rival:?}: {next:?}");
        let outcome = done("the waiter gives up", waiter).await.unwrap();
        assert!(
            matches!(outcome, Err(Error::Unavailable { .. })),
            "{outcome:?}"
        );
        store.set_available_for(&here, true);
    }
}

#[tokio::test(start_paused = true)]
async fn a_locker_that_reconnects_in_time_renews_and_releases() {
    let (store, here, there) = two_lockers();
    for (lock, rival) in rivals(&here, &there) {
        let kept = here.mutex("kept").lock().await.unwrap();
        let held = lock.lock().await.unwrap();
        store.set_available_for(&here, false);
        drop(held);
        sleep(4 * SECOND).await; // past the first renewal
        assert!(!is_free(&rival).await, "{lock:?}");
        store.set_available_for(&here, true);
        let _next = rival.wait_limit(4 * SECOND).lock().await.unwrap();
        sleep(TTL).await;
        assert!(!kept.is_lost());
    }
}

#[tokio::test(start_paused = true)]
async fn a_holder_only_hears_of_a_removed_key_when_it_reconnects() {
    let (store, here, _) = two_lockers();
    let held = here.mutex(KEY).ttl(60 * TTL).lock().await.unwrap();
    sleep(TTL).await;
    store.set_available_for(&here, false);
    assert!(store.remove(KEY));
    sleep(TTL).await;
    assert!(!held.is_lost());

    store.set_available_for(&here, true);
    done("the holder notices", held.lost().cancelled()).await;
    assert_eq!(held.lost_reason(), Some(LostReason::Removed));
}

#[tokio::test(start_paused = true)]
async fn a_follower_replaces_the_leader_which_then_runs_again() {
    let (store, here, there) = two_lockers();
    let leader = here.mutex(KEY).campaign();
    let term = leader.elected().await.unwrap();
    let follower = there.mutex(KEY).campaign();

    store.set_available_for(&here, false);
    done("the follower is elected", follower.elected())
        .await
        .unwrap();
    assert!(term.has_ended() && !leader.is_leader());

    store.set_available_for(&here, true);
    drop(follower);
    done("the old leader is elected", leader.elected())
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_other_faults_are_independent() {
    let (store, here, there) = two_lockers();
    store.set_available_for(&here, false);
    store.set_available(true);
    store.fail_next(1);
    assert!(here.list("").await.is_err());
    assert!(
        there.list("").await.is_err(),
        "the injected fault must be left for this call"
    );
    assert!(there.list("").await.is_ok());

    store.set_available(false);
    store.set_available_for(&here, true);
    assert!(here.list("").await.is_err());
}

#[test]
fn a_blocking_locker_is_cut_off_on_the_system_clock() {
    let (store, here, there) = two_lockers();
    let [here, there] = [here, there].map(blocking::Locker::from);
    let held = here.mutex(KEY).ttl(SECOND).lock().unwrap();
    store.set_available_for(&here.clone().into(), false);
    let _next = there.mutex(KEY).wait_limit(DEADLINE).lock().unwrap();
    assert_eq!(held.lost_reason(), Some(LostReason::Expired));
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "does not use this in-memory store")]
async fn a_locker_of_another_store_is_rejected() {
    InMemory::new().set_available_for(&Locker::in_memory(), false);
}
