//! Keys that are acquired in a single request.

use super::*;
use crate::acquire::patience::MIN_PATIENCE;
use crate::backend::{Grant, PushListener};

async fn fixture() -> (Fixture, [Arc<Key>; 3]) {
    let f = Fixture::on_this_runtime();
    f.store.allow_multi_key_requests();
    f.core.connect(TIMEOUT).await.unwrap();
    f.core.wait_until_usable(TIMEOUT).await.unwrap();
    let keys = ["a", "b", "c"].map(|name| Arc::new(Key::new("", name.to_owned())));
    (f, keys)
}

/// Returns the keys that a locker holds in the store. This never yields to the watchdog.
async fn locked_keys(f: &Fixture) -> Vec<String> {
    let locks = f.store.memory.list("", TIMEOUT).await.unwrap();
    locks.into_keys().collect()
}

#[tokio::test(start_paused = true)]
async fn p10_keys_from_a_request_without_a_reply_are_released_if_the_retry_is_refused() {
    for taken in 0..3 {
        for limit in [None, Some(2 * TIMEOUT)] {
            let (f, keys) = fixture().await;
            let wait = limit.map_or(Wait::TryOnce, |limit| Wait::Until(Instant::now() + limit));
            f.store.next([InjectedFault::LoseReply]);
            let mut call = pin!(acquire_all(&f.core, &keys, &f.options, wait));
            assert!(poll_times(&mut call, 1).await.is_none());
            assert_eq!(locked_keys(&f).await.len(), keys.len());
            f.store.memory.steal(&keys[taken]);
            assert!(call.await.unwrap().is_none());
            f.settled().await;
            let left = locked_keys(&f).await;
            assert!(left.is_empty(), "P10: no key may be left, found {left:?}");
        }
    }
}

/// The first key is quick to get, which leaves the call with the least patience for the second.
#[tokio::test(start_paused = true)]
async fn neither_a_slow_release_nor_a_slow_reply_makes_a_call_give_keys_back() {
    let f = Fixture::on_this_runtime();
    let keys = [Arc::new(Key::new("", "a".to_owned())), Arc::clone(&f.key)];
    let dropped = f.acquire(Wait::TryOnce).await.unwrap().unwrap();
    // This is only a hint that the key might be taken.
    f.core.table.mark_contended(&dropped.first().state);
    f.store.next([InjectedFault::YieldOnce]);
    let one_way = Duration::from_millis(100);
    f.store.always(Some(InjectedFault::RoundTrip(one_way)));
    let call = acquire_all(&f.core, &keys, &f.options, Wait::Unbounded);
    let (lock, ()) = tokio::join!(call, async { drop(dropped) });
    assert!(matches!(lock, Ok(Some(_))), "{lock:?}");
    assert_eq!((f.store.acquires(), f.store.releases()), (3, 1));
}

#[tokio::test(start_paused = true)]
async fn a_key_that_is_being_released_to_an_earlier_waiter_counts_as_taken() {
    let f = Fixture::on_this_runtime();
    let keys = [Arc::new(Key::new("", "a".to_owned())), Arc::clone(&f.key)];
    let options = CheckedOptions {
        handover_for: Duration::ZERO,
        ..f.options.clone()
    };
    let acquire = |key| acquire(&f.core, key, &options, Wait::Unbounded);
    let holder = acquire(&keys[1]).await.unwrap();
    let mut earlier = pin!(acquire(&keys[1]));
    assert!(timeout(MIN_PATIENCE, &mut earlier).await.is_err());
    f.store.next([InjectedFault::RoundTrip(4 * MIN_PATIENCE)]);
    drop(holder);
    sleep(MIN_PATIENCE / 10).await;
    let mut call = pin!(acquire_all(&f.core, &keys, &options, Wait::Unbounded));
    assert!(timeout(MIN_PATIENCE / 10, &mut call).await.is_err());
    assert_eq!(locked_keys(&f).await, [f.key.name().to_string()]);
}

/// Closes a locker while the store is granting it a lock, as another thread could.
#[derive(Debug)]
struct CloseOnGrant(Arc<LockerCore>);

impl PushListener for CloseOnGrant {
    fn changed(&self, _key: &str) {}

    fn holders_changed(&self, _key: &str) {
        if !self.0.table.is_closed() {
            self.0.close();
        }
    }

    fn pushes_missed(&self, _connection: Option<u64>) {}

    fn granted(&self, _grant: Grant) {}
}

/// The call cannot leave this to the watchdog, which may have stopped.
#[tokio::test(start_paused = true)]
async fn p10_a_call_releases_the_keys_that_it_is_granted_as_the_locker_closes() {
    for count in 1..=3 {
        let (f, keys) = fixture().await;
        let closer = Arc::new(CloseOnGrant(Arc::clone(&f.core)));
        let memory = &f.store.memory;
        memory.add_locker(Arc::downgrade(&closer) as _);
        memory.watch(&keys[0], Kind::Mutex, TIMEOUT).await.unwrap();
        let end = acquire_all(&f.core, &keys[..count], &f.options, Wait::Unbounded).await;
        assert!(matches!(end, Err(Error::Closed { .. })), "{end:?}");
        let left = locked_keys(&f).await;
        assert!(left.is_empty(), "P10: no key may be left, found {left:?}");
    }
}
