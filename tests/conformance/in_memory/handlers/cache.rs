//! The two caches in `docs/patterns.md`.

mod empty {
    use std::cell::Cell;
    use std::error::Error;
    use std::sync::Arc;
    use std::time::Duration;

    use futures_util::future::join_all;
    use redlease::{InMemory, Lock};
    use tokio::sync::Mutex;
    use tokio::time::{Instant, sleep, timeout};

    use super::super::{KEY, OUTAGE, SECOND, SEEDS, serve_impatient_clients};

    include!("../../../guide/fill_cache.rs");

    thread_local! {
        static ORIGIN: Cell<u32> = const { Cell::new(42) };
        static LOADS: Cell<u32> = const { Cell::new(0) };
        static LOAD_TIME: Cell<Duration> = const { Cell::new(Duration::from_secs(2)) };
        static FAILING_LOADS: Cell<u32> = const { Cell::new(0) };
    }

    async fn load() -> Outcome {
        let earlier = LOADS.replace(LOADS.get() + 1);
        let value = ORIGIN.get();
        sleep(LOAD_TIME.get()).await;
        if earlier < FAILING_LOADS.get() {
            return Err("the origin is down".into());
        }
        Ok(value)
    }

    /// Sends one request to each of `count` processes, and returns the values that they get.
    async fn get_together(count: usize) -> Vec<u32> {
        let (store, cache) = (InMemory::new(), Arc::default());
        let request = |_| get(store.locker().mutex(KEY), Arc::clone(&cache));
        let responses = join_all((0..count).map(request)).await;
        responses.into_iter().flatten().collect()
    }

    /// Once the first client has left, no waiter has enough time for a whole load.
    #[tokio::test(start_paused = true)]
    async fn the_load_outlives_its_client() {
        let (store, cache) = (InMemory::new(), Arc::default());
        let lockers = [(); 3].map(|()| store.locker());
        let mut requests = Vec::new();
        for (number, locker) in lockers.iter().cycle().take(400).enumerate() {
            let patience = if number == 0 {
                SECOND * 3 / 2
            } else {
                3 * SECOND
            };
            let request = get(locker.mutex(KEY), Arc::clone(&cache));
            requests.push(tokio::spawn(timeout(patience, request)));
            sleep(SECOND / 20).await;
        }
        let responses = join_all(requests).await.into_iter();
        let served = responses.filter(|it| matches!(it, Ok(Ok(Ok(42)))));
        assert_eq!((LOADS.get(), served.count()), (1, 399));
    }

    #[tokio::test(start_paused = true)]
    async fn no_request_fails_in_a_short_outage() {
        let (store, cache) = (InMemory::new(), Arc::default());
        let lockers = [(); 3].map(|()| store.locker());
        store.set_available(false);
        let mut requests = Vec::new();
        for locker in lockers.iter().cycle().take(60) {
            requests.push(tokio::spawn(get(locker.mutex(KEY), Arc::clone(&cache))));
            sleep(OUTAGE / 60).await;
        }
        store.set_available(true);
        let responses = join_all(requests).await.into_iter();
        let served = responses.filter(|it| matches!(it, Ok(Ok(42))));
        assert_eq!((LOADS.get(), served.count()), (1, 60));
    }

    #[tokio::test(start_paused = true)]
    async fn one_load_serves_every_client_that_stays() {
        for seed in SEEDS {
            let cache = Arc::default();
            let handler = |locker: redlease::Locker| get(locker.mutex(KEY), Arc::clone(&cache));
            for response in serve_impatient_clients(seed, handler).await {
                assert!(matches!(response, Ok(42)), "seed {seed}: {response:?}");
            }
            assert_eq!(LOADS.take(), 1, "seed {seed}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_failure_one_more_caller_loads() {
        FAILING_LOADS.set(1);
        assert_eq!(get_together(4).await, [42, 42, 42]);
        assert_eq!(LOADS.get(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_give_up_while_the_origin_is_down() {
        FAILING_LOADS.set(u32::MAX);
        LOAD_TIME.set(20 * SECOND);
        let start = Instant::now();
        assert_eq!(get_together(10).await, []);
        assert!(start.elapsed() < 120 * SECOND); // 200 s without the `wait_limit`
    }

    #[tokio::test(start_paused = true)]
    async fn every_caller_outlasts_a_slow_load() {
        for seconds in [8, 29] {
            LOAD_TIME.set(seconds * SECOND);
            assert_eq!(get_together(30).await, [42; 30], "a load of {seconds} s");
            assert_eq!(LOADS.take(), 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn every_caller_outlasts_a_loader_that_crashes() {
        for seconds in [2, 29] {
            LOAD_TIME.set(seconds * SECOND);
            let (store, cache) = (InMemory::new(), Cache::default());
            let loader = store.locker();
            // A crashed loader never fills the shared cache.
            tokio::spawn(get(loader.mutex(KEY), Cache::default()));
            sleep(SECOND / 10).await;
            let request = |_| tokio::spawn(get(store.locker().mutex(KEY), Arc::clone(&cache)));
            let requests = join_all((0..30).map(request));
            sleep((seconds - 1) * SECOND).await;
            store.set_available_for(&loader, false);
            for response in requests.await {
                assert!(matches!(response, Ok(Ok(42))), "{seconds} s: {response:?}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_load_in_progress_does_not_undo_an_invalidation() {
        let (store, cache) = (InMemory::new(), Cache::default());
        let [reader, writer] = [(); 2].map(|()| store.locker().mutex(KEY));
        let early = tokio::spawn(get(reader.clone(), Arc::clone(&cache)));
        sleep(SECOND).await;
        ORIGIN.set(43);
        invalidate(writer, Arc::clone(&cache)).await.unwrap();
        assert_eq!(early.await.unwrap().unwrap(), 42);
        assert_eq!(get(reader, cache).await.unwrap(), 43);
    }

    #[tokio::test(start_paused = true)]
    async fn an_invalidation_also_empties_the_cache_while_redis_is_down() {
        let (store, cache) = (InMemory::new(), Cache::default());
        let lock = store.locker().mutex(KEY);
        get(lock.clone(), Arc::clone(&cache)).await.unwrap();
        store.set_available(false);
        invalidate(lock, Arc::clone(&cache)).await.unwrap_err();
        assert_eq!(*cache.lock().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_load_that_hangs_does_not_keep_the_lock() {
        let (lock, cache) = (InMemory::new().locker().mutex(KEY), Arc::default());
        let usual = LOAD_TIME.replace(3600 * SECOND);
        let first = timeout(SECOND, get(lock.clone(), Arc::clone(&cache)));
        assert!(first.await.is_err());
        LOAD_TIME.set(usual);
        sleep(30 * SECOND).await;
        assert_eq!(get(lock, cache).await.unwrap(), 42);
    }
}

mod stale {
    use std::cell::Cell;
    use std::time::Duration;

    use redlease::{Error, InMemory, Lock};
    use tokio::time::sleep;

    use super::super::{KEY, SECOND, SEEDS, serve_impatient_clients};

    include!("../../../guide/revalidate.rs");

    thread_local! {
        static IS_STALE: Cell<bool> = const { Cell::new(true) };
        static IS_ORIGIN_DOWN: Cell<bool> = const { Cell::new(false) };
        static REBUILDS: Cell<u32> = const { Cell::new(0) };
    }

    /// Like a read over a network, this returns a value that may be outdated by then.
    async fn is_stale() -> bool {
        let is_stale = IS_STALE.get();
        sleep(SECOND / 10).await;
        is_stale
    }

    async fn rebuild() {
        REBUILDS.set(REBUILDS.get() + 1);
        if !IS_ORIGIN_DOWN.get() {
            sleep(SECOND / 2).await;
            IS_STALE.set(false);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_value_is_rebuilt_once() {
        for seed in SEEDS {
            IS_STALE.set(true);
            serve_impatient_clients(seed, async |locker| {
                if is_stale().await {
                    revalidate(locker.mutex(KEY));
                }
            })
            .await;
            assert_eq!((REBUILDS.take(), IS_STALE.get()), (1, false), "seed {seed}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failing_origin_is_asked_once_a_second() {
        IS_ORIGIN_DOWN.set(true);
        let store = InMemory::new();
        let locks = [(); 3].map(|()| store.locker().mutex(KEY));
        for lock in locks.iter().cycle().take(250) {
            revalidate(lock.clone());
            sleep(SECOND / 50).await;
        }
        let rebuilds = REBUILDS.get();
        assert!((4..=5).contains(&rebuilds), "{rebuilds} rebuilds in 5 s");
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_do_not_pile_up_in_a_long_outage() {
        let store = InMemory::new();
        let lock = store.locker().mutex(KEY);
        let metrics = tokio::runtime::Handle::current().metrics();
        store.set_available(false);
        for _ in 0..200 {
            revalidate(lock.clone());
            sleep(SECOND / 10).await;
            assert!(metrics.num_alive_tasks() < 20);
        }
    }
}
