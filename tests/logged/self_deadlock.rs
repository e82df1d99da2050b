//! The warning for a call that waits for a lock that its own process holds.

use std::time::Duration;

use futures_util::future::join_all;
use redlease::{InMemory, Lock, Locker};
use tokio::time::sleep;

use crate::common::logs;
use crate::common::waiters::*;

const SECOND: Duration = Duration::from_secs(1);

fn warnings(lock: &Lock) -> usize {
    let name = format!("lock={} ", lock.key());
    logs::lines(&["that this process holds itself", &name]).len()
}

/// Creates a locker, which logs on the test's thread because the clock is paused.
fn logging_locker(store: &InMemory) -> Locker {
    logs::capture();
    store.locker()
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_lock_causes_one_warning() {
    let locker = logging_locker(&InMemory::new());
    for (held, wanted) in [
        (locker.mutex("own:a"), locker.mutex("own:a")),
        (locker.writer("own:b"), locker.writer("own:b")),
        (locker.reader("own:c"), locker.writer("own:c")),
        (locker.writer("own:d"), locker.reader("own:d")),
        (locker.permit("own:e", 1), locker.permit("own:e", 1)),
        (locker.permit("own:f", 3), locker.permits("own:f", 3, 3)),
        (locker.mutex("own:g"), locker.all(["own:0", "own:g"])),
    ] {
        let _guard = held.lock().await.unwrap();
        let waiter = wait_for(&wanted);
        sleep(29 * SECOND).await;
        assert_eq!(warnings(&held), 0, "{held:?}");
        sleep(60 * SECOND).await;
        assert_eq!(warnings(&held), 1, "{held:?}");
        waiter.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn a_second_reader_behind_a_writer_of_another_process_causes_a_warning() {
    let store = InMemory::new();
    let reader = logging_locker(&store).reader("own:second");
    let _first = reader.lock().await.unwrap();
    let _writer = wait_for(&store.locker().writer(reader.key()));
    sleep(SECOND).await;
    let _second = wait_for(&reader);
    sleep(35 * SECOND).await;
    assert_eq!(warnings(&reader), 1);
}

#[tokio::test(start_paused = true)]
async fn a_long_wait_behind_successive_local_holders_causes_no_warning() {
    let mutex = logging_locker(&InMemory::new()).mutex("own:turns");
    let job = async |_| {
        let _guard = mutex.lock().await.unwrap();
        sleep(25 * SECOND).await;
    };
    join_all((0..10).map(job)).await;
    assert_eq!(warnings(&mutex), 0);
}

#[tokio::test(start_paused = true)]
async fn permits_that_change_hands_cause_no_warning() {
    let permit = logging_locker(&InMemory::new()).permit("own:busy", 2);
    let _long = permit.lock().await.unwrap();
    let job = async || {
        let _guard = permit.lock().await.unwrap();
        sleep(20 * SECOND).await;
    };
    tokio::join!(job(), job(), job(), job());
    assert_eq!(warnings(&permit), 0);
}
