//! Each setting of a `Builder` reaches the code that needs it. The clock is paused, so a test can tell
//! from the length of a wait which setting has ended it.

use std::assert_matches;
use std::fmt::Debug;

use redlease::{Builder, InMemory, LostReason};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use super::*;
use crate::common::settings::*;
use crate::common::waiters::poll_pending;

/// Enough for the pause before a retry, but less than the difference between any two settings.
const SLACK: Duration = Duration::from_secs(2);

fn locker_and_store(builder: Builder) -> (Locker, InMemory) {
    let store = InMemory::new();
    (builder.in_memory_on(&store).unwrap(), store)
}

/// Asserts that `future` completes after about `expected`, and returns its output.
async fn takes<T>(expected: Duration, what: &str, future: impl Future<Output = T>) -> T {
    let began = Instant::now();
    let output = timeout(2 * MAX_HOLD, future).await;
    let elapsed = began.elapsed();
    assert!(
        elapsed.abs_diff(expected) < SLACK,
        "{what} should take {expected:?}, but took {elapsed:?}"
    );
    output.unwrap()
}

#[track_caller]
fn assert_unavailable<T: Debug>(outcome: Result<T, Error>) {
    assert_matches!(outcome, Err(Error::Unavailable { .. }));
}

/// The ways to get a guard, each of which reads the locker's defaults in its own place.
#[derive(Clone, Copy, Debug)]
enum Source {
    OneKey,
    SeveralKeys,
    Adoption,
}

impl Source {
    const ALL: [Self; 3] = [Self::OneKey, Self::SeveralKeys, Self::Adoption];

    /// Returns a guard that covers [`KEY`], and its store.
    async fn guard(self, builder: Builder) -> (LockGuard, InMemory) {
        let (locker, store) = locker_and_store(builder);
        let guard = match self {
            Self::OneKey => locker.mutex(KEY).lock().await,
            Self::SeveralKeys => locker.all([KEY, "other"]).lock().await,
            Self::Adoption => {
                let guard = observer(&store).ttl(TTL).lock().await.unwrap();
                locker.adopt(guard.into_lease().await.unwrap()).await
            }
        };
        (guard.unwrap(), store)
    }
}

/// Returns the lock on [`KEY`] as a process with the default settings sees it.
fn observer(store: &InMemory) -> Lock {
    store.locker().mutex(format!("{PREFIX}{KEY}"))
}

async fn until_renewed(guard: &LockGuard) {
    let mut before = guard.remaining();
    while guard.remaining() <= before {
        before = guard.remaining();
        sleep(SLACK / 4).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_store_gets_the_prefix_the_owner_and_the_ttl() {
    for source in Source::ALL {
        let (_guard, store) = source.guard(distinct_settings()).await;
        let holder = observer(&store).holder().await.unwrap();
        let holder = holder.expect("the key should have the prefix");
        assert_eq!(holder.owner.as_deref(), Some(OWNER), "{source:?}");
        assert_eq!(holder.ttl, Some(TTL), "{source:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn list_searches_below_the_prefix() {
    let (locker, _store) = locker_and_store(distinct_settings());
    let _guard = locker.mutex(KEY).lock().await.unwrap();
    let listed = locker.list(KEY).await.unwrap();
    assert_eq!(Vec::from_iter(listed.iter().map(|it| &it.name)), [KEY]);
}

#[tokio::test(start_paused = true)]
async fn a_guard_is_renewed_after_renew_every_unless_it_was_adopted() {
    for source in Source::ALL {
        let (guard, _store) = source.guard(distinct_settings()).await;
        let interval = match source {
            Source::OneKey | Source::SeveralKeys => RENEW_EVERY,
            Source::Adoption => TTL / 3,
        };
        let what = format!("the first renewal ({source:?})");
        takes(interval, &what, until_renewed(&guard)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_guard_is_lost_after_max_hold() {
    for source in Source::ALL {
        let (guard, _store) = source.guard(distinct_settings()).await;
        let what = format!("reaching max_hold ({source:?})");
        takes(MAX_HOLD, &what, guard.lost().cancelled()).await;
        assert_eq!(guard.lost_reason(), Some(LostReason::MaxHold));
    }
}

#[tokio::test(start_paused = true)]
async fn a_guard_expires_without_auto_renew() {
    for source in Source::ALL {
        let (guard, _store) = source.guard(distinct_settings().auto_renew(false)).await;
        let what = format!("the expiry ({source:?})");
        takes(guard.remaining(), &what, guard.lost().cancelled()).await;
        assert_eq!(guard.lost_reason(), Some(LostReason::Expired));
    }
}

#[tokio::test(start_paused = true)]
async fn a_released_key_stays_taken_for_hold_at_least() {
    for source in Source::ALL {
        let builder = distinct_settings().hold_at_least(HOLD_AT_LEAST);
        let (guard, store) = source.guard(builder).await;
        guard.unlock().await.unwrap();
        let what = format!("the next acquire ({source:?})");
        let next = takes(HOLD_AT_LEAST, &what, observer(&store).lock()).await;
        let _guard = next.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_gives_up_after_wait_limit() {
    let (locker, store) = locker_and_store(distinct_settings());
    let _guard = observer(&store).lock().await.unwrap();
    for lock in [locker.mutex(KEY), locker.all([KEY, "other"])] {
        let outcome = takes(WAIT_LIMIT, "the wait", lock.lock()).await;
        assert_matches!(outcome, Err(Error::Taken { .. }));
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_stays_in_its_process_for_handover_for() {
    let (locker, store) = locker_and_store(distinct_settings());
    let lock = locker.mutex(KEY);
    let first = lock.lock().await.unwrap();
    let take_turns = async |lock: Lock| {
        while let Ok(_guard) = lock.lock().await {
            sleep(SLACK / 10).await;
        }
    };
    let _tasks = [(); 3].map(|()| tokio::spawn(take_turns(lock.clone())));
    yield_now().await;
    drop(first);
    sleep(SLACK / 4).await;
    let rival = takes(HANDOVER_FOR, "the rival's wait", observer(&store).lock()).await;
    let _guard = rival.unwrap();
}

#[tokio::test(start_paused = true)]
async fn calls_give_up_after_outage_limit() {
    let (locker, store) = locker_and_store(distinct_settings());
    let lock = locker.mutex(KEY);
    let campaign = locker.mutex("leader").campaign();
    let term = campaign.elected().await.unwrap();
    let given = lock.lock().await.unwrap().into_lease().await.unwrap();
    let guard = locker.mutex("held").lock().await.unwrap();
    store.set_available(false);
    // A campaign has no limit of its own, so its term reads the locker's.
    assert_unavailable(takes(OUTAGE_LIMIT, "`Term::renew`", term.renew()).await);
    assert_unavailable(takes(OUTAGE_LIMIT, "`renew`", guard.renew()).await);
    assert_unavailable(takes(OUTAGE_LIMIT, "`into_lease`", guard.into_lease()).await);
    assert_unavailable(takes(OUTAGE_LIMIT, "`lock`", lock.lock()).await);
    assert_unavailable(takes(OUTAGE_LIMIT, "`adopt`", locker.adopt(given)).await);
}

#[tokio::test(start_paused = true)]
async fn a_watch_reports_an_outage_after_outage_limit() {
    let (locker, store) = locker_and_store(distinct_settings());
    store.set_available(false);
    let began = Instant::now();
    let mut watch = locker.mutex(KEY).watch();
    assert_unavailable(timeout(TTL, watch.changed()).await.unwrap());
    // A watch retries less often than a call does.
    let elapsed = began.elapsed();
    assert!((OUTAGE_LIMIT..WAIT_LIMIT).contains(&elapsed), "{elapsed:?}");
}

/// Leaves the first request of `call` unanswered, and asserts that the call ends after one timeout.
async fn times_out<T>(store: &InMemory, what: &str, call: impl Future<Output = T>) -> T {
    store.hang_next(1);
    takes(COMMAND_TIMEOUT, what, call).await
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_not_retried_fails_after_command_timeout() {
    let (locker, store) = locker_and_store(distinct_settings());
    let lock = locker.mutex(KEY);
    assert_unavailable(times_out(&store, "`holders`", lock.holders()).await);
    assert_unavailable(times_out(&store, "`list`", locker.list("")).await);
    assert_unavailable(times_out(&store, "`force_release`", lock.force_release()).await);
    let by_owner = lock.force_release_owner(OWNER);
    assert_unavailable(times_out(&store, "`force_release_owner`", by_owner).await);
}

#[tokio::test(start_paused = true)]
async fn a_request_is_retried_after_command_timeout() {
    let (locker, store) = locker_and_store(distinct_settings());
    let lock = locker.writer(KEY);
    let guard = times_out(&store, "`lock`", lock.lock()).await.unwrap();
    times_out(&store, "`renew`", guard.renew()).await.unwrap();
    let lease = times_out(&store, "`into_lease`", guard.into_lease()).await;
    let guard = times_out(&store, "`adopt`", locker.adopt(lease.unwrap())).await;
    let unlocked = times_out(&store, "`unlock`", guard.unwrap().unlock()).await;
    unlocked.unwrap();
    let holders = times_out(&store, "`changed`", lock.watch().changed()).await;
    holders.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_watchdog_retries_a_renewal_after_command_timeout() {
    let (locker, store) = locker_and_store(distinct_settings());
    let guard = locker.reader(KEY).lock().await.unwrap();
    sleep(RENEW_EVERY - SLACK / 10).await;
    times_out(&store, "the renewal", until_renewed(&guard)).await;
}

#[tokio::test(start_paused = true)]
async fn the_request_that_ends_a_handover_window_times_out_after_command_timeout() {
    let (locker, store) = locker_and_store(distinct_settings());
    let lock = locker.mutex(KEY);
    let first = lock.lock().await.unwrap();
    let next = wait_for(&lock);
    sleep(2 * HANDOVER_FOR).await;
    let handover = async {
        drop(first);
        next.await.unwrap()
    };
    let _guard = times_out(&store, "the handover", handover).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn unlock_stops_retrying_after_command_timeout() {
    let (guard, store) = Source::OneKey.guard(distinct_settings()).await;
    store.set_available(false);
    assert_unavailable(takes(COMMAND_TIMEOUT, "`unlock`", guard.unlock()).await);
}

#[tokio::test(start_paused = true)]
async fn try_lock_waits_for_a_release_in_its_process_for_at_most_command_timeout() {
    let (locker, store) = locker_and_store(distinct_settings());
    // This keeps the release from being pipelined with the next acquire.
    let lock = locker.mutex(KEY).handover_for(Duration::ZERO);
    let guard = lock.lock().await.unwrap();
    store.hang_next(usize::MAX);
    drop(guard);
    assert_unavailable(takes(COMMAND_TIMEOUT, "`try_lock`", lock.try_lock()).await);
}

#[tokio::test(start_paused = true)]
async fn close_waits_three_command_timeouts_for_a_call_that_is_not_polled() {
    let (locker, store) = locker_and_store(distinct_settings());
    let lock = locker.mutex(KEY);
    store.hang_next(1);
    let mut call = Box::pin(lock.lock());
    poll_pending(&mut call);
    let closed = takes(3 * COMMAND_TIMEOUT, "`close`", locker.close(TTL)).await;
    closed.unwrap();
}
