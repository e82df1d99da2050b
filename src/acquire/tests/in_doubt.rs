use std::slice;

use super::*;

#[tokio::test(start_paused = true)]
async fn p10_an_acquire_dropped_at_any_await_point_leaves_nothing() {
    for times in 0.. {
        let f = Fixture::new();
        let foreign = Arc::new(Claim::new(
            Arc::clone(&f.key),
            "theirs".into(),
            Kind::Mutex,
            f.options.ttl,
        ));
        f.store
            .acquire(&foreign, Fences::floor(1), TIMEOUT)
            .await
            .unwrap();
        f.store.next([
            InjectedFault::YieldOnce,
            InjectedFault::RunThenHang,
            InjectedFault::LoseReply,
            InjectedFault::Fail,
        ]);
        let free = async {
            tokio::time::sleep(TIMEOUT * 3 / 2).await;
            f.store
                .next([InjectedFault::RunThenHang, InjectedFault::YieldOnce]);
            f.store
                .force_release(&f.key, Kind::Mutex, None, TIMEOUT)
                .await
                .unwrap();
        };
        let waiting = async { tokio::join!(f.acquire(Wait::Unbounded), free).0 };
        let outcome = poll_times(waiting, times).await;
        let done = outcome.is_some();
        drop(outcome);
        f.store.clear();
        f.store
            .release(slice::from_ref(&foreign), TIMEOUT)
            .only()
            .await
            .unwrap();
        f.assert_nothing_left(&format!("after {times} polls")).await;
        if done {
            assert!(
                times > 5,
                "the acquire should need more than 5 polls, but needed {times}"
            );
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn p10_a_request_in_doubt_is_undone_even_if_its_retry_gets_a_reply() {
    let f = Fixture::new();
    let other = f.other_process();
    let lock = other.acquire(Wait::TryOnce).await.unwrap();
    // The first request is still in flight when the second one gets its reply.
    f.store.next([InjectedFault::Hang]);
    let limit = Instant::now() + 2 * TIMEOUT;
    assert!(f.acquire(Wait::Until(limit)).await.unwrap().is_none());
    f.settled().await;
    assert_eq!(
        f.store.in_doubt(),
        0,
        "the first request, which got no reply, must be undone"
    );
    drop(lock);
}

#[tokio::test(start_paused = true)]
async fn p10_a_request_in_doubt_is_undone_even_if_the_lease_is_lost() {
    let f = Fixture::new();
    f.store.next([InjectedFault::Hang]);
    let lock = f
        .acquire(Wait::TryOnce)
        .await
        .unwrap()
        .expect("the acquire should get the lock");
    lock.lease().lose(LostReason::Removed);
    drop(lock);
    f.settled().await;
    assert_eq!(
        f.store.in_doubt(),
        0,
        "the first request, which got no reply, must be undone"
    );
}
