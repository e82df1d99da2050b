//! A grant or a local handover that is no longer valid when the waiter sees it.

use super::*;
use crate::backend::{Grant, LeaseRequest, LeaseStatus, PushListener};

/// Much shorter than the interval between two heartbeats.
const MOMENT: Duration = Duration::from_millis(10);

async fn assert_is_held(f: &Fixture, lock: &OwnedLock) {
    assert_eq!(lock.lease().lost_reason(), None);
    let status =
        f.store
            .memory
            .renew_or_check(slice::from_ref(lock.claim()), LeaseRequest::Check, TIMEOUT);
    assert!(matches!(status.only().await, Ok(LeaseStatus::Ours { .. })));
}

#[tokio::test(start_paused = true)]
async fn p1_a_waiter_that_has_replaced_its_claim_only_accepts_grants_for_the_new_one() {
    let f = Fixture::on_this_runtime();
    let memory = &f.store.memory;
    let holder = [f.core.new_claim(&f.key, &f.options, None)];
    let taken = memory.acquire(&holder[0], Fences::floor(1), TIMEOUT);
    taken.await.unwrap();

    let turn = wait_for_turn(&f.core, &f.key, &f.options, Wait::Unbounded, None).await;
    let Ok(TurnOutcome::Contend(local, since)) = turn else {
        panic!("the only user of the key should get the turn to contend");
    };
    let mut contender = Contender::new(local, since, Wait::Unbounded);
    let (old, waiter) = (
        Arc::clone(&contender.claim),
        [Arc::clone(contender.waiter())],
    );
    let contend = pin!(contender.contend());
    let mut call = pin!(with_polls_recorded(&waiter, contend));
    assert!(timeout(TIMEOUT / 2, &mut call).await.is_err());
    old.set_spent();
    assert!(timeout(old.waiter_ttl(), &mut call).await.is_err());

    f.core.table.granted(Grant {
        key: f.key.name().to_string(),
        value: old.value.to_string(),
        fences: Fences::one(1),
        stamp: f.clock.now(),
        life: old.waiter_ttl(),
        needs_confirmation: false,
    });
    assert!(
        timeout(MOMENT, &mut call).await.is_err(),
        "P1: a grant for the old claim must not give the new claim a lease"
    );

    memory.release(&holder, TIMEOUT).only().await.unwrap();
    let lock = timeout(MOMENT, call).await;
    let lock = lock.expect("a grant for the new claim should wake the waiter");
    assert_is_held(&f, &lock.unwrap().unwrap()).await;
}

#[tokio::test(start_paused = true)]
async fn p13_a_waiter_asks_again_if_its_handed_over_lease_ends_before_it_is_polled() {
    for is_force_released in [false, true] {
        let mut f = Fixture::on_this_runtime();
        f.options.max_hold = Some(10 * MOMENT);
        let first = f.acquire(Wait::TryOnce).await.unwrap().unwrap();
        let claim = Arc::clone(first.claim());
        let mut next = pin!(f.acquire(Wait::Unbounded));
        assert!(poll_times(&mut next, 1).await.is_none());
        first.release().await.unwrap();
        let handed_over = f.core.table.leases_on(&f.key);
        assert!(Arc::ptr_eq(&handed_over[0].claim, &claim));

        if is_force_released {
            assert!(
                f.core
                    .force_release(&f.key, Kind::Mutex, None)
                    .await
                    .unwrap()
            );
        } else {
            sleep(20 * MOMENT).await;
        }
        assert!(handed_over[0].lease.is_lost());
        assert_is_held(&f, &next.await.unwrap().unwrap()).await;
    }
}
