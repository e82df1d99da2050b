//! Tests for commits from holders that have lost the lock or that get no reply. Only the current
//! holder's writes may be applied.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use redis::pipe;
use redlease::{Error, Lock, LockGuard, Locker, LostReason};
use testkit::*;

use crate::common::waiters::*;

/// Returns one lock of each kind.
fn each_kind(locker: &Locker) -> [Lock; 5] {
    let key = unique_key();
    [
        locker.mutex(&key),
        locker.reader(format!("{key}:reader")),
        locker.writer(format!("{key}:writer")),
        locker.permits(format!("{key}:permits"), 2, 3),
        locker.all([format!("{key}:1"), format!("{key}:2")]),
    ]
    .map(|lock| lock.ttl(TTL))
}

/// Asserts that a commit fails with this reason, writes nothing, and marks the guard as lost.
async fn assert_refused(server: &Server, guard: LockGuard, reason: LostReason) {
    let outcome = guard.commit::<()>(pipe().set("written", 1)).await;
    let Err(Error::Lost(lost)) = outcome else {
        panic!("{outcome:?}: {guard:?}");
    };
    assert_eq!((lost.reason(), lost.key()), (reason, guard.key()));
    assert!(!server.exists("written"), "{guard:?}");
    assert!(guard.is_lost());
    assert_eq!(guard.lost_reason(), Some(reason));
    within(
        DEADLINE,
        "the lost token fires after the refused commit",
        guard.lost().cancelled(),
    )
    .await;
    // The watchdog may still be releasing the guard's other keys, so one quiet commit is enough.
    let commit_until_quiet = async {
        loop {
            let before = scripts(server);
            let again = guard.commit::<()>(pipe().set("written", 1)).await;
            assert_matches!(again, Err(Error::Lost(_)));
            if scripts(server) == before {
                break;
            }
        }
    };
    let what = "a commit on a lost guard sends no request";
    within(DEADLINE, what, commit_until_quiet).await;
}

#[tokio::test]
async fn nothing_is_written_after_a_removal() {
    let server = Server::start();
    for lock in each_kind(&connect(&server).await) {
        let guard = lock.lock().await.unwrap();
        guard.commit::<()>(&pipe()).await.unwrap();
        let last = guard.keys().last().unwrap().to_owned();
        server.command::<()>(&["DEL", &last]);
        assert_refused(&server, guard, LostReason::Removed).await;
    }
}

#[tokio::test]
async fn nothing_is_written_after_a_theft() {
    let server = Server::start();
    for lock in each_kind(&connect(&server).await) {
        let guard = lock.lock().await.unwrap();
        let last = guard.keys().last().unwrap().to_owned();
        server.command::<()>(&["SET", &last, "somebody else"]);
        assert_refused(&server, guard, LostReason::Stolen).await;
    }
}

#[tokio::test]
async fn nothing_is_written_after_an_operator_took_the_lock() {
    let server = Server::start();
    let (holder, operator) = (connect(&server).await, connect(&server).await);
    for lock in each_kind(&holder).into_iter().take(4) {
        let guard = lock.lock().await.unwrap();
        let same = match guard.value().split(':').next() {
            Some("reader" | "writer") => operator.reader(lock.key()),
            Some("permit") => operator.permit(lock.key(), 3),
            _ => operator.mutex(lock.key()),
        };
        assert!(same.force_release().await.unwrap());
        assert_refused(&server, guard, LostReason::Removed).await;
    }
}

/// The entry for a reader or a permit outlives its lease, because other holders keep the key alive.
#[tokio::test]
async fn nothing_is_written_when_a_shared_lease_has_expired_on_the_server() {
    let server = Server::start();
    let locker = connect(&server).await;
    for lock in &each_kind(&locker)[1..4] {
        let guard = lock.lock().await.unwrap();
        let time: (u64, u64) = server.command(&["TIME"]);
        let now = (time.0 * 1000 + time.1 / 1000).to_string();
        server.command::<()>(&["ZADD", guard.key(), "XX", &now, guard.value()]);
        assert_refused(&server, guard, LostReason::Removed).await;
    }
}

#[tokio::test]
async fn nothing_is_written_when_the_key_has_expired() {
    let server = Server::start();
    let locker = connect(&server).await;
    let guard = locker.mutex(unique_key()).ttl(TTL).lock().await.unwrap();
    server.command::<()>(&["PEXPIRE", guard.key(), "1"]);
    eventually("the lock key expires", || !server.exists(guard.key())).await;
    assert_refused(&server, guard, LostReason::Removed).await;
}

#[tokio::test]
async fn a_commit_without_a_reply_is_in_doubt_and_not_repeated() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let builder = Locker::builder().command_timeout(Duration::from_millis(300));
    let locker = builder.connect(proxy.url()).await.unwrap();
    let guard = locker.mutex(unique_key()).ttl(TTL).lock().await.unwrap();
    guard.commit::<()>(pipe().incr("n", 1)).await.unwrap();
    proxy.swallow_replies();
    let unknown = guard.commit::<()>(pipe().incr("n", 1)).await;
    assert_matches!(unknown, Err(Error::Unavailable { .. }));
    assert_eq!(
        server.get("n").as_deref(),
        Some("2"),
        "the commit should have run exactly once, although its reply was lost"
    );
    proxy.pass();
    proxy.cut();
    let next = |guard: LockGuard| async move {
        let mut in_doubt = 0;
        loop {
            match guard.commit::<(u64,)>(pipe().incr("n", 1)).await {
                Ok((n,)) => return (n, in_doubt),
                Err(Error::Unavailable { .. }) => in_doubt += 1,
                Err(error) => panic!("{error:?}"),
            }
        }
    };
    let (n, in_doubt) = within(DEADLINE, "a later commit succeeds", next(guard)).await;
    // A commit that was sent before the connection broke may have run.
    assert!(
        (3..=3 + in_doubt).contains(&n),
        "the counter should be 3 plus at most {in_doubt} commits in doubt, but is {n}"
    );
}

#[tokio::test]
async fn p13_a_connection_that_died_unnoticed_does_not_leave_a_commit_in_doubt() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let guard = locker.mutex(unique_key()).ttl(TTL).lock().await.unwrap();
    // Stay idle for long enough that the connection is no longer known to work.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    proxy.hold_connection(0);
    guard.commit::<()>(pipe().incr("a", 1)).await.unwrap();
    proxy.resume_connection(0);
    assert_eq!(server.get("a").as_deref(), Some("1"));
}

/// A handover to the next local waiter does not change the value in Redis, so it must not happen
/// while a commit from the previous holder is still in flight.
#[tokio::test]
async fn a_late_commit_is_not_applied_once_the_next_holder_has_the_lock() {
    // If the server rejects HELLO, the connections are not numbered as this test expects.
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    for end in ["unanswered", "cancelled", "forgotten"] {
        let proxy = Proxy::in_front_of(server.port);
        let builder = Locker::builder().command_timeout(Duration::from_millis(300));
        let locker = builder.connect(proxy.url()).await.unwrap();
        let lock = locker.mutex(unique_key()).ttl(TTL).handover_for(TTL / 3);
        let guard = lock.lock().await.unwrap();
        guard.commit::<()>(&pipe()).await.unwrap();
        let heir = wait_for(&lock);
        tokio::task::yield_now().await;
        // Connection 0 is the caller's, and connection 1 is the watchdog's.
        proxy.hold_connection(0);
        let mut pipeline = pipe();
        pipeline.set("late", 1);
        let mut commit = Box::pin(guard.commit::<()>(&pipeline));
        if end != "unanswered" {
            poll_pending(&mut commit);
            eventually("the proxy is holding back the commit", || {
                proxy.waiting() == 1
            })
            .await;
        } else {
            let unknown = commit.as_mut().await;
            assert_matches!(unknown, Err(Error::Unavailable { .. }));
        }
        match end {
            "forgotten" => std::mem::forget(commit),
            _ => drop(commit),
        }
        let value = guard.value().to_owned();
        drop(guard);
        let heir = done(heir).await;
        assert_ne!(heir.value(), value);
        proxy.resume_connection(0);
        eventually("the proxy has forwarded the delayed commit", || {
            proxy.waiting() == 0
        })
        .await;
        heir.commit::<()>(&pipe()).await.unwrap();
        assert!(!server.exists("late"), "{end}");
    }
}

#[tokio::test]
async fn a_commit_goes_to_the_new_master() {
    let set = Sentinels::start();
    let builder = Locker::builder().command_timeout(Duration::from_secs(4));
    let locker = builder.sentinel(set.urls(), MASTER).await.unwrap();
    let ttl = Duration::from_secs(180);
    let guard = locker.mutex(unique_key()).ttl(ttl).lock().await.unwrap();
    guard.commit::<()>(pipe().incr("n", 1)).await.unwrap();
    let old = set.master();
    let replica = &set.servers[set.replicas()[0]];
    let arrived = || replica.get("n").is_some() && replica.exists(guard.key());
    eventually("the replica has the lock and the first write", arrived).await;
    set.servers[old].freeze();
    let next = async {
        loop {
            match guard.commit::<(u64,)>(pipe().incr("n", 1)).await {
                Ok((n,)) => return n,
                Err(Error::Unavailable { .. }) => {}
                Err(error) => panic!("{error:?}"),
            }
        }
    };
    let n = within(4 * DEADLINE, "a commit succeeds on the new master", next).await;
    set.servers[old].thaw();
    assert!(n >= 2, "{n}");
}

/// Stops a test's tasks, even if the test fails.
struct StopOnDrop(Arc<AtomicBool>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Every fourth lease is deleted from Redis, and the next holder writes before the stale one does.
/// Each holder increments the value that it has read. A write from a stale holder would therefore
/// undo another write, and the sum would be too small.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn no_write_of_a_stale_holder_is_applied() {
    const LOCKERS: usize = 8;
    const LOSSES: u64 = 25;
    let server = Server::start();
    let key = unique_key();
    let counter = || Arc::new(AtomicU64::new(0));
    let (holds, written, lost) = (counter(), counter(), counter());
    let should_stop = Arc::new(AtomicBool::new(false));
    let stop_on_drop = StopOnDrop(Arc::clone(&should_stop));
    let mut tasks = Vec::new();
    for number in 0..LOCKERS {
        // Some tasks share a locker, and hand leases over to each other.
        let locker = connect(&server).await;
        let lock = locker.mutex(&key).ttl(Duration::from_millis(500));
        for _ in 0..=number % 2 {
            let (lock, mut client) = (lock.clone(), server.client());
            let (holds, written) = (Arc::clone(&holds), Arc::clone(&written));
            let (lost, should_stop) = (Arc::clone(&lost), Arc::clone(&should_stop));
            tasks.push(tokio::spawn(async move {
                while !should_stop.load(Ordering::Relaxed) {
                    let guard = lock.lock().await.unwrap();
                    let read: Option<u64> =
                        redis::cmd("GET").arg("sum").query(&mut client).unwrap();
                    if holds.fetch_add(1, Ordering::Relaxed) % 4 == 3 {
                        let before = written.load(Ordering::Relaxed);
                        let forget = redis::cmd("DEL").arg(guard.key()).exec(&mut client);
                        forget.unwrap();
                        let others_wrote = || written.load(Ordering::Relaxed) > before;
                        while !others_wrote() && !should_stop.load(Ordering::Relaxed) {
                            tokio::time::sleep(Duration::from_millis(1)).await;
                        }
                    }
                    let next = read.unwrap_or_default() + 1;
                    match guard.commit::<()>(pipe().set("sum", next)).await {
                        Ok(()) => written.fetch_add(1, Ordering::Relaxed),
                        Err(Error::Lost(_)) => lost.fetch_add(1, Ordering::Relaxed),
                        Err(error) => panic!("{error:?}"),
                    };
                }
            }));
        }
    }
    let enough = || lost.load(Ordering::Relaxed) >= LOSSES;
    eventually("enough commits have failed with `Error::Lost`", enough).await;
    drop(stop_on_drop);
    for task in tasks {
        done(task).await;
    }
    let sum: u64 = server.get("sum").unwrap().parse().unwrap();
    assert_eq!(sum, written.load(Ordering::Relaxed));
}
