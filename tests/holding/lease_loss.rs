//! Tests for how and when a guard is lost, against a real server.

use std::assert_matches;
use std::error::Error as _;
use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

use redlease::{Error, LockGuard, Locker, LostReason};
use testkit::{DEADLINE, Server, eventually, eventually_blocking, unique_key, until_released};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::common::waiters::{connect, each_kind, within};

const TTL: Duration = Duration::from_millis(900);
/// An upper bound on the error between two clock readings.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(1);

fn pttl(server: &Server, key: &str) -> Duration {
    let millis: i64 = server.command(&["PTTL", key]);
    Duration::from_millis(
        millis
            .try_into()
            .expect("the key should exist and have a TTL"),
    )
}

#[tokio::test]
async fn p3_the_local_deadline_is_before_the_keys_expiry() {
    let server = Server::start();
    let locker = connect(&server).await;
    for round in 0..50 {
        let key = unique_key();
        let lock = locker.mutex(&key).ttl(DEADLINE).auto_renew(round % 2 == 0);
        let guard = lock.lock().await.unwrap();
        let read = Instant::now();
        let ours = guard.remaining();
        // The server's value is read later than ours, and is less precise.
        let theirs = pttl(&server, &key) + read.elapsed() + CLOCK_TOLERANCE;
        assert!(ours > Duration::ZERO);
        assert!(
            ours + DEADLINE / 100 <= theirs,
            "the guard's remaining time ({ours:?}) must be safely below the key's ({theirs:?})"
        );
    }
}

#[tokio::test]
async fn p3_p4_a_lease_on_a_frozen_server_is_lost_at_its_deadline_and_not_before() {
    let server = Server::start();
    let locker = connect(&server).await;
    let guard = locker.mutex(unique_key()).ttl(TTL).lock().await.unwrap();
    let token = guard.lost();
    server.freeze();
    let watch = std::thread::spawn(move || {
        let mut deadline = Instant::now();
        loop {
            let is_signalled = guard.lost().is_cancelled() || guard.lost_reason().is_some();
            if guard.is_lost() {
                break;
            }
            assert!(
                !is_signalled,
                "the lost token and `lost_reason` must not report a loss before `is_lost` does"
            );
            let remaining = guard.remaining();
            if remaining > Duration::ZERO {
                deadline = Instant::now() + remaining;
            }
            std::thread::sleep(Duration::from_micros(500));
        }
        let lost_at = Instant::now();
        assert!(
            lost_at + CLOCK_TOLERANCE >= deadline,
            "the guard must not be lost before its deadline"
        );
        (guard, deadline)
    });
    timeout(DEADLINE, token.cancelled())
        .await
        .expect("the lost token should fire while the server is frozen");
    let fired_at = Instant::now();
    let (guard, deadline) = watch.join().unwrap();
    assert!(
        fired_at + CLOCK_TOLERANCE >= deadline,
        "the lost token must not fire before the lease's deadline"
    );
    let late = fired_at.saturating_duration_since(deadline);
    assert!(
        late < Duration::from_secs(2),
        "the lost token should fire within 2 s of the deadline, but was {late:?} late"
    );
    let lost = guard.ensure_held().unwrap_err();
    assert_eq!(lost.reason(), LostReason::Expired);
    assert!(
        lost.source().is_some(),
        "the loss should have the renewal's error as its source"
    );
    server.thaw();
    // P5: the guard stays lost after the server is back.
    eventually("the server answers PING again", || {
        server.command::<String>(&["PING"]) == "PONG"
    })
    .await;
    assert!(guard.is_lost());
    assert!(matches!(guard.renew().await, Err(Error::Lost(_))));
    assert!(guard.ensure_held().is_err());
}

#[tokio::test]
async fn a_lease_survives_a_freeze_that_ends_before_its_deadline() {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    let ttl = Duration::from_secs(4);
    let lock = locker.mutex(&key).ttl(ttl);
    let guard = lock.renew_every(ttl / 20).lock().await.unwrap();
    server.freeze();
    // Long enough for several renewals to go unanswered.
    tokio::time::sleep(ttl / 4).await;
    server.thaw();
    let deadline = Instant::now() + guard.remaining();
    eventually("a renewal extends the lease", || {
        Instant::now() + guard.remaining() > deadline + ttl / 10
    })
    .await;
    assert!(!guard.is_lost());
    assert!(!guard.lost().is_cancelled());
    guard.unlock().await.unwrap();
    assert!(!server.exists(&key));
}

/// Blocks both workers of a runtime while `check` runs.
fn with_blocked_workers(server: &Server, ttl: Duration, check: impl FnOnce(&LockGuard)) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    let locker = runtime.block_on(connect(server));
    let guard = runtime
        .block_on(locker.mutex(unique_key()).ttl(ttl).lock())
        .unwrap();
    let blocked = Arc::new(Barrier::new(3));
    let done = Arc::new(AtomicBool::new(false));
    for _ in 0..2 {
        let blocked = Arc::clone(&blocked);
        let done = Arc::clone(&done);
        runtime.spawn(async move {
            blocked.wait();
            while !done.load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_millis(1));
            }
        });
    }
    blocked.wait();
    // Dropping the runtime waits for its workers, so also unblock them if the check panics.
    let _unblock = DropGuard::new((), |()| done.store(true, Ordering::SeqCst));
    check(&guard);
}

#[test]
fn a_blocked_runtime_does_not_lose_the_lease() {
    let server = Server::start();
    let ttl = 2 * TTL;
    with_blocked_workers(&server, ttl, |guard| {
        std::thread::sleep(ttl * 5 / 2);
        assert!(!guard.is_lost());
        assert!(!guard.lost().is_cancelled());
        assert!(server.exists(guard.key()));
    });
}

#[test]
fn p4_the_token_fires_although_the_runtime_is_blocked() {
    let server = Server::start();
    with_blocked_workers(&server, TTL, |guard| {
        let token = guard.lost();
        server.freeze();
        let mut deadline = Instant::now() + guard.remaining();
        eventually_blocking("the lost token fires after the lease expires", || {
            let remaining = guard.remaining();
            if remaining > Duration::ZERO {
                deadline = Instant::now() + remaining;
            }
            token.is_cancelled()
        });
        let fired_at = Instant::now();
        assert!(
            fired_at + CLOCK_TOLERANCE >= deadline,
            "the lost token must not fire before the lease's deadline"
        );
        let late = fired_at.saturating_duration_since(deadline);
        assert!(
            late < Duration::from_secs(2),
            "the lost token should fire within 2 s of the deadline, but was {late:?} late"
        );
        server.thaw();
    });
}

/// Acquires a lock, tampers with its key, and returns the reason why the guard was lost.
async fn reason_after(harm: impl FnOnce(&Server, &str)) -> (Server, String, LostReason) {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    // The token must be cancelled by the renewal, not by the deadline.
    let lock = locker.mutex(&key).ttl(Duration::from_secs(60));
    let guard = lock
        .renew_every(Duration::from_millis(50))
        .lock()
        .await
        .unwrap();
    harm(&server, &key);
    timeout(DEADLINE, guard.lost().cancelled())
        .await
        .expect("the lost token should fire at the next renewal, not at the deadline");
    assert!(guard.is_lost());
    assert_eq!(guard.remaining(), Duration::ZERO);
    let reason = guard
        .lost_reason()
        .expect("a lost guard should have a `lost_reason`");
    let lost = guard.ensure_held().unwrap_err();
    assert_eq!(lost.key(), key);
    drop(guard);
    locker
        .close(DEADLINE)
        .await
        .expect("`close` should confirm every release");
    (server, key, reason)
}

/// The ways in which a holder changes its key.
#[derive(Clone, Copy, Debug)]
enum Request {
    Renew,
    Unlock,
    Drop,
}

impl Request {
    const ALL: [Self; 3] = [Self::Renew, Self::Unlock, Self::Drop];

    /// Sends the request for a guard that no longer has its key, and waits until Redis has run it.
    async fn send(self, guard: LockGuard, locker: Locker) {
        match self {
            Self::Renew => assert!(matches!(guard.renew().await, Err(Error::Lost(_)))),
            Self::Unlock => assert!(matches!(guard.unlock().await, Err(Error::Lost(_)))),
            Self::Drop => drop(guard),
        }
        locker.close(DEADLINE).await.unwrap();
    }
}

/// Returns a locker that Redis does not notify. A guard that knows of its loss sends no request, so
/// it would not test the scripts.
async fn unaware_locker(server: &Server) -> Locker {
    let builder = Locker::builder().ttl(Duration::from_secs(600));
    builder
        .connect(format!("{}?protocol=resp2", testkit::bare(server.url())))
        .await
        .unwrap()
}

/// Replaces the key `k` of a mutex using `command`, and asserts that no request changes the new key.
async fn assert_replaced_key_is_left_alone(server: &Server, command: &[&str]) {
    for request in Request::ALL {
        let locker = unaware_locker(server).await;
        let guard = locker.mutex("k").lock().await.unwrap();
        server.command::<()>(&["DEL", "k"]);
        server.command::<()>(command);
        request.send(guard, locker).await;
        let ttl: i64 = server.command(&["PTTL", "k"]);
        assert_eq!(ttl, -1, "{request:?} must not delete the key or set a TTL");
        server.command::<()>(&["DEL", "k"]);
    }
}

#[tokio::test]
async fn a_leaked_guard_is_renewed_and_max_hold_ends_it() {
    let server = Server::start();
    let locker = connect(&server).await;
    let lock = locker.mutex(unique_key()).ttl(TTL);
    let guard = lock.lock().await.unwrap();
    let limited = locker.mutex(unique_key()).ttl(TTL).max_hold(TTL);
    let bounded = limited.lock().await.unwrap();
    std::mem::forget((guard, bounded));
    // Without renewals, both keys would expire after one TTL. The one with `max_hold` expires after
    // the second.
    eventually(
        "the key of the leaked guard with `max_hold` expires",
        || !server.exists(limited.key()),
    )
    .await;
    assert!(server.exists(lock.key()));
}

#[tokio::test]
async fn p7_a_deleted_key_is_a_loss_and_stays_deleted() {
    let (server, key, reason) = reason_after(|server, key| {
        assert_eq!(server.command::<i64>(&["DEL", key]), 1);
    })
    .await;
    assert_matches!(reason, LostReason::Removed);
    assert!(!server.exists(&key));
}

#[tokio::test]
async fn p7_flushall_is_a_loss_and_leaves_nothing() {
    let (server, _, reason) = reason_after(|server, _| {
        server.command::<()>(&["FLUSHALL"]);
    })
    .await;
    assert_matches!(reason, LostReason::Removed);
    assert_eq!(server.command::<i64>(&["DBSIZE"]), 0);
}

#[tokio::test]
async fn p6_a_stolen_key_is_neither_renewed_nor_deleted() {
    let (server, key, reason) = reason_after(|server, key| {
        server.command::<()>(&["SET", key, "thief", "PX", "50000"]);
    })
    .await;
    assert_matches!(reason, LostReason::Stolen);
    assert_eq!(server.get(&key).as_deref(), Some("thief"));
    // Our TTL was longer, so this would detect a renewal of the thief's key.
    assert!(pttl(&server, &key) <= Duration::from_secs(50));
    assert_replaced_key_is_left_alone(&server, &["SET", "k", "thief"]).await;
}

#[tokio::test]
async fn p6_a_key_replaced_by_another_type_is_a_loss_and_is_left_unchanged() {
    let (server, key, reason) = reason_after(|server, key| {
        server.command::<()>(&["DEL", key]);
        server.command::<()>(&["HSET", key, "redisson", "1"]);
    })
    .await;
    // The renewal may run between the two commands.
    let fits = matches!(reason, LostReason::Stolen | LostReason::Removed);
    assert!(fits, "{reason:?}");
    assert_eq!(server.command::<String>(&["TYPE", &key]), "hash");
    assert_replaced_key_is_left_alone(&server, &["HSET", "k", "redisson", "1"]).await;
}

#[tokio::test]
async fn p6_a_stale_holder_cannot_touch_the_key_of_the_next_holder() {
    let server = Server::start();
    let (old, new) = (connect(&server).await, connect(&server).await);
    let key = unique_key();
    let short = old
        .mutex(&key)
        .ttl(Duration::from_millis(50))
        .auto_renew(false);
    let first = short.lock().await.unwrap();
    let second = new.mutex(&key).lock().await.unwrap();
    assert!(
        first.is_lost(),
        "P1: the first guard must be lost once the second has the lock"
    );
    assert!(first.fencing_token() < second.fencing_token());
    assert!(matches!(first.renew().await, Err(Error::Lost(_))));
    assert!(matches!(first.unlock().await, Err(Error::Lost(_))));
    assert_eq!(server.get(&key).as_deref(), Some(second.value()));
    assert!(!second.is_lost());
    second.renew().await.unwrap();

    // These holders do not know that they are stale.
    for (kind, lock) in each_kind(&new).into_iter().enumerate() {
        for request in Request::ALL {
            let old = unaware_locker(&server).await;
            let stale = each_kind(&old)[kind].lock().await.unwrap();
            lock.force_release().await.unwrap();
            let next = lock.clone().ttl(DEADLINE).lock().await.unwrap();
            request.send(stale, old).await;
            assert!(
                pttl(&server, next.key()) <= DEADLINE,
                "{request:?}: {lock:?}"
            );
            next.unlock().await.unwrap();
        }
    }
}

#[tokio::test]
async fn p5_a_loss_that_renew_finds_is_final() {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    let lock = locker.mutex(&key).ttl(Duration::from_secs(60));
    let guard = lock.lock().await.unwrap();
    let value: String = server.get(&key).unwrap();
    server.command::<()>(&["SET", &key, "thief"]);
    assert!(matches!(guard.renew().await, Err(Error::Lost(_))));
    assert!(guard.lost().is_cancelled());
    assert!(matches!(guard.lost_reason(), Some(LostReason::Stolen)));
    // The guard stays lost even if the thief restores the value.
    server.command::<()>(&["SET", &key, &value, "PX", "500"]);
    assert!(matches!(guard.renew().await, Err(Error::Lost(_))));
    assert!(guard.is_lost());
    let left: i64 = server.command(&["PTTL", &key]);
    assert!(
        left <= 500,
        "P5: a lost guard must not extend the key, but PTTL is {left}"
    );
}

#[tokio::test]
async fn p7_a_renewal_never_shortens_the_ttl_of_the_key() {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    let lock = locker.mutex(&key).ttl(Duration::from_secs(5));
    let guard = lock
        .renew_every(Duration::from_millis(20))
        .lock()
        .await
        .unwrap();
    server.command::<()>(&["PEXPIRE", &key, "1000000"]);
    let before = server.calls("evalsha");
    eventually("several renewals have run", || {
        server.calls("evalsha") > before + 3
    })
    .await;
    guard.renew().await.unwrap();
    assert!(pttl(&server, &key) > Duration::from_secs(900));
    assert!(
        guard.remaining() < Duration::from_secs(5),
        "the guard's remaining time must not exceed its own TTL"
    );
}

#[tokio::test]
async fn max_hold_ends_the_guard_and_leaves_the_key() {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    let hold = Duration::from_millis(300);
    let lock = locker.mutex(&key).ttl(Duration::from_secs(60));
    let before = Instant::now();
    let guard = lock.max_hold(hold).lock().await.unwrap();
    timeout(DEADLINE, guard.lost().cancelled()).await.unwrap();
    assert!(before.elapsed() >= hold);
    assert!(matches!(guard.lost_reason(), Some(LostReason::MaxHold)));
    assert_eq!(server.get(&key).as_deref(), Some(guard.value()));
    assert!(matches!(guard.unlock().await, Err(Error::Lost(_))));
    until_released([&server], [&key]).await;
}

#[tokio::test]
async fn without_auto_renewal_only_renew_extends_the_lease() {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    let lock = locker.mutex(&key).ttl(Duration::from_secs(3));
    let guard = lock.auto_renew(false).lock().await.unwrap();
    tokio::time::sleep(Duration::from_millis(1200)).await;
    assert!(guard.remaining() < Duration::from_millis(1800));
    assert!(pttl(&server, &key) <= Duration::from_millis(1800));
    let before = guard.remaining();
    guard.renew().await.unwrap();
    assert!(guard.remaining() > before);
    timeout(DEADLINE, guard.lost().cancelled()).await.unwrap();
    let lost = guard.ensure_held().unwrap_err();
    assert_eq!(lost.reason(), LostReason::Expired);
    assert!(
        lost.source().is_none(),
        "a lease that simply expired should have no source error: {lost:?}"
    );
}

#[tokio::test]
async fn force_release_takes_the_lock_from_its_holder() {
    let server = Server::start();
    let (holder, operator) = (connect(&server).await, connect(&server).await);
    let key = unique_key();
    let lock = holder.mutex(&key).ttl(Duration::from_secs(60));
    let lock = lock.renew_every(Duration::from_millis(50));
    let guard = lock.lock().await.unwrap();
    assert!(operator.mutex(&key).force_release().await.unwrap());
    timeout(DEADLINE, guard.lost().cancelled()).await.unwrap();
    assert!(matches!(guard.lost_reason(), Some(LostReason::Removed)));
    assert!(!operator.mutex(&key).force_release().await.unwrap());
    assert!(operator.mutex(&key).try_lock().await.unwrap().is_some());
}

#[tokio::test]
async fn run_drops_the_job_when_the_lease_is_lost() {
    struct Flag(Arc<AtomicBool>);
    impl Drop for Flag {
        fn drop(&mut self) {
            self.0.store(true, Ordering::SeqCst);
        }
    }
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    let lock = locker.mutex(&key).ttl(Duration::from_secs(60));
    let lock = lock.renew_every(Duration::from_millis(50));
    let dropped = Arc::new(AtomicBool::new(false));
    let flag = Flag(Arc::clone(&dropped));
    let (started, has_started) = oneshot::channel();
    // In this task, a timeout would poll `run` once more, and hide that the loss did not wake it.
    let run = tokio::spawn(async move {
        let job = async |guard: &LockGuard| {
            let _flag = flag;
            started.send(guard.lost()).unwrap();
            std::future::pending::<()>().await;
        };
        lock.run(job).await
    });
    let lost = within(DEADLINE, "the job starts", has_started).await;
    server.command::<()>(&["DEL", &key]);
    within(DEADLINE, "the lost token fires", lost.unwrap().cancelled()).await;
    // No request is needed from here on, so this is ample even on a busy machine.
    let outcome = within(DEADLINE / 6, "the loss wakes `run`", run).await;
    let outcome = outcome.unwrap();
    assert!(dropped.load(Ordering::SeqCst));
    match outcome {
        Err(Error::Lost(lost)) => assert!(matches!(lost.reason(), LostReason::Removed)),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn run_reports_a_loss_even_if_the_job_ends_before_it_is_noticed() {
    let server = Server::start();
    let lock = connect(&server).await.mutex(unique_key());
    let outcome = lock
        .run(async |guard| server.command::<()>(&["DEL", guard.key()]))
        .await;
    assert_matches!(outcome, Err(Error::Lost(_)));
}
