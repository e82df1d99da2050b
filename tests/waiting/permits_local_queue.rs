//! The local queue for permits. Tasks wait inside their process, and only as many of them queue in
//! Redis as could hold permits at the same time.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redlease::{Lock, LockGuard};
use testkit::*;
use tokio::task::JoinSet;

use crate::common::waiters::*;

const LIMIT: u64 = 4;

/// Acquires all of the permits on behalf of another process.
async fn all_held(server: &Server, key: &str) -> LockGuard {
    let other = connect(server).await;
    let all = other.permits(key, LIMIT, LIMIT).ttl(TTL);
    all.lock().await.unwrap()
}

#[tokio::test]
async fn at_most_limit_tasks_of_a_process_queue_for_permits_in_redis() {
    const TASKS: u64 = 200;
    let server = Arc::new(Server::start());
    let key = unique_key();
    let holder = all_held(&server, &key).await;
    let lock = connect(&server).await.permit(&key, LIMIT).ttl(TTL);
    let before = scripts(&server);
    let mut tasks = JoinSet::new();
    for _ in 0..TASKS {
        let (lock, server) = (lock.clone(), Arc::clone(&server));
        tasks.spawn(async move {
            let guard = lock.lock().await.unwrap();
            assert!(queued(&server, lock.key()) <= LIMIT);
            guard.unlock().await.unwrap();
        });
    }
    until_queued(&server, &key, LIMIT).await;
    holder.unlock().await.unwrap();
    while let Some(task) = within(DEADLINE, "the next task finishes", tasks.join_next()).await {
        task.unwrap();
    }
    let scripts = scripts(&server) - before;
    assert!(
        scripts <= 3 * TASKS,
        "expected at most 3 scripts per task, got {scripts} for {TASKS}"
    );
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn giving_up_in_the_local_queue_sends_no_request() {
    let server = Server::start();
    let key = unique_key();
    let _holder = all_held(&server, &key).await;
    let lock = connect(&server).await.permit(&key, LIMIT).ttl(TTL);
    let contenders: Vec<_> = (0..LIMIT).map(|_| wait_for(&lock)).collect();
    until_queued(&server, &key, LIMIT).await;
    // Until a contender has read its reply, each try asks whether Redis is up. This reply comes later.
    lock.holders().await.unwrap();
    let before = scripts(&server);
    let mut tasks = JoinSet::new();
    for number in 0..300 {
        let lock = lock.clone();
        tasks.spawn(async move {
            match number % 3 {
                0 => lock.try_lock().await.unwrap(),
                1 => {
                    let limit = Duration::from_millis(20);
                    lock.try_lock_for(limit).await.unwrap()
                }
                _ => {
                    let cancelled = tokio::time::timeout(Duration::from_millis(20), lock.lock());
                    cancelled.await.ok().transpose().unwrap()
                }
            }
        });
    }
    let guards = tasks.join_all().await;
    assert!(guards.iter().all(Option::is_none));
    let scripts = scripts(&server) - before;
    // The contenders still send a heartbeat every second.
    assert!(scripts < 50, "{scripts}");
    assert_eq!(queued(&server, &key), LIMIT);
    contenders.iter().for_each(|contender| contender.abort());
}

/// Spawns a task that acquires a permit and appends `name` to `order`.
fn take_turns(tasks: &mut JoinSet<()>, lock: &Lock, name: &'static str, order: &Order) {
    let (lock, order) = (lock.clone(), Arc::clone(order));
    tasks.spawn(async move {
        let guard = lock.lock().await.unwrap();
        order.lock().push(name);
        guard.unlock().await.unwrap();
    });
}

type Order = Arc<Mutex<Vec<&'static str>>>;

#[tokio::test]
async fn local_waiters_are_fifo_and_do_not_starve_another_process() {
    let server = Server::start();
    let key = unique_key();
    let [holder, a, b] = [
        connect(&server).await,
        connect(&server).await,
        connect(&server).await,
    ];
    let one = |locker: &redlease::Locker| locker.permit(&key, 1).ttl(TTL);
    let guard = one(&holder).lock().await.unwrap();
    let (mut tasks, order) = (JoinSet::new(), Order::default());
    for name in ["first", "second", "third", "fourth"] {
        take_turns(&mut tasks, &one(&a), name, &order);
    }
    until_queued(&server, &key, 1).await;
    take_turns(&mut tasks, &one(&b), "other process", &order);
    until_queued(&server, &key, 2).await;
    guard.unlock().await.unwrap();
    within(
        DEADLINE,
        "every task has acquired and released a permit",
        tasks.join_all(),
    )
    .await;
    let expected = ["first", "other process", "second", "third", "fourth"];
    assert_eq!(*order.lock(), expected);
}
