//! Tests for mutual exclusion and fencing tokens, against a real server.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use redlease::{LockGuard, Locker};
use testkit::{DEADLINE, Server, eventually, rounds, unique_key};
use tokio::time::timeout;

use crate::common::short_waits::retry_if_unavailable;
use crate::common::waiters::connect;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p1_only_one_task_holds_a_mutex_at_a_time() {
    let server = Server::start();
    let key = unique_key();
    let inside = Arc::new(AtomicU32::new(0));
    let mut tasks = Vec::new();
    for _ in 0..3 {
        let locker = connect(&server).await;
        for _ in 0..3 {
            let lock = locker.mutex(&key).ttl(Duration::from_secs(30));
            let inside = Arc::clone(&inside);
            tasks.push(tokio::spawn(async move {
                for _ in 0..5 {
                    let guard = lock.lock().await.unwrap();
                    assert_eq!(
                        inside.fetch_add(1, Ordering::SeqCst),
                        0,
                        "P1: only one holder may be in the critical section"
                    );
                    tokio::task::yield_now().await;
                    assert_eq!(
                        inside.fetch_sub(1, Ordering::SeqCst),
                        1,
                        "P1: only one holder may be in the critical section"
                    );
                    assert!(!guard.is_lost());
                    drop(guard);
                }
            }));
        }
    }
    for task in tasks {
        timeout(DEADLINE, task)
            .await
            .expect("the contending tasks should finish before the deadline")
            .unwrap();
    }
}

/// The start time, end time and fencing token of an acquire.
#[derive(Clone, Copy, Debug)]
struct Acquired {
    called: Instant,
    returned: Instant,
    fence: u64,
}

fn assert_fences_grow(acquired: &[Acquired]) {
    for a in acquired {
        for b in acquired {
            if a.returned < b.called {
                assert!(
                    a.fence < b.fence,
                    "P8: a later acquire must get a larger fencing token: {a:?}, then {b:?}"
                );
            }
        }
    }
}

/// Asserts P1 at a single instant. A loss is permanent, so if one guard is still held after another
/// was seen to be held, both were held at the same time.
fn assert_one_held(guards: &[Arc<LockGuard>]) {
    for (number, first) in guards.iter().enumerate() {
        for second in &guards[number + 1..] {
            let both = !first.is_lost() && !second.is_lost() && !first.is_lost();
            assert!(
                !both,
                "P1: two guards must not hold the lock at the same time: {first:?} and {second:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p1_p8_hold_while_the_server_freezes_forgets_scripts_and_drops_connections() {
    let server = Arc::new(Server::start());
    let key = unique_key();
    let stop = Arc::new(AtomicBool::new(false));
    let guards: Arc<Mutex<Vec<Arc<LockGuard>>>> = Arc::default();
    let log: Arc<Mutex<Vec<Acquired>>> = Arc::default();
    let mut tasks = Vec::new();
    for number in 0..3_u64 {
        let builder = Locker::builder().command_timeout(Duration::from_millis(500));
        let locker = builder.connect(server.url()).await.unwrap();
        let lock = locker.mutex(&key).ttl(Duration::from_millis(150));
        let lock = lock.outage_limit(DEADLINE);
        let (stop, guards, log) = (Arc::clone(&stop), Arc::clone(&guards), Arc::clone(&log));
        tasks.push(tokio::spawn(async move {
            let mut round = number;
            while !stop.load(Ordering::SeqCst) {
                let called = Instant::now();
                let Some(guard) = lock.try_lock_for(DEADLINE).await.unwrap() else {
                    panic!("`try_lock_for` should get the lock before the deadline");
                };
                log.lock().unwrap().push(Acquired {
                    called,
                    returned: Instant::now(),
                    fence: guard.fencing_token(),
                });
                let guard = Arc::new(guard);
                guards.lock().unwrap().push(Arc::clone(&guard));
                // Some holders keep the guard for far longer than they should.
                round += 1;
                tokio::time::sleep(Duration::from_millis(10 + round * 37 % 170)).await;
                guards
                    .lock()
                    .unwrap()
                    .retain(|held| !Arc::ptr_eq(held, &guard));
            }
        }));
    }
    let watch = {
        let (stop, guards) = (Arc::clone(&stop), Arc::clone(&guards));
        tokio::task::spawn_blocking(move || {
            while !stop.load(Ordering::SeqCst) {
                assert_one_held(&guards.lock().unwrap());
                std::thread::sleep(Duration::from_micros(200));
            }
        })
    };
    for round in 0..12_u64 {
        tokio::time::sleep(Duration::from_millis(70 + round * 53 % 90)).await;
        match round % 3 {
            0 => {
                server.freeze();
                tokio::time::sleep(Duration::from_millis(30 + round * 41 % 250)).await;
                server.thaw();
            }
            1 => server.command::<()>(&["SCRIPT", "FLUSH"]),
            _ => {
                server.command::<i64>(&["CLIENT", "KILL", "TYPE", "normal"]);
            }
        }
    }
    eventually("the lock has been acquired more than 5 times", || {
        log.lock().unwrap().len() > 5
    })
    .await;
    stop.store(true, Ordering::SeqCst);
    for task in tasks {
        timeout(DEADLINE, task)
            .await
            .expect("the contending tasks should finish before the deadline")
            .unwrap();
    }
    watch.await.unwrap();
    let log = log.lock().unwrap();
    assert_fences_grow(&log);
}

#[tokio::test]
async fn p1_we_and_other_libraries_exclude_each_other() {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    let lock = locker.mutex(&key);

    let ok: Option<String> = server.command(&["SET", &key, "theirs", "NX", "PX", "60000"]);
    assert!(ok.is_some());
    assert!(lock.try_lock().await.unwrap().is_none());
    let holder = lock
        .holder()
        .await
        .unwrap()
        .expect("`holder` should report that the lock is held");
    assert_eq!(holder.value, b"theirs");
    assert_eq!(holder.owner, None);
    assert!(holder.ttl.unwrap() > Duration::from_secs(30));
    assert_eq!(server.get(&key).as_deref(), Some("theirs"));
    server.command::<i64>(&["DEL", &key]);

    let guard = lock.lock().await.unwrap();
    let refused: Option<String> = server.command(&["SET", &key, "theirs", "NX", "PX", "60000"]);
    assert!(refused.is_none());
    assert_eq!(server.command::<String>(&["TYPE", &key]), "string");
    assert_eq!(server.get(&key).as_deref(), Some(guard.value()));
}

#[tokio::test]
async fn a_foreign_key_without_a_ttl_is_waited_for() {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    let lock = locker.mutex(&key);
    server.command::<()>(&["SET", &key, "theirs"]);
    let limit = Duration::from_millis(50);
    let outcome = retry_if_unavailable(limit, || lock.try_lock_for(limit)).await;
    assert!(outcome.unwrap().is_none());
    let holder = lock
        .holder()
        .await
        .unwrap()
        .expect("`holder` should report that the lock is held");
    assert_eq!(holder.ttl, None);
    let waiter = tokio::spawn(async move { lock.lock().await });
    server.command::<i64>(&["DEL", &key]);
    let granted = timeout(DEADLINE, waiter).await.unwrap().unwrap();
    assert!(granted.is_ok());
}

#[tokio::test]
async fn holder_reports_the_owner_label() {
    let server = Server::start();
    let builder = Locker::builder().owner("billing").prefix("app:");
    let locker = builder.connect(server.url()).await.unwrap();
    let key = unique_key();
    let lock = locker.mutex(&key).ttl(Duration::from_secs(30));
    assert_eq!(lock.holder().await.unwrap(), None);
    let guard = lock.lock().await.unwrap();
    let holder = lock
        .holder()
        .await
        .unwrap()
        .expect("`holder` should report that the lock is held");
    assert_eq!(holder.owner.as_deref(), Some("billing"));
    assert_eq!(holder.value, guard.value().as_bytes());
    assert!(holder.ttl.unwrap() <= Duration::from_secs(30));
    let in_redis = server.get(&format!("app:{key}")).unwrap();
    assert_eq!(in_redis, guard.value());
    assert!(in_redis.ends_with(":billing"), "{in_redis}");
}

#[tokio::test]
async fn p6_every_acquisition_has_a_unique_value() {
    let server = Server::start();
    let locker = connect(&server).await;
    let lock = locker.mutex(unique_key());
    let mut values = std::collections::HashSet::new();
    for _ in 0..20 {
        let guard = lock.lock().await.unwrap();
        assert!(values.insert(guard.value().to_owned()));
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn p8_tokens_grow_from_locker_to_locker() {
    let server = Server::start();
    let lockers = [connect(&server).await, connect(&server).await];
    let key = unique_key();
    let mut last = 0;
    for round in 0..20 {
        let guard = lockers[round % 2].mutex(&key).lock().await.unwrap();
        assert!(guard.fencing_token() > last);
        assert!(guard.fencing_token() < 1 << 53);
        last = guard.fencing_token();
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn p8_tokens_grow_although_the_server_lost_its_data() {
    let server = Server::start();
    let locker = connect(&server).await;
    let lock = locker.mutex(unique_key());
    let guard = lock.lock().await.unwrap();
    let before = guard.fencing_token();
    guard.unlock().await.unwrap();
    server.command::<()>(&["FLUSHALL"]);
    let guard = lock.lock().await.unwrap();
    assert!(guard.fencing_token() > before);
}

#[tokio::test]
async fn p8_tokens_grow_from_a_counter_that_is_ahead_of_the_clock() {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    // A sixteen-digit counter, as close to 2^53 as possible while leaving room to reserve blocks of
    // tokens.
    let ahead = 9_007_199_250_000_001_u64;
    let counter = format!("{{{key}}}:fence");
    server.command::<()>(&["SET", &counter, &ahead.to_string()]);
    for step in 1..=3 {
        let guard = locker.mutex(&key).lock().await.unwrap();
        assert!(guard.fencing_token() >= ahead + step);
        assert!(guard.fencing_token() < 1 << 53);
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn try_lock_for_makes_a_last_attempt_and_then_returns_none() {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    server.command::<()>(&["SET", &key, "theirs", "PX", "60000"]);
    let limit = Duration::from_millis(200);
    let lock = locker.mutex(&key);
    for limit in [limit, Duration::ZERO] {
        let outcome = retry_if_unavailable(limit, || lock.try_lock_for(limit)).await;
        assert!(outcome.unwrap().is_none());
    }
    let try_free = || async {
        locker
            .mutex(unique_key())
            .try_lock_for(Duration::ZERO)
            .await
    };
    let last = retry_if_unavailable(Duration::ZERO, try_free)
        .await
        .unwrap();
    assert!(
        last.is_some(),
        "`try_lock_for(Duration::ZERO)` should acquire a free lock"
    );
}

/// Returns how far a lock's fencing counter is ahead of the wall clock.
fn ahead(server: &Server, key: &str) -> Duration {
    let counter: u64 = server.command(&["GET", &format!("{{{key}}}:fence")]);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    Duration::from_micros(counter).saturating_sub(now)
}

/// If there are local waiters, an acquire reserves one fencing token for each microsecond of the
/// handover window.
#[tokio::test]
async fn p8_unused_reserved_fencing_tokens_are_returned() {
    const WINDOW: Duration = Duration::from_secs(1);
    let server = Server::start();
    let locker = connect(&server).await;
    let mut too_far = Vec::new();
    for lock in [locker.mutex(unique_key()), locker.writer(unique_key())] {
        for how in ["release", "release_after", "into_lease"] {
            let mut tasks = Vec::new();
            for _ in 0..3 {
                let (locker, lock) = (locker.clone(), lock.clone().handover_for(WINDOW));
                tasks.push(tokio::spawn(async move {
                    for _ in rounds(20) {
                        let guard = lock.lock().await.unwrap();
                        let released = match how {
                            "release" => guard.unlock().await,
                            "release_after" => guard.unlock_after(Duration::from_millis(1)).await,
                            _ => {
                                let lease = guard.into_lease().await.unwrap();
                                locker.adopt(lease).await.unwrap().unlock().await
                            }
                        };
                        released.unwrap();
                    }
                }));
            }
            for task in tasks {
                timeout(DEADLINE, task)
                    .await
                    .expect("the contending tasks should finish before the deadline")
                    .unwrap();
            }
            let ahead = ahead(&server, lock.key());
            if ahead > 2 * WINDOW {
                too_far.push((lock.clone(), how, ahead));
            }
        }
    }
    assert!(too_far.is_empty(), "{too_far:?}");
}
