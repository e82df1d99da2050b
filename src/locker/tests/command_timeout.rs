//! `command_timeout` applies to the requests that the in-memory store cannot delay on their own.
//! `tests/conformance/in_memory/settings.rs` has the others.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::backend::tests::faulty::Faulty;
use crate::backend::tests::faulty::InjectedFault::{Hang, ReportNotOurs, SlowReply, YieldOnce};
use crate::engine::{CoreHandle, LockerCore};
use crate::table::LockTable;
use crate::util::clock::Clock;
use crate::{Error, InMemory, Locker};

const SECOND: Duration = Duration::from_secs(1);
/// Differs from every other setting, and is longer than the minimum for a patient renewal.
const TIMEOUT: Duration = Duration::from_secs(23);
const TTL: Duration = Duration::from_secs(60);

fn locker_and_store() -> (Locker, Arc<Faulty>) {
    let clock = Clock::paused_or_system();
    let store = Faulty::new(clock.clone());
    let table = Arc::new(LockTable::new(clock.clone()));
    store.memory.add_locker(Arc::downgrade(&table) as _);
    let builder = Locker::builder().command_timeout(TIMEOUT).ttl(TTL);
    let settings = builder.outage_limit(2 * TTL).check().unwrap();
    let core = LockerCore::start_on(&Handle::current(), store.clone(), table, clock, settings);
    let handle = Arc::new(CoreHandle(core));
    (Locker { handle }, store)
}

/// Asserts that `call` takes as long as one request that times out, and returns its output.
async fn times_out<T>(call: impl Future<Output = T>) -> T {
    let began = Instant::now();
    let output = call.await;
    let elapsed = began.elapsed();
    assert!(
        (TIMEOUT..TIMEOUT + SECOND).contains(&elapsed),
        "the call should take one command_timeout of {TIMEOUT:?}, but took {elapsed:?}"
    );
    output
}

#[tokio::test(start_paused = true)]
async fn the_timeout_limits_a_commit() {
    let (locker, store) = locker_and_store();
    let guard = locker.mutex("k").lock().await.unwrap();
    store.always(Some(Hang));
    let outcome = times_out(guard.commit::<()>(redis::pipe().ping())).await;
    let is_unavailable = matches!(outcome, Err(Error::Unavailable { .. }));
    assert!(is_unavailable, "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn the_timeout_limits_asking_why_a_release_found_no_key() {
    let (locker, store) = locker_and_store();
    let guard = locker.mutex("k").lock().await.unwrap();
    store.next([ReportNotOurs, Hang]);
    let outcome = times_out(guard.unlock()).await;
    assert_matches!(outcome, Err(Error::Lost(_)));
}

#[tokio::test(start_paused = true)]
async fn the_timeout_limits_asking_why_a_lease_was_not_adopted() {
    let (locker, store) = locker_and_store();
    let guard = locker.mutex("k").lock().await.unwrap();
    let lease = guard.into_lease().await.unwrap();
    locker.mutex("k").force_release().await.unwrap();
    store.next([YieldOnce]);
    store.always(Some(Hang));
    let outcome = times_out(locker.adopt(lease)).await;
    assert_matches!(outcome, Err(Error::Lost(_)));
}

#[tokio::test(start_paused = true)]
async fn the_timeout_limits_extending_a_grant_that_will_not_be_renewed() {
    let (locker, store) = locker_and_store();
    let rival = InMemory(Arc::clone(&store.memory)).locker();
    let held = rival.mutex("k").lock().await.unwrap();
    let lock = locker.mutex("k").auto_renew(false);
    let waiter = tokio::spawn(async move { lock.lock().await });
    sleep(SECOND / 10).await;
    store.next([Hang]);
    held.unlock().await.unwrap();
    let _guard = times_out(waiter).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_patient_renewal_waits_at_least_for_the_timeout() {
    let (locker, store) = locker_and_store();
    let guard = locker.reader("k").lock().await.unwrap();
    // An ordinary renewal only gets a third of the remaining lease, which is less than this.
    store.always(Some(SlowReply(TIMEOUT - SECOND)));
    sleep(TTL).await;
    assert_eq!(guard.lost_reason(), None);
}
