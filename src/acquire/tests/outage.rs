use std::assert_matches;

use super::*;

#[tokio::test(start_paused = true)]
async fn p13_faults_are_retried() {
    let f = Fixture::new();
    f.store.next([
        InjectedFault::Fail,
        InjectedFault::Hang,
        InjectedFault::LoseReply,
    ]);
    let lock = f
        .acquire(Wait::TryOnce)
        .await
        .unwrap()
        .expect("the acquire should get the lock");
    assert_eq!(f.store.acquires(), 4);
    assert!(!lock.lease().is_lost());
}

#[tokio::test(start_paused = true)]
async fn p13_a_long_backlog_of_releases_that_get_replies_is_not_an_outage() {
    let clock = Clock::paused_or_system();
    let store = Faulty::new(clock.clone());
    let table = Arc::new(LockTable::new(clock.clone()));
    // The watchdog has to see the paused clock too.
    let runtime = tokio::runtime::Handle::current();
    let core = LockerCore::start_on(&runtime, store.clone(), table, clock, settings());
    let outage_limit = Duration::from_millis(150);
    let options = Options {
        outage_limit,
        ..Options::default()
    };
    let options = options.check(None, Kind::Mutex).unwrap();
    let lock = async |name: String| {
        let key = Arc::new(Key::new("", name));
        acquire(&core, &key, &options, Wait::Unbounded).await
    };
    let mut guards = Vec::new();
    for number in 0..8_000 {
        guards.push(lock(number.to_string()).await.unwrap());
    }
    store.always(Some(InjectedFault::Lag(Duration::from_millis(40))));
    drop(guards);

    let began = Instant::now();
    assert!(lock("k".to_owned()).await.unwrap().is_some());
    assert!(
        began.elapsed() > outage_limit,
        "the backlog should outlast the outage limit"
    );
}

#[tokio::test(start_paused = true)]
async fn p13_a_dead_store_is_unavailable_after_the_outage_limit() {
    for fault in [InjectedFault::Fail, InjectedFault::Hang] {
        for wait in [Wait::TryOnce, Wait::Unbounded] {
            let f = Fixture::new();
            f.store.always(Some(fault));
            let began = Instant::now();
            let error = f.acquire(wait).await.unwrap_err();
            assert_matches!(error, Error::Unavailable { .. });
            let took = began.elapsed();
            assert!(
                took >= OUTAGE_LIMIT && took < OUTAGE_LIMIT + TIMEOUT,
                "the call should fail at the outage limit, but took {took:?}"
            );
            f.store.always(None);
            f.assert_nothing_left("after giving up").await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn p13_local_waiters_fail_after_their_own_outage_limit_if_the_store_is_dead() {
    for fault in [InjectedFault::Fail, InjectedFault::Hang] {
        let f = Fixture::new();
        f.store.always(Some(fault));
        let waiter = async |late: Duration| {
            tokio::time::sleep(late).await;
            let began = Instant::now();
            let error = f.acquire(Wait::Unbounded).await.unwrap_err();
            assert_matches!(error, Error::Unavailable { .. });
            let took = began.elapsed();
            let soon = OUTAGE_LIMIT + 2 * TIMEOUT;
            assert!(
                took >= OUTAGE_LIMIT && took < soon,
                "a waiter that began {late:?} late should fail at its limit, took {took:?}"
            );
        };
        let none = Duration::ZERO;
        tokio::join!(
            waiter(none),
            waiter(none),
            waiter(none),
            waiter(none),
            waiter(OUTAGE_LIMIT / 2),
            waiter(OUTAGE_LIMIT / 2),
        );
        f.store.always(None);
        f.assert_nothing_left("after giving up").await;
    }
}

#[tokio::test(start_paused = true)]
async fn p13_local_waiters_never_report_a_dead_store_as_a_taken_lock() {
    let f = Fixture::new();
    f.store.always(Some(InjectedFault::Fail));
    let mut first = pin!(f.acquire(Wait::Unbounded));
    let limit = Instant::now() + OUTAGE_LIMIT / 2;
    tokio::select! {
        end = &mut first => panic!("{end:?}"),
        end = f.acquire(Wait::Until(limit)) => {
            assert_matches!(end, Err(Error::Unavailable { .. }));
        }
    }
    let end = f.acquire(Wait::TryOnce).await;
    assert_matches!(end, Err(Error::Unavailable { .. }));
    f.store.always(None);
    let lock = first.await.unwrap();
    let end = f.acquire(Wait::TryOnce).await;
    assert_matches!(end, Ok(None));
    drop(lock);
}

/// Covers the case where the request of the task ahead has not failed yet.
#[tokio::test(start_paused = true)]
async fn p13_a_short_wait_behind_an_unanswered_request_fails_as_unavailable() {
    let f = Fixture::new();
    f.store.always(Some(InjectedFault::Hang));
    let mut first = pin!(f.acquire(Wait::Unbounded));
    let limit = Instant::now() + TIMEOUT / 4;
    tokio::select! {
        end = &mut first => panic!("{end:?}"),
        end = f.acquire(Wait::Until(limit)) => {
            assert_matches!(end, Err(Error::Unavailable { .. }));
        }
    }
    assert!(Instant::now() < limit + TIMEOUT / 2);
    f.store.always(None);
    let lock = first.await.unwrap();
    let limit = Instant::now() + TIMEOUT / 4;
    let end = f.acquire(Wait::Until(limit)).await;
    assert_matches!(end, Ok(None));
    drop(lock);
}

#[tokio::test(start_paused = true)]
async fn a_limited_wait_for_a_dead_store_ends_in_time() {
    let f = Fixture::new();
    f.store.always(Some(InjectedFault::Hang));
    let limit = Duration::from_millis(1500);
    let began = Instant::now();
    let error = f.acquire(Wait::Until(began + limit)).await.unwrap_err();
    assert_matches!(error, Error::Unavailable { .. });
    assert!(began.elapsed() >= limit && began.elapsed() < limit + TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn the_outage_limit_counts_from_the_last_reply() {
    let f = Fixture::new();
    let other = f.other_process();
    let lock = other
        .acquire(Wait::TryOnce)
        .await
        .unwrap()
        .expect("the acquire should get the lock");
    let waiting = f.acquire(Wait::Unbounded);
    let trouble = async {
        tokio::time::sleep(10 * OUTAGE_LIMIT).await;
        f.store.always(Some(InjectedFault::Fail));
        tokio::time::sleep(OUTAGE_LIMIT / 2).await;
        f.store.always(None);
        drop(lock);
    };
    let (granted, ()) = tokio::join!(waiting, trouble);
    assert!(granted.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_permanent_refusal_fails_the_acquire_immediately() {
    let f = Fixture::new();
    f.store.next([InjectedFault::Refuse]);
    let error = f.acquire(Wait::Unbounded).await.unwrap_err();
    assert_matches!(error, Error::Refused { .. });
    assert_eq!(f.store.acquires(), 1);
    f.assert_nothing_left("after a refusal").await;
}

/// When the next contender gets a reply, the outage reported by the previous one is over.
#[tokio::test(start_paused = true)]
async fn p13_an_outage_is_no_longer_reported_after_it_ends() {
    let f = Fixture::new();
    let other = f.other_process();
    let lock = other.acquire(Wait::TryOnce).await.unwrap();
    f.store.always(Some(InjectedFault::Fail));
    let limit = Instant::now() + TIMEOUT;
    let mut second = pin!(async {
        tokio::time::sleep(TIMEOUT / 2).await;
        f.acquire(Wait::Unbounded).await
    });
    tokio::select! {
        end = &mut second => panic!("{end:?}"),
        end = f.acquire(Wait::Until(limit)) => {
            assert_matches!(end, Err(Error::Unavailable { .. }));
        }
    }
    f.store.always(None);
    let soon = tokio::time::timeout(TIMEOUT, &mut second).await;
    assert!(
        soon.is_err(),
        "the acquire should keep waiting while another process holds the lock"
    );
    let end = f.acquire(Wait::TryOnce).await;
    assert_matches!(end, Ok(None));
    drop(lock);
}

#[tokio::test(start_paused = true)]
async fn p13_a_task_pause_during_a_transfer_does_not_count_towards_the_outage_limit() {
    let f = Fixture::new();
    let lock = f
        .acquire(Wait::TryOnce)
        .await
        .unwrap()
        .expect("the acquire should get the lock");
    f.store.always(Some(InjectedFault::Fail));
    let mut transfer = pin!(lock.transfer());
    assert!(poll_times(&mut transfer, 1).await.is_none());
    tokio::time::sleep(2 * OUTAGE_LIMIT).await;
    let resumed = Instant::now();
    let error = transfer.await.unwrap_err();
    assert_matches!(error, Error::Unavailable { .. });
    let took = resumed.elapsed();
    assert!(
        took > OUTAGE_LIMIT - TIMEOUT && took <= OUTAGE_LIMIT,
        "the call should fail at the outage limit, but took {took:?}"
    );
}
