//! Tests for the blocking API against a real server, on plain threads without a runtime.

use std::assert_matches;
use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Wake};
use std::time::{Duration, Instant};

use redlease::blocking::{LockGuard, Locker};
use redlease::{Error, LostReason};
use testkit::{DEADLINE, Proxy, Server, eventually_blocking, unique_key, until_released_blocking};

use crate::common::short_waits::retry_if_unavailable_blocking;

fn blocking_locker(server: &Server) -> Locker {
    Locker::connect(server.url()).unwrap()
}

#[test]
fn a_guard_holds_the_lock_until_the_end_of_its_scope() {
    let server = Server::start();
    let (one, other) = (blocking_locker(&server), blocking_locker(&server));
    let key = unique_key();
    {
        let guard = one.mutex(&key).ttl(10 * DEADLINE).lock().unwrap();
        assert_eq!(server.get(&key).as_deref(), Some(guard.value()));
        assert!(other.mutex(&key).try_lock().unwrap().is_none());
        let holder = other
            .mutex(&key)
            .holder()
            .unwrap()
            .expect("`holder` should report that the lock is held");
        assert_eq!(holder.value, guard.value().as_bytes());
    }
    let next = other.mutex(&key).try_lock_for(DEADLINE).unwrap();
    assert!(next.is_some());
}

#[test]
fn p1_threads_exclude_each_other() {
    let server = Server::start();
    let lockers = [blocking_locker(&server), blocking_locker(&server)];
    let key = unique_key();
    let inside = Arc::new(AtomicU32::new(0));
    std::thread::scope(|scope| {
        for number in 0..6 {
            let lock = lockers[number % 2].mutex(&key);
            let inside = Arc::clone(&inside);
            scope.spawn(move || {
                for _ in 0..5 {
                    let _guard = lock.lock().unwrap();
                    assert_eq!(
                        inside.fetch_add(1, Ordering::SeqCst),
                        0,
                        "P1: only one holder may be in the critical section"
                    );
                    std::thread::yield_now();
                    inside.fetch_sub(1, Ordering::SeqCst);
                }
            });
        }
    });
}

#[test]
fn a_guard_outlives_its_ttl_and_reports_its_loss() {
    let server = Server::start();
    let locker = blocking_locker(&server);
    let key = unique_key();
    let ttl = Duration::from_secs(5);
    let lock = locker.mutex(&key).ttl(ttl);
    let guard = lock.renew_every(ttl / 100).lock().unwrap();
    let first_end = Instant::now() + guard.remaining();
    eventually_blocking("a renewal extends the lease", || {
        Instant::now() + guard.remaining() > first_end + ttl / 20
    });
    let stored_ttl = Duration::from_millis(server.command(&["PTTL", &key]));
    assert!(
        Instant::now() + stored_ttl > first_end + ttl / 20,
        "the renewal should extend the key in Redis"
    );
    guard.ensure_held().unwrap();
    guard.renew().unwrap();
    assert!(guard.remaining() > Duration::ZERO && guard.remaining() < ttl);
    server.command::<()>(&["SET", &key, "thief"]);
    eventually_blocking("the lost token fires after the key is stolen", || {
        guard.lost().is_cancelled()
    });
    assert!(guard.is_lost());
    assert!(matches!(guard.lost_reason(), Some(LostReason::Stolen)));
    assert!(matches!(guard.renew(), Err(Error::Lost(_))));
    assert!(matches!(guard.unlock(), Err(Error::Lost(_))));
    assert_eq!(
        server.get(&key).as_deref(),
        Some("thief"),
        "P6: the lost guard must not change the new holder's key"
    );
}

#[test]
fn try_lock_for_returns_none_if_the_lock_stays_taken() {
    let server = Server::start();
    let (one, other) = (blocking_locker(&server), blocking_locker(&server));
    let guard = one.mutex(unique_key()).lock().unwrap();
    let limit = Duration::from_millis(100);
    for lock in [one.mutex(guard.key()), other.mutex(guard.key())] {
        let outcome = retry_if_unavailable_blocking(limit, || lock.try_lock_for(limit));
        assert!(outcome.unwrap().is_none());
    }
    guard.unlock().unwrap();
}

#[test]
fn run_checked_returns_the_result_of_the_job_unless_the_lease_was_lost() {
    let server = Server::start();
    let lock = blocking_locker(&server).mutex(unique_key());
    assert!(lock.run_checked(LockGuard::fencing_token).unwrap() > 0);
    assert!(
        !server.exists(lock.key()),
        "`run_checked` must release the lock before it returns"
    );

    let remove = |guard: &LockGuard| server.command::<()>(&["DEL", guard.key()]);
    let unnoticed = lock.run_checked(remove);
    assert_matches!(unnoticed, Err(Error::Lost(_)));
    let noticed = lock.run_checked(|guard| {
        remove(guard);
        eventually_blocking("the guard reports the loss of its deleted key", || {
            guard.is_lost()
        });
    });
    assert_matches!(noticed, Err(Error::Lost(_)));
}

#[test]
fn run_checked_returns_the_result_although_the_release_is_not_answered() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).unwrap();
    let lock = locker.mutex(unique_key()).ttl(10 * DEADLINE);
    lock.run_checked(|_| proxy.refuse()).unwrap();
    proxy.pass();
    until_released_blocking([&server], [lock.key()]);
}

#[test]
fn run_checked_reports_the_loss_if_the_watchdog_has_ended() {
    // With a paused clock, the watchdog runs as a task on the test's runtime and stops when that
    // runtime does.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap();
    let lock = runtime.block_on(async { Locker::in_memory().mutex(unique_key()) });
    let (began, has_begun) = mpsc::channel();
    let caller = std::thread::spawn(move || {
        lock.run_checked(|guard| {
            began.send(()).unwrap();
            eventually_blocking("the guard reports that its lease is lost", || {
                guard.is_lost()
            });
        })
    });
    runtime.block_on(async {
        while has_begun.try_recv() == Err(mpsc::TryRecvError::Empty) {
            tokio::task::yield_now().await;
        }
    });
    drop(runtime);
    let outcome = caller.join().unwrap();
    let is_closed =
        matches!(&outcome, Err(Error::Lost(lost)) if lost.reason() == LostReason::Closed);
    assert!(is_closed, "{outcome:?}");
}

#[test]
fn the_blocking_api_works_inside_a_runtime() {
    let server = Server::start();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let locker = blocking_locker(&server);
        let guard = locker.mutex(unique_key()).lock().unwrap();
        let key = guard.key().to_owned();
        drop(guard);
        drop(locker);
        assert!(!server.exists(&key));
    });
}

#[test]
fn close_ends_waiters_and_guards() {
    let server = Server::start();
    let locker = blocking_locker(&server);
    let guard = locker.mutex(unique_key()).lock().unwrap();
    let lock = locker.mutex(guard.key());
    let waiter = std::thread::spawn(move || lock.lock());
    locker.close(DEADLINE).unwrap();
    let end = waiter.join().unwrap();
    assert_matches!(end, Err(Error::Closed { .. }));
    assert!(guard.is_lost());
    assert!(!server.exists(guard.key()));
}

#[test]
fn force_release_and_options_reach_redis() {
    let server = Server::start();
    let builder = Locker::builder().owner("night shift").prefix("p:");
    let locker = builder.connect(server.url()).unwrap();
    let key = unique_key();
    let lock = locker.mutex(&key).ttl(Duration::from_secs(77));
    let guard = lock.auto_renew(false).lock().unwrap();
    let in_redis = format!("p:{key}");
    assert!(server.get(&in_redis).unwrap().ends_with(":night shift"));
    let pttl: u64 = server.command(&["PTTL", &in_redis]);
    assert!(pttl > 47_000 && pttl <= 77_000, "{pttl}");
    assert!(locker.mutex(&key).force_release().unwrap());
    assert!(!server.exists(&in_redis));
    assert!(matches!(guard.renew(), Err(Error::Lost(_))));
}

/// Calls the blocking API on the thread that wakes it.
struct ReentrantWaker {
    locker: Locker,
    other: Locker,
    guard: Mutex<Option<LockGuard>>,
    outcomes: mpsc::Sender<(&'static str, Result<(), Error>)>,
}

impl Wake for ReentrantWaker {
    fn wake(self: Arc<Self>) {
        let report = |what, outcome| self.outcomes.send((what, outcome)).unwrap();
        let free = self.locker.mutex(unique_key());
        let guard = self
            .guard
            .lock()
            .unwrap()
            .take()
            .expect("the waker should only be woken once");
        let key = guard.key().to_owned();
        report("lock", free.lock().map(drop));
        report("try_lock", free.try_lock().map(drop));
        report("try_lock_for", free.try_lock_for(DEADLINE).map(drop));
        report("run", free.run_checked(|_| ()));
        report("holder", free.holder().map(drop));
        report("force_release", free.force_release().map(drop));
        report("renew", guard.renew());
        report("release", guard.unlock().map(drop));
        report("close", self.locker.close(DEADLINE));
        report("another locker", self.other.mutex(key).lock().map(drop));
    }
}

#[test]
fn a_call_on_the_background_thread_fails_instead_of_deadlocking() {
    let server = Server::start();
    let locker = blocking_locker(&server);
    let held = locker.mutex(unique_key()).lock().unwrap();
    let held_key = held.key().to_owned();
    let (sender, outcomes) = mpsc::channel();
    let caller = ReentrantWaker {
        locker: locker.clone(),
        other: Locker::in_memory(),
        guard: Mutex::new(Some(held)),
        outcomes: sender,
    };
    let waker = Arc::new(caller).into();
    let lost = locker.mutex(unique_key()).lock().unwrap();
    let mut cancelled = pin!(lost.lost().cancelled_owned());
    let mut context = Context::from_waker(&waker);
    assert!(cancelled.as_mut().poll(&mut context).is_pending());
    server.command::<i64>(&["DEL", lost.key()]);
    let until = Instant::now() + DEADLINE;
    for _ in 0..10 {
        let left = until.saturating_duration_since(Instant::now());
        let (what, outcome) = outcomes
            .recv_timeout(left)
            .expect("a blocking call on the background thread must not deadlock");
        let Err(error @ Error::Invalid { .. }) = outcome else {
            panic!("{what}: {outcome:?}");
        };
        assert!(error.to_string().contains("background thread"), "{error}");
    }
    until_released_blocking([&server], [&held_key]);
    assert!(locker.mutex(unique_key()).try_lock().unwrap().is_some());
}
