//! Runs the code that the guide prints under "Busy locks".

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use redlease::{Error, InMemory, Lock, LockGuard, Locker};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use crate::common::load::{Behaviour, Calls, Limit, Load};
use crate::common::waiters::wait_for;

include!("../guide/limit_waiters.rs");
include!("../guide/separate_writes.rs");

const KEY: &str = "lock:catalogue";
const SECOND: Duration = Duration::from_secs(1);

#[test]
fn the_tested_examples_are_the_ones_in_the_guide() {
    for example in [
        include_str!("../guide/limit_waiters.rs"),
        include_str!("../guide/separate_writes.rs"),
    ] {
        assert!(
            include_str!("../../docs/busy_locks.md").contains(example),
            "copy the example from docs/busy_locks.md to tests/guide: {example}"
        );
    }
}

/// Runs the guide's service for 30 s, and returns the median wait of the reads that it has served.
async fn median_read(locks: impl Fn(&Locker, &Locker) -> (Lock, Lock)) -> Duration {
    let store = InMemory::new();
    let (reader, writer) = locks(&store.locker(), &store.locker());
    let work = SECOND / 50;
    let mut load = Load::default();
    load.start(store.locker().reader(KEY), Behaviour::worker(SECOND / 2));
    load.start(
        writer,
        Behaviour {
            calls: Calls::PerSecond(5),
            limit: Limit::None,
            work,
        },
    );
    let waits = Arc::new(Mutex::new(Vec::new()));
    let mut reads = tokio::task::JoinSet::new();
    for _ in 0..3000 {
        let (reader, waits, start) = (reader.clone(), Arc::clone(&waits), Instant::now());
        reads.spawn(async move {
            let _guard = reader.lock().await.unwrap();
            waits.lock().push(start.elapsed());
            sleep(work).await;
        });
        sleep(SECOND / 100).await;
    }
    let mut waits = waits.lock();
    waits.sort();
    waits[waits.len() / 2]
}

#[tokio::test(start_paused = true)]
async fn reads_only_stop_piling_up_if_the_writes_have_a_locker_of_their_own() {
    assert!(median_read(|one, _| (one.reader(KEY), one.writer(KEY))).await > 5 * SECOND);
    assert!(median_read(|one, _| catalogue_locks(one, one)).await > 5 * SECOND);
    assert!(median_read(catalogue_locks).await < SECOND * 3 / 10);
}

#[tokio::test(start_paused = true)]
async fn a_local_semaphore_limits_the_waiters_but_not_the_holders() {
    let store = InMemory::new();
    let (reader, writer) = (store.locker().reader(KEY), store.locker().writer(KEY));
    let held = writer.lock().await.unwrap();
    let waiters = Semaphore::new(64);
    let reads = join_all((0..1000).map(|_| lock_with_few_waiters(&reader, &waiters)));
    let (_guards, ()) = tokio::join!(reads, async {
        sleep(SECOND).await;
        assert_eq!(writer.holders().await.unwrap().waiting, 64);
        drop(held);
    });
    assert_eq!(writer.holders().await.unwrap().holders.len(), 1000);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_with_the_old_limit_blocks_processes_with_a_higher_one() {
    let store = InMemory::new();
    let (old, new) = (store.locker(), store.locker().permit(KEY, 16));
    let _held = old.permits(KEY, 8, 8).lock().await.unwrap();
    assert!(new.try_lock().await.unwrap().is_some());
    let _waiter = wait_for(&old.permit(KEY, 8));
    sleep(SECOND).await;
    assert!(new.try_lock_for(SECOND).await.unwrap().is_none());
}
